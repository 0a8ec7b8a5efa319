//! The `Skep` field of a service, which shows the state of the features that `skep.*` labels configure.

use skep_api_types::service::{self as shared, BackupStatus, RequestVerdict, ServiceExtensions};
use skep_model::Timestamp;
use skep_model::job_schedule::{JobSchedule, ScheduledRun, ScheduledRunResult};
use skep_model::request_watch::RequestOutcome;
use skep_model::service::{Service, ServiceMode};
use std::collections::BTreeMap;

/// Builds the `Skep` field of a service's JSON, which holds the state that Docker's API has no field for. Returns
/// `None` if the service has no such state.
pub(super) fn build_service_extensions(service: &Service, update_waiting: bool) -> Option<ServiceExtensions> {
    let extensions = ServiceExtensions {
        image_id: service.spec.task.container.image_pin.as_ref().map(|pin| pin.id.clone()),
        schedule: service.schedule.as_ref().map(|schedule| schedule_to_json(service, schedule)),
        volume_nodes: service.homes.iter().map(|(volume, node)| (volume.clone(), node.to_string())).collect(),
        bind_mount_nodes: BTreeMap::new(),
        rollback_undoes_move: None,
        volume_risk: skep_manager::volumes::concurrent_write_risk_warning(service),
        backup: service.backup.as_ref().map(|backup| {
            let requests = &backup.of_identities;
            let requested_at =
                (requests.error.is_empty() && requests.served == requests.requested).then_some(requests.began_at);
            BackupStatus { succeeded_at: format_time(backup.succeeded_at.max(requested_at.unwrap_or_default())) }
        }),
        request_verdict: request_verdict_to_json(service),
        update_waiting,
        troubles: service.troubles.clone(),
    };
    (extensions != ServiceExtensions::default()).then_some(extensions)
}

fn request_verdict_to_json(service: &Service) -> Option<RequestVerdict> {
    let verdict = &service.last_request_watch().filter(|watch| watch.began_at.is_set())?.verdict;
    let outcome = match verdict.outcome {
        _ if service.is_waiting_for_requests() => RequestVerdict::WATCHING,
        RequestOutcome::NotCounted => RequestVerdict::NOT_COUNTED,
        RequestOutcome::TooFew => RequestVerdict::TOO_FEW,
        RequestOutcome::NotWorse => RequestVerdict::NOT_WORSE,
        RequestOutcome::WorseForSingleVisitors => RequestVerdict::WORSE_FOR_SINGLE_VISITORS,
        RequestOutcome::WorseThanBefore => RequestVerdict::WORSE_THAN_BEFORE,
        RequestOutcome::WorseButKept => RequestVerdict::WORSE_BUT_KEPT,
        RequestOutcome::Worse => RequestVerdict::WORSE,
    };
    Some(RequestVerdict {
        outcome: outcome.to_owned(),
        new_requests: verdict.new_requests,
        new_failures: verdict.new_failures,
        old_requests: verdict.old_requests,
        old_failures: verdict.old_failures,
        failing_paths: verdict.failing_paths.clone(),
    })
}

fn format_time(at: Timestamp) -> Option<String> {
    at.is_set().then(|| at.to_rfc3339())
}

fn schedule_to_json(service: &Service, schedule: &JobSchedule) -> shared::Schedule {
    let is_paused = matches!(service.spec.mode, ServiceMode::ReplicatedJob { total_completions: 0, .. });
    shared::Schedule {
        pattern: schedule.pattern.clone(),
        zone: schedule.zone.clone(),
        next: format_time(schedule.next).filter(|_| !is_paused),
        queued: format_time(schedule.queued),
        runs: schedule.runs.iter().map(job_run_to_json).collect(),
    }
}

fn job_run_to_json(run: &ScheduledRun) -> shared::JobRun {
    shared::JobRun {
        number: run.number,
        due: format_time(run.due),
        started_at: format_time(run.started_at),
        ended_at: format_time(run.ended_at),
        result: job_result_name(run.result).into(),
        task_id: run.task.to_string(),
        node_id: run.node.to_string(),
        exit_code: run.exit_code,
        error: run.error.clone(),
    }
}

fn job_result_name(result: ScheduledRunResult) -> &'static str {
    match result {
        ScheduledRunResult::Running => "running",
        ScheduledRunResult::Complete => "complete",
        ScheduledRunResult::Failed => "failed",
        ScheduledRunResult::Replaced => "replaced",
        ScheduledRunResult::Skipped => "skipped",
        ScheduledRunResult::Missed => "missed",
    }
}
