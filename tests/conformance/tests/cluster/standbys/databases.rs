//! Automatic failovers of PostgreSQL and SQLite under a recording writer. The two share a volume, and so fail over
//! together.
//!
//! `SKEP_TEST_ROUNDS=50` runs 50 failovers. `SKEP_TEST_SEED` selects the first fault.

use super::recorder::Recorder;
use super::{FAILOVER_MAX, armed_standby, copies, parse_time, standby, why};
use crate::database::shop::prepare;
use crate::everyday::common::{becomes, create, own, run, shell};
use crate::swarm::{all_ready, settled};
use crate::{rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeSet;
use std::fs;
use std::time::SystemTime;

/// Each database's service, its port, and its volumes beside the shared one.
const DATABASES: [(&str, u16, &[&str]); 2] = [("postgres", 7001, &["data", "wal"]), ("sqlite", 7002, &["lite"])];

/// Adds a server that commits rows for as long as a client is connected, and sends it each row's id afterwards.
const DOCKERFILE: &str = r#"ARG BASE
FROM $BASE
COPY --chmod=755 <<'SCRIPT' /usr/bin/write-postgres
#!/bin/sh
while usleep 50000; do echo 'insert into rows values (gen_random_uuid()) returning id;'; done |
    psql -qAt -v ON_ERROR_STOP=1 2>/dev/null
SCRIPT
COPY --chmod=755 <<'SCRIPT' /usr/bin/write-sqlite
#!/usr/bin/python3
import sqlite3, time, uuid
database = sqlite3.connect("file:/lite/shop.db?mode=rw", uri=True, isolation_level=None)
while True:
    row = str(uuid.uuid4())
    database.execute("insert into rows values (?)", (row,))
    print(row, flush=True)
    time.sleep(0.05)
SCRIPT
CMD ["sh", "-c", "nc -ll -p 7000 -e write-$KIND & exec serve"]
"#;
const AMCHECK: &str = "create extension if not exists amcheck; select bt_index_parent_check('rows_pkey', true); \
                       select * from verify_heapam('rows')";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Partition,
    PowerCut,
    /// The whole machine hangs, and continues after the failover.
    Hang,
    /// The standby's disk fills up before the power cut.
    FullStandbyDisk,
    /// The leader is killed while the failover is in progress.
    KilledLeader,
}

const FAULTS: [Fault; 5] =
    [Fault::Partition, Fault::PowerCut, Fault::Hang, Fault::FullStandbyDisk, Fault::KilledLeader];

pub(super) fn after_a_partition(lab: &Lab) -> Result<()> {
    let recorder = start_databases(lab)?;
    fail_over(lab, &recorder, Fault::Partition)
}

pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    let recorder = start_databases(lab)?;
    let first: usize = std::env::var("SKEP_TEST_SEED").map_or(Ok(0), |seed| seed.parse())?;
    for (round, fault) in FAULTS.into_iter().cycle().skip(first).take(rounds(FAULTS.len())).enumerate() {
        fail_over(lab, &recorder, fault).with_context(|| format!("round {round}, {fault:?}"))?;
    }
    Ok(())
}

