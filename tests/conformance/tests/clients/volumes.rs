//! Tests of volumes backed by another machine or a plugin.

use crate::Scenario;
use crate::images::start_registry;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Host, KillOnDrop, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("the_courses_volume_on_another_machine", a_directory_over_ssh),
    ("a_plugin_made_pushed_and_installed", a_managed_plugin),
    ("files_of_an_image_beside_the_containers_own", files_of_an_image),
];

/// Scenarios that test the daemon and so run with only one client.
pub(crate) const CRASHES: &[Scenario] =
    &[("a_daemon_killed_anywhere_leaves_no_half_plugin", a_daemon_killed_anywhere_leaves_no_half_plugin)];

/// Number of kills, each `LATER` further into the plugin's lifecycle than the previous one.
const KILLS: u32 = 10;
const LATER: Duration = Duration::from_millis(110);

/// Returns the SSH password of one host. It is unique, because a scenario searches all command lines of the machine
/// for it while other scenarios pass theirs to clients.
fn ssh_password(host: &Host) -> String {
    format!("hush-{}-31415", host.scratch().file_name().unwrap_or_default().to_string_lossy())
}

/// Starts an SSH server on the host's loopback with a user that exists only for the test. `more` holds extra
/// configuration lines.
pub(crate) fn start_sshd(host: &Host, more: &str) -> Result<KillOnDrop> {
    let directory = host.scratch().join("sshd");
    let home = directory.join("home");
    fs::create_dir_all(&home)?;
    fs::set_permissions(&home, fs::Permissions::from_mode(0o777))?;
    let at = |name: &str| directory.join(name).to_string_lossy().into_owned();
    let hash = host.inside_ok(&["openssl", "passwd", "-6", &ssh_password(host)])?;
    let system = |path: &str| fs::read_to_string(path).context(path.to_owned());
    fs::write(at("passwd"), format!("{}vagrant:x:4242:4242::{}:/bin/sh\n", system("/etc/passwd")?, at("home")))?;
    fs::write(at("shadow"), format!("{}vagrant:{hash}:19000:0:99999:7:::\n", system("/etc/shadow")?))?;
    host.inside_ok(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &at("key")])?;
    let config = format!(
        "ListenAddress 127.0.0.1:2222\nHostKey {}\nPidFile none\nUsePAM no\nPasswordAuthentication yes\n\
         StrictModes no\nSubsystem sftp internal-sftp\n{more}",
        at("key")
    );
    fs::write(at("config"), config)?;
    // Keep the contents of the machine's `/run` visible to SSH sessions, and add the directory that sshd needs.
    let script = "mount --bind \"$1\" /etc/passwd && mount --bind \"$2\" /etc/shadow && \
                  mkdir \"$4\" && mount --rbind /run \"$4\" && mount -t tmpfs tmpfs /run && ln -s \"$4\"/* /run && \
                  rm -f /run/sshd && mkdir -m 755 /run/sshd && exec /usr/sbin/sshd -D -e -f \"$3\"";
    let words = ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"];
    let child = host
        .inside(&[&words[..], &[&at("passwd"), &at("shadow"), &at("config"), &at("run")]].concat())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(fs::File::create(at("log"))?)
        .spawn()
        .context("sshd")?;
    let server = KillOnDrop(child);
    wait::until("the SSH server", || host.inside_ok(&["ssh-keyscan", "-p", "2222", "127.0.0.1"]))?;
    Ok(server)
}

/// Command lines of all processes that mention a text.
fn processes_with(text: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(text) {
            found.push(line);
        }
    }
    Ok(found)
}

fn files_of_an_image(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let mount = ["--mount", "type=image,source=busybox,target=/tools"];
    let script = "/tools/bin/busybox echo runs; (echo no > /tools/x) 2>&1; true";
    let shown = host.ok(&[&["run", "--name", "user"], &mount[..], &["busybox", "sh", "-c", script]].concat())?;
    ensure!(shown.starts_with("runs\n") && shown.ends_with("Read-only file system"), "{shown}");
    let format = "{{range .Mounts}}{{.Type}} {{.Source}} {{.Destination}} {{.RW}}{{end}}";
    let shown = host.ok(&["inspect", "--format", format, "user"])?;
    ensure!(shown == "image busybox /tools false", "{shown}");
    Ok(())
}

