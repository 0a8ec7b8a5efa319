//! The checks of `skep doctor` for backups and notifications, which fail unnoticed. Does no I/O.

use super::finding::{Finding, Severity};
use crate::table_cell::format_cell;
use serde_json::Value;

pub(super) fn run_alert_checks(alerts: &Value, settings: &Value) -> Vec<Finding> {
    let of_backups =
        alerts.as_array().into_iter().flatten().filter(|alert| format_cell(&alert["Kind"]).starts_with("backup-"));
    let backup_finding = |alert: &Value| {
        let subject = format!("backup of {}", format_cell(&alert["Subject"]));
        let cost = "a restore would lose more than planned";
        Finding::failed(Severity::Warning, &subject, format_cell(&alert["Cause"]), cost, format_cell(&alert["Command"]))
    };
    let receiver_finding = |(subject, field): (&str, &str)| {
        let error = settings[field].as_str().filter(|error| !error.is_empty())?;
        Some(Finding::failed(Severity::Warning, subject, error, "nobody may hear of an outage", "skep alert test"))
    };
    let receivers = [("webhook", "WebhookError"), ("heartbeat", "HeartbeatError")];
    of_backups.map(backup_finding).chain(receivers.into_iter().filter_map(receiver_finding)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_failing_backup_and_a_failing_webhook_are_warnings() {
        let alerts =
            json!([{"Kind": "backup-failed", "Subject": "the swarm"}, {"Kind": "node-lost", "Subject": "node a"}]);
        let found = run_alert_checks(&alerts, &json!({"WebhookError": "refused", "HeartbeatError": ""}));
        assert_eq!(found.into_iter().map(|one| one.subject).collect::<Vec<_>>(), ["backup of the swarm", "webhook"]);
    }
}
