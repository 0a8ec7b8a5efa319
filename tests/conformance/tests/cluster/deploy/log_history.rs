//! The logs of tasks whose containers are gone.

use super::Project;
use crate::everyday::common::form;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};

const COMPOSE: &str = r#"
services:
  web:
    image: busybox
    init: true
    command: sh -c 'echo "$$HOSTNAME up"; echo "$$HOSTNAME error $$VERSION" >&2; printf torn; exec sleep 100000'
    environment: {VERSION: first}
    deploy: {mode: global, update_config: {monitor: 100ms, parallelism: 0}}
"#;

fn wait_for_files(node: &Node, filter: &str, count: usize) -> Result<()> {
    wait::until("the files of the history", || {
        let files = node.inside_ok(&["sh", "-c", &format!("find /var/lib/skep/log-history -mindepth 1 {filter}")])?;
        ensure!(files.lines().count() == count, "{files}");
        Ok(())
    })
}

pub(super) fn outlives_tasks(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    let has_lines = |line: &str, count: usize| {
        wait::until(line, || {
            let log = project.succeeds(line, &[])?;
            ensure!(log.lines().count() == count, "{log}");
            Ok(log)
        })
    };
    project.succeeds("swarm update --task-history-limit 0", &[])?;
    project.succeeds("deploy", &[])?;
    has_lines("stack logs shop", 4)?;
    project.write("compose.yaml", &COMPOSE.replace("first", "second"))?;
    project.succeeds("deploy", &[])?;
    for node in [1, 2] {
        wait_for_files(lab.node(node), "-name '*.zst' -perm 600", 1)?;
    }

    ensure!(!has_lines("stack logs shop", 4)?.contains("first"));
    let log = has_lines("stack logs -t --since 1d shop", 10)?;
    ensure!(log.lines().filter(|line| line.ends_with(" up")).is_sorted(), "{log}");
    let log = has_lines("service logs --grep (?i)ERROR.f shop_web", 2)?;
    ensure!(log.contains("@h1 ") && log.contains("@h2 ") && log.starts_with("shop_web."), "{log}");
    let second = has_lines("stack logs -t --grep second shop", 2)?;
    let time = second.split(' ').next().unwrap_or_default();
    has_lines(&format!("stack logs --until {time} --grep error shop"), 3)?;
    has_lines(&format!("stack logs --follow --until {time} --grep first --grep second shop"), 3)?;
    project.fails("stack logs --grep ( shop", &["invalid grep pattern", "unclosed group"])?;
    let stock = lab.node(1).ok(&["service", "logs", "--since", "1h", "shop_web"])?;
    ensure!(stock.lines().count() == 2, "{stock}");

    lab.node(2).kill_daemon()?;
    project.succeeds("stack logs --grep first shop", &["incomplete log stream", "node h2", "@h1 "])?;
    lab.node(2).start_daemon()?;
    // Until the node has reconnected, the warning is a fourth line.
    wait::until("the complete log", || {
        let log = project.succeeds("stack logs --raw --grep first|second shop", &[])?;
        ensure!(log.lines().count() == 4 && !log.contains("incomplete"), "{log}");
        Ok(())
    })?;

    project.succeeds("stack rm shop", &[])?;
    for node in [1, 2] {
        wait::until("the containers to go", || {
            ensure!(lab.node(node).ok(&["ps", "--all", "--quiet"])?.is_empty());
            Ok(())
        })?;
        wait_for_files(lab.node(node), "", 0)?;
    }
    Ok(())
}
