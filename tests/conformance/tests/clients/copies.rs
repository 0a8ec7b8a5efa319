//! Tests that `cp` sees and changes the same mounts as the container's processes, whether or not it is running.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::Host;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("cp_sees_all_mounts", cp_sees_all_mounts),
    ("cp_keeps_mounts_and_what_is_read_only", cp_keeps_mounts_and_what_is_read_only),
];

/// Prepares the container `cc` and returns a directory with its mount sources and a file to copy.
fn container(host: &Host) -> Result<PathBuf> {
    host.import_busybox()?;
    let directory = host.scratch().join("cp");
    fs::create_dir_all(directory.join("h"))?;
    for (name, text) in [("h/f", "host"), ("s", "single"), ("f", "new")] {
        fs::write(directory.join(name), text)?;
    }
    host.ok(&["run", "--name", "linked", "busybox", "ln", "-s", "/vol", "/l"])?;
    host.ok(&["commit", "linked", "linked"])?;
    let mount = |name: &str, target: &str| format!("{}:{target}", directory.join(name).display());
    let readonly = mount("h", "/hro:ro");
    let single = mount("s", "/etc/single");
    let below = mount("h", "/vol/below:ro");
    let volumes = ["-v", "v1:/vol", "-v", &readonly, "-v", &single, "-v", &below];
    host.ok(&[&["create", "--name", "cc"], &volumes[..], &["linked", "sleep", "1000"]].concat())?;
    Ok(directory)
}

/// Unpacks a tar that has `file` with `text` at a path of its own.
fn put_tree(host: &Host, file: &str, text: &str, target: &str) -> Result<std::process::Output> {
    let tree = host.scratch().join("tree");
    let path = tree.join(file);
    fs::create_dir_all(path.parent().unwrap_or(&tree))?;
    fs::write(path, text)?;
    let tar = Command::new("tar").arg("c").arg("-C").arg(&tree).arg(".").stdout(Stdio::piped()).spawn()?;
    let output = host.command(&["cp", "-", target]).stdin(Stdio::from(tar.stdout.unwrap())).output()?;
    fs::remove_dir_all(&tree)?;
    Ok(output)
}

fn cp_sees_all_mounts(host: &mut Host) -> Result<()> {
    let directory = container(host)?;
    let new = directory.join("f").to_string_lossy().into_owned();
    for state in ["created", "running", "stopped"] {
        match state {
            "running" => drop(host.ok(&["start", "cc"])?),
            "stopped" => drop(host.ok(&["stop", "-t", "0", "cc"])?),
            _ => {}
        }
        let output = put_tree(host, &format!("vol/deep-{state}"), "deep", "cc:/")?;
        ensure!(output.status.success(), "{state}: {output:?}");
        host.ok(&["cp", &new, &format!("cc:/l/linked-{state}")])?;
        let seen = host.ok(&[
            "run",
            "--rm",
            "-v",
            "v1:/v",
            "busybox",
            "cat",
            &format!("/v/deep-{state}"),
            &format!("/v/linked-{state}"),
        ])?;
        ensure!(seen == "deepnew", "{state}: not in the volume: {seen}");
        for (path, text) in
            [("/hro/f", "host"), ("/vol/below/f", "host"), ("/l/below/f", "host"), ("/etc/single", "single")]
        {
            let got = directory.join("got");
            host.ok(&["cp", &format!("cc:{path}"), &got.to_string_lossy()])?;
            ensure!(fs::read_to_string(&got)? == text, "{state}: {path}");
        }
        if state != "created" {
            let got = directory.join("hostname");
            host.ok(&["cp", "cc:/etc/hostname", &got.to_string_lossy()])?;
            ensure!(!fs::read_to_string(&got)?.trim().is_empty(), "{state}: an empty host name");
        }
    }
    let whole = host.command(&["cp", "cc:/", "-"]).output()?;
    let names: Vec<String> = tar::Archive::new(&whole.stdout[..])
        .entries()?
        .map(|entry| Ok(entry?.path()?.display().to_string()))
        .collect::<Result<_>>()?;
    for file in ["vol/deep-created", "hro/f", "vol/below/f"] {
        ensure!(names.iter().any(|name| name.ends_with(file)), "{file} is not in {names:?}");
    }
    Ok(())
}

fn cp_keeps_mounts_and_what_is_read_only(host: &mut Host) -> Result<()> {
    let directory = container(host)?;
    let new = directory.join("f").to_string_lossy().into_owned();
    for running in [false, true] {
        if running {
            host.ok(&["start", "cc"])?;
        }
        for target in ["cc:/hro/x", "cc:/vol/below/x", "cc:/l/below/x"] {
            let said = host.refused(&["cp", &new, target])?;
            ensure!(said.contains("mounted volume is marked read-only"), "{target}: {said}");
        }
        let output = put_tree(host, "hro/x", "x", "cc:/")?;
        ensure!(!output.status.success());
        ensure!(fs::read_dir(directory.join("h"))?.count() == 1, "the host's directory was written to");
        let files = if running { &["/etc/single", "/etc/hosts"][..] } else { &["/etc/single"] };
        for file in files {
            let said = host.refused(&["cp", &new, &format!("cc:{file}")])?;
            ensure!(said.contains(&format!("unlinkat {file}: device or resource busy")), "{said}");
        }
        // Replacing a directory with a file would remove the mounts below it.
        let output = put_tree(host, "etc", "no directory", "cc:/")?;
        ensure!(!output.status.success(), "the directory of a mounted file was replaced");
    }
    host.ok(&["exec", "cc", "sh", "-c", "echo -n changed >/etc/single"])?;
    ensure!(fs::read_to_string(directory.join("s"))? == "changed", "the file is not mounted any more");
    host.ok(&["create", "--name", "ro", "--read-only", "-v", "v1:/data", "busybox", "sleep", "1000"])?;
    for running in [false, true] {
        if running {
            host.ok(&["start", "ro"])?;
        }
        let said = host.refused(&["cp", &new, "ro:/etc/x"])?;
        ensure!(said.contains("container rootfs is marked read-only"), "{said}");
        host.ok(&["cp", &new, "ro:/data/x"])?;
    }
    host.ok(&["run", "-d", "--name", "user", "-u", "1000:1001", "busybox", "sleep", "1000"])?;
    host.ok(&["cp", "-a", &new, "user:/tmp/mine"])?;
    ensure!(host.ok(&["exec", "user", "stat", "-c", "%u:%g", "/tmp/mine"])? == "1000:1001");
    Ok(())
}
