//! A PostgreSQL database of 2 GB under pgbench: its throughput, the standby's rounds, a move and a failover.

use super::{Rows, STEP_MAX, VOLUMES, round_after, run, shell};
use crate::bench::table::{Measured, number};
use crate::course;
use crate::sh::say;
use anyhow::{Context, Result, ensure};
use chrono::Utc;
use skep_lab::{Lab, Node, wait};
use std::fs;
use std::time::{Duration, Instant};

/// With this scale, the tables and indexes take 2 GB.
const SCALE: u32 = 134;
const LOAD: Duration = Duration::from_secs(45);
const DOCKERFILE: &str = r#"FROM postgresql-base
RUN echo postgres:x:999:999::/data:/bin/sh >>/etc/passwd && mkdir -p /data /var/run/postgresql && \
    chown postgres /data /var/run/postgresql
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data/db
USER postgres
STOPSIGNAL SIGINT
CMD ["sh", "-ec", "[ -d $PGDATA ] || { initdb --locale=C; echo host all all all trust >>$PGDATA/pg_hba.conf; }; \
    exec postgres -c jit=off -c listen_addresses=*"]
"#;
/// The bytes of log and of tables that the server has written.
const WRITTEN_BYTES: &str = "select wal_bytes + 8192 * (buffers_checkpoint + buffers_clean + buffers_backend) from pg_stat_wal, pg_stat_bgwriter";

pub(super) fn measure(lab: &Lab) -> Result<Rows> {
    start_database(lab)?;
    say("pgbench without a standby");
    let alone = pgbench(lab)?;
    run(lab.node(1), "service update --detach --standby 1 --failover auto db")?;
    round_after(lab, Utc::now())?;
    let mut rows = measure_rounds(lab, alone)?;
    rows.push(("unavailable in a move to the standby, beyond its stop and start".into(), measure_move(lab)?));
    rows.extend(measure_failover(lab)?);
    Ok(rows)
}

pub(in crate::bench) fn start_database(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    manager.ok(&["import", &course::bases()?.postgresql.to_string_lossy(), "postgresql-base"])?;
    let context = manager.scratch().join("postgres");
    fs::create_dir(&context)?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    run(manager, &format!("build -t postgres {}", context.display()))?;
    run(lab.node(2), "volume create data")?;
    let settings =
        "--constraint node.role==worker --mount src=data,dst=/data --publish 5432:5432 --stop-grace-period 2m";
    run(manager, &format!("service create --quiet --name db {settings} postgres"))?;
    wait_until_writable(lab)?;
    say("filling the database");
    run(manager, &format!("exec db.1 pgbench --initialize --init-steps dtGvp --scale {SCALE} postgres"))?;
    query(lab, "checkpoint").map(drop)
}

/// Runs a client on the manager, which reaches the database through the routing mesh.
fn client(lab: &Lab, image_command: &[&str]) -> Result<String> {
    let connection = format!("host={} user=postgres connect_timeout=2", lab.node(1).address());
    lab.node(1).ok(&[&["run", "--rm", "--network", "host", "postgres"], image_command, &[&connection]].concat())
}

fn query(lab: &Lab, sql: &str) -> Result<String> {
    client(lab, &["psql", "-qAt", "-c", sql])
}

fn wait_until_writable(lab: &Lab) -> Result<()> {
    wait::within(STEP_MAX, "the database", || query(lab, "select txid_current()")).map(drop)
}

/// Returns the transactions per second.
pub(in crate::bench) fn pgbench(lab: &Lab) -> Result<f64> {
    let report = client(lab, &["pgbench", "--client", "4", "--no-vacuum", "--time", &LOAD.as_secs().to_string()])?;
    let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate.with_context(|| report.clone())?.parse()?)
}

fn measure_rounds(lab: &Lab, alone: f64) -> Result<Rows> {
    say("pgbench with a standby");
    // Both runs begin after a checkpoint, when each page is first logged whole.
    query(lab, "checkpoint")?;
    let mut rounds = vec![round_after(lab, Utc::now())?];
    let written_before: f64 = query(lab, WRITTEN_BYTES)?.parse()?;
    let rate = std::thread::scope(|scope| {
        let load = scope.spawn(|| pgbench(lab));
        while !load.is_finished() {
            rounds.push(round_after(lab, rounds[rounds.len() - 1].taken_at)?);
        }
        load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let written = query(lab, WRITTEN_BYTES)?.parse::<f64>()? - written_before;
    let rounds = &rounds[1..];
    let sent: f64 = rounds.iter().map(|round| round.sent_bytes).sum();
    let pauses: Vec<f64> = rounds.iter().map(|round| round.pause_ms).collect();
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    let extents = shell(
        lab.node(2),
        &format!("find {VOLUMES}/data -type f -exec filefrag {{}} + | awk '{{ n += $2 }} END {{ print n }}'"),
    )?;
    Ok(vec![
        (
            "transactions per second: with a standby, without".into(),
            format!("{rate:.0}, {alone:.0} ({:.2})", rate / alone),
        ),
        ("pause per snapshot".into(), Measured::median(pauses, "ms")?.show()),
        ("longest pause, and extents of all files".into(), format!("{} ms, {extents}", number(longest))),
        ("real interval".into(), Measured::median(rounds.iter().map(|round| round.interval_s).collect(), "s")?.show()),
        ("bytes sent for each byte written".into(), format!("{:.2}", sent / written)),
    ])
}

/// Returns the time from the old server's exit until the new one's start, by the containers' records.
fn measure_move(lab: &Lab) -> Result<String> {
    say("a move");
    let time = |node: &Node, event: &str| {
        let since = format!("events --since 1h --until 0s --filter type=container --filter event={event}");
        let times = run(node, &format!("{since} --format {{{{.TimeNano}}}}"))?;
        anyhow::Ok(times.lines().last().with_context(|| format!("no {event} event"))?.parse::<i64>()?)
    };
    run(lab.node(1), "volume move data h3")?;
    wait_until_writable(lab)?;
    let nanoseconds = time(lab.node(3), "start")? - time(lab.node(2), "die")?;
    Ok(Measured::once(nanoseconds as f64 / 1e9, "s").show())
}

fn measure_failover(lab: &Lab) -> Result<Rows> {
    say("a failover");
    round_after(lab, Utc::now())?;
    wait::until("the lease", || {
        ensure!(lab.node(1).get("/skep/standbys")?[0]["HasLease"] == true, "there is none");
        Ok(())
    })?;
    std::thread::scope(|scope| {
        // The load ends with an error when the node vanishes.
        scope.spawn(|| pgbench(lab).is_ok());
        let last = round_after(lab, Utc::now() + Duration::from_secs(5))?;
        lab.cut(&[3])?;
        let vanished = Instant::now();
        let lost = Utc::now() - last.taken_at;
        wait::within(STEP_MAX, "the new task", || {
            ensure!(!run(lab.node(2), "ps --quiet")?.is_empty(), "it does not run");
            Ok(())
        })?;
        let started = vanished.elapsed();
        wait_until_writable(lab)?;
        let seconds = |seconds: f64| Measured::once(seconds, "s").show();
        Ok(vec![
            ("node vanishes, until the task runs elsewhere".into(), seconds(started.as_secs_f64())),
            ("the same, until the database has recovered".into(), seconds(vanished.elapsed().as_secs_f64())),
            ("age of the standby when the node vanished".into(), seconds(lost.as_seconds_f64())),
        ])
    })
}
