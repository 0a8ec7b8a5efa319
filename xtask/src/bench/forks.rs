//! Benchmarks a fork of a PostgreSQL database of 2 GB under pgbench, beside `cp -a` of its volume.

use super::standby::postgresql::{pgbench, start_database};
use super::standby::{FileSystem, STEP_MAX, VOLUMES, run, shell, swarm};
use super::table::{number, plain};
use crate::sh::say;
use anyhow::{Context, Result, ensure};
use chrono::{DateTime, Utc};
use skep_lab::{Lab, wait};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const IDLE_FORKS: usize = 20;
const TITLES: [&str; 5] = [
    "from the command until the fork's database starts",
    "the database's recovery",
    "`cp -a --reflink=never` of the volume",
    "the same with `sync`",
    "extra disk of a fork of the quiet database",
];

pub(super) fn measure(skep: &Path) -> Result<String> {
    let mut rows: Vec<Vec<String>> = TITLES.iter().map(|title| vec![(*title).to_owned()]).collect();
    for file_system in [FileSystem::Xfs, FileSystem::Ext4] {
        let lab = swarm(skep, file_system)?;
        start_database(&lab)?;
        run(lab.node(1), "service update --detach --label-add com.docker.stack.namespace=shop db")?;
        let disk = format!("{} %", number(measure_extra_disk(&lab)? * 100.0));
        if file_system == FileSystem::Xfs {
            check_idle_forks(&lab)?;
        }
        let times = under_load(&lab, || measure_times(&lab))?.map(|seconds| format!("{} s", number(seconds)));
        rows.iter_mut().zip(times.into_iter().chain([disk])).for_each(|(row, cell)| row.push(cell));
    }
    Ok(plain(&["scenario", "XFS, with reflinks", "ext4"].map(str::to_owned), &rows))
}

/// Returns a share of the volume's size.
fn measure_extra_disk(lab: &Lab) -> Result<f64> {
    let kilobytes = |script: &str| anyhow::Ok(shell(lab.node(2), script)?.trim().parse::<f64>()?);
    let used = format!("sync -f {VOLUMES}; df -k --output=used {VOLUMES} | tail -n 1");
    let before = kilobytes(&used)?;
    run(lab.node(1), "deploy -p quiet --from shop")?;
    let extra = kilobytes(&used)? - before;
    run(lab.node(1), "stack rm quiet")?;
    Ok(extra / kilobytes(&format!("du -sk {VOLUMES}/data | cut -f 1"))?)
}

fn check_idle_forks(lab: &Lab) -> Result<()> {
    say("idle forks");
    let names: Vec<String> = (1..=IDLE_FORKS).map(|number| format!("idle-{number}")).collect();
    for name in &names {
        run(lab.node(1), &format!("deploy -p {name} --from shop --idle 1s"))?;
    }
    wait::until("the end of their containers", || {
        ensure!(!run(lab.node(2), "ps")?.contains("idle-"), "one runs");
        Ok(())
    })?;
    run(lab.node(1), &format!("stack rm {}", names.join(" "))).map(drop)
}

/// Fails if a transaction of the source does.
fn under_load<T>(lab: &Lab, work: impl FnOnce() -> Result<T>) -> Result<T> {
    say("a fork under pgbench");
    // The first run gives the fork a log to recover from.
    pgbench(lab)?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                pgbench(lab)?;
            }
            Ok(())
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
    })
}

/// Returns the seconds of the first four [`TITLES`].
fn measure_times(lab: &Lab) -> Result<[f64; 4]> {
    let began = Instant::now();
    // A file of the running database may vanish.
    shell(lab.node(2), &format!("cp -a --reflink=never {VOLUMES}/data {VOLUMES}/.copy || test -d {VOLUMES}/.copy"))?;
    let copied = began.elapsed().as_secs_f64();
    shell(lab.node(2), &format!("sync -f {VOLUMES}"))?;
    let synced = began.elapsed().as_secs_f64();
    shell(lab.node(2), &format!("rm -r {VOLUMES}/.copy"))?;

    let began = Utc::now();
    run(lab.node(1), "deploy -p busy --from shop")?;
    let time_of = |text: &str| {
        wait::within(STEP_MAX, text, || {
            let log = lab.node(1).command(&["service", "logs", "--raw", "--timestamps", "busy_db"]).output()?.stderr;
            let log = String::from_utf8(log)?;
            let line = log.lines().find(|line| line.contains(text)).context("it is not in the log")?;
            Ok(line.split(' ').next().unwrap_or_default().parse::<DateTime<Utc>>()?)
        })
    };
    let started = time_of("starting PostgreSQL")?;
    let ready = time_of("ready to accept connections")?;
    Ok([(started - began).as_seconds_f64(), (ready - started).as_seconds_f64(), copied, synced])
}
