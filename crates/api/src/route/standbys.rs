//! Manager endpoints that list standbys and start failovers.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::NameParam;
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_api_types::volume::{LastFailover, Standby, StandbySnapshot};
use skep_manager::ControlApi;
use skep_manager::control::StandbyOverview;
use skep_model::standby::{CompletedFailover, FailoverCause, LeaseState};

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new().route("/skep/standbys", get(list)).route("/skep/standbys/{name}/failover", post(fail_over))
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
    // The record of a removed node's standby stays, for the case that the machine joins again.
    let node = Some(standby.node.as_str()).filter(|id| !id.is_empty()).and_then(|id| control.node(id).ok());
    let snapshot = standby.snapshot.as_ref().filter(|_| node.is_some()).map(|snapshot| StandbySnapshot {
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
        node: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
        snapshot,
        has_lease: standby.lease == LeaseState::Enforced,
        is_failing_over: standby.failover.is_some(),
        obstacle: overview.obstacle.clone(),
        problems: overview.problems.clone(),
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
