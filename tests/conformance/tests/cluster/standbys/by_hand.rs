//! Standbys without automatic failover.

use super::{copies, standby, updated_standby, why};
use crate::everyday::common::{becomes, build_with, configure, create, form, holds, own, refused, run, shell};
use crate::monitoring::scrape;
use crate::shutdown::{mock_systemd, set_state};
use crate::swarm::{all_ready, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};

pub(super) const VOLUMES: &str = "/var/lib/skep/volumes";
pub(super) const SERVICE: &str =
    "--standby 1 --standby-interval 1s --mount src=data,dst=/data --mount src=log,dst=/log";

pub(super) fn in_task(manager: &Node, script: &str) -> Result<String> {
    own(manager).ok(&["exec", "db.1", "sh", "-ec", script])
}

fn content(manager: &Node) -> Result<String> {
    in_task(manager, "cd /; md5sum data/* log/*; stat -c '%n %u %a %h %Y' data data/* log/*")
}

pub(super) fn runs_on(manager: &Node, node: &str) -> Result<()> {
    becomes(node, || Ok(settled(manager, "db", 1)?.remove(0).node)).map(drop)
}

pub(super) fn failover_and_drain(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let second = lab.node(2);
    let third = lab.node(3);
    let skep = own(manager);
    // Only the node that will be lost has the image.
    second.import_busybox()?;
    build_with(second, "app", "CMD [\"sleep\", \"100000\"]")?;
    run(second, "volume create data")?;
    create(&skep, "db", &format!("{SERVICE} --constraint node.role==worker app"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "head -c 9000000 /dev/urandom >/data/table; echo 1 >/log/a; ln /log/a /log/b; chown 7 /data")?;
    ensure!(updated_standby(manager)?["Node"] == "h3");
    becomes("app", || run(third, "images"))?;
    in_task(manager, "dd if=/dev/urandom of=/data/table bs=4096 count=1 seek=77 conv=notrunc 2>/dev/null")?;
    let sent = updated_standby(manager)?["Snapshot"]["SentBytes"].as_u64();
    ensure!(sent.is_some_and(|bytes| bytes < 3 * 4096), "{sent:?}");
    ensure!(run(&skep, "volume ls --swarm")?.contains(" old (every "));
    refused(&skep, "volume failover --force db", "skep volume move data h3")?;
    let kept = content(manager)?;

    // This write never reaches the standby.
    lab.cut(&[2])?;
    shell(second, &format!("echo late >{VOLUMES}/log/_data/late"))?;
    becomes("skep volume failover db", || why(manager, "db"))?;
    second.power_off()?;
    refused(&skep, "volume failover db", "make sure that this node is off")?;
    ensure!(run(&skep, "volume failover --force --quiet db")?.contains(" lost: those of "));
    runs_on(manager, "h3")?;
    ensure!(content(manager)? == kept);
    ensure!(why(manager, "db")?.contains("last failover of data, log: from node h2"));

    // The old node returns, and keeps the new standby beside its stale copy.
    second.power_on()?;
    second.start_daemon()?;
    all_ready(lab, 1)?;
    ensure!(updated_standby(manager)?["Node"] == "h2");
    ensure!(copies(manager)?.contains("log h2 stale\nlog h3 current"));
    wait::until("the removal of a stale copy", || run(second, "volume rm data"))?;
    in_task(manager, "echo last >/log/last")?;
    let kept = content(manager)?;
    run(&skep, "node update --availability drain h3")?;
    runs_on(manager, "h2")?;
    ensure!(content(manager)? == kept);
    ensure!(shell(second, &format!("cat {VOLUMES}/log-stale-*/_data/late"))? == "late");

    // Nothing of the earlier standbys stays behind.
    for node in [second, third] {
        let leftovers = format!("cd {VOLUMES}; find . -path './.mirrors/*' -o -path './.incoming/*'");
        becomes("[]", || Ok(format!("[{}]", shell(node, &leftovers)?)))?;
    }
    becomes("no node can keep it", || why(manager, "db")).map(drop)
}

pub(super) fn relayed(lab: &Lab) -> Result<()> {
    configure(lab.node(1), r#"{"metrics-addr": ":9323"}"#)?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    let skep = own(manager);
    // In a filter chain, skep would accept these ports inside the link.
    let closed =
        "table inet own { chain out { type route hook output priority 0; tcp dport { 7946, 7947 } reject; }; }";
    manager.inside_ok(&["nft", closed])?;
    run(worker, "volume create data")?;
    create(&skep, "db", &format!("{SERVICE} --failover auto busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "head -c 9000000 /dev/urandom >/data/table; echo 1 >/log/a")?;
    updated_standby(manager)?;
    becomes("open 7947/tcp", || why(manager, "db"))?;
    ensure!(standby(manager)?["HasLease"] == false);
    let series = |name: &str| format!(r#"skep_{name}{{service="db",volume="data",member="h2"}} "#);
    for (name, value) in [("standby_complete", 1), ("standby_has_lease", 0), ("standby_problems", 1)] {
        becomes(&format!("{}{value}\n", series(name)), || scrape(manager))?;
    }
    for name in ["standby_age_seconds", "standby_interval_seconds", "standby_pause_seconds", "standby_round_bytes"] {
        becomes(&series(name), || scrape(manager))?;
    }

    // No exec fails because of the pauses, and a restarted daemon sends no file again.
    for number in 0..100 {
        ensure!(in_task(manager, &format!("echo {number} | tee /log/a"))? == number.to_string());
    }
    let table = format!("find {VOLUMES}/.mirrors -size +8M -printf '%i %T@'");
    let before = shell(manager, &table)?;
    worker.kill_daemon()?;
    worker.start_daemon()?;
    updated_standby(manager)?;
    ensure!(!before.is_empty() && shell(manager, &table)? == before);

    // A deleted standby is rebuilt.
    shell(manager, &format!("rm -r {VOLUMES}/.mirrors"))?;
    wait::until("a new copy", || holds(!shell(manager, &table)?.is_empty()))?;
    updated_standby(manager)?;
    let kept = content(manager)?;

    // Without a lease the failover waits for the user, and the standby outlives the node's removal.
    worker.power_off()?;
    becomes("no automatic failover: the node had no lease", || why(manager, "db"))?;
    run(&skep, "node rm --force h2")?;
    run(&skep, "volume failover --force --quiet db")?;
    runs_on(manager, "h1")?;
    becomes(r#"skep_failover_age_seconds{service="db""#, || scrape(manager))?;
    holds(content(manager)? == kept)
}

pub(super) fn shut_down(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let worker = lab.node(2);
    let skep = own(manager);
    mock_systemd(worker)?;
    form(lab, 1)?;
    run(worker, "volume create data")?;
    let create =
        "service create -d --name db --standby 1 --standby-interval 1h --mount src=data,dst=/data busybox sh -c";
    let script = "trap 'echo last >/data/row; exit' TERM; sleep 100000 & wait";
    skep.ok(&create.split(' ').chain([script]).collect::<Vec<_>>())?;
    runs_on(manager, "h2")?;
    becomes(" old (every ", || run(&skep, "volume ls --swarm"))?;
    // The harder case: the daemon that stops the task has sent no update before.
    worker.stop_daemon()?;
    set_state(worker, "stopping")?;
    let program = worker.scratch().join("skep").display().to_string();
    let output = worker.spawn_beside_daemon(&[&program, "host-shutdown"])?.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    worker.power_off()?;
    becomes("skep volume failover db", || why(manager, "db"))?;
    run(&skep, "volume failover --force --quiet db")?;
    runs_on(manager, "h1")?;
    holds(in_task(manager, "cat /data/row")? == "last")
}

/// A failover directly after a restore does not bring the previous content back.
pub(super) fn restored(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(lab.node(2), "volume create data")?;
    manager.ok_with_input(&["secret", "create", "key", "-"], "a long enough password")?;
    shell(lab.node(2), "mkdir -p /var/lib/backups")?;
    let backups = "--backup @yearly --backup-to /var/lib/backups --backup-password-secret key";
    create(&skep, "db", &format!("{SERVICE} {backups} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo good | tee /data/table /log/a")?;
    run(&skep, "service backup db")?;
    in_task(manager, "echo damaged | tee /data/table /log/a")?;
    run(&skep, "service update --detach --standby-interval 20s --replicas 0 db")?;
    updated_standby(manager)?;
    run(&skep, "service restore db latest")?;
    lab.node(2).power_off()?;
    run(&skep, "service scale --detach db=1")?;
    becomes("skep volume failover db", || why(manager, "db"))?;
    run(&skep, "volume failover --force --quiet db")?;
    runs_on(manager, "h1")?;
    holds(in_task(manager, "cat /data/table /log/a")? == "good\ngood")
}

pub(super) fn abandoned(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(lab.node(2), "volume create data")?;
    create(&skep, "db", &format!("{SERVICE} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo rows >/data/table; echo commits >/log/a")?;
    updated_standby(manager)?;
    lab.node(2).power_off()?;
    becomes("skep volume failover db", || why(manager, "db"))?;
    run(&skep, "volume abandon data log")?;
    runs_on(manager, "h1")?;
    ensure!(in_task(manager, "ls -A /data")?.trim().is_empty());
    becomes("rows\ncommits", || shell(manager, &format!("cat {VOLUMES}/*-standby-*/_data/*")))?;
    wait::until("the mirror to be removed", || {
        holds(shell(manager, &format!("ls {VOLUMES}/.mirrors"))?.trim().is_empty())
    })
}

/// With reflinks, a snapshot takes space only as the application overwrites its files.
pub(super) fn full_disk(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let disk = manager.scratch().join("xfs").display().to_string();
    manager.stop_daemon()?;
    shell(manager, &format!("truncate -s 400M {disk} && mkfs.xfs -q {disk} && mount -o loop {disk} {VOLUMES}"))?;
    manager.start_daemon()?;
    form(lab, 1)?;
    run(manager, "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} busybox sleep 100000"))?;
    runs_on(manager, "h1")?;
    in_task(manager, "head -c 200000000 /dev/zero >/data/table; sync")?;
    updated_standby(manager)?;
    lab.node(2).power_off()?;
    let overwrite = "for at in $(seq 0 189); do dd if=/dev/zero of=/data/table bs=1M count=1 seek=$at conv=notrunc,fsync; \
                     usleep 100000; done 2>&1";
    in_task(manager, overwrite)?;
    lab.node(2).power_on()?;
    lab.node(2).start_daemon()?;
    updated_standby(manager).map(drop)
}
