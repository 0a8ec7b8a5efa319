//! Tests real applications from Debian's packages, built with skep's builder and run under load.

use crate::builds::directory;
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Host, wait};
use std::process::Command;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("postgresql_keeps_its_word", postgresql_keeps_its_word),
    ("nginx_and_redis_under_load", nginx_and_redis_under_load),
];

/// PostgreSQL, whose base is `postgresql-base`.
pub(crate) const DATABASE: &str = "\
FROM postgresql-base
RUN echo postgres:x:999:999::/data:/bin/sh >> /etc/passwd && \\
    mkdir -p /data /var/run/postgresql && chown postgres /data /var/run/postgresql
USER postgres
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data/database
VOLUME /data
HEALTHCHECK --interval=200ms --retries=200 CMD pg_isready -q
CMD [ -d $PGDATA ] || \\
    (initdb --locale=C --encoding=UTF8 --auth=trust && echo 'host all all all trust' >> $PGDATA/pg_hba.conf) && \\
    exec postgres -c jit=off -c listen_addresses='*'
";
/// nginx with a page, whose base is `nginx-base`.
pub(crate) const PAGES: &str = "\
FROM nginx-base
RUN mkdir -p /run /var/log/nginx /var/lib/nginx /pages && echo hello > /pages/index.html
COPY <<EOF /nginx.conf
user root;
daemon off;
error_log stderr;
events {}
http { access_log off; server { listen 80; root /pages; } }
EOF
CMD [\"nginx\", \"-c\", \"/nginx.conf\"]
";
const RECORDS: usize = 40;
const REQUESTS: usize = 5000;

pub(crate) fn import(host: &Host, variable: &str, name: &str) -> Result<()> {
    host.ok(&["import", &environment(variable).to_string_lossy(), name]).map(drop)
}

pub(crate) fn build(host: &Host, name: &str, dockerfile: &str) -> Result<()> {
    let context = directory(host, name, &[("Dockerfile", dockerfile)])?;
    host.ok(&["build", "-t", name, &context.to_string_lossy()]).map(drop)
}

fn sql(host: &Host, text: &str) -> Result<String> {
    host.ok(&["exec", "db", "psql", "-qtAc", text])
}

/// Waits until the database responds, and returns its record count.
fn records(host: &Host) -> Result<usize> {
    wait::until("the database to be healthy", || {
        let health = host.ok(&["inspect", "--format", "{{.State.Health.Status}}", "db"])?;
        ensure!(health == "healthy", "{health}: {}", host.ok(&["logs", "--tail", "5", "db"])?);
        Ok(())
    })?;
    Ok(sql(host, "select count(*) from records")?.parse()?)
}

fn postgresql_keeps_its_word(host: &mut Host) -> Result<()> {
    import(host, "SKEP_TEST_POSTGRESQL_TAR", "postgresql-base")?;
    build(host, "database", DATABASE)?;
    let run = ["run", "-d", "--name", "db", "-v", "records:/data", "database"];
    host.ok(&run)?;
    wait::until("the first answer", || sql(host, "create table if not exists records (number int)"))?;
    host.ok(&["exec", "db", "pgbench", "-iq"])?;
    host.ok(&["exec", "-d", "db", "pgbench", "-c", "4", "-T", "600"])?;
    for number in 0..RECORDS {
        sql(host, &format!("insert into records values ({number})"))?;
    }

    // Kill the daemon, the shims and the database at once, under load.
    let first = host.ok(&["inspect", "--format", "{{.State.Pid}}", "db"])?;
    host.kill_daemon()?;
    let all = host.role_pids("shim")?.iter().map(ToString::to_string).chain([first]).collect::<Vec<_>>();
    ensure!(Command::new("kill").arg("-9").args(&all).status()?.success(), "kill {all:?}");
    host.start_daemon()?;
    host.ok(&["start", "db"])?;
    ensure!(records(host)? == RECORDS, "after the kill");

    // Restart the daemon, as in an upgrade, while the database keeps working.
    host.ok(&["exec", "-d", "db", "sh", "-c", "pgbench -c 4 -T 3 > /tmp/report"])?;
    host.stop_daemon()?;
    host.start_daemon()?;
    let report = wait::until("the load to end", || {
        let report = host.ok(&["exec", "db", "cat", "/tmp/report"])?;
        ensure!(report.contains("tps = "), "{report}");
        Ok(report)
    })?;
    ensure!(report.contains("number of failed transactions: 0 "), "{report}");

    host.ok(&["rm", "-f", "db"])?;
    host.ok(&run)?;
    ensure!(records(host)? == RECORDS, "in a new container");
    say(report.lines().find(|line| line.starts_with("tps = ")).context("no rate")?);
    Ok(())
}

fn nginx_and_redis_under_load(host: &mut Host) -> Result<()> {
    import(host, "SKEP_TEST_NGINX_TAR", "nginx-base")?;
    build(host, "pages", PAGES)?;
    host.ok(&["run", "-d", "--name", "pages", "-p", "8080:80", "pages"])?;
    let page = format!("http://{HOST_ADDRESS}:8080/");
    wait::until("the first page", || host.outside_ok(&["curl", "-sSf", &page]))?;
    let pages = format!("{page}?[1-{REQUESTS}]");
    let codes = host.outside_ok(&["curl", "-sS", "--parallel", "-o", "/dev/null", "-w", "%{http_code}\\n", &pages])?;
    let good = codes.lines().filter(|code| *code == "200").count();
    ensure!(good == REQUESTS, "{good} of {REQUESTS} pages");

    import(host, "SKEP_TEST_REDIS_TAR", "redis")?;
    host.ok(&["run", "-d", "--name", "redis", "redis", "redis-server"])?;
    wait::until("an answer", || {
        let pong = host.ok(&["exec", "redis", "redis-cli", "ping"])?;
        ensure!(pong == "PONG", "{pong}");
        Ok(())
    })?;
    let report = host.ok(&["exec", "redis", "redis-benchmark", "-q", "-t", "set,get", "-n", "20000"])?;
    ensure!(report.matches("requests per second").count() == 2, "{report}");
    let size = host.ok(&["exec", "redis", "redis-cli", "dbsize"])?;
    ensure!(size == "1", "{size}");
    Ok(())
}
