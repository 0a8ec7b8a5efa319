//! Tests that error messages are helpful: why nothing runs, what was typed, and what to do next.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Host, wait};
use std::fs::{self, File};
use std::process::Stdio;

pub(crate) const OWN: &[Scenario] = &[
    ("why_knows_crashes_images_and_what_nodes_lack", why_knows_the_reason),
    ("refusals_name_what_was_typed_and_the_next_step", refusals_help_on),
    ("a_backup_goes_through_a_pipe", a_backup_goes_through_a_pipe),
    ("other_parts_of_the_program_are_found", other_parts_are_found),
    ("filters_that_help_names_are_known_to_the_daemon", filters_are_known),
];

fn start(host: &Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS]).map(drop)
}

fn why_becomes(host: &Host, service: &str, expect: &[&str]) -> Result<()> {
    wait::until("the reason", || {
        let told = host.ok(&["service", "why", service])?;
        expect.iter().try_for_each(|text| {
            ensure!(told.contains(text), "{text}: {told}");
            Ok(())
        })
    })
}

fn why_knows_the_reason(host: &mut Host) -> Result<()> {
    start(host)?;
    let create = |name: &str, more: &[&str]| {
        host.ok(&[&["service", "create", "--detach", "--no-resolve-image", "--name", name], more].concat())
    };
    create("crash", &["--restart-delay", "100ms", "busybox", "sh", "-c", "exit 3"])?;
    why_becomes(
        host,
        "crash",
        &["crash.1 ended ", " times in the last ", "with exit code 3 (skep service logs crash)"],
    )?;
    create("miss", &["--restart-delay", "100ms", "nosuch:1"])?;
    why_becomes(host, "miss", &["no node can get the image nosuch:1"])?;
    create("ssd", &["--constraint", "node.labels.disk==ssd", "busybox"])?;
    why_becomes(host, "ssd", &["no node has the label disk (constraint node.labels.disk==ssd)"])?;
    create("huge", &["--reserve-memory", "900G", "busybox"])?;
    why_becomes(host, "huge", &["needs 900 GiB of memory; the most that is free is "])?;
    let refusal = host.refused(&["service", "create", "--constraint", "node.lables.disk==ssd", "busybox"])?;
    ensure!(refusal.contains("did you mean node.labels.disk?"), "{refusal}");
    Ok(())
}

fn refusals_help_on(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let refused = |words: &[&str], texts: &[&str]| -> Result<()> {
        let refusal = host.refused(words)?;
        for text in texts {
            ensure!(refusal.contains(text), "{words:?}: {text}: {refusal}");
        }
        Ok(())
    };
    refused(&["service", "ls"], &["Use \"skep swarm init\" or \"skep swarm join\""])?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    host.ok(&["network", "create", "-d", "overlay", "back"])?;
    host.ok(&["service", "create", "--detach", "--name", "web", "--network", "back", "busybox", "sleep", "1000"])?;
    refused(&["network", "rm", "back"], &["network back is in use by service web", "skep service update"])?;
    let node = host.ok(&["node", "ls", "--format", "{{.Hostname}}"])?;
    refused(&["node", "update", "--availability", "drian", &node], &["use active, pause or drain"])?;
    refused(&["service", "create", "--cpus", "1", "busybox"], &["services take --limit-cpu"])?;
    refused(&["swarm", "backup", "file"], &["needs a passphrase", "--passphrase-file FILE"])?;
    let refusal = host.refused(&["stack", "deploy", "-c", "nofile.yml", "x"])?;
    ensure!(refusal.to_lowercase().matches("no such file").count() == 1, "{refusal}");

    // A user outside the socket's group is told about the group, not told to start the running daemon.
    let skep = skep_conformance::client::environment("SKEP_TEST_SKEP");
    let socket = format!("unix://{}", host.socket());
    let stranger =
        ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", &skep.to_string_lossy(), "-H", &socket];
    let output = host.inside(&stranger).arg("ps").stdin(Stdio::null()).output()?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(!output.status.success() && said.contains("permission denied"), "{said}");
    ensure!(!said.contains("Is the skep daemon running"), "{said}");
    Ok(())
}

