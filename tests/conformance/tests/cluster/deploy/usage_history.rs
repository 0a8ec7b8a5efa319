//! The past usage of a service on two nodes.

use super::Project;
use crate::everyday::common::form;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{Lab, wait};
use std::time::Duration;

const COMPOSE: &str = r#"
services:
  busy:
    image: busybox
    init: true
    command: sh -c 'while :; do :; done'
    deploy: {mode: global, update_config: {monitor: 100ms}, resources: {limits: {cpus: "0.1"}}}
"#;
/// The minute of the start, a whole one, and one to spare.
const WHOLE_MINUTE_WITHIN: Duration = Duration::from_secs(190);

pub(super) fn adds_up_and_survives_restarts(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    let get = |path: &str| -> Result<Value> {
        let url = format!("http://skep/{path}/usage");
        let response = lab.node(1).inside_ok(&["curl", "-fsS", "--unix-socket", "/run/skep/skep.sock", &url])?;
        Ok(serde_json::from_str(&response)?)
    };
    project.succeeds("deploy", &[])?;
    let minute = wait::within(WHOLE_MINUTE_WITHIN, "a whole minute", || {
        let history = get("services/shop_busy")?;
        let mut periods = history["Periods"].as_array().into_iter().flatten();
        let is_whole = |period: &&Value| period["Processors"].as_f64().is_some_and(|it| (0.15..0.25).contains(&it));
        periods.find(is_whole).cloned().with_context(|| history.to_string())
    })?;
    ensure!(minute["MemoryBytes"].as_f64() > Some(0.0), "{minute}");
    let node = get("nodes/h2")?;
    ensure!(node["Periods"][0]["DiskBytes"].as_f64() > Some(0.0), "{node}");

    lab.node(2).kill_daemon()?;
    let partial = get("services/shop_busy")?;
    ensure!(partial["Warnings"][0].as_str().is_some_and(|text| text.contains("node h2")), "{partial}");
    lab.node(2).start_daemon()?;
    wait::until("the same minute", || {
        let history = get("services/shop_busy")?;
        ensure!(history["Periods"].as_array().is_some_and(|periods| periods.contains(&minute)), "{history}");
        Ok(())
    })?;

    project.succeeds("stack rm shop", &[])?;
    wait::until("the records to go", || {
        let files = lab.node(2).inside_ok(&["find", "/var/lib/skep/usage-history", "-type", "f", "-size", "+0"])?;
        ensure!(files.trim() == "/var/lib/skep/usage-history/node", "{files}");
        Ok(())
    })
}
