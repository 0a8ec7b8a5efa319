//! Benchmarks standbys, failovers and moves: with PostgreSQL under pgbench, and with plain files.
//!
//! Profiles on XFS, from a virtual Xeon at 2.0 GHz: a pause of 264 ms with up to 54,000 extents spends 85 % in `FIEMAP`
//! on the files and their clones. `filefrag` takes 6 µs for each extent, and longer in parallel; `cp --reflink` takes
//! 21 µs. Under pgbench, skep uses 11 % of the CPUs for both nodes.
//!
//! In a move of 5.1 s, PostgreSQL writes 12,600 ranges as it stops. It takes 1.3 s to clone them, 1.4 s to read, 1.4 s
//! to compress and send, and 0.7 s to sync. Writing and syncing 12,000 scattered pages takes 0.5 s without skep.
//! Read-ahead shortens as many reads from 0.9 s to 0.25 s.

mod files;
pub(super) mod postgresql;

use super::network::lab;
use super::table::plain;
use anyhow::{Context, Result, ensure};
use chrono::{DateTime, Utc};
use serde_json::Value;
use skep_lab::{Lab, Node, wait};
use std::path::Path;
use std::time::Duration;

pub(super) const VOLUMES: &str = "/var/lib/skep/volumes";
pub(super) const STEP_MAX: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The file system that the workers keep their volumes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileSystem {
    Xfs,
    Ext4,
}

/// The title and the value of each row.
type Rows = Vec<(String, String)>;

pub(super) fn measure(skep: &Path) -> Result<String> {
    let mut columns = Vec::new();
    for file_system in [FileSystem::Xfs, FileSystem::Ext4] {
        let mut rows = postgresql::measure(&swarm(skep, file_system)?)?;
        rows.extend(files::measure_pauses(&swarm(skep, file_system)?)?);
        columns.push(rows);
    }
    let join = |((title, xfs), (_, ext4)): (&(String, String), &(String, String))| {
        vec![title.clone(), xfs.clone(), ext4.clone()]
    };
    let rows: Vec<_> = columns[0].iter().zip(&columns[1]).map(join).collect();
    let by_file_system = plain(&["scenario", "XFS, with reflinks", "ext4"].map(str::to_owned), &rows);
    let memory = files::measure_memory(&swarm(skep, FileSystem::Xfs)?)?;
    let head = ["peak RSS of the daemons", "source", "target"].map(str::to_owned);
    Ok(format!("{by_file_system}\n{}", plain(&head, &memory)))
}

/// Starts a manager and two workers with default settings. Each worker has its volumes on a loop device.
pub(super) fn swarm(skep: &Path, file_system: FileSystem) -> Result<Lab> {
    let lab = lab(skep, 3)?;
    let format = match file_system {
        FileSystem::Xfs => "mkfs.xfs -q",
        FileSystem::Ext4 => "mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1,nodiscard",
    };
    for node in &lab.nodes()[1..] {
        let image = node.scratch().join("volumes.img").display().to_string();
        node.stop_daemon()?;
        // Direct I/O keeps the image's pages out of the cache, as those of a real disk are.
        let device = shell(
            node,
            &format!("truncate -s 30G {image}; {format} {image}; losetup --direct-io=on --find --show {image}"),
        )?;
        // A device that is in use is detached when it is unmounted.
        shell(node, &format!("mount {device} {VOLUMES}; losetup --detach {device}"))?;
        node.start_daemon()?;
    }
    lab.form_swarm(1, &[])?;
    Ok(lab)
}

pub(super) fn shell(node: &Node, script: &str) -> Result<String> {
    node.inside_ok(&["sh", "-ec", script])
}

pub(super) fn run(node: &Node, line: &str) -> Result<String> {
    node.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// One update of the standby.
struct Round {
    taken_at: DateTime<Utc>,
    pause_ms: f64,
    interval_s: f64,
    sent_bytes: f64,
}

fn last_round(lab: &Lab) -> Result<Round> {
    let standbys = lab.node(1).get("/skep/standbys")?;
    let snapshot = &standbys[0]["Snapshot"];
    let number = |value: &Value| value.as_f64().with_context(|| format!("no snapshot: {standbys}"));
    Ok(Round {
        pause_ms: number(&snapshot["PauseSeconds"])? * 1000.0,
        interval_s: number(&snapshot["IntervalSeconds"])?,
        sent_bytes: number(&snapshot["SentBytes"])?,
        taken_at: snapshot["TakenAt"].as_str().context("no time")?.parse()?,
    })
}

/// Waits for a round whose snapshot is from after `since`.
fn round_after(lab: &Lab, since: DateTime<Utc>) -> Result<Round> {
    wait::within(STEP_MAX, "a round", || {
        std::thread::sleep(POLL_INTERVAL);
        let round = last_round(lab)?;
        ensure!(round.taken_at > since, "the last one is from {}", round.taken_at);
        Ok(round)
    })
}
