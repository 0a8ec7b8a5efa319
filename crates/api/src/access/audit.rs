//! Describes a request for the audit log, and stores the entry before the response is sent.

use super::audit_details::{describe_identity, describe_update, describe_variables};
use super::connection::Caller;
use super::route_table::MatchedRoute;
use super::stack_changes::{find_stack, record_change};
use crate::backend::ApiBackend;
use crate::error::ApiError;
use crate::extractors::{QueryParams, buffer_json_body, decode_json_body};
use axum::extract::Request;
use http::{Method, StatusCode};
use skep_api_types::access::IDENTITIES_PATH;
use skep_history::timeline::TimelineFiles;
use skep_manager::ControlApi;
use skep_model::access::{AuditEntry, Grant, REVOKED_SUFFIX, ROOT};
use skep_model::service::Service;
use skep_settings::STACK_LABEL;
use std::sync::Arc;
use std::time::Duration;

/// How long a response waits for its entry. Root must be able to repair a swarm that has lost its quorum.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
const TEXT_LENGTH_MAX: usize = 200;
/// A revoked credential gets at most [`REVOKED_ENTRIES_MAX`] entries in this time, since each is a write to the store.
const REVOKED_PERIOD: Duration = Duration::from_secs(60);
const REVOKED_ENTRIES_MAX: usize = 30;
/// The endings of the routes that change nothing although they are not read with GET, or that only continue a request
/// which has its own entry.
const UNRECORDED: [&str; 13] = [
    "/resize",
    "/fork/wake",
    "/wait",
    "/compare",
    "/build/check",
    "/stacks/{name}/check",
    "/stacks/{name}/room",
    "/exec/{id}/start",
    "/images/download",
    "/releases/finish",
    "/repository/backups",
    "/access/login",
    "/session",
];
/// The routes whose body names the object.
const NAMED_IN_BODY: [&str; 6] = [
    "/services/create",
    "/secrets/create",
    "/configs/create",
    "/networks/create",
    "/volumes/create",
    "/skep/access/identities",
];
/// The routes whose body names a volume.
const RESTORES: [&str; 2] = ["/skep/repository/download", "/skep/repository/restore"];

skep_api_types::wire!(Named { name: String, volume: String });

/// An entry whose request is being served. If it is dropped, the client has left, and the change may have been made.
pub(super) struct PendingAuditEntry {
    control: ControlApi,
    entry: Option<AuditEntry>,
    /// The service that the request updates, as it was before.
    updated: Option<Arc<Service>>,
    /// The stack that the request changes, unless it creates a service.
    stack: Option<String>,
    timelines: TimelineFiles,
    /// Without an audit log, the entry only serves the stack's timeline.
    is_stored: bool,
}

