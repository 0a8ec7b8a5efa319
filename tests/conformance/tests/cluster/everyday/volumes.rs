//! Tasks stay with their volumes; volumes are backed up, restored and moved.

use super::common::{becomes, fill_disk, form, free_disk, holds, own, refused, run, shell};
use crate::swarm::{leader, running, settled, tasks};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Cli, Ending, Lab, Node, wait};
use std::process::Stdio;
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
    let (manager, skep, second) = (lab.node(1), own(lab.node(1)), lab.node(2));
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
    refused(&skep, &format!("volume backup --command false data {file}"), "exit code 1")?;
    refused(&skep, &format!("volume restore --force data {file}"), "in use by container db.1")?;
    run(&skep, &format!("volume restore --node h1 copy {file}"))?;
    refused(&skep, &format!("volume restore copy {file}"), "is not empty")?;
    shell(manager, &format!("head -c -9 {file} >{file}.cut"))?;
    ensure!(skep.refused(&["volume", "restore", "--force", "copy", &format!("{file}.cut")]).is_ok());
    ensure!(shell(manager, "wc -l </var/lib/skep/volumes/copy/_data/log")?.parse::<usize>()? >= count);
    run(manager, "volume rm copy")?;

    refused(&skep, "volume move data h1", "task db.1 uses it and cannot run on node h1")?;
    run(&skep, "volume move data h3")?;
    let count = runs_on(manager, "h3", count)?;
    ensure!(run(lab.node(3), "volume inspect --format {{.Labels.kept}} data")? == "yes");
    run(manager, "node update --availability drain h3")?;
    runs_on(manager, "h2", count)?;
    becomes("[data h2 db]", || table(manager))?;

    let labels = [
        "skep.backup=* * * * * *",
        "skep.backup-to=/var/lib/backups",
        "skep.backup-keep=2",
        "skep.backup-command=touch /data/dumped",
    ];
    manager.ok(&[
        vec!["service", "update", "-d", "db"],
        labels.iter().flat_map(|label| ["--label-add", label]).collect(),
    ]
    .concat())?;
    becomes("backup: volume data: /var/lib/backups: No such file", || run(&skep, "service why db"))?;
    let others = ["db.1.data@20000101T000000Z.tar.zst", "db.1.data@mine.tar.zst"];
    shell(
        second,
        &format!("mkdir /var/lib/new; cd /var/lib/new; touch {}; mv /var/lib/new /var/lib/backups", others.join(" ")),
    )?;
    let newest = wait::until("two backups in place of the oldest", || {
        let files = shell(second, "cd /var/lib/backups; ls *.zst")?;
        ensure!(files.lines().count() == 3 && !files.contains(others[0]) && files.contains(others[1]), "{files}");
        shell(second, &format!("tar -tf /var/lib/backups/{}", files.lines().nth(1).unwrap_or_default()))
    })?;
    ensure!(newest == "./\ndumped\nlog", "{newest}");
    becomes("nothing is waited for", || run(&skep, "service why db")).map(drop)
}

pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let (manager, from, to) = (lab.node(1), lab.node(4), lab.node(5));
    run(from, "volume create data")?;
    let sum = |node: &Node| shell(node, "sha256sum </var/lib/skep/volumes/data/_data/large");
    shell(from, "head -c 24000000 /dev/urandom >/var/lib/skep/volumes/data/_data/large")?;
    let expected = sum(from)?;
    becomes("[data h4]", || table(manager))?;
    database(&own(manager), &[])?;
    let count = runs_on(manager, "h4", 0)?;
    let first = settled(manager, "db", 1)?.remove(0).id;
    let incoming =
        |node: &Node| Ok(format!("[{}]", shell(node, "ls /var/lib/skep/volumes/.incoming/data 2>/dev/null || true")?));

    // The daemon dies while a backup has the task paused.
    let stalled = Ending(own(from).command(&["volume", "backup", "data", "-"]).stdout(Stdio::piped()).spawn()?);
    becomes("Paused", || run(from, "ps"))?;
    from.kill_daemon()?;
    from.start_daemon()?;
    ensure!(!run(from, "ps")?.contains("Paused"));
    drop(stalled);

    // The receiver's disk is full; then it loses power in the middle.
    fill_disk(to, 8)?;
    refused(&own(manager), "volume move data h5", "No space left")?;
    free_disk(to)?;
    from.slow_down(40, Duration::from_millis(50))?;
    run(&own(manager), "volume move -d data h5")?;
    becomes("large", || incoming(to))?;
    to.power_off()?;
    wait::within(Duration::from_secs(120), "the move to fail", || {
        holds(run(&own(manager), "volume ls --swarm")?.contains("failed"))
    })?;
    to.power_on()?;
    to.start_daemon()?;
    ensure!(incoming(to)? == "[]" && run(to, "volume ls -q")?.is_empty());
    ensure!(settled(manager, "db", 1)?[0].id == first, "the task was stopped for a move that failed");

    // The leader dies in the middle.
    wait::until("a move", || run(&own(manager), "volume move -d data h5"))?;
    becomes("large", || incoming(to))?;
    let leading = leader(lab, manager)?;
    leading.kill_daemon()?;
    let other = lab.node(leading.number() % 3 + 1);
    runs_on(other, "h5", count)?;
    becomes("[data h5 db]", || table(other))?;
    ensure!(sum(to)? == expected);
    Ok(())
}

pub(super) fn in_a_bucket(lab: &Lab) -> Result<()> {
    let (manager, skep, store) = (lab.node(1), own(lab.node(1)), lab.node(2));
    let _swift = Ending(store.spawn_inside(&["sh", "-ec", include_str!("swift.sh"), "sh", "/var/lib/swift-test"])?);
    let bucket = format!("{}:8080/backups", store.address());
    let s3 = |rest: &str| {
        let signed = "--aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD";
        shell(store, &format!("curl -fsS --noproxy '*' {signed} http://test%3Abackup:testing@{bucket}{rest}"))
    };
    form(lab, 1)?;
    wait::until("a bucket", || s3(" -X PUT"))?;
    s3("/daily/db.1.data%4020000101T000000Z.tar.zst -X PUT -d old")?;
    // Three parts.
    run(store, "volume create data")?;
    shell(store, "head -c 20000000 /dev/urandom >/var/lib/skep/volumes/data/_data/large")?;
    becomes("[data h2]", || table(manager))?;
    for (name, secret) in [("wrong", "guessed"), ("right", "testing")] {
        let keys = format!("AWS_ACCESS_KEY_ID=test:backup\nAWS_SECRET_ACCESS_KEY={secret}\n");
        manager.ok_with_input(&["secret", "create", name, "-"], &keys)?;
    }
    let to = format!("http://{bucket}/daily");
    database(
        &skep,
        &["--backup", "* * * * * *", "--backup-to", &to, "--backup-keep", "1", "--backup-secret", "wrong"],
    )?;
    becomes("bucket backups: 403 Forbidden SignatureDoesNotMatch", || run(&skep, "service why db"))?;
    run(&skep, "service update -d --backup-secret right db")?;
    let newest = || {
        let list = s3("")?;
        let keys: Vec<&str> = list.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next()).collect();
        ensure!(keys.len() == 1 && !keys[0].contains("@2000"), "{list}");
        Ok(keys[0].replace('@', "%40"))
    };
    wait::until("a backup in place of the old one", newest)?;
    run(&skep, "service update -d --backup @yearly db")?;
    wait::until("its download", || s3(&format!("/{} -o /var/lib/taken", newest()?)))?;
    shell(store, "tar -xOf /var/lib/taken large | cmp - /var/lib/skep/volumes/data/_data/large")?;
    ensure!(!lab.logs().contains("X-Amz-") && !lab.logs().contains("guessed"));
    Ok(())
}