fn start_databases(lab: &Lab) -> Result<Recorder> {
    prepare(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    let context = manager.scratch().join("recorded");
    fs::create_dir_all(&context)?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    for (name, port, volumes) in DATABASES {
        run(&skep, &format!("build --build-arg BASE={name} -t recorded-{name} {}", context.display()))?;
        let mounts: String =
            volumes.iter().chain(&["shared"]).map(|name| format!(" --mount src={name},dst=/{name}")).collect();
        let settings = format!(
            "--standby 1 --standby-interval 1s --failover auto --env KIND={name} --env SLOT=1 --mount \
             type=tmpfs,dst=/acknowledged,tmpfs-mode=1777 --publish mode=host,published={port},target=7000{mounts}"
        );
        create(&skep, name, &format!("{settings} recorded-{name}"))?;
        settled(manager, name, 1)?;
        // The recorder reconnects at once to a database that refuses it, which takes the CPU that `initdb` needs.
        wait::within(FAILOVER_MAX, &format!("the start of {name}"), || run(&skep, &format!("exec {name}.1 rows")))
            .with_context(|| run(&skep, &format!("service logs --tail 20 {name}")).unwrap_or_default())?;
    }
    Recorder::start(lab, &DATABASES.map(|(_, port, _)| port))
}

fn fail_over(lab: &Lab, recorder: &Recorder, fault: Fault) -> Result<()> {
    let began = wait_for_rows(recorder, None)?;
    let before = wait::within(FAILOVER_MAX, "one standby of all volumes", || {
        let standby = armed_standby(lab.node(1))?;
        ensure!(standby["Volumes"].as_array().is_some_and(|volumes| volumes.len() == 4), "{standby:#}");
        Ok(standby)
    })?;
    let old = lab.by_name(before["Primary"].as_str().context("no primary")?)?;
    let new = lab.by_name(before["Node"].as_str().context("no node")?)?;
    becomes("recorded-postgres", || run(new, "images"))?;
    becomes("recorded-sqlite", || run(new, "images"))?;

    let lost_at = inject(lab, fault, old, new)?;
    let answered_at = wait_for_rows(recorder, Some(new)).with_context(|| why(new, "postgres").unwrap_or_default())?;
    match fault {
        Fault::Partition => lab.mend(&[old.number()])?,
        Fault::Hang => old.thaw()?,
        Fault::PowerCut | Fault::FullStandbyDisk | Fault::KilledLeader => {
            old.power_on()?;
            old.start_daemon()?;
        }
    }
    all_ready(lab, 3)?;
    becomes("[]", || Ok(format!("[{}]", run(old, "ps --quiet")?)))?;
    becomes(&format!("data {} stale", old.name()), || copies(new))?;

    let rows: Vec<_> = recorder.rows().into_iter().filter(|row| row.at >= began).collect();
    let first_new = rows.iter().find(|row| row.node == new.number()).context("no row from the new node")?;
    let late: Vec<_> = rows.iter().filter(|row| row.node == old.number() && row.at >= first_new.at).collect();
    ensure!(late.is_empty(), "the old primary acknowledged rows after the new one: {late:?}");

    let volumes = new.get("/skep/volumes")?;
    let last = volumes.as_array().into_iter().flatten().find_map(|copy| copy["LastFailover"]["SnapshotAt"].as_str());
    let snapshot_at = parse_time(new, last.context("no failover is recorded")?)?;
    ensure!(snapshot_at >= began, "the standby was not updated");
    for (name, port, _) in DATABASES {
        let found = wait::until("its rows", || run(&own(new), &format!("exec {name}.1 rows")))?;
        let found: BTreeSet<&str> = found.lines().collect();
        let owed = rows.iter().filter(|row| row.port == port && (row.at < snapshot_at || row.node == new.number()));
        let missing: Vec<_> = owed.filter(|row| !found.contains(row.row.as_str())).collect();
        let summary = format!("{} rows such as {:?}", found.len(), found.first());
        ensure!(missing.is_empty(), "{name} has {summary}, as of {snapshot_at:?}, and lacks {missing:?}");
    }
    let damage = own(new).ok(&["exec", "postgres.1", "psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-c", AMCHECK])?;
    ensure!(damage.is_empty(), "{damage}");
    run(new, "volume prune --force --filter all=true --filter label=skep.replaced")?;
    let seconds = |from, to: SystemTime| to.duration_since(from).unwrap_or_default().as_secs_f64();
    say(&format!(
        "{fault:?}: both databases answered on {} after {:.1} s; the snapshot was {:.1} s old",
        new.name(),
        seconds(lost_at, answered_at),
        seconds(snapshot_at, lost_at)
    ));
    Ok(())
}

/// Waits until both databases acknowledge a new row, on `node` if one is given. Returns the time at which they have.
fn wait_for_rows(recorder: &Recorder, node: Option<&Node>) -> Result<SystemTime> {
    for (name, port, _) in DATABASES {
        let mut since = SystemTime::now();
        wait::within(FAILOVER_MAX, &format!("a row of {name}"), || {
            let row = recorder.first_after(port, since).context("none has arrived")?;
            since = SystemTime::now();
            ensure!(node.is_none_or(|node| node.number() == row.node), "{row:?}");
            Ok(())
        })?;
    }
    Ok(SystemTime::now())
}

/// Takes the primary node away, and returns when that happened.
fn inject(lab: &Lab, fault: Fault, old: &Node, new: &Node) -> Result<SystemTime> {
    if fault == Fault::FullStandbyDisk {
        let fill = "fallocate -l $(($(df --output=avail -k /var/lib | tail -n 1) - 20000))KiB /var/lib/filler";
        shell(new, fill)?;
        becomes("the disk is full", || why(old, "postgres"))?;
    }
    match fault {
        Fault::Partition => lab.cut(&[old.number()])?,
        Fault::Hang => old.freeze()?,
        Fault::PowerCut | Fault::FullStandbyDisk | Fault::KilledLeader => old.power_off()?,
    }
    let lost_at = SystemTime::now();
    let await_failover = || becomes("\"IsFailingOver\":true", || Ok(standby(new)?.to_string()));
    match fault {
        Fault::FullStandbyDisk => {
            await_failover()?;
            becomes(&format!("data {} current", new.name()), || copies(new))?;
            shell(new, "rm /var/lib/filler")?;
        }
        Fault::KilledLeader => {
            await_failover()?;
            let managers = new.ok(&["node", "ls", "--format", "{{.ManagerStatus}} {{.Hostname}}"])?;
            let leader =
                lab.by_name(managers.lines().find_map(|line| line.strip_prefix("Leader ")).context("no leader")?)?;
            leader.kill_daemon()?;
            leader.start_daemon()?;
        }
        Fault::Partition | Fault::Hang | Fault::PowerCut => {}
    }
    Ok(lost_at)
}
