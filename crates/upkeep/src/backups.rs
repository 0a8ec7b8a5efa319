//! Backs up a service's volumes by the clock, into a folder of their node or into a bucket.

use crate::bucket::Bucket;
use crate::context::{Context, TICK, path};
use axum::body::Body;
use http::Method;
use skep_api::{ask_node, backup_name};
use skep_manager::{BackupPlan, backup_plan, volumes};
use skep_model::id::{NodeId, ServiceId};
use skep_model::service::Service;
use skep_model::task::TaskState;
use skep_model::{Error, Result};
use skep_os::now;
use std::collections::BTreeMap;

pub(crate) const TOPIC: &str = "backup";

/// A time counts as done only afterwards, so a new leader repeats a backup that the last one broke off.
pub(crate) async fn keep(context: &Context, id: &ServiceId) {
    while let Ok(service) = context.control.service(id.as_str()) {
        let (Ok(Some(plan)), Some(status)) = (backup_plan(&service.spec.labels), &service.backup) else { return };
        if plan.timetable.after(status.tried_at).is_some_and(|due| due <= now()) {
            let outcome = Box::pin(back_up(context, &service, &plan)).await;
            context.note(id, TOPIC, &outcome).await;
            let (ended_at, has_succeeded) = (now(), outcome.is_ok());
            let note = |service: &mut Service| {
                let Some(status) = &mut service.backup else { return };
                (status.tried_at, status.succeeded_at) =
                    (ended_at, if has_succeeded { ended_at } else { status.succeeded_at });
            };
            // It fails only with the leadership, which ends this chore.
            drop(context.control.note_service(id, &note).await);
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Backs up each volume, also after another has failed.
async fn back_up(context: &Context, service: &Service, plan: &BackupPlan) -> Result<()> {
    let mut tasks = context.control.tasks_of_service(&service.id);
    // Of a slot's tasks the running one counts, else the last.
    tasks.sort_by_key(|task| (task.status.state == TaskState::Running, task.created_index));
    let mut series = BTreeMap::new();
    for task in tasks.into_iter().filter(|task| !task.node_id.is_empty()) {
        let Ok(node) = context.control.node(task.node_id.as_str()) else { continue };
        for volume in volumes::of_task_on(&task, &node) {
            series.insert(format!("{}.{volume}", task.slot_name()), (node.id.clone(), volume));
        }
    }
    let mut outcome = Err(Error::not_found("no task has used a named volume on its node's disk"));
    for (number, (name, (node, volume))) in series.iter().enumerate() {
        let stored = store(context, service, plan, (node, volume), name)
            .await
            .map_err(|error| error.context(format!("volume {volume}")));
        outcome = if number == 0 { stored } else { outcome.and(stored) };
    }
    outcome
}

async fn store(
    context: &Context,
    service: &Service,
    plan: &BackupPlan,
    (node, volume): (&NodeId, &str),
    series: &str,
) -> Result<()> {
    let (control, command) = (&context.control, ("command", plan.command.as_str()));
    if plan.to.starts_with('/') {
        let query = [command, ("folder", &plan.to), ("series", series), ("keep", &plan.keep.to_string())];
        return ask_node(
            control,
            node,
            Method::POST,
            &path(&format!("/skep/volumes/{volume}/store"), &query),
            Body::empty(),
        )
        .await
        .map(drop);
    }
    // The keys stay with the leader, so the content passes through it.
    let keys = control.secret_for_upkeep(&plan.secret, Some(service));
    let bucket =
        Bucket::new(&plan.to, &keys.ok_or_else(|| Error::not_found(format!("secret not found: {}", plan.secret)))?)?;
    let (start, rest) = backup_name(series, now());
    // First, so that nothing is paused for a bucket that cannot be reached.
    let mut older = bucket.list(&start).await?;
    let content = ask_node(
        control,
        node,
        Method::GET,
        &path(&format!("/skep/volumes/{volume}/backup"), &[command]),
        Body::empty(),
    )
    .await?;
    let name = format!("{start}{rest}");
    bucket.upload(&name, content).await?;
    older.retain(|other| other.len() == name.len() && *other != name);
    older.sort();
    for name in older.iter().rev().skip(plan.keep - 1) {
        bucket.remove(name).await?;
    }
    Ok(())
}
