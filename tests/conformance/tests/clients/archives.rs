//! Tests that archives copied into and out of containers and builds are complete and unpacked in the right place.

use crate::Scenario;
use crate::builds::directory;
use anyhow::{Result, ensure};
use skep_conformance::{Host, KillOnDrop};
use skep_lab::client::success;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("copies_land_where_the_path_says", copies_land_where_the_path_says),
    ("archives_of_every_kind_are_read", archives_of_every_kind_are_read),
    ("builds_keep_owners_and_volumes", builds_keep_owners_and_volumes),
];

pub(crate) const OWN: &[Scenario] = &[("skep_sends_whole_directories", skep_sends_whole_directories)];

/// Names in an archive that `cp` writes, in order.
fn names(host: &Host, path: &str) -> Result<Vec<String>> {
    let output = host.command(&["cp", path, "-"]).output()?;
    success(&output)?;
    let mut archive = tar::Archive::new(&*output.stdout);
    archive.entries()?.map(|entry| Ok(String::from_utf8_lossy(&entry?.path_bytes()).into_owned())).collect()
}

fn copies_land_where_the_path_says(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let files = "mkdir -p /d/sub /h; echo 1 >/d/one; ln -s d /ld; truncate -s 20M /h/big; ln /h/big /h/same; \
                 touch -d '1960-01-01 00:00' /h/old; mkfifo /h/pipe; sleep 10000";
    host.ok(&["run", "-d", "--name", "cc", "busybox", "sh", "-c", files])?;
    skep_conformance::wait::until("the files", || host.ok(&["exec", "cc", "test", "-p", "/h/pipe"]).map(drop))?;
    for (path, first) in [
        ("/d", &["d/", "d/one"][..]),
        ("/d/", &["d/", "d/one"]),
        ("/d/.", &["./", "./one"]),
        ("/ld", &["ld"]),
        ("/ld/", &["ld/", "ld/one"]),
        ("/", &["/", "/.dockerenv"]),
        ("/./", &["./", "./.dockerenv"]),
        ("/proc", &["proc/"]),
    ] {
        let found = names(host, &format!("cc:{path}"))?;
        ensure!(path != "/proc" || found.len() == 1, "the kernel's files were copied");
        ensure!(found[..first.len()] == *first, "{path}: {:?}", &found[..2.min(found.len())]);
    }
    let place = directory(host, "out", &[("there/x", "")])?;
    let at = |name: &str| place.join(name).to_string_lossy().into_owned();
    for (path, target, expect) in [
        ("/d/.", "new", "new/one"),
        ("/d/.", "there", "there/one"),
        ("/ld/", "link", "link/one"),
        ("/ld/.", "content", "content/one"),
        ("/", "root", "root/bin/sh"),
        ("/", "there", "there/bin/sh"),
    ] {
        host.ok(&["cp", &format!("cc:{path}"), &at(target)])?;
        ensure!(fs::symlink_metadata(at(expect)).is_ok(), "{path} to {target}: no {expect}");
    }
    // All of it, though the kernel's own files cannot be read.
    for part in ["d/one", "etc/hosts", "h/big", "proc", "sys", "tmp"] {
        ensure!(Path::new(&at("root")).join(part).exists(), "{part} is missing");
    }
    ensure!(fs::read_dir(at("root/proc"))?.count() == 0 && fs::read_dir(at("root/sys"))?.count() == 0);
    let big = fs::metadata(at("root/h/big"))?;
    let pipe = fs::metadata(at("root/h/pipe"))?;
    ensure!(big.nlink() == 2 && pipe.file_type().is_fifo(), "{big:?} {pipe:?}");
    for path in ["/d/one/", "/proc/1", "/proc/self/status", "/nope"] {
        ensure!(host.ok(&["cp", &format!("cc:{path}"), &at("refused")]).is_err(), "{path} was copied");
    }
    ensure!(!Path::new(&at("refused")).exists());
    host.ok(&["export", "-o", &at("export.tar"), "cc"])?;
    let size = fs::metadata(at("export.tar"))?.len();
    ensure!((20 << 20..35 << 20).contains(&size), "{size} bytes: the second name is a second copy");
    let old = Command::new("tar").args(["--utc", "-tvf", &at("export.tar"), "h/old"]).output()?;
    ensure!(success(&old)?.contains("1960-01-01 00:00"), "{old:?}");
    Ok(())
}

fn archives_of_every_kind_are_read(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["run", "-d", "--name", "cc", "busybox", "sleep", "10000"])?;
    let source = directory(host, "source", &[("a", "1"), ("z", "last")])?;
    fs::hard_link(source.join("a"), source.join("b"))?;
    success(&Command::new("mkfifo").arg(source.join("pipe")).output()?)?;
    let sparse = fs::File::create(source.join("sparse"))?;
    std::os::unix::fs::FileExt::write_all_at(&sparse, b"here", 500_000)?;
    sparse.set_len(1 << 20)?;
    let pack = |args: &[&str]| -> Result<Vec<u8>> {
        let output = Command::new("tar").arg("-C").arg(&source).args(args).args(["-cf", "-", "."]).output()?;
        success(&output)?;
        Ok(output.stdout)
    };
    let sorted = pack(&["--sort=name"])?;
    // As Docker's client sends it: it ends with the last file's content.
    let end = sorted.windows(4).rposition(|text| text == b"last").unwrap_or_default() + 4;
    for (kind, archive) in [
        ("sparse", pack(&["--format=posix", "--sparse"])?),
        ("old sparse", pack(&["--format=gnu", "--sparse"])?),
        ("compressed", pack(&["--gzip"])?),
        ("global", pack(&["--format=posix", "--pax-option=comment=x"])?),
        ("cut", sorted[..end].to_vec()),
    ] {
        let directory = format!("/tmp/{}", kind.replace(' ', "-"));
        host.ok(&["exec", "cc", "mkdir", &directory])?;
        let input = host.scratch().join("input.tar");
        fs::write(&input, &archive)?;
        let copied = host.command(&["cp", "-", &format!("cc:{directory}")]).stdin(fs::File::open(&input)?).output()?;
        success(&copied)?;
        let check = format!(
            "cd {directory} && ls | tr '\\n' ' ' && stat -c %h a && test -p pipe && stat -c %s sparse && \
             dd if=sparse bs=1 skip=500000 count=4 2>/dev/null"
        );
        let found = host.ok(&["exec", "cc", "sh", "-c", &check])?;
        ensure!(found == "a b pipe sparse z 2\n1048576\nhere", "{kind}: {found}");
    }
    Ok(())
}

