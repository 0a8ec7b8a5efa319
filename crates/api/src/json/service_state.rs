//! The `Skep` field of a service, which shows the state of the features that `skep.*` labels configure.

use serde_json::{Map, Value, json};
use skep_model::Timestamp;
use skep_model::schedule::{Run, Schedule};
use skep_model::service::Service;

/// Builds the `Skep` field. Returns `None` if the service has no skep-specific state.
pub(super) fn of(service: &Service) -> Option<Value> {
    let backup = service.backup.as_ref().map(|backup| json!({"SucceededAt": format_time(backup.succeeded_at)}));
    let fields = [
        ("ImageID", service.spec.task.container.image_pin.as_ref().map(|pin| json!(pin.id))),
        ("Schedule", service.schedule.as_ref().map(schedule)),
        ("VolumeNodes", (!service.homes.is_empty()).then(|| json!(service.homes))),
        ("VolumeRisk", skep_manager::volumes::overlap_risk(service).map(Value::from)),
        ("Backup", backup),
        ("Troubles", (!service.troubles.is_empty()).then(|| json!(service.troubles))),
    ];
    let present: Map<String, Value> =
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    (!present.is_empty()).then_some(Value::Object(present))
}

fn format_time(at: Timestamp) -> Option<String> {
    at.is_set().then(|| at.to_rfc3339())
}

fn schedule(schedule: &Schedule) -> Value {
    let runs: Vec<Value> = schedule.runs.iter().map(run).collect();
    json!({
        "Pattern": schedule.pattern, "Zone": schedule.zone, "Next": format_time(schedule.next),
        "Queued": format_time(schedule.queued), "Runs": runs,
    })
}

fn run(run: &Run) -> Value {
    json!({
        "Number": run.number, "Due": format_time(run.due), "StartedAt": format_time(run.started_at), "EndedAt": format_time(run.ended_at),
        "Result": run.result, "TaskID": run.task, "NodeID": run.node, "ExitCode": run.exit_code, "Error": run.error,
    })
}
