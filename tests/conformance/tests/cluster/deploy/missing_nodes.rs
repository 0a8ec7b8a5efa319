//! A service keeps running if no node can run its next version.

use super::Project;
use crate::everyday::common::form;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const COMPOSE: &str = r#"
name: shop
services:
  db:
    image: busybox
    stop_signal: SIGKILL
    command: sleep 1000
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1s}}
volumes: {data: {}}
"#;

pub(super) fn stops_nothing(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE), ("Dockerfile", "FROM foreign\nENV A=1")])?;
    project.succeeds("deploy", &[])?;
    let tasks = || project.succeeds("stack ps -q shop", &[]);
    let first = tasks()?;
    project
        .succeeds(&format!("import --platform linux/s390x {} foreign", std::env::var("SKEP_TEST_BUSYBOX_TAR")?), &[])?;

    for name in ["  db:", "  renamed:"] {
        for (old, new, cause) in [
            ("deploy: {", "deploy: {placement: {constraints: [node.labels.disk==ssd]}, ", "constraints not satisfied"),
            ("deploy: {", "deploy: {resources: {reservations: {memory: 9000G}}, ", "insufficient resources"),
            ("image: busybox", "build: .\n    platform: linux/s390x", "is for a platform"),
        ] {
            project.write("compose.yaml", &COMPOSE.replace("  db:", name).replace(old, new))?;
            project.fails("deploy --prune --yes", &[cause, "The stack runs release 1"])?;
            ensure!(tasks()? == first, "{name} {new}: {}", project.succeeds("stack ps shop", &[])?);
        }
    }
    project.fails(
        "service update --image foreign shop_db",
        &["cannot run the image foreign:latest, which is for s390x"],
    )?;
    ensure!(tasks()? == first, "{}", project.succeeds("stack ps shop", &[])?);

    let port = "ports: [{target: 80, published: 5432, mode: host}]";
    let rival = format!("  web: {{image: busybox, {port}, deploy: {{mode: global}}}}\n  db:\n    {port}");
    project.write("compose.yaml", &COMPOSE.replace("  db:", &rival))?;
    project.fails("deploy", &["service shop_db would have no suitable node", "The stack runs release 1"])?;
    ensure!(tasks()? == first, "{}", project.succeeds("stack ps shop", &[])?);

    lab.node(1).inside_ok(&["mkdir", "/var/lib/gate"])?;
    // The port is free when the release begins, and taken when its migration ends.
    let migrating = format!(
        "  migrate: {{image: busybox, command: sh -c 'echo begun; until test -e /gate/open; do sleep 0.1; done', volumes: ['/var/lib/gate:/gate']}}
  db:
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    {port}"
    );
    project.write("compose.yaml", &COMPOSE.replace("  db:", &migrating))?;
    project.succeeds("deploy --detach", &[])?;
    wait::until("the migration", || project.succeeds("service logs shop_migrate", &["begun"]))?;
    project.succeeds("service create --name thief -p mode=host,published=5432,target=80 busybox httpd -f", &[])?;
    lab.node(1).inside_ok(&["touch", "/var/lib/gate/open"])?;
    project.fails("stack watch shop", &["service shop_db would have no suitable node"])?;
    let present = project.succeeds("service ps -q shop_db", &[])?;
    ensure!(present.starts_with(first.trim()) && present.lines().count() == 1, "{present}");
    Ok(())
}

pub(super) fn rolls_back_without_the_old_node(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let on = |host: &str| {
        COMPOSE.replace("deploy: {", &format!("deploy: {{placement: {{constraints: [node.hostname=={host}]}}, "))
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &on("h2"))])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("exec shop_db.1 touch /data/row", &[])?;
    project.succeeds("node update --availability drain h2", &[])?;
    let failing = "  migrate: {image: busybox, command: 'false', depends_on: [renamed]}
  web: {image: busybox, depends_on: {migrate: {condition: service_completed_successfully}}}
  renamed:";
    project.write("compose.yaml", &on("h1").replace("  db:", failing))?;
    project.fails("deploy --prune --yes", &["gets the constraints of shop_renamed", "The stack runs release 1"])?;
    project.succeeds("exec shop_db.1 ls /data", &["row"]).map(drop)
}

pub(super) fn rollback_stops_nothing(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let on_worker = COMPOSE.replace("deploy: {", "deploy: {placement: {constraints: [node.hostname==h2]}, ");
    let project = Project::new(lab.node(1), &[("compose.yaml", &on_worker)])?;
    project.succeeds("deploy", &[])?;
    for (name, seconds) in [("db", "2000"), ("renamed", "3000")] {
        let waiting = format!(
            "  migrate: {{image: busybox, command: sh -c 'echo {seconds}; exec sleep 1000', init: true, depends_on: [{name}]}}
  web: {{image: busybox, depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
  {name}:"
        );
        project.write("compose.yaml", &on_worker.replace("1000", seconds).replace("  db:", &waiting))?;
        project.succeeds("deploy --detach --prune --yes", &[])?;
        let runs_new_version = || project.succeeds(&format!("exec shop_{name}.1 cat /proc/1/cmdline"), &[seconds]);
        wait::until("the new version", runs_new_version)?;
        wait::until("the migration", || project.succeeds("service logs shop_migrate", &[seconds]))?;
        project.succeeds("node update --availability pause h2", &[])?;
        project.fails("stack cancel shop", &[&format!("shop_{name} keeps running the new version")])?;
        runs_new_version()?;
        project.succeeds("node update --availability active h2", &[])?;
        project.succeeds("service rm shop_migrate", &[])?;
        project.write("compose.yaml", &on_worker)?;
        project.succeeds("deploy --prune --yes", &[])?;
    }
    Ok(())
}

pub(super) fn waiting_task_takes_no_room(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let with_port = |port: u16| {
        let pinned = COMPOSE.replace("deploy: {", "deploy: {placement: {constraints: [node.hostname==h1]}, ");
        pinned.replace("  db:", &format!("  db:\n    ports: [{{target: 80, published: {port}, mode: host}}]"))
    };
    let compose = |port| with_port(port).replace("sleep 1000", "httpd -f");
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose(5432))])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("exec shop_db.1 touch /data/row", &[])?;
    let rival = "--constraint node.hostname==h1 -p mode=host,published=5432,target=80 busybox httpd -f";
    project.succeeds(&format!("service create -d --name rival {rival}"), &[])?;

    let failing = "  migrate: {image: busybox, command: 'false', depends_on: [db]}
  web: {image: busybox, depends_on: {migrate: {condition: service_completed_successfully}}}
  db:";
    project.write("compose.yaml", &compose(5433).replace("  db:", failing))?;
    project.fails("deploy", &["The stack runs release 1"])?;
    let too_large = "resources: {reservations: {memory: 9000G}}";
    let waiting = failing.replace("command: 'false'", &format!("command: 'true', deploy: {{{too_large}}}"));
    project.write("compose.yaml", &compose(5432).replace("  db:", &waiting))?;
    project.fails("deploy --progress-timeout 2s", &["Removing shop_migrate, which has not begun"])?;
    let renamed = compose(5432).replace("  db:", "  renamed:");
    project.write(
        "large.yaml",
        &renamed.replace("name: shop", "").replace("deploy: {", &format!("deploy: {{{too_large}, ")),
    )?;
    project.fails("stack deploy --prune -c large.yaml shop", &["no suitable node", "Stack shop is unchanged"])?;
    project.write("compose.yaml", &renamed)?;
    project.succeeds("deploy --prune --yes", &[])?;
    project.succeeds("exec shop_renamed.1 ls /data", &["row"]).map(drop)
}
