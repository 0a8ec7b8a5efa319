//! Tasks stay with their volumes; volumes are copied and moved.

use super::common::{becomes, fill_disk, form, free_disk, holds, own, refused, run, shell};
use crate::swarm::{leader, running, settled, tasks};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Cli, Lab, Node, wait};
use std::time::Duration;

/// Appends the next number to a file, and prints it once that is done.
const COUNT: &str =
    "touch /data/log; n=$(wc -l </data/log); while n=$((n+1)); echo $n >>/data/log; do echo $n; usleep 50000; done";

fn database(skep: &Cli, more: &[&str]) -> Result<()> {
    let flags =
        ["service", "create", "-d", "--name", "db", "--stop-grace-period", "100ms", "--mount", "src=data,dst=/data"];
    skep.ok(&[&flags, more, &["busybox", "sh", "-c", COUNT]].concat()).map(drop)
}

/// Waits until `db` runs on a node; checks that it counts on without a gap, from `at_least`. Returns its count.
fn runs_on(manager: &Node, node: &str, at_least: usize) -> Result<usize> {
    becomes(node, || Ok(running(manager, "db")?.first().context("no task")?.node.clone()))?;
    let log = wait::until("its file", || run(&own(manager), "exec db.1 cat /data/log"))?;
    let is_whole = log.lines().zip(1..).all(|(line, number)| line == format!("{number}"));
    ensure!(is_whole && log.lines().count() >= at_least, "{at_least} lines were written: {log}");
    Ok(log.lines().count())
}

fn table(manager: &Node) -> Result<String> {
    Ok(format!("[{}]", own(manager).ok(&["volume", "ls", "--swarm", "--format", "{{.Name}} {{.Node}} {{.Services}}"])?))
}

pub(super) fn stay_and_move(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let second = lab.node(2);
    run(second, "volume create --label kept=yes data")?;
    becomes("[data h2]", || table(manager))?;
    database(&skep, &["--constraint", "node.role==worker"])?;
    let count = runs_on(manager, "h2", 0)?;

    second.kill_daemon()?;
    becomes("volume data is on node h2, which is down", || Ok(format!("{:?}", tasks(manager, "db")?)))?;
    second.start_daemon()?;
    let count = runs_on(manager, "h2", count)?;

    let file = manager.scratch().join("data.tar.zst").display().to_string();
    run(&skep, &format!("volume backup data {file}"))?;
    refused(&skep, &format!("volume restore --force data {file}"), "in use by container db.1")?;
    run(&skep, &format!("volume restore --node h1 copy {file}"))?;
    ensure!(shell(manager, "wc -l </var/lib/skep/volumes/copy/_data/log")?.parse::<usize>()? >= count);
    run(manager, "volume rm copy")?;
    refused(&skep, "volume rm data", "volume data is not on this host, but on h2")?;

    refused(&skep, "volume move data h1", "task db.1 uses it and cannot run on node h1")?;
    shell(second, "truncate -s 100G /var/lib/skep/volumes/data/_data/sparse")?;
    run(&skep, "volume move data h3")?;
    let sparse = shell(lab.node(3), "stat -c '%s %b' /var/lib/skep/volumes/data/_data/sparse")?;
    ensure!(sparse == "107374182400 0", "{sparse}");
    let count = runs_on(manager, "h3", count)?;
    ensure!(run(lab.node(3), "volume inspect --format {{.Labels.kept}} data")? == "yes");

    // The only other worker lacks a directory that the task mounts.
    shell(lab.node(3), "mkdir /var/lib/skep/settings")?;
    let options = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device";
    for source in ["type=bind,src".to_owned(), format!("src=settings,{options}")] {
        run(&skep, &format!("service update -q --mount-add {source}=/var/lib/skep/settings,dst=/settings,ro db"))?;
        let task = settled(manager, "db", 1)?.remove(0).id;
        refused(&skep, "volume move data h2", "node h2 would reject service db")?;
        let restore_check =
            format!("/services/db/restore/room?replica=db.1&node={}", run(second, "info -f {{.Swarm.NodeID}}")?);
        ensure!(manager.get(&restore_check).is_err_and(|error| format!("{error:#}").contains("would reject")));
        ensure!(settled(manager, "db", 1)?[0].id == task, "the task was stopped for a move that failed");
    }
    shell(second, "mkdir /var/lib/skep/settings")?;
    run(manager, "node update --availability drain h3")?;
    runs_on(manager, "h2", count)?;
    becomes("[data h2 db]", || table(manager)).map(drop)
}

pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let manager = lab.node(1);
    let from = lab.node(4);
    let to = lab.node(5);
    run(from, "volume create data")?;
    let sum = |node: &Node| shell(node, "sha256sum </var/lib/skep/volumes/data/_data/large");
    shell(from, "head -c 24000000 /dev/urandom >/var/lib/skep/volumes/data/_data/large")?;
    let expected = sum(from)?;
    becomes("[data h4]", || table(manager))?;
    database(&own(manager), &[])?;
    let count = runs_on(manager, "h4", 0)?;
    let first = settled(manager, "db", 1)?.remove(0).id;
    let has_partial_copy =
        |node: &Node| anyhow::Ok(!shell(node, "find /var/lib/skep/volumes -path '*/.mirrors/*' -size +1M")?.is_empty());

    // The receiver's disk is full; then it loses power in the middle.
    // It has room for the task's image, which a move fetches first.
    fill_disk(to, 12)?;
    // A node opens a new session when its disk fills up or empties, and takes no move in between.
    wait::until("a refusal", || {
        refused(&own(manager), "volume move data h5", "node h5 has too little disk space: the move needs 22.")
    })?;
    let file = manager.scratch().join("data.tar.zst").display().to_string();
    run(&own(manager), &format!("volume backup data {file}"))?;
    refused(
        &own(to),
        &format!("volume restore copy {file}"),
        "the disk is full (No space left on device, except for the",
    )?;
    free_disk(to)?;
    from.slow_down(40, Duration::from_millis(50))?;
    wait::until("a move", || run(&own(manager), "volume move -d data h5"))?;
    wait::until("the transfer", || holds(has_partial_copy(to)?))?;
    to.power_off()?;
    wait::within(Duration::from_secs(120), "the move to fail", || {
        holds(run(&own(manager), "volume ls --swarm")?.contains("failed"))
    })?;
    to.power_on()?;
    to.start_daemon()?;
    ensure!(run(to, "volume ls -q")?.is_empty());
    wait::until("the removal of the partial copy", || holds(!has_partial_copy(to)?))?;
    ensure!(settled(manager, "db", 1)?[0].id == first, "the task was stopped for a move that failed");

    // The leader dies in the middle.
    wait::until("a move", || run(&own(manager), "volume move -d data h5"))?;
    wait::until("the transfer", || holds(has_partial_copy(to)?))?;
    let leading = leader(lab, manager)?;
    leading.kill_daemon()?;
    let other = lab.node(leading.number() % 3 + 1);
    runs_on(other, "h5", count)?;
    becomes("[data h5 db]", || table(other))?;
    ensure!(sum(to)? == expected);
    Ok(())
}
