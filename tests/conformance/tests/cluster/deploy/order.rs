//! The order in which a release updates services that depend on each other.

use super::Project;
use crate::everyday::common::form;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

/// `web` ends if it cannot reach `db` at its start, and names only the migration.
const COMPOSE: &str = "
x-common: &common
  image: busybox
  restart: always
  stop_grace_period: 100ms
  environment: {VERSION: ONE}
  deploy: {update_config: {monitor: 1s}}
services:
  db:
    <<: *common
    command: sh -c 'sleep 3; echo rows >/data/index.html; exec httpd -f -h /data'
    volumes: [data:/data]
    healthcheck: {test: wget -qO- 127.0.0.1, interval: 500ms, start_period: 1m}
  migrate:
    image: busybox
    command: 'true'
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *common
    command: sh -c 'wget -qO- db && exec sleep 1000'
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: {}}
";

pub(super) fn past_a_migration_that_does_not_run(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    project.succeeds("deploy", &[])?;
    project.write("compose.yaml", &COMPOSE.replace("ONE", "TWO"))?;
    for command in ["deploy", "stack rollback shop 1"] {
        project.succeeds(command, &["Waiting for service shop_db to be healthy"])?;
        let tasks = project.succeeds("service ps shop_web", &[])?;
        ensure!(!tasks.contains("Failed"), "{command}: {tasks}");
    }
    project.write("compose.yaml", &COMPOSE.replace("service_completed_successfully", "service_started"))?;
    project.fails("deploy --diff", &["shop_migrate runs as a job", "skep service rm shop_migrate"])?;
    let broken = "  worker: {image: busybox, restart: always, command: 'false', depends_on: [web]}\nvolumes: {";
    project.write("compose.yaml", &COMPOSE.replace("ONE", "THREE").replace("volumes: {", broken))?;
    project.fails("deploy --progress-timeout 20s", &["Rolling back service shop_web", "The stack runs release 3"])?;
    let tasks = project.succeeds("service ps shop_web", &[])?;
    ensure!(!tasks.contains("Failed"), "{tasks}");
    Ok(())
}

pub(super) fn back_beside_an_unhealthy_database(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = "
x-common: &common {image: busybox, restart: always, stop_grace_period: 100ms, deploy: {update_config: {monitor: 1s}}}
services:
  db:
    <<: *common
    command: sleep 1000
    volumes: [data:/data]
    healthcheck: {test: test ! -e /data/broken, interval: 500ms, retries: 1, start_period: 10m}
  web: {<<: *common, command: sleep 1000, environment: {VERSION: ONE}, depends_on: {db: {condition: service_healthy}}}
volumes: {data: {}}
";
    let project = Project::new(lab.node(1), &[("compose.yaml", compose)])?;
    project.succeeds("deploy", &[])?;
    project.write("compose.yaml", &compose.replace("ONE", "TWO"))?;
    project.succeeds("deploy", &[])?;
    project.succeeds("exec shop_db.1 touch /data/broken", &[])?;
    wait::until("the database to be replaced", || project.succeeds("service ps shop_db", &["Starting"]))?;
    // The command's last check reports the database.
    project.fails("stack rollback --progress-timeout 20s shop", &["shop_db"])?;
    project.succeeds("exec shop_web.1 env", &["VERSION=ONE"]).map(drop)
}
