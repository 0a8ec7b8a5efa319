//! Puts a request that has changed a stack on its timeline, with the caller's name.

use super::route_table::MatchedRoute;
use skep_history::timeline::TimelineFiles;
use skep_manager::ControlApi;
use skep_model::access::AuditEntry;
use skep_model::history::TimelineEvent;
use skep_model::service::{STOPPED_REPLICAS_LABEL, UNFINISHED_RESTORE_LABEL};
use skep_settings::STACK_LABEL;

/// The actions of the audit log that belong on a timeline, with their words there. A release has events of its own.
const VERBS: [(&str, &str); 10] = [
    ("service create", "created"),
    ("service update", "updated"),
    ("service rollback", "rolled back"),
    ("service remove", "removed"),
    ("service run", "ran"),
    ("service restore", "began a restore of"),
    ("service rebalance", "rebalanced"),
    ("secret update", "changed the secret"),
    ("stack cancel", "cancelled the release of"),
    ("stack variables", "changed the variables of"),
];

/// Whether a request with this path may change a stack. It spares most requests the search for their route.
pub(super) fn may_change_stack(path: &str) -> bool {
    ["/services/", "/secrets/", "/skep/stacks/"].iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the stack of the object that a request names.
pub(super) fn find_stack(control: &ControlApi, route: &MatchedRoute, subject: &str) -> Option<String> {
    match route.pattern.split('/').nth(1)? {
        // The service does not exist yet, and the search for an id that begins with its name would read all others.
        "services" if route.pattern == "/services/create" => None,
        "services" => control.service(subject).ok()?.spec.labels.get(STACK_LABEL).cloned(),
        "secrets" => control.secret(subject).ok()?.spec.labels.get(STACK_LABEL).cloned(),
        _ => route.pattern.starts_with("/skep/stacks/").then(|| route.name().to_owned()),
    }
}

/// Writes in the background, so that the response does not wait for the disk.
pub(super) fn record_change(files: TimelineFiles, stack: String, entry: &AuditEntry) {
    let AuditEntry { at, who, action, subject, detail, manager, .. } = entry;
    let Some((_, verb)) = VERBS.iter().find(|(known, _)| known == action) else { return };
    // The steps of a restore are no changes of their own.
    if detail == super::audit_details::NO_CHANGE || detail.contains(UNFINISHED_RESTORE_LABEL) {
        return;
    }
    let (verb, detail) = match detail.as_str() {
        "" => (*verb, String::new()),
        _ if !detail.contains(STOPPED_REPLICAS_LABEL) => (*verb, format!(": {detail}")),
        _ if detail.starts_with("replicas 0,") => ("stopped", String::new()),
        _ => ("started", String::new()),
    };
    let service = if action.starts_with("service ") { subject.as_str() } else { "" };
    let message = format!("{who} {verb} {subject}{detail}");
    let event = TimelineEvent::new("change", &format!("{manager}/{}", at.0), *at, message).of_service(service);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = files.add(&stack, &[event], skep_os::now()) {
            tracing::warn!(%error, stack, "a change is missing from the timeline of its stack");
        }
    });
}