fn a_backup_goes_through_a_pipe(host: &mut Host) -> Result<()> {
    start(host)?;
    host.ok(&["service", "create", "--detach", "--name", "web", "busybox", "sleep", "1000"])?;
    let key = host.scratch().join("key");
    let file = host.scratch().join("backup");
    fs::write(&key, "correct horse\n")?;
    let key = key.to_string_lossy().into_owned();
    let backup = ["swarm", "backup", "--passphrase-file", &key, "-"];
    let written = host.command(&backup).current_dir(host.scratch()).stdout(File::create(&file)?).output()?;
    ensure!(written.status.success(), "{written:?}");
    ensure!(!host.scratch().join("-").exists() && fs::metadata(&file)?.len() > 0);
    host.ok(&["swarm", "leave", "--force"])?;
    let restore = ["swarm", "restore", "--passphrase-file", &key, "--advertise-addr", HOST_ADDRESS, "-"];
    let restored = host.command(&restore).stdin(File::open(&file)?).output()?;
    ensure!(restored.status.success(), "{restored:?}");
    ensure!(host.ok(&["service", "ls", "--format", "{{.Name}}"])? == "web");
    Ok(())
}

fn other_parts_are_found(host: &mut Host) -> Result<()> {
    let help = host.ok(&["--help"])?;
    ensure!(["  doctor ", "  raft ", "  daemon "].iter().all(|verb| help.contains(verb)), "{help}");
    let socket = format!("unix://{}", host.socket());
    let dump = host.ok(&["-H", &socket, "raft", "dump", "--help"])?;
    ensure!(dump.contains("--data-root"), "{dump}");
    let found = host.command(&["doctor", "--format", "json"]).output()?;
    ensure!(String::from_utf8_lossy(&found.stdout).contains("\"Subject\": \"daemon\""), "{found:?}");
    Ok(())
}

/// List and removal commands that accept `--filter`, with the extra arguments they need.
const FILTERED: [(&[&str], &[&str]); 17] = [
    (&["ps"], &[]),
    (&["images"], &[]),
    (&["network", "ls"], &[]),
    (&["volume", "ls"], &[]),
    (&["plugin", "ls"], &[]),
    (&["node", "ls"], &[]),
    (&["node", "ps"], &[]),
    (&["service", "ls"], &[]),
    (&["service", "ps"], &["web"]),
    (&["secret", "ls"], &[]),
    (&["config", "ls"], &[]),
    (&["events"], &["--until", "0s"]),
    (&["container", "prune"], &["-f"]),
    (&["network", "prune"], &["-f"]),
    (&["volume", "prune"], &["-f"]),
    (&["image", "prune"], &["-f"]),
    (&["builder", "prune"], &["-f"]),
];

fn filters_are_known(host: &mut Host) -> Result<()> {
    start(host)?;
    host.ok(&["service", "create", "--detach", "--name", "web", "--replicas", "0", "busybox"])?;
    for (verb, more) in FILTERED {
        let help = host.ok(&[verb, &["--help"]].concat())?.split_whitespace().collect::<Vec<_>>().join(" ");
        let (_, keys) = help.split_once("Filter by: ").with_context(|| help.clone())?;
        let keys = keys.split(" (repeatable)").next().unwrap_or_default();
        // The last key is invalid, which proves that the check can fail.
        for key in keys.split(", ").chain(["nosuch"]) {
            let filter = format!("{key}=1");
            let output = host.command(&[verb, more, &["--filter", &filter]].concat()).stdin(Stdio::null()).output()?;
            let is_unknown = String::from_utf8_lossy(&output.stderr).contains(&format!("invalid filter '{key}'"));
            ensure!(is_unknown == (key == "nosuch"), "{verb:?} --filter {filter}: {output:?}");
        }
    }
    Ok(())
}
