//! What a rehearsal and a drill catch in a real database.

use super::{Project, wait_until_gone};
use crate::deploy::postgresql::DATABASE;
use crate::everyday::common::{becomes, form, shell};
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Lab, wait};

const COMPOSE: &str = r#"
name: shop
services:
  db:
    build: .
    stop_signal: SIGINT
    volumes: ["data:/data"]
    healthcheck: {test: psql -h 127.0.0.1 -c '', interval: 1s, start_period: 2m}
    x-skep: {drill-command: "psql -h db -c 'table users'", fork-scrub: "psql -h db -c 'truncate users'", fork-scrub-needs: db}
  migrate:
    build: .
    command: [psql, -h, db, -c, MIGRATION]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: busybox
    init: true
    command: httpd -f
    ports: [shop.test:80/https]
    x-skep: {https-plain: only}
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker: {image: busybox, stop_signal: SIGKILL, command: sleep 1d}
volumes: {data: {}}
"#;

pub(super) fn rehearsals_and_drills(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    manager.ok(&["import", &environment("SKEP_TEST_POSTGRESQL_TAR").to_string_lossy(), "postgresql-base"])?;
    let project = Project::new(manager, &[("Dockerfile", DATABASE), ("password", "a long password for the tests")])?;
    let set_migration = |sql: &str| project.write("compose.yaml", &COMPOSE.replace("MIGRATION", sql));
    let query = |sql: &str| project.exec("shop_db.1", &format!("psql -Atc \"{sql}\""));
    set_migration("create table users (mail text)")?;
    project.succeeds("deploy", &[])?;
    query("insert into users values ('a'), ('a')")?;
    let tasks = project.succeeds("stack ps -q shop", &[])?;

    project.write("compose.yaml", &COMPOSE.replace("stop_signal: SIGINT", "deploy: {replicas: 2}"))?;
    project.fails("deploy --rehearse", &["cannot get more replicas"])?;
    // Without a health check, only its port shows that an app has started.
    let late_crash = COMPOSE.replace("httpd -f", "sh -c 'sleep 15; exit 3'").replace("MIGRATION", "table users");
    project.write("compose.yaml", &late_crash)?;
    project.fails("deploy --rehearse", &["the rehearsal has not succeeded"])?;
    let greedy = COMPOSE.replace("init: true", "deploy: {resources: {reservations: {memory: 9000g}}}");
    project.write("compose.yaml", &greedy)?;
    project.fails("deploy --rehearse", &["only 0 of 1 replicas would run", "insufficient resources"])?;
    project.write("compose.yaml", &COMPOSE.replace("sleep 1d", "'true'").replace("MIGRATION", "table users"))?;
    project.fails("deploy --rehearse", &["but shop_worker is a server"])?;
    project.succeeds("stack history", &["The last rehearsal", "but shop_worker is a server"])?;
    project.succeeds("access create ci --role deploy --stack shop-rehearsal-* --fork shop", &[])?;
    set_migration("create unique index on users (mail)")?;
    project.fails("deploy --rehearse", &["is duplicated", "Migration migrate failed after", "shop is unchanged"])?;
    project.succeeds("stack history", &["The last rehearsal", "is duplicated"])?;
    project.succeeds(
        "deploy --rehearse -p shop-rehearsal-1 --from shop",
        &["the data is scrubbed, because identity ci", "has succeeded"],
    )?;
    project.succeeds("access rm ci", &[])?;
    set_migration("alter table users add age int")?;
    project.succeeds("deploy --rehearse", &["Migration migrate took", "The rehearsal has succeeded"])?;
    wait_until_gone(lab, &project, "rehearsal")?;
    ensure!(query("table users")? == "a\na" && project.succeeds("stack ps -q shop", &[])? == tasks);

    project.fails("stack drill", &["volume shop_data has no backup"])?;
    shell(manager, "mkdir /var/lib/backups")?;
    project.succeeds("secret create password password", &[])?;
    let plan = "--backup @yearly --backup-to /var/lib/backups --backup-password-secret password";
    project.succeeds(&format!("service update {plan} shop_db"), &[])?;
    project.succeeds("service backup shop_db", &[])?;
    project.succeeds("stack drill", &["restored and healthy"])?;
    project.succeeds("service why shop_db", &["restored and healthy on"])?;

    // The database keeps serving the table from its memory, and stays healthy.
    query("checkpoint")?;
    let file = query("select pg_relation_filepath('users')")?;
    project.exec("shop_db.1", &format!("printf %0100d 7 1<>$PGDATA/{file}"))?;
    project.succeeds("service backup shop_db", &[])?;
    manager.ok(&["service", "update", "--detach", "--label-add", "skep.backup-drill=* * * * *", "shop_db"])?;
    let limit = std::time::Duration::from_secs(240);
    wait::within(limit, "the drill", || project.succeeds("service why shop_db", &["drill: failed", "invalid page"]))?;
    becomes("drill-failed", || project.succeeds("alert ls", &[]))?;
    project.succeeds("service update --detach --label-rm skep.backup-drill shop_db", &[])?;
    wait_until_gone(lab, &project, "drill")
}