impl PendingAuditEntry {
    /// Returns no entry for a request that changes nothing.
    pub(super) async fn begin(
        backend: &ApiBackend,
        control: ControlApi,
        caller: &Caller,
        grant: Option<&Grant>,
        route: &MatchedRoute,
        mut request: Request,
    ) -> Result<(Request, Option<Self>), ApiError> {
        if request.method().is_safe() || UNRECORDED.iter().any(|ending| route.pattern.ends_with(ending)) {
            return Ok((request, None));
        }
        let query = QueryParams::of_request(&request);
        let mut subject = if NAMED_IN_BODY.contains(&route.pattern) || RESTORES.contains(&route.pattern) {
            // The handler reports a malformed body.
            let named = decode_json_body::<Named>(&buffer_json_body(&mut request).await?).unwrap_or_default();
            if RESTORES.contains(&route.pattern) { named.volume } else { named.name }
        } else {
            describe_subject(&control, route, &query)
        };
        let mut action = describe_action(request.method(), route.pattern, &query);
        // The routes of images and plugins end with the verb, after a name that may have slashes.
        let named_verb =
            route.name().rsplit_once('/').filter(|_| route.pattern.contains("{*") && request.method() == Method::POST);
        if let Some((name, verb)) = named_verb {
            action = printable(&format!("{action} {verb}"));
            subject = query
                .get_nonempty("repo")
                .map_or_else(|| name.to_owned(), |repo| format!("{repo}:{}", query.get("tag")));
        }
        let detail = match route.pattern {
            IDENTITIES_PATH => {
                describe_identity(&decode_json_body(&buffer_json_body(&mut request).await?).unwrap_or_default())
            }
            "/skep/stacks/{name}/variables" => {
                describe_variables(&decode_json_body(&buffer_json_body(&mut request).await?).unwrap_or_default())
            }
            "/containers/{name}/forward" => format!("port {}", query.get("port")),
            pattern if pattern.starts_with("/skep/access/") => match query.get_nonempty("stack") {
                Some(stack) => format!("{}, stack {stack}", query.get("kind")),
                None => query.get("kind").to_owned(),
            },
            _ => String::new(),
        };
        let updated =
            (route.pattern == "/services/{name}/update").then(|| control.service(route.name()).ok()).flatten();
        let who = match (grant, caller.console_user()) {
            (Some(grant), _) => grant.id.clone(),
            (None, Some(user)) => format!("{user} (console)"),
            (None, None) => ROOT.to_owned(),
        };
        let entry = AuditEntry { detail: printable(&detail), ..new_entry(backend, caller, &who, action, &subject) };
        let stack = find_stack(&control, route, &subject);
        let is_stored = route.pattern == IDENTITIES_PATH || control.is_audit_log_kept();
        let timelines = TimelineFiles::new(backend.engine.data_root());
        Ok((request, Some(Self { control, entry: Some(entry), updated, stack, timelines, is_stored })))
    }

    /// Describes a request with a removed or expired credential. Reads count too, because most commands begin with one.
    pub(super) fn of_revoked(
        backend: &ApiBackend,
        control: ControlApi,
        caller: &Caller,
        route: Option<&MatchedRoute>,
        request: &Request,
    ) -> Option<Self> {
        let query = QueryParams::of_request(request);
        let (action, subject) = match route.filter(|_| !request.method().is_safe()) {
            Some(route) => {
                (describe_action(request.method(), route.pattern, &query), describe_subject(&control, route, &query))
            }
            None => ("read".to_owned(), request.uri().path().to_owned()),
        };
        let entry = new_entry(backend, caller, &format!("{}{REVOKED_SUFFIX}", caller.name()), action, &subject);
        let log = control.audit_entries();
        let recent = log.iter().rev().take_while(|old| entry.at.duration_since(old.at) < REVOKED_PERIOD);
        let has_room = recent.filter(|old| old.who == entry.who).count() < REVOKED_ENTRIES_MAX;
        let timelines = TimelineFiles::new(backend.engine.data_root());
        let is_stored = control.is_audit_log_kept();
        has_room.then(|| Self { control, entry: Some(entry), updated: None, stack: None, timelines, is_stored })
    }

    pub(super) async fn finish(mut self, status: StatusCode) {
        let Some(mut entry) = self.entry.take() else { return };
        if let Some(before) = self.updated.as_ref().filter(|_| status.is_success())
            && let Ok(after) = self.control.service(before.id.as_str())
        {
            entry.detail = printable(&describe_update(&before.spec, &after.spec));
        }
        if status.is_success() {
            self.add_to_timeline(&entry);
        }
        if !self.is_stored {
            return;
        }
        let has_leader = self.control.require_swarm_has_leader().is_ok();
        let stored = tokio::spawn(store(self.control.clone(), AuditEntry { status: status.as_u16(), ..entry }));
        if has_leader {
            // The task goes on after the timeout, and logs a failure.
            let _elapsed = tokio::time::timeout(STORE_TIMEOUT, stored).await;
        }
    }

    fn add_to_timeline(&mut self, entry: &AuditEntry) {
        let created = || self.control.service(&entry.subject).ok()?.spec.labels.get(STACK_LABEL).cloned();
        let stack = if entry.action == "service create" { created() } else { self.stack.take() };
        let exists =
            |stack: &str| self.control.stack_created_at(stack).is_some() || self.control.is_between_services(stack);
        if let Some(stack) = stack.filter(|stack| exists(stack)) {
            record_change(self.timelines.clone(), stack, entry);
        }
    }
}

