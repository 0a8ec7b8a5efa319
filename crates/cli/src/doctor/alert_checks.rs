//! The checks of `skep doctor` for problems that go unnoticed while services run, such as failing backups. Does no I/O.

use super::finding::{Finding, Severity};
use skep_api_types::alert::{Alert, AlertSettings};

pub(super) fn run_alert_checks(alerts: &[Alert], settings: &AlertSettings) -> Vec<Finding> {
    let mut found = Vec::new();
    for alert in alerts.iter().filter(|alert| alert.kind.starts_with("backup-")) {
        let subject = format!("backup of {}", alert.subject);
        let cost = "a restore would lose more than planned";
        found.push(Finding::failed(Severity::Warning, &subject, &alert.cause, cost, &alert.command));
    }
    for alert in alerts.iter().filter(|alert| alert.kind == "stale-directory") {
        let cost = "it waits, or lacks what it has written on another node";
        found.push(Finding::failed(Severity::Problem, &alert.subject, &alert.cause, cost, &alert.command));
    }
    for alert in alerts.iter().filter(|alert| alert.kind == "cannot-restart") {
        let cost = "it stays down after its next crash, or a reboot of the node";
        found.push(Finding::failed(Severity::Warning, &alert.subject, &alert.cause, cost, &alert.command));
    }
    for (subject, error) in [("webhook", &settings.webhook_error), ("heartbeat", &settings.heartbeat_error)] {
        if !error.is_empty() {
            let cost = "nobody may hear of an outage";
            found.push(Finding::failed(Severity::Warning, subject, error, cost, "skep alert test"));
        }
    }
    for one in settings.stacks.iter().filter(|one| !one.error.is_empty()) {
        let subject = format!("webhook of {}", one.stack);
        let cost = "nobody may hear of this stack's problems";
        found.push(Finding::failed(Severity::Warning, &subject, &one.error, cost, "skep alert test"));
    }
    if !settings.muted_until.is_empty() {
        let text = format!("muted until {}", settings.muted_until);
        found.push(Finding::failed(
            Severity::Warning,
            "alerts",
            text,
            "nobody hears of an outage",
            "skep alert unmute",
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_failing_backup_and_a_failing_webhook_are_warnings() {
        let alerts: Vec<Alert> = decode_test_json(
            json!([{"Kind": "backup-failed", "Subject": "the swarm"}, {"Kind": "node-lost", "Subject": "node a"}]),
        );
        let found =
            run_alert_checks(&alerts, &decode_test_json(json!({"WebhookError": "refused", "HeartbeatError": ""})));
        assert_eq!(found.into_iter().map(|one| one.subject).collect::<Vec<_>>(), ["backup of the swarm", "webhook"]);
    }
}
