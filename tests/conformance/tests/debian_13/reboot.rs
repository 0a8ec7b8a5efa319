//! `systemctl reboot` of a worker that runs PostgreSQL under write load, a replica of a busy service, and containers
//! of its own.

use crate::requests::Requests;
use crate::{World, docker, docker_sh, mesh, timed};
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Guest, Node, wait};
use std::time::Duration;

/// The time that systemd waits for processes that ignore its SIGTERM.
const SYSTEMD_TIMEOUT_SECONDS: u64 = 90;
/// Rows that are acknowledged before the reboot begins.
const ROWS_MIN: usize = 20;

/// The database is made while the image is built, natively; the volume takes it over at the first start.
const DATABASE_IMAGE: &str = "\
FROM postgresql-base
RUN mkdir -p /var/run/postgresql && chown nobody /data /var/run/postgresql
USER nobody
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data/database PGUSER=nobody PGDATABASE=postgres
RUN initdb --locale=C --encoding=UTF8 --auth=trust --no-sync --wal-segsize=1 && \\
    echo 'host all all all trust' >>$PGDATA/pg_hba.conf && \\
    echo 'create table rows (number int)' | postgres --single postgres
STOPSIGNAL SIGINT
CMD [\"postgres\", \"-c\", \"jit=off\", \"-c\", \"listen_addresses=*\"]
";
/// Prints the number of each row once its commit is acknowledged, until the connection ends.
const WRITER: &str = "seq 1000000 | sed 's/.*/insert into rows select & from pg_sleep(0.02) returning number;/' | \
                      psql -qAt -v ON_ERROR_STOP=1";

/// Stops by SIGINT and needs longer for it than the default timeout of 10 s. The child is started as a daemon, since a
/// shell's background job could not trap SIGINT.
const GRACEFUL: &str = r#"
child='exec >/proc/1/fd/1; for s in INT TERM HUP; do trap "echo the child got $s" $s; done
       echo $$ >/child; echo ready; while :; do sleep 9999 & wait; done'
finish() {
    echo got INT
    sleep 12
    kill -0 $(cat /child) && echo the child lives
    ping -c 1 -W 10 10.99.0.1 >/dev/null && echo the network is up
    echo last line
    exit 42
}
trap finish INT
trap 'echo got TERM' TERM
start-stop-daemon -S -b -p /none -x /bin/sh -- -c "$child"
while :; do sleep 9999 & wait; done"#;
const GRACEFUL_LOG: &str = "ready\ngot INT\nthe child lives\nthe network is up\nlast line";

pub(crate) fn run(world: &mut World) -> Result<()> {
    mesh::deploy_web(world)?;
    timed("start PostgreSQL", || start_database(world))?;
    start_containers(&world.guest)?;
    start_writer(world.lab.node(1))?;
    let requests = Requests::start(&world.lab)?;

    let requested_at = world.guest.run("date +%s")?.parse()?;
    let shutdown = timed("shutdown and boot", || world.guest.reboot())?;
    timed("start of the daemon", || world.guest.wait_for_daemon())?;

    // All are looked at, since another reboot would take minutes.
    let results = [
        ("the database", database_is_intact(world)),
        ("the stop signal", stopped_gracefully(&world.guest)),
        ("the restart policies", restart_policies_apply(&world.guest)),
        ("the replica", mesh::wait_for_all_replicas(world)),
        ("the requests", none_failed(requests)),
        ("the shutdown", was_not_held(&world.guest, requested_at, shutdown)),
    ];
    let failures = results.into_iter().filter_map(|(name, result)| Some(format!("{name}: {:#}", result.err()?)));
    let failures: Vec<String> = failures.collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn start_database(world: &World) -> Result<()> {
    let manager = world.lab.node(1);
    let guest = &world.guest;
    manager.ok(&["import", &environment("SKEP_TEST_POSTGRESQL_TAR").to_string_lossy(), "postgresql-base"])?;
    manager.ok_with_input(&["build", "-t", "database", "-"], DATABASE_IMAGE)?;
    let archive = manager.scratch().join("database.tar").to_string_lossy().into_owned();
    manager.ok(&["save", "-o", &archive, "database"])?;
    guest.ok(&["load", "-i", &archive])?;
    let placement = format!("--constraint node.hostname=={} --mount src=rows,dst=/data", Guest::NAME);
    // Bypass the load balancer, so that writes continue until the stop signal.
    let port = "-p mode=host,published=5432,target=5432";
    let service = format!("--name db {placement} {port} --stop-grace-period 60s database");
    docker(manager, &format!("service create --detach --no-resolve-image {service}"))?;
    docker(manager, &format!("run -d --name psql -e PGHOST={} database sleep 99999", Guest::ADDRESS))?;
    wait::until("the database", || query(manager, "select count(*) from rows")).map(drop)
}

fn query(manager: &Node, sql: &str) -> Result<String> {
    manager.ok(&["exec", "-e", "PGCONNECT_TIMEOUT=10", "psql", "psql", "-qAtc", sql])
}

fn start_writer(manager: &Node) -> Result<()> {
    docker_sh(manager, &format!("run -d --name writer -e PGHOST={} database", Guest::ADDRESS), WRITER)?;
    wait::until("acknowledged rows", || {
        let rows = docker(manager, "logs writer")?.lines().count();
        ensure!(rows >= ROWS_MIN, "{rows}");
        Ok(())
    })?;
    let state = docker(manager, "inspect --format {{.State.Status}} writer")?;
    ensure!(state == "running", "the writer is {state} before the reboot");
    Ok(())
}

fn start_containers(guest: &Guest) -> Result<()> {
    docker_sh(guest, "run -d --name graceful --stop-signal INT --stop-timeout 30 busybox", GRACEFUL)?;
    // As process 1, `sleep` ignores SIGTERM.
    let policies = [("idle", "no"), ("always", "always"), ("running", "unless-stopped"), ("stopped", "unless-stopped")];
    for (name, policy) in policies {
        docker(guest, &format!("run -d --name {name} --restart {policy} --network none busybox sleep 99999"))?;
    }
    docker(guest, "stop --time 0 stopped")?;
    wait::until("the traps to be set", || {
        let log = docker(guest, "logs graceful")?;
        ensure!(log == "ready", "{log}");
        Ok(())
    })
}

fn database_is_intact(world: &World) -> Result<()> {
    let manager = world.lab.node(1);
    let guest = &world.guest;
    let acknowledged = docker(manager, "logs writer")?;
    let last: usize = acknowledged.lines().last().context("the writer printed nothing")?.parse()?;
    let sql = format!("select count(distinct number) from rows where number <= {last}");
    let kept = wait::until("the database after the boot", || query(manager, &sql))?;
    ensure!(kept == last.to_string(), "{kept} of {last} acknowledged rows are left");

    let container = docker(guest, "ps -q --filter name=^db.1")?;
    // PostgreSQL logs to its standard error.
    let log = String::from_utf8_lossy(&guest.command(&["logs", &container]).output()?.stderr).into_owned();
    let is_clean = log.contains("database system was shut down at") && !log.contains("recovery");
    ensure!(is_clean, "PostgreSQL was not shut down cleanly:\n{log}");
    Ok(())
}

fn stopped_gracefully(guest: &Guest) -> Result<()> {
    let state = docker(guest, "inspect --format {{.State.Status}},{{.State.ExitCode}},{{.State.Error}} graceful")?;
    let log = docker(guest, "logs graceful")?;
    ensure!(state == "exited,42," && log == GRACEFUL_LOG, "{state}, with the log:\n{log}");
    Ok(())
}

fn restart_policies_apply(guest: &Guest) -> Result<()> {
    wait::until("`always` and `unless-stopped` to run again", || {
        let states = docker(guest, "inspect --format {{.State.Status}} always running")?;
        ensure!(states == "running\nrunning", "{states}");
        Ok(())
    })?;
    let state = docker(guest, "inspect --format {{.State.Status}} stopped")?;
    ensure!(state == "exited", "a container that its user had stopped is {state}");
    Ok(())
}

#[expect(clippy::print_stdout, reason = "figures are part of the report")]
fn none_failed(requests: Requests) -> Result<()> {
    let responses = requests.finish()?;
    ensure!(responses.contains_key(Guest::NAME), "no request went to the guest: {responses:?}");
    println!("           no request failed; responses: {responses:?}");
    Ok(())
}

/// The time of the whole `shutdown` is only printed: on a busy machine the emulator needs 90 s without waiting at all.
#[expect(clippy::print_stdout, reason = "figures are part of the report")]
fn was_not_held(guest: &Guest, requested_at: u64, shutdown: Duration) -> Result<()> {
    let console = guest.console();
    let waits: Vec<&str> = console.lines().filter(|line| line.contains("Waiting for process")).collect();
    ensure!(waits.is_empty(), "processes were left for systemd to kill: {waits:?}");
    let state = docker(guest, "inspect --format {{.State.ExitCode}},{{.State.Error}} idle")?;
    ensure!(state == "137,", "the idle container was not killed by the daemon: {state}");
    let finished = docker(guest, "inspect --format {{.State.FinishedAt}} idle")?;
    let seconds = guest.run(&format!("date -d {finished} +%s"))?.parse::<u64>()?.saturating_sub(requested_at);
    ensure!(seconds < SYSTEMD_TIMEOUT_SECONDS, "the idle container ended only after {seconds} s");
    println!("           the idle container ended after {seconds} s, the shutdown after {shutdown:.0?}");
    Ok(())
}