impl Drop for PendingAuditEntry {
    fn drop(&mut self) {
        let entry = self.entry.take().filter(|_| self.is_stored);
        if let Some((entry, runtime)) = entry.zip(tokio::runtime::Handle::try_current().ok()) {
            runtime.spawn(store(self.control.clone(), entry));
        }
    }
}

fn new_entry(backend: &ApiBackend, caller: &Caller, who: &str, action: String, subject: &str) -> AuditEntry {
    AuditEntry {
        at: skep_os::now(),
        who: printable(who),
        from: printable(&caller.from),
        manager: backend.system.borrow().hostname.clone(),
        action,
        subject: printable(subject),
        ..AuditEntry::default()
    }
}

async fn store(control: ControlApi, entry: AuditEntry) {
    let AuditEntry { who, from, action, subject, detail, status, .. } = &entry;
    tracing::info!(who, from, action, subject, detail, status, "audit");
    if let Err(error) = control.record_audit_entry(&entry).await {
        tracing::warn!(%error, who, action, "an entry of the audit log is only in this log");
    }
}

/// Makes `service update` of `POST /services/{name}/update`.
fn describe_action(method: &Method, pattern: &str, query: &QueryParams) -> String {
    let words = pattern.split('/').filter(|word| !matches!(*word, "" | "skep") && !word.starts_with('{'));
    let mut words: Vec<&str> = words.map(|word| if word == "identities" { "identity" } else { word }).collect();
    if let Some(kind) = words.first_mut().filter(|kind| **kind != "access") {
        *kind = kind.trim_end_matches('s');
    }
    match (method.as_str(), words.as_mut_slice()) {
        ("DELETE", _) => words.push("remove"),
        ("PUT", _) => words.push("write"),
        (_, [_, verb]) if query.get("rollback") == "previous" => *verb = "rollback",
        (_, [_, verb]) if *verb == "rollout" && query.get_bool("dryRun") => *verb = "check",
        (_, [_, verb]) if matches!(*verb, "releases" | "rollout") => *verb = "release",
        (_, [_, "identity"]) => words.push("create"),
        _ => {}
    }
    words.join(" ")
}

/// Names the request's object. Clients often give its ID, which would say nothing once the object is gone.
fn describe_subject(control: &ControlApi, route: &MatchedRoute, query: &QueryParams) -> String {
    let name = route.name();
    let found = match route.pattern.split('/').nth(1) {
        _ if name.is_empty() => None,
        Some("services") => control.service(name).ok().map(|service| service.spec.name.clone()),
        Some("secrets") => control.secret(name).ok().map(|secret| secret.spec.name.clone()),
        Some("configs") => control.config(name).ok().map(|config| config.spec.name.clone()),
        Some("networks") => control.network(name).ok().map(|network| network.spec.name.clone()),
        Some("nodes") => control.node(name).ok().map(|node| node.description.hostname.clone()),
        Some("containers") => control.task_of_container(name).ok().map(|task| task.slot_name()),
        _ => None,
    };
    let in_query = ["name", "t", "repo", "fromImage"].into_iter().flat_map(|key| query.get_all(key));
    let words: Vec<String> = found.map_or_else(|| route.parameters().to_vec(), |name| vec![name]);
    words.into_iter().chain(in_query).collect::<Vec<_>>().join(" ")
}

/// Keeps a caller from forging lines of the log.
fn printable(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { '?' } else { letter }).take(TEXT_LENGTH_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_read_like_commands() {
        for (method, pattern, query, action) in [
            (Method::POST, "/services/{name}/update", "version=7", "service update"),
            (Method::POST, "/services/{name}/update", "rollback=previous", "service rollback"),
            (Method::DELETE, "/secrets/{name}", "", "secret remove"),
            (Method::POST, "/skep/stacks/{name}/releases", "", "stack release"),
            (Method::POST, "/skep/access/identities", "", "access identity create"),
            (Method::POST, "/build", "", "build"),
        ] {
            assert_eq!(describe_action(&method, pattern, &QueryParams::parse(query)), action);
        }
    }
}
