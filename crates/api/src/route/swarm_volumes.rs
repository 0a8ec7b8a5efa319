//! Manager endpoints for named volumes across the swarm. Several nodes can have a volume of the same name, each of
//! which is called a copy. The endpoints list the copies, move a volume to another node, and choose which copy services
//! use.

use super::standbys::{last_failover_json, standby_json};
use super::swarm_images_and_node_requests::node_hostname;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use serde_json::{Value, json};
use skep_manager::ControlApi;
use skep_manager::control::StandbyOverview;
use skep_manager::control::standbys::original_of_former_standby;
use skep_manager::volumes::{VolumeCopyStatus, VolumeListEntry};
use skep_model::Timestamp;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/volumes", get(list))
        .route("/skep/volumes/{name}/move", post(move_volume))
        .route("/skep/volumes/{name}/use", post(set_current_volume_copy))
        .route("/skep/volumes/{name}/abandon", post(abandon_volume))
        .route("/skep/volumes/{name}/backed-up", post(record_volume_backup_time))
}

/// Lists the named volumes on all nodes, including nodes that are down. With `?all`, also lists volumes that services
/// are meant to use but that are missing from their node or not yet created.
async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut copies = control.list_volume_copies();
    copies.retain(|copy| {
        query.get_bool("all") || !matches!(copy.status, VolumeCopyStatus::Missing | VolumeCopyStatus::New)
    });
    let standbys = control.standby_overviews();
    ok_json(&copies.iter().map(|copy| volume_on_node_json(&control, copy, &standbys)).collect::<Vec<_>>())
}

fn volume_on_node_json(control: &ControlApi, copy: &VolumeListEntry, standbys: &[StandbyOverview]) -> Value {
    let moving = copy.moving.as_ref().map(|moving| {
        json!({"ID": moving.id, "To": node_hostname(control, &moving.to), "Phase": moving.phase, "Error": moving.error})
    });
    let record = copy.record.as_ref();
    let covers = |overview: &&StandbyOverview| {
        overview.records.iter().any(|own| match record {
            Some(record) => own.id == record.id,
            // A copy that is in doubt after a restore is listed without its record.
            None => !copy.services.is_empty() && own.node == copy.node_id && own.name == copy.name,
        })
    };
    let time = |at: Timestamp| at.is_set().then(|| at.to_rfc3339());
    json!({
        "Name": copy.name,
        "ID": record.map(|record| &record.id),
        "PinsTasks": record.is_some_and(|record| record.is_binding),
        "Copy": copy.status.as_str(),
        "NodeID": copy.node_id,
        "Node": copy.hostname,
        "NodeState": copy.node_state,
        "Services": copy.services,
        "LastUser": record.map(|record| &record.last_user),
        "IdleSince": record.and_then(|record| time(record.idle_since)),
        "Size": copy.size_bytes,
        "BackedUpAt": record.and_then(|record| time(record.backed_up_at)),
        "RemovedBackupNode": record.and_then(|record| control.removed_backup_node(record)),
        "IsBackupOnSameNode": record.is_some_and(|record| record.backup_node == copy.node_id),
        "Move": moving,
        "IsOldCopy": control.is_old_copy(copy),
        "IsFormerStandby": original_of_former_standby(&copy.name).is_some(),
        "Standby": standbys.iter().find(covers).map(|overview| standby_json(control, overview)),
        "LastFailover": record.and_then(|record| record.last_failover.as_ref()).map(last_failover_json),
        "DrainObstacle": record.and_then(|record| control.drain_blocked_reason(record)),
    })
}

async fn move_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let from = control.node(query.get("from"))?;
    let to = control.node(query.get("to"))?;
    let moving = control.start_volume_move(&name, &from.id, &to.id).await?;
    ok_json(&json!({"ID": moving.id, "Volumes": moving.volumes, "ToNodeID": to.id}))
}

async fn set_current_volume_copy(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let node = control.node(query.get("node"))?;
    control.set_current_volume_copy(&name, query.get_nonempty("from"), &node.id).await?;
    no_content_response()
}

async fn abandon_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.swarm.manager_handle()?.abandon_volume(&name, query.get_nonempty("from")).await?;
    no_content_response()
}

/// Records that the swarm volume with the ID in `?id=` has just been backed up. The client that downloaded the backup
/// calls this, because only it knows whether the backup was saved successfully.
async fn record_volume_backup_time(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    backend.swarm.manager_handle()?.record_backup(&[query.get("id").into()], skep_os::now(), None).await?;
    no_content_response()
}
