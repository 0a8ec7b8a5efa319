//! Store writes for standbys: the results of the leader's background jobs, and failovers.

use super::{not_found_error, precondition_error};
use crate::plan::{AutomaticFailover, decide_automatic_failover};
use crate::standbys::{
    failover_copy, failover_obstacle, is_primary_lost, is_primary_ready, is_witness_away, lost_time, standby_records,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use crate::volumes::{set_current_copy, task_volumes_on_node};
use skep_model::node::NodeState;
use skep_model::standby::{CompletedFailover, FailoverCause, Standby};
use skep_model::volume::Volume;
use skep_model::volume_mirror::PromotionResponse;
use skep_model::{Error, Result, Timestamp};
use std::sync::Arc;

/// Applies `change` to a standby. `seen` is the standby as the caller last read it.
///
/// # Errors
/// The standby is gone, or a new epoch or a failover has begun meanwhile.
pub fn update_standby(store: &Store, seen: &Standby, change: &dyn Fn(&mut Standby)) -> Result<Vec<Write>> {
    let before = find_unchanged_standby(store, seen)?;
    let mut standby = before.clone();
    change(&mut standby);
    Ok((standby != *before).then(|| Write::put(Object::Standby(Arc::new(standby)))).into_iter().collect())
}

fn find_unchanged_standby<'a>(store: &'a Store, seen: &Standby) -> Result<&'a Standby> {
    let standby = store.standby(seen.id.as_str()).ok_or_else(|| not_found_error("standby", seen.id.as_str()))?;
    if (standby.epoch, standby.failover) != (seen.epoch, seen.failover) {
        return Err(Error::conflict("the standby has changed in the meantime"));
    }
    Ok(standby)
}

/// Begins a failover, which the leader then executes. Does nothing if one is in progress, unless that waits
/// for a witness that is away, and a user says that the primary node is off.
///
/// # Errors
/// The primary copy is not lost, or the standby cannot replace it.
pub fn begin_failover(store: &Store, id: &str, cause: FailoverCause, now: Timestamp) -> Result<Vec<Write>> {
    let standby = store.standby(id).ok_or_else(|| not_found_error("standby", id))?;
    let gives_up_witness = cause == FailoverCause::Manual && is_witness_away(store, standby);
    if standby.failover.is_some() && !gives_up_witness {
        return Ok(Vec::new());
    }
    let refusal = match cause {
        FailoverCause::Automatic => match decide_automatic_failover(store, standby, now) {
            AutomaticFailover::Allowed => None,
            AutomaticFailover::Refused(reason) => Some(reason),
            AutomaticFailover::NotNeeded => Some("no failover is needed".into()),
        },
        FailoverCause::Manual if !is_primary_lost(store, standby) => {
            Some("its node is not down: move its volumes instead, which loses nothing".into())
        }
        FailoverCause::Manual => failover_obstacle(store, standby),
    };
    if let Some(reason) = refusal.or_else(|| running_task_reason(store, standby)) {
        let names = standby.volumes.keys().cloned().collect::<Vec<_>>().join(", ");
        return Err(precondition_error(format!("cannot fail over volume {names}: {reason}")));
    }
    update_standby(store, standby, &|standby| {
        // The new epoch has no enforced lease, so this is a manual failover like any other without one.
        if let Some(previous) = standby.previous.as_ref().filter(|_| gives_up_witness) {
            standby.change_node(previous.node.clone());
        }
        standby.failover = Some(cause);
        standby.errors.clear();
    })
}

/// A node that is up can lose one volume while a task still uses another.
fn running_task_reason(store: &Store, standby: &Standby) -> Option<String> {
    let node = store.node(standby.primary.as_str()).filter(|node| node.status.state != NodeState::Down)?;
    let mut tasks = store.tasks_of_node(node.id.as_str()).filter(|task| !task.status.state.is_terminal());
    let task =
        tasks.find(|task| task_volumes_on_node(task, node).iter().any(|name| standby.volumes.contains_key(name)))?;
    Some(format!("task {} still uses it: first run skep service stop {}", task.slot_name(), task.service_name))
}

/// Switches services to the volumes that the standby's node has made from its mirror, and removes the standby.
///
/// # Errors
/// The failover was cancelled, the primary node is back, or the standby's node has not reported the new volumes.
pub fn complete_failover(
    store: &Store,
    seen: &Standby,
    promoted: &PromotionResponse,
    now: Timestamp,
) -> Result<Vec<Write>> {
    let standby = find_unchanged_standby(store, seen)?;
    let cause = standby.failover.ok_or_else(|| Error::conflict("no failover is in progress"))?;
    if is_primary_ready(store, standby) {
        return Err(Error::conflict("the previous node is back"));
    }
    if let Some(reason) = failover_obstacle(store, standby).or_else(|| running_task_reason(store, standby)) {
        return Err(Error::conflict(reason));
    }
    let (node, _) = failover_copy(store, standby).ok_or_else(|| not_found_error("node", standby.node.as_str()))?;
    let lost = lost_time(store, standby, promoted.taken_at, now);
    let key = ObjectKey::new(ObjectKind::Standby, standby.id.as_str());
    let mut writes = vec![Write::Remove { key, expected: standby.meta.version }];
    for before in standby_records(store, standby) {
        let reported = node.copies.get(&before.name).map(|copy| &copy.created);
        if reported.is_none() || reported != promoted.volumes.get(&before.name) {
            return Err(Error::unavailable(format!("the standby's node has not reported volume {}", before.name)));
        }
        let mut record = Volume::clone(before);
        set_current_copy(&mut record, node, now);
        record.size_bytes = record.size_bytes.or(before.size_bytes);
        record.last_failover = Some(CompletedFailover {
            at: now,
            cause,
            from_hostname: before.hostname.clone(),
            snapshot_at: promoted.taken_at,
            lost_ms: u64::try_from(lost.as_millis()).unwrap_or(u64::MAX),
            ..CompletedFailover::default()
        });
        writes.push(Write::put(Object::Volume(Arc::new(record))));
    }
    Ok(writes)
}
