//! Waits for the last tasks of a stopped service.

use super::progress::{ServiceSnapshot, fetch_tasks};
use crate::specs::stopping::is_autoscaled;
use crate::{Error, Result, Session};
use serde_json::json;
use skep_api_types::node::Node;
use skep_model::service::STOPPED_REPLICAS_LABEL;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has not yet heard of the stop starts a task that is ready.
const MAY_RUN: [&str; 3] = ["ready", "starting", "running"];
/// How long the tasks of a stopped service may take to exit, beyond what their stop grace period allows.
const EXIT_MARGIN: Duration = Duration::from_secs(60);

/// If a service has no replicas, waits until its last tasks have exited, except on nodes that are down. They write to
/// their volumes until then.
pub async fn wait_until_exited(session: &dyn Session, snapshot: &ServiceSnapshot) -> Result {
    let ServiceSnapshot { service, progress, .. } = snapshot;
    if service.spec.mode.replicated.is_none() || progress.wanted > 0 {
        return Ok(());
    }
    let name = &service.spec.name;
    let spec = &service.spec;
    // Any request starts an idle service again.
    if is_autoscaled(spec) && !service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL) {
        return Ok(());
    }
    let grace_ns = spec.task_template.container_spec.as_ref().and_then(|container| container.stop_grace_period);
    let grace = Duration::from_nanos(grace_ns.unwrap_or(0).try_into().unwrap_or(0));
    // The grace period applies twice: to the open requests, and then to the process.
    let timeout = grace * 2 + EXIT_MARGIN;
    let began = Instant::now();
    let mut is_announced = false;
    loop {
        let nodes: Vec<Node> = session.get("/nodes").await?;
        let is_up = |id: &str| nodes.iter().any(|node| node.id == id && node.status.state != "down");
        let tasks = fetch_tasks(session, json!({"service": [service.id]})).await?;
        let mut started = tasks.iter().filter(|task| MAY_RUN.contains(&task.status.state.as_str()));
        if !started.any(|task| is_up(&task.node_id)) {
            return Ok(());
        }
        if began.elapsed() >= timeout {
            return Err(Error::new(format!("service {name} still has running tasks: see skep service ps {name}")));
        }
        if !std::mem::replace(&mut is_announced, true) {
            session.notify(format!("Waiting for the tasks of {name} to exit."));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
