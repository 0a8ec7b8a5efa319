//! Tests that the same command line gives the same output and exit code with skep and with the stock client.

use crate::Scenario;
use crate::images::start_registry;
use anyhow::{Context, Result, ensure};
use skep_conformance::{Client, Host};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// With the daemon's own client.
pub(crate) const OWN: &[Scenario] = &[
    ("templates_print_what_dockers_print", templates),
    ("lists_have_dockers_formats", lists),
    ("paths_and_files_are_the_clients", paths),
    ("values_are_refused_alike", values),
    ("attach_ends_as_its_container", attached),
    ("contexts_are_dockers_own", contexts),
    ("lists_of_manifests_are_pushed", manifests),
];

/// Standard output and exit code of one client.
type CommandResult = (String, Option<i32>);

/// Runs a client command with a single newline on stdin.
fn run_command(host: &Host, client: &Client, directory: &Path, args: &[&str]) -> Result<CommandResult> {
    let mut command = client.command(&host.socket(), args);
    command.current_dir(directory).env("DOCKER_CONFIG", directory.join("config"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    // A command that reads no input may already have exited.
    let _ = child.stdin.take().context("standard input is piped")?.write_all(b"\n");
    let output = child.wait_with_output()?;
    Ok((String::from_utf8_lossy(&output.stdout).into_owned(), output.status.code()))
}

/// Runs a command with both clients and checks that the results match. `before` runs ahead of each.
fn same_after(host: &Host, directory: &Path, args: &[&str], before: impl Fn() -> Result<()>) -> Result<CommandResult> {
    let run = |client: &Client| before().and_then(|()| run_command(host, client, directory, args));
    let own = run(&Client::skep())?;
    let stock = run(&Client::newer_docker())?;
    ensure!(own == stock, "{args:?}\n  skep:   {own:?}\n  docker: {stock:?}");
    Ok(own)
}

fn same(host: &Host, args: &[&str]) -> Result<CommandResult> {
    same_after(host, host.scratch(), args, || Ok(()))
}

/// A container with a bit of everything that lists and templates show.
fn container(host: &Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["network", "create", "--label", "tier=back", "lan"])?;
    host.ok(&["volume", "create", "--label", "q=1", "data1"])?;
    let ports = ["-p", "9000-9002:9000-9002/udp", "-p", "8099:80", "--expose", "81-82"];
    let labels = ["--label", "zone=west", "--label", "app.name=shop"];
    let rest = ["--network", "lan", "-v", "data1:/data", "busybox", "sleep", "10000"];
    host.ok(&[&["run", "-d", "--name", "shop"][..], &ports, &labels, &rest].concat())?;
    host.ok(&["create", "--name", "never", "busybox", "true"])?;
    Ok(())
}

fn templates(host: &mut Host) -> Result<()> {
    container(host)?;
    for template in [
        "{{.Config.Cmd}} {{.Config.Labels}} {{.Config.Env}} {{.HostConfig.CapAdd}} {{len .HostConfig.CapAdd}}",
        "{{.State}}",
        "{{.Mounts}} {{.NetworkSettings.Ports}} {{.HostConfig.RestartPolicy}} {{.Config.Healthcheck}}",
        "{{range $name, $label := .Config.Labels}}{{$name}}:{{$label}};{{end}}",
        "{{range .Config.Cmd}}{{.}},{{else}}none{{end}}{{range .Config.Env}}x{{else}}none{{end}}",
        "{{index .Config.Labels \"nosuch\"}}|{{index .Config.Labels \"app.name\"}}",
        "{{printf \"%q %-6s|%05d %T\" .Name .Driver .State.ExitCode .Name}}",
        "{{json .Config.Labels}} {{json .HostConfig.PortBindings}} {{json .State.Health}}",
        "{{define \"x\"}}<{{.}}>{{end}}{{template \"x\" .Name}}{{slice .Id 0 4}}{{/* no more */}}",
        "{{range .Config.Cmd}}{{if eq . \"10000\"}}{{break}}{{end}}{{upper .}}{{end}}",
        "{{with .NetworkSettings.Networks.lan}}{{.IPAddress}}{{end}}\\t{{.Path}}",
        "{{.NoSuchField}}",
        "{{.State.NoSuchField}}",
        "{{.Name",
        "{{nosuchfunction .Name}}",
        "json",
    ] {
        same(host, &["inspect", "--format", template, "shop"])?;
    }
    for (verb, template) in [
        (&["info"][..], "{{.Plugins}} {{.Swarm.LocalNodeState}} {{.DriverStatus}}"),
        (&["version"], "{{.Server}}"),
        (&["network", "inspect", "lan"], "{{.IPAM.Config}} {{.Labels}} {{.Created}}"),
        (&["volume", "inspect", "data1"], "{{.Labels}} {{.Options}} {{json .}}"),
        (&["image", "inspect", "busybox"], "{{.RepoTags}} {{.RootFS}} {{.Config.Env}} {{json .Config}}"),
        (&["inspect", "nosuch"], "{{.Id}}"),
    ] {
        same(host, &[verb, &["--format", template]].concat())?;
    }
    Ok(())
}

fn lists(host: &mut Host) -> Result<()> {
    container(host)?;
    for (verb, formats) in [
        (
            &["ps"][..],
            &[
                "{{.Label \"app.name\"}} {{.Labels}} {{.CreatedAt}} {{.Size}}",
                "{{.Ports}}",
                "table {{.Names}}\\t{{.Label \"app.name\"}}\\t{{.LocalVolumes}}",
                "{{.NoSuchField}}",
            ][..],
        ),
        // Use a container that never ran, because the uptime of a running one changes between the two clients.
        (&["ps", "--all", "--filter", "name=never"], &["raw"]),
        (&["ps", "--quiet"], &["raw", "table", "{{.Names}}"]),
        (&["images"], &["{{.Repository}} {{.CreatedAt}} {{.Containers}}", "raw", "table {{.ID}}\\t{{.VirtualSize}}"]),
        (&["network", "ls"], &["{{.Name}} {{.Labels}} {{.CreatedAt}} {{.Internal}}", "raw", "json"]),
        (&["volume", "ls"], &["{{.Name}} {{.Labels}} {{.Label \"q\"}} {{.Links}}", "raw", "json"]),
        (&["system", "df"], &["{{.Type}} {{.Size}}", "raw"]),
        (&["history", "busybox"], &["{{.CreatedAt}} {{.Size}}"]),
    ] {
        for format in formats {
            same(host, &[verb, &["--format", format]].concat())?;
        }
    }
    // A user's configured format replaces the table.
    let config = host.scratch().join("config");
    fs::create_dir_all(&config)?;
    fs::write(config.join("config.json"), r#"{"psFormat": "{{.Names}} is {{.State}}"}"#)?;
    let (shown, _) = same(host, &["ps"])?;
    ensure!(shown == "shop is running\n", "{shown}");
    Ok(())
}

/// Creates the working directory, with files, that clients run in.
fn directory(host: &Host) -> Result<PathBuf> {
    let directory = host.scratch().join("work");
    fs::create_dir_all(directory.join("files"))?;
    fs::write(directory.join("files/here"), "")?;
    Ok(directory)
}

fn paths(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = directory(host)?;
    let from_here = |args: &[&str]| same_after(host, &directory, args, || Ok(()));
    for source in ["./files:/x", "../work/files:/x:ro", "files:/x", "files/:/x"] {
        from_here(&["run", "--rm", "-v", source, "busybox", "ls", "/x"])?;
    }
    for source in ["./files", "../work/files", "files"] {
        let mount = format!("type=bind,source={source},target=/x");
        from_here(&["run", "--rm", "--mount", &mount, "busybox", "ls", "/x"])?;
    }
    let (seen, _) = from_here(&["run", "--rm", "-v", ".:/x", "busybox", "ls", "/x/files"])?;
    ensure!(seen == "here\n", "{seen}");

    let id_file = directory.join("cid");
    let fresh = || if id_file.exists() { Ok(fs::remove_file(&id_file)?) } else { Ok(()) };
    let with_id = ["run", "--rm", "--cidfile", "cid", "busybox", "true"];
    same_after(host, &directory, &with_id, fresh)?;
    let (_, code) = from_here(&with_id)?;
    ensure!(code == Some(125), "a second container took the file: {code:?}");

    fs::write(directory.join("env"), "\u{feff}FIRST=1\r\n# none\r\n  SECOND=a b \r\n")?;
    let (seen, _) =
        from_here(&["run", "--rm", "--env-file", "env", "busybox", "sh", "-c", "echo \"$FIRST,$SECOND,\""])?;
    ensure!(seen == "1,a b ,\n", "{seen}");
    fs::write(directory.join("env"), "TWO WORDS=1\n")?;
    from_here(&["run", "--rm", "--env-file", "env", "busybox", "true"])?;
    Ok(())
}

fn values(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    for flags in [
        &["--security-opt", "systempaths=unconfined"][..],
        &["--mac-address", "x"],
        &["--add-host", "db:x"],
        &["--sysctl", "net.ipv4.ip_forward"],
        &["--memory", "64 m"],
        &["--shm-size", "64 MiB"],
        &["--cpus", "1/2"],
        &["--cpus", "1/3"],
        &["--label", "two words=1"],
        &["--env", "=x"],
        &["--pid", "x"],
        &["--uts", "x"],
        &["--cgroupns", "x"],
        &["--dns-search", "a b"],
        &["--publish", "published=18099,target=80"],
        &["--storage-opt", "size"],
        &["--disable-content-trust"],
        &["--device", "/nosuch"],
    ] {
        let line = [&["run", "--rm"], flags, &["busybox", "sh", "-c", "mount | grep -c ' /proc/'; df /dev/shm"]];
        same(host, &line.concat()).with_context(|| format!("{flags:?}"))?;
    }
    Ok(())
}

fn attached(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let fresh = || {
        host.ok(&["rm", "-f", "ends"])?;
        host.ok(&["run", "-d", "-i", "--name", "ends", "busybox", "sh", "-c", "read line; exit 7"]).map(drop)
    };
    let (_, code) = same_after(host, host.scratch(), &["attach", "ends"], fresh)?;
    ensure!(code == Some(7), "{code:?}");

    // Detaching leaves the container running and returns to the shell.
    let mut terminal = host.on_terminal(&["run", "-it", "--name", "left", "busybox", "sh"])?;
    terminal.expect("/ #")?;
    terminal.send("\u{10}\u{11}")?;
    terminal.finish()?;
    let state = host.ok(&["inspect", "--format", "{{.State.Status}}", "left"])?;
    ensure!(state == "running", "{state}");
    Ok(())
}

/// Runs a command that selects the daemon through its context instead of `DOCKER_HOST`.
fn by_context(host: &Host, client: &Client, args: &[&str]) -> Result<String> {
    let mut command = client.command(&host.socket(), args);
    let output = command.env_remove("DOCKER_HOST").env("DOCKER_CONFIG", host.scratch().join("config")).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

fn contexts(host: &mut Host) -> Result<()> {
    let address = format!("host=unix://{}", host.socket());
    let own = Client::skep();
    let stock = Client::newer_docker();
    for (makes, uses, name) in [(&own, &stock, "made-by-skep"), (&stock, &own, "made-by-docker")] {
        by_context(host, makes, &["context", "create", "--description", "here", "--docker", &address, name])?;
        for client in [makes, uses] {
            // Each has its own choice.
            ensure!(by_context(host, client, &["context", "show"])? == "default");
            by_context(host, client, &["context", "use", name])?;
        }
        for args in [
            &["context", "show"][..],
            &["context", "ls", "--format", "{{.Name}} {{.Current}} {{.Description}}"],
            &["context", "inspect", name],
            &["version", "--format", "{{.Server.Version}}"],
            &["--context", name, "ps", "--quiet"],
        ] {
            let one = by_context(host, makes, args)?;
            let other = by_context(host, uses, args)?;
            ensure!(one == other, "{args:?}\n  {one}\n  {other}");
        }
        let file = host.scratch().join(name);
        by_context(host, makes, &["context", "export", name, &file.to_string_lossy()])?;
        by_context(host, uses, &["context", "import", "copy", &file.to_string_lossy()])?;
        by_context(host, makes, &["--context", "copy", "version"])?;
        for client in [makes, uses] {
            by_context(host, client, &["context", "use", "default"])?;
        }
        by_context(host, uses, &["context", "rm", "copy", name])?;
        let left = by_context(host, makes, &["context", "ls", "--quiet"])?;
        ensure!(left == "default", "{left}");
    }
    Ok(())
}

fn manifests(host: &mut Host) -> Result<()> {
    let _registry = start_registry(host, 5000, "")?;
    host.import_busybox()?;
    let [one, two, list] = ["one", "two", "all"].map(|name| format!("127.0.0.1:5000/team/{name}:1"));
    for name in [&one, &two] {
        host.ok(&["tag", "busybox", name])?;
        host.ok(&["push", name])?;
    }
    let config = format!("DOCKER_CONFIG={}", host.scratch().join("config").display());
    let manifest = |client: &Client, args: &[&str]| {
        let program = client.program.to_string_lossy();
        host.inside_ok(&[&["env", &config, &*program, "manifest"], args].concat())
    };
    let own = Client::skep();
    let stock = Client::newer_docker();
    manifest(&own, &["create", "--insecure", &list, &one, &two])?;
    manifest(&own, &["annotate", "--arch", "arm64", "--variant", "v8", &list, &two])?;
    manifest(&own, &["push", "--insecure", "--purge", &list])?;
    for args in [&["inspect", "--insecure", &list][..], &["inspect", "--insecure", &one]] {
        let shown = manifest(&own, args)?;
        let expected = manifest(&stock, args)?;
        ensure!(shown == expected, "{args:?}\n{shown}\n{expected}");
    }
    let shown = manifest(&stock, &["inspect", "--insecure", &list])?;
    ensure!(shown.contains("\"variant\": \"v8\""), "{shown}");
    host.ok(&["pull", &list])?;
    Ok(())
}
