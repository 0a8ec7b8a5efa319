//! Manager endpoints that list standbys and start failovers, and any node's endpoints for the standbys on its disk.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_api_types::volume::{LastFailover, LocalStandby, Standby, StandbySnapshot};
use skep_manager::ControlApi;
use skep_manager::control::StandbyOverview;
use skep_model::id::NodeId;
use skep_model::standby::{CompletedFailover, FailoverCause};
use skep_model::volume_mirror::PromotionNames;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/standbys", get(list))
        .route("/skep/standbys/{name}/failover", post(fail_over))
        .route("/skep/local-standbys", get(list_local))
        .route("/skep/local-standbys/{name}/extract", post(extract))
}

/// Lists the complete standbys on this node's disk. It needs no manager, and no swarm.
async fn list_local(State(backend): State<ApiBackend>) -> HandlerResult {
    let mut standbys = Vec::new();
    for id in backend.engine.mirror_ids() {
        let status = match backend.engine.describe_mirror(&id).await {
            Ok(status) => status,
            // A round may just have replaced the list of its files.
            Err(_) => {
                backend.engine.describe_mirror(&id).await.map_err(|error| error.context(format!("standby {id}")))?
            }
        };
        if let Some(content) = status.content.filter(|content| content.is_complete && !content.is_promoted) {
            let size = backend.engine.mirror_size_on_disk(&id).await?;
            let volumes = content.volumes.into_keys().collect();
            standbys.push(LocalStandby { id, volumes, taken_at: status.taken_at.to_rfc3339(), size });
        }
    }
    ok_json(&standbys)
}

/// Turns a standby on this node's disk into volumes, and responds with their names.
async fn extract(State(backend): State<ApiBackend>, NameParam(id): NameParam, query: QueryParams) -> HandlerResult {
    let names = if query.get_bool("original-names") { PromotionNames::Own } else { PromotionNames::Dated };
    ok_json(&backend.engine.extract_mirror(&id, names).await?)
}

async fn list(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    ok_json(&control.standby_overviews().iter().map(|overview| standby_json(&control, overview)).collect::<Vec<_>>())
}

/// Begins a failover, and responds without waiting for it.
async fn fail_over(State(backend): State<ApiBackend>, NameParam(id): NameParam) -> HandlerResult {
    backend.swarm.manager_handle()?.begin_failover(&id, FailoverCause::Manual).await?;
    no_content_response()
}

pub(super) fn standby_json(control: &ControlApi, overview: &StandbyOverview) -> Standby {
    let standby = &overview.standby;
    let hostname = |id: &NodeId| {
        let node = Some(id.as_str()).filter(|id| !id.is_empty()).and_then(|id| control.node(id).ok());
        node.map(|node| node.description.hostname.clone())
    };
    let node = overview.copy.as_ref().map_or(&standby.node, |(node, _)| node);
    let snapshot = overview.copy.as_ref().map(|(_, snapshot)| StandbySnapshot {
        taken_at: snapshot.taken_at.to_rfc3339(),
        age_seconds: skep_os::now().duration_since(snapshot.taken_at).as_secs_f64(),
        lost_seconds: overview.lost_time.unwrap_or_default().as_secs_f64(),
        interval_seconds: to_seconds(snapshot.interval_ms),
        pause_seconds: to_seconds(snapshot.pause_ms),
        sent_bytes: snapshot.sent_bytes,
    });
    Standby {
        id: standby.id.0.clone(),
        volumes: standby.volumes.keys().cloned().collect(),
        services: overview.services.iter().map(|service| service.spec.name.clone()).collect(),
        primary: overview.records.first().map(|record| record.hostname.clone()).unwrap_or_default(),
        is_primary_lost: overview.is_primary_lost,
        is_primary_connected: overview.is_primary_connected,
        node: hostname(node).unwrap_or_default(),
        next_node: hostname(&standby.node).filter(|_| *node != standby.node && !overview.is_primary_lost),
        snapshot,
        has_lease: overview.has_lease,
        is_failing_over: standby.failover.is_some(),
        obstacle: overview.obstacle.clone(),
        problems: overview.problems.clone(),
        risks: overview.risks.clone(),
    }
}

pub(super) fn last_failover_json(failover: &CompletedFailover) -> LastFailover {
    LastFailover {
        at: failover.at.to_rfc3339(),
        from: failover.from_hostname.clone(),
        is_automatic: failover.cause == FailoverCause::Automatic,
        snapshot_at: failover.snapshot_at.to_rfc3339(),
        lost_seconds: to_seconds(failover.lost_ms),
    }
}

fn to_seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1000.0
}
