//! The `Skep` field of a service, which shows the state of the features that `skep.*` labels configure.

use skep_api_types::service::{self as shared, BackupStatus, ServiceExtensions};
use skep_model::Timestamp;
use skep_model::schedule::{Run, RunResult, Schedule};
use skep_model::service::Service;

/// Builds the `Skep` field. Returns `None` if the service has no skep-specific state.
pub(super) fn of(service: &Service) -> Option<ServiceExtensions> {
    let extensions = ServiceExtensions {
        image_id: service.spec.task.container.image_pin.as_ref().map(|pin| pin.id.clone()),
        schedule: service.schedule.as_ref().map(schedule),
        volume_nodes: service.homes.iter().map(|(volume, node)| (volume.clone(), node.to_string())).collect(),
        volume_risk: skep_manager::volumes::overlap_risk(service),
        backup: service.backup.as_ref().map(|backup| BackupStatus { succeeded_at: format_time(backup.succeeded_at) }),
        troubles: service.troubles.clone(),
    };
    (extensions != ServiceExtensions::default()).then_some(extensions)
}

fn format_time(at: Timestamp) -> Option<String> {
    at.is_set().then(|| at.to_rfc3339())
}

fn schedule(schedule: &Schedule) -> shared::Schedule {
    shared::Schedule {
        pattern: schedule.pattern.clone(),
        zone: schedule.zone.clone(),
        next: format_time(schedule.next),
        queued: format_time(schedule.queued),
        runs: schedule.runs.iter().map(run).collect(),
    }
}

fn run(run: &Run) -> shared::Run {
    shared::Run {
        number: run.number,
        due: format_time(run.due),
        started_at: format_time(run.started_at),
        ended_at: format_time(run.ended_at),
        result: result_name(run.result).into(),
        task_id: run.task.to_string(),
        node_id: run.node.to_string(),
        exit_code: run.exit_code,
        error: run.error.clone(),
    }
}

fn result_name(result: RunResult) -> &'static str {
    match result {
        RunResult::Running => "running",
        RunResult::Complete => "complete",
        RunResult::Failed => "failed",
        RunResult::Replaced => "replaced",
        RunResult::Skipped => "skipped",
        RunResult::Missed => "missed",
    }
}
