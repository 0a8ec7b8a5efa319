//! Releases that fail in a place that they did not change, or because of another release.

use super::Project;
use crate::everyday::common::form;
use anyhow::Result;
use skep_conformance::{Lab, wait};

/// The worker exits whenever its database does not respond with `ok`, or when it has run for `LIFE` seconds.
const COMPOSE: &str = r#"
x-quick: &quick {update_config: {monitor: 3s}, rollback_config: {monitor: 1s}, restart_policy: {delay: 100ms}}
services:
  db:
    image: busybox
    init: true
    command: sh -c 'sleep 1; echo ${REPLY:-ok} >/data/index.html; exec httpd -f -h /data'
    healthcheck: {test: wget -qO- 127.0.0.1, interval: 200ms, start_period: 1m}
    volumes: ["data:/data"]
    deploy: *quick
  worker:
    image: busybox
    init: true
    command: timeout ${LIFE:-9999} sh -c 'while timeout 2 wget -qO- db | grep -q ok; do sleep 0.2; done; exit 1'
    depends_on: [db]
    deploy: *quick
volumes:
  data:
"#;
const SLOW_SERVICE: &str = "  slow: {image: busybox, init: true, command: sleep 9999, deploy: {update_config: {monitor: 15s}}}\nvolumes:\n  data:";

/// Makes `slow` healthy only after the worker's first crash.
const LATE_HEALTH: &str =
    "command: sh -c 'sleep 12; touch /up; sleep 9999', healthcheck: {test: cat /up, interval: 1s, start_period: 1m}";

pub(super) fn of_releases(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    let deploy = "deploy --prune --progress-timeout 20s";
    project.succeeds(deploy, &[])?;

    project.write(".env", "REPLY=wrong")?;
    project.fails(deploy, &["shop_worker", "crash loop", "The stack runs release 1"])?;

    // The worker outlives its monitor period, and crashes while the deploy still waits for another service.
    project.write(".env", "LIFE=9")?;
    let with_slow_service = COMPOSE.replace("volumes:\n  data:", SLOW_SERVICE);
    project.write(
        "compose.yaml",
        &with_slow_service.replace("monitor: 15s", "monitor: 1s").replace("command: sleep 9999", LATE_HEALTH),
    )?;
    project.fails(deploy, &["shop_worker", "The stack runs release 1"])?;

    project.write(".env", "LIFE=bad")?;
    project.write("compose.yaml", &COMPOSE.replace("db", "pg"))?;
    project.fails(deploy, &["Creating service shop_db", "The stack runs release 1"])?;

    project.write(".env", "")?;
    project.write("compose.yaml", &with_slow_service)?;
    std::thread::scope(|scope| {
        let earlier = scope.spawn(|| project.succeeds(deploy, &["release 5"]));
        wait::until("the earlier deploy", || project.succeeds("service ls", &["shop_slow"]))?;
        project.write("compose.yaml", &with_slow_service.replace("sleep 9999", "sleep 8888").replace("15s", "1s"))?;
        project.succeeds(deploy, &["Waiting for release 5", "release 6"])?;
        earlier.join().unwrap()
    })?;
    project.succeeds("service inspect shop_slow", &["8888"])?;
    a_hung_migration_is_reported(&project)
}

fn a_hung_migration_is_reported(project: &Project<'_>) -> Result<()> {
    let count = "sh -c 'for second in $$(seq 9999); do echo locked for $$second s; sleep 1; done'";
    let migration = format!("  migrate:\n    image: busybox\n    init: true\n    command: {count}\nvolumes:\n  data:");
    let compose = COMPOSE.replace("[db]", "{migrate: {condition: service_completed_successfully}}");
    project.write("compose.yaml", &compose.replace("volumes:\n  data:", &migration))?;
    project.write(".env", "LIFE=7777")?;
    std::thread::scope(|scope| {
        let reminder = ["Still waiting for service shop_migrate", "its last log line: locked for"];
        let deploy = scope.spawn(move || project.fails("deploy", &reminder));
        wait::until("the migration", || project.succeeds("service logs shop_migrate", &["locked for 25 s"]))?;
        project.succeeds("stack rollback shop", &["WARNING: shop_migrate of an earlier deploy still runs"])?;
        project.succeeds("service rm shop_migrate", &[])?;
        deploy.join().unwrap().map(drop)
    })
}