fn builds_keep_owners_and_volumes(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let dockerfile = "\
FROM busybox AS one
RUN echo 'app:x:55:66::/:/bin/sh' >>/etc/passwd && mkdir /s /data && touch /s/f && chown 7:8 /s/f && echo 1 >/data/before
FROM one
COPY --from=one /s /o
VOLUME /data
RUN echo 2 >/data/after
USER app
WORKDIR /w/sub
";
    let context = directory(host, "owners", &[("Dockerfile", dockerfile)])?.to_string_lossy().into_owned();
    let classic = "7:8\n0:0\nbefore";
    let buildkit = "7:8\n55:66\nafter\nbefore";
    let version = host.ok(&["version", "--format", "{{.Client.Version}}"])?;
    let builders = match version.split('.').next() {
        Some("0") => &[("", buildkit)][..],
        Some("20") => &[("0", classic), ("1", buildkit)],
        // Without its plugin, the newer client knows the classic builder alone.
        _ => &[("0", classic)],
    };
    for (builder, expect) in builders {
        // The second time from the cache.
        for _ in 0..2 {
            let mut command = host.command(&["build", "-t", "owners", &context]);
            success(&command.env("DOCKER_BUILDKIT", builder).output()?)?;
            let found = host.ok(&["run", "--rm", "owners", "sh", "-c", "stat -c %u:%g /o/f /w/sub; ls /data"])?;
            ensure!(found == *expect, "{version}, {builder}: {found}");
        }
    }
    Ok(())
}

/// `build` and `cp` of the skep client.
fn skep_sends_whole_directories(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let dockerfile = "FROM busybox\nCOPY . /x\nCMD [\"find\", \"/x\", \"-type\", \"f\"]\n";
    let files = [("Dockerfile", dockerfile), (".dockerignore", "data\n"), ("a", ""), ("data/big", ""), ("z", "")];
    let context = directory(host, "context", &files)?;
    let path = context.to_string_lossy().into_owned();
    let _socket = std::os::unix::net::UnixListener::bind(context.join("m.sock"))?;
    // A log that grows all the time.
    let writer = format!("while echo 0123456789012345678901234567890123456789; do :; done >'{path}/log'");
    let _writer = KillOnDrop(Command::new("sh").args(["-c", &writer]).stdin(Stdio::null()).spawn()?);
    let seen = |host: &Host| -> Result<Vec<String>> {
        let shown = host.ok(&["run", "--rm", "whole"])?;
        let mut names: Vec<String> = shown.lines().map(|name| name.trim_start_matches("/x/").to_owned()).collect();
        names.sort();
        Ok(names)
    };
    host.ok(&["build", "-t", "whole", &path])?;
    let all = ["Dockerfile", ".dockerignore", "a", "log", "z"];
    let sorted = |names: &[&str]| {
        let mut names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        names.sort();
        names
    };
    ensure!(seen(host)? == sorted(&all), "{:?}", seen(host)?);
    // The Dockerfile lies elsewhere, or comes from the standard input.
    let other = directory(host, "other", &[("D", &dockerfile.replace("/x", "/x/y"))])?.join("D");
    host.ok(&["build", "-t", "whole", "-f", &other.to_string_lossy(), &path])?;
    let below: Vec<String> = all.iter().map(|name| format!("y/{name}")).collect();
    ensure!(seen(host)? == sorted(&below.iter().map(String::as_str).collect::<Vec<_>>()), "{:?}", seen(host)?);
    let from_input = |args: &[&str], input: &[u8]| -> Result<()> {
        let mut command = host.command(args);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().unwrap().write_all(input)?;
        success(&child.wait_with_output()?).map(drop)
    };
    from_input(&["build", "-t", "whole", "-f", "-", &path], dockerfile.as_bytes())?;
    ensure!(seen(host)? == sorted(&all), "{:?}", seen(host)?);
    from_input(&["build", "-t", "whole", "-"], b"FROM busybox\nRUN mkdir /x && touch /x/made\nCMD find /x -type f\n")?;
    ensure!(seen(host)? == ["made"], "{:?}", seen(host)?);
    host.ok(&["run", "-d", "--name", "cc", "busybox", "sleep", "10000"])?;
    host.ok(&["cp", &path, "cc:/up"])?;
    ensure!(host.ok(&["exec", "cc", "sh", "-c", "ls /up | tr '\\n' ' '"])? == "Dockerfile a data log z");
    Ok(())
}
