//! Tests that data written by released versions can be fully opened. Each format has a fixture: a data root created by
//! that version, with a swarm and containers that were running when the machine lost power.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::{Host, wait};
use std::fs;
use std::path::Path;
use std::process::Command;

pub(crate) const SCENARIOS: &[Scenario] =
    &[("format_1_opens_whole", format_1), ("a_later_format_is_left_alone", later_format)];

/// Replaces the data root with a fixture, which was created at a different path.
fn open(host: &mut Host, fixture: &str) -> Result<()> {
    host.stop_daemon()?;
    let data = host.scratch().join("lib");
    fs::remove_dir_all(&data)?;
    fs::create_dir(&data)?;
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(fixture);
    let options = ["--strip-components=1", "--numeric-owner", "-xzf"];
    let unpacked = Command::new("tar").args(options).arg(&file).arg("-C").arg(&data).status()?;
    ensure!(unpacked.success(), "cannot unpack {}", file.display());
    host.start_daemon()
}

/// Sorted lines of a client's list.
fn list(host: &Host, args: &[&str], format: &str) -> Result<Vec<String>> {
    let mut lines: Vec<String> = host.ok(&[args, &["--format", format]].concat())?.lines().map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

fn format_1(host: &mut Host) -> Result<()> {
    open(host, "format-1.tar.gz")?;
    let expect = |args: &[&str], format: &str, expected: &[&str]| {
        let seen = list(host, args, format)?;
        ensure!(seen == expected, "{args:?}: {seen:?}");
        Ok(())
    };
    let services = ["cat 1/1 global", "st_web 2/2 replicated", "web 2/2 replicated"];
    wait::until("all services to run", || expect(&["service", "ls"], "{{.Name}} {{.Replicas}} {{.Mode}}", &services))?;
    let images = ["busybox:latest", "containous/whoami:latest", "old/app:1"];
    expect(&["images"], "{{.Repository}}:{{.Tag}}", &images)?;
    expect(&["volume", "ls"], "{{.Name}}", &["data1"])?;
    let networks = ["bridge", "docker_gwbridge", "host", "ingress", "lan", "none", "over", "st_default"];
    expect(&["network", "ls"], "{{.Name}}", &networks)?;
    expect(&["secret", "ls"], "{{.Name}}", &["pw"])?;
    expect(&["config", "ls"], "{{.Name}}", &["cf"])?;
    expect(&["node", "ls"], "{{.Status}} {{.ManagerStatus}}", &["Ready Leader"])?;
    let own = ["--all", "--filter", "name=ended", "--filter", "name=never", "--filter", "name=restarts"];
    let states = ["ended exited", "never created", "restarts running"];
    wait::until("the container that restarts", || {
        expect(&[&["ps"], &own[..]].concat(), "{{.Names}} {{.State}}", &states)
    })?;
    let code = host.ok(&["inspect", "--format", "{{.State.ExitCode}}", "ended"])?;
    ensure!(code == "7", "it ended with {code}");
    for name in ["never", "ended"] {
        host.ok(&["start", name])?;
    }
    let logged = host.ok(&["logs", "ended"])?;
    ensure!(!logged.is_empty(), "its log is lost");
    for args in [["inspect", "ended"], ["inspect", "restarts"], ["inspect", "data1"]] {
        let shown = host.ok(&args)?;
        ensure!(!shown.contains("/var/lib/skep/data"), "{shown}");
    }
    Ok(())
}

fn later_format(host: &mut Host) -> Result<()> {
    ensure!(fs::read_to_string(host.scratch().join("lib/format"))? == "1\n");
    let data = host.scratch().join("later");
    let run = host.scratch().join("later-run");
    fs::create_dir(&data)?;
    fs::write(data.join("format"), "2\nand more\n")?;
    let skep = skep_conformance::client::environment("SKEP_TEST_SKEP");
    let mut daemon = host.inside(&["timeout", "60", &skep.to_string_lossy(), "daemon", "--data-root"]);
    let refusal = skep_conformance::client::failure(&daemon.arg(&data).arg("--exec-root").arg(&run).output()?)?;
    ensure!(refusal.contains("has format 2") && refusal.contains("install the newer skep"), "{refusal}");
    ensure!(fs::read_dir(&data)?.count() == 1 && !run.exists(), "something was written");
    Ok(())
}