fn a_directory_over_ssh(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let _server = start_sshd(host, "")?;
    let home = host.scratch().join("sshd/home");
    fs::write(home.join("there"), "already\n")?;
    let place = format!("sshcmd=vagrant@127.0.0.1:{}", home.display());
    let secret = ssh_password(host);
    let password = format!("password={secret}");
    let create = ["volume", "create", "--driver", "vieux/sshfs", "-o", &place, "-o", &password, "-o", "port=2222"];
    ensure!(host.ok(&[&create[..], &["sshvolume"]].concat())? == "sshvolume");
    let listed = host.ok(&["volume", "ls", "--format", "{{.Driver}} {{.Name}}"])?;
    ensure!(listed == "vieux/sshfs:latest sshvolume", "{listed}");
    let shown = host.ok(&["volume", "inspect", "sshvolume"])?;
    ensure!(shown.contains(&place["sshcmd=".len()..]) && !shown.contains(&secret), "{shown}");

    host.ok(&["run", "-d", "--name", "writer", "-v", "sshvolume:/app", "busybox", "sleep", "1000"])?;
    let seen = host.ok(&["exec", "writer", "sh", "-c", "cat /app/there; echo from a container > /app/test.txt"])?;
    ensure!(seen == "already", "{seen}");
    ensure!(fs::read_to_string(home.join("test.txt"))? == "from a container\n");
    let also = ["run", "--rm", "-v", "sshvolume:/app:ro", "--user", "nobody", "busybox", "cat", "/app/test.txt"];
    ensure!(host.ok(&also)? == "from a container");

    let at = host.exec_root().join("volumes").to_string_lossy().into_owned();
    let programs = processes_with(&at)?;
    ensure!(programs.iter().any(|line| line.starts_with("sshfs ")), "{programs:?}");
    ensure!(processes_with(&secret)?.is_empty(), "the password is on a command line");
    let data_root = host.scratch().join("lib").to_string_lossy().into_owned();
    let clear = host.inside(&["grep", "-rl", &secret, &data_root]).output()?;
    ensure!(clear.stdout.is_empty(), "in clear: {}", String::from_utf8_lossy(&clear.stdout));
    let whole_log = fs::read_to_string(host.scratch().join("daemon.log"))?;
    ensure!(!whole_log.contains(&secret), "the password is in the log");

    host.ok(&["rm", "-f", "writer"])?;
    wait::until("the end of sshfs", || {
        ensure!(processes_with(&at)?.is_empty(), "it goes on");
        Ok(())
    })?;
    host.ok(&["volume", "rm", "sshvolume"])?;
    ensure!(home.join("test.txt").exists(), "removing the volume removed what is on the other machine");

    host.ok(&[&create[..6], &["-o", "password=wrong", "-o", "port=2222", "locked"]].concat())?;
    let refusal = host.refused(&["run", "--rm", "-v", "locked:/app", "busybox", "true"])?;
    ensure!(refusal.contains("error while mounting volume 'locked'") && refusal.contains("sshfs"), "{refusal}");
    host.ok(&["volume", "rm", "locked"]).map(drop)
}

fn a_managed_plugin(host: &mut Host) -> Result<()> {
    let _registry = start_registry(host, 5000, "")?;
    host.import_busybox()?;
    let directory = environment("SKEP_TEST_VOLUME_PLUGIN").to_string_lossy().into_owned();
    let name = "127.0.0.1:5000/team/shelf:1";
    let images = host.ok(&["images", "-aq"])?;
    let layers = host.files_in_data_root("image/layers")?;
    host.ok(&["plugin", "create", name, &directory])?;
    ensure!(host.ok(&["plugin", "ls", "--format", "{{.Name}} {{.Enabled}}"])? == format!("{name} false"));
    ensure!(host.ok(&["images", "-aq"])? == images, "a plugin is no image");
    let pushed = host.ok(&["plugin", "push", name])?;
    ensure!(pushed.contains("digest: sha256:"), "{pushed}");
    host.ok(&["plugin", "rm", name])?;
    ensure!(host.files_in_data_root("image/layers")? == layers, "a layer was left");

    let refusal = host.refused(&["plugin", "install", name])?;
    ensure!(refusal.to_lowercase().contains("permission denied while installing plugin"), "{refusal}");
    let installed = host.ok(&["plugin", "install", "--grant-all-permissions", name, "SHELF_GREETING=welcome"])?;
    ensure!(installed.contains(&format!("Installed plugin {name}")), "{installed}");
    ensure!(host.ok(&["plugin", "inspect", "-f", "{{.Enabled}}", name])? == "true");
    ensure!(host.ok(&["ps", "-aq"])?.is_empty(), "a plugin is no container");

    host.ok(&["volume", "create", "-d", name, "books"])?;
    let read = ["run", "--rm", "-v", "books:/books", "busybox"];
    host.ok(&[&read[..], &["sh", "-c", "echo one > /books/first"]].concat())?;
    ensure!(host.ok(&[&read[..], &["cat", "/books/GREETING", "/books/first"]].concat())? == "welcome\none");
    let refusal = host.refused(&["plugin", "disable", name])?;
    ensure!(refusal.contains("is in use"), "{refusal}");

    // It comes back with the daemon, and its volumes with it.
    host.kill_daemon()?;
    host.start_daemon()?;
    wait::until("the plugin", || host.ok(&[&read[..], &["cat", "/books/first"]].concat()))?;
    host.ok(&["volume", "rm", "books"])?;
    upgraded(host, name)?;
    host.ok(&["plugin", "disable", name])?;
    let refusal = host.refused(&["volume", "create", "-d", name, "more"])?;
    ensure!(refusal.contains("disabled"), "{refusal}");
    host.ok(&["plugin", "rm", name])?;
    ensure!(host.ok(&["plugin", "ls", "-q"])?.is_empty());
    Ok(())
}

