//! Manager endpoints for named volumes across the swarm. Several nodes can have a volume of the same name, each of
//! which is called a copy. The endpoints list the copies, move a volume to another node, and choose which copy services
//! use.

use super::swarm_wide::hostname;
use crate::backend::Backend;
use crate::error::{Reply, no_content, ok};
use crate::request::{Name, Query};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use serde_json::{Value, json};
use skep_manager::Control;
use skep_manager::volumes::{CopyStatus, ListedCopy};
use skep_model::Timestamp;

pub(crate) fn paths() -> Router<Backend> {
    Router::new()
        .route("/skep/volumes", get(list))
        .route("/skep/volumes/{name}/move", post(move_volume))
        .route("/skep/volumes/{name}/use", post(use_copy))
        .route("/skep/volumes/{name}/abandon", post(abandon_volume))
        .route("/skep/volumes/{name}/backed-up", post(record_backup))
}

/// Lists the named volumes on all nodes, including nodes that are down. With `?all`, also lists volumes that services
/// are meant to use but that are missing from their node or not yet created.
async fn list(State(backend): State<Backend>, query: Query) -> Reply {
    let control = backend.swarm.control()?;
    let mut copies = control.volume_copies();
    copies.retain(|copy| query.flag("all") || !matches!(copy.status, CopyStatus::Missing | CopyStatus::New));
    ok(&copies.iter().map(|copy| volume_copy_json(&control, copy)).collect::<Vec<_>>())
}

fn volume_copy_json(control: &Control, copy: &ListedCopy) -> Value {
    let moving = copy.moving.as_ref().map(|moving| {
        json!({"ID": moving.id, "To": hostname(control, &moving.to), "Phase": moving.phase, "Error": moving.error})
    });
    let record = copy.record.as_ref();
    let time = |at: Timestamp| at.is_set().then(|| at.to_rfc3339());
    json!({
        "Name": copy.name,
        "ID": record.map(|record| &record.id),
        "Copy": copy.status.as_str(),
        "NodeID": copy.node_id,
        "Node": copy.hostname,
        "NodeState": copy.node_state,
        "Services": copy.services,
        "LastUser": record.map(|record| &record.last_user),
        "IdleSince": record.and_then(|record| time(record.idle_since)),
        "Size": copy.size_bytes,
        "BackedUpAt": record.and_then(|record| time(record.backed_up_at)),
        "Move": moving,
        "DrainObstacle": record.and_then(|record| control.drain_obstacle(record)),
    })
}

async fn move_volume(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let control = backend.swarm.control()?;
    let from = control.node(query.get("from"))?;
    let to = control.node(query.get("to"))?;
    let moving = control.move_volume(&name, &from.id, &to.id).await?;
    ok(&json!({"ID": moving.id, "Volumes": moving.volumes, "ToNodeID": to.id}))
}

async fn use_copy(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let control = backend.swarm.control()?;
    let node = control.node(query.get("node"))?;
    control.use_copy(&name, query.nonempty("from"), &node.id).await?;
    no_content()
}

async fn abandon_volume(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.swarm.control()?.abandon_volume(&name, query.nonempty("from")).await?;
    no_content()
}

/// Records that the swarm volume with the ID in `?id=` has just been backed up. The client that downloaded the backup
/// calls this, because only it knows whether the backup was saved successfully.
async fn record_backup(State(backend): State<Backend>, query: Query) -> Reply {
    backend.swarm.control()?.note_backup(&[query.get("id").into()], skep_os::now()).await?;
    no_content()
}