/// Upgrades the plugin to another version, which keeps its name and settings.
fn upgraded(host: &Host, name: &str) -> Result<()> {
    let directory = environment("SKEP_TEST_VOLUME_PLUGIN").to_string_lossy().into_owned();
    let newer = "127.0.0.1:5000/team/shelf:2";
    host.ok(&["plugin", "create", newer, &directory])?;
    host.ok(&["plugin", "push", newer])?;
    host.ok(&["plugin", "rm", newer])?;
    let upgrade = ["plugin", "upgrade", "--grant-all-permissions", "--skip-remote-check", name, newer];
    let refusal = host.refused(&upgrade)?;
    ensure!(refusal.contains("must be disabled before upgrading"), "{refusal}");
    host.ok(&["plugin", "disable", name])?;
    host.ok(&upgrade)?;
    let shown = host.ok(&["plugin", "inspect", "-f", "{{.PluginReference}} {{.Settings.Env}}", name])?;
    ensure!(shown.contains("shelf:2") && shown.contains("SHELF_GREETING=welcome"), "{shown}");
    host.ok(&["plugin", "enable", name])?;
    host.ok(&["volume", "create", "-d", name, "papers"])?;
    let greeting = host.ok(&["run", "--rm", "-v", "papers:/papers", "busybox", "cat", "/papers/GREETING"])?;
    ensure!(greeting == "welcome", "{greeting}");
    host.ok(&["volume", "rm", "papers"]).map(drop)
}

fn a_daemon_killed_anywhere_leaves_no_half_plugin(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = environment("SKEP_TEST_VOLUME_PLUGIN").to_string_lossy().into_owned();
    let life: [&[&str]; 8] = [
        &["plugin", "create", "local/shelf:1", &directory],
        &["plugin", "enable", "local/shelf:1"],
        &["volume", "create", "-d", "local/shelf:1", "books"],
        &["run", "--name", "reader", "-v", "books:/books", "busybox", "touch", "/books/one"],
        &["rm", "reader"],
        &["volume", "rm", "books"],
        &["plugin", "disable", "local/shelf:1"],
        &["plugin", "rm", "local/shelf:1"],
    ];
    for kill in 0..KILLS {
        let begin = Instant::now();
        for verb in life {
            let mut client = host.command(verb).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            while client.try_wait()?.is_none() && begin.elapsed() < LATER * kill {
                std::thread::sleep(wait::POLL);
            }
            if begin.elapsed() >= LATER * kill {
                host.kill_daemon()?;
                client.wait()?;
                break;
            }
        }
        if begin.elapsed() < LATER * kill {
            // Everything finished before the kill was due.
            host.kill_daemon()?;
        }
        host.start_daemon()?;
        nothing_is_half(host).with_context(|| format!("killed after {:?}", LATER * kill))?;
    }
    Ok(())
}

/// Checks that every survivor can be used or removed, and that nothing remains then.
fn nothing_is_half(host: &Host) -> Result<()> {
    for (list, remove) in [
        (&["ps", "-aq"][..], &["rm", "-f"][..]),
        (&["volume", "ls", "-q"], &["volume", "rm"]),
        (&["plugin", "ls", "-q"], &["plugin", "rm", "-f"]),
    ] {
        for name in host.ok(list)?.lines() {
            wait::until(name, || host.ok(&[remove, &[name]].concat()))?;
        }
    }
    for directory in ["plugins", "containers", "overlay", "volumes"] {
        let left = host.files_in_data_root(directory)?;
        ensure!(left.is_empty(), "{left}");
    }
    ensure!(host.role_pids("shim")?.is_empty(), "a container of a plugin goes on");
    let places = host.exec_root().to_string_lossy().into_owned();
    let mounts = host.inside_ok(&["cat", &format!("/proc/{}/mountinfo", host.daemon_pid())])?;
    let left: Vec<&str> = mounts.lines().filter(|line| line.contains(&places)).collect();
    ensure!(left.is_empty(), "{left:?}");
    Ok(())
}
