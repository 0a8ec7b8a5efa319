//! The JSON format and filters of events. Swarm events are derived by comparing two snapshots of the store.

use crate::filters::Filters;
use crate::json::node::{availability_name, node_state_name, reachability_name};
use serde::Serialize;
use skep_engine::events::{Event, EventScope};
use skep_model::Timestamp;
use skep_model::node::Node;
use skep_model::service::{Service, ServiceMode, UpdateState};
use std::collections::BTreeMap;

pub(crate) const FILTERS: [&str; 14] = [
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

/// One line of the event stream. `status`, `id` and `from` are legacy fields for API 1.21 clients.
#[derive(Debug, Serialize)]
pub(crate) struct EventJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<&'a str>,
    #[serde(rename = "Type")]
    kind: &'a str,
    #[serde(rename = "Action")]
    action: &'a str,
    #[serde(rename = "Actor")]
    actor: EventActor<'a>,
    scope: &'static str,
    time: i64,
    #[serde(rename = "timeNano")]
    time_nano: i64,
}

#[derive(Debug, Serialize)]
struct EventActor<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(rename = "Attributes")]
    attributes: &'a BTreeMap<String, String>,
}

impl<'a> EventJson<'a> {
    pub(crate) fn from_event(event: &'a Event) -> Self {
        let legacy = matches!(event.kind, "container" | "image");
        let from = (event.kind == "container").then(|| event.attributes.get("image").map(String::as_str)).flatten();
        Self {
            status: legacy.then_some(&event.action),
            id: (legacy && !event.id.is_empty()).then_some(&event.id),
            from,
            kind: event.kind,
            action: &event.action,
            actor: EventActor { id: &event.id, attributes: &event.attributes },
            scope: scope_name(event.scope),
            time: event.at.as_secs(),
            time_nano: event.at.0,
        }
    }
}

fn scope_name(scope: EventScope) -> &'static str {
    match scope {
        EventScope::Local => "local",
        EventScope::Swarm => "swarm",
    }
}

/// Whether an event matches a subscriber's filters.
pub(crate) fn matches_filters(event: &Event, filters: &Filters) -> bool {
    let name = event.attributes.get("name").map(String::as_str);
    let is_object = |kind: &str, wanted: &str| {
        let has_name = name.is_some_and(|name| kind != "image" && name.starts_with(wanted));
        event.kind == kind && (event.id.starts_with(wanted) || has_name)
    };
    // The `image` filter also matches the events of that image's containers. Without a tag it means all tags.
    let image = |wanted: &str| {
        let image = if event.kind == "image" { name } else { event.attributes.get("image").map(String::as_str) };
        let repository = image.and_then(|image| image.rsplit_once(':')).map(|(repository, _)| repository);
        if wanted.is_empty() {
            return image.is_none();
        }
        is_object("image", wanted) || image == Some(wanted) || repository == Some(wanted)
    };
    let plain = ["config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume"];
    filters.matches_exactly("type", event.kind)
        && filters.matches_exactly("scope", scope_name(event.scope))
        && filters
            .matches_any("event", |wanted| event.action == wanted || event.action.split(':').next() == Some(wanted))
        && filters.matches_all_labels("label", &event.attributes)
        && filters.matches_any("image", image)
        && plain.iter().all(|kind| filters.matches_any(kind, |wanted| wanted.is_empty() || is_object(kind, wanted)))
}

/// The name, version and selected attributes of a swarm object at one moment. Comparing two such snapshots yields the
/// object's events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SwarmObjectSnapshot {
    pub(crate) version: u64,
    pub(crate) name: String,
    /// The attributes of a swarm object whose changes are reported in events, such as `replicas`.
    pub(crate) facts: BTreeMap<&'static str, String>,
}

/// Derives a create, update or remove event by comparing two snapshots of a swarm object. A snapshot is `None` if the
/// object did not exist at that time.
pub(crate) fn event_from_snapshot_diff(
    kind: &'static str,
    id: &str,
    before: Option<&SwarmObjectSnapshot>,
    after: Option<&SwarmObjectSnapshot>,
    at: Timestamp,
) -> Option<Event> {
    let (action, seen) = match (before, after) {
        (None, Some(new)) => ("create", new),
        (Some(old), Some(new)) if old.version != new.version => ("update", new),
        (Some(old), None) => ("remove", old),
        (None, None) | (Some(_), Some(_)) => return None,
    };
    let mut attributes = BTreeMap::from([("name".to_owned(), seen.name.clone())]);
    if let (Some(old), Some(new)) = (before, after) {
        attributes.extend(changed_attributes(old, new));
    }
    Some(Event { kind, action: action.to_owned(), id: id.to_owned(), attributes, at, scope: EventScope::Swarm })
}

fn changed_attributes(old: &SwarmObjectSnapshot, new: &SwarmObjectSnapshot) -> BTreeMap<String, String> {
    let mut changed = BTreeMap::new();
    for (fact, value) in &new.facts {
        let was = old.facts.get(fact).cloned().unwrap_or_default();
        if was != *value {
            changed.insert(format!("{fact}.old"), was);
            changed.insert(format!("{fact}.new"), value.clone());
        }
    }
    changed.retain(|_, value| !value.is_empty());
    changed
}

pub(crate) fn snapshot_service(service: &Service) -> SwarmObjectSnapshot {
    let service = service.as_requested();
    let mut facts = BTreeMap::from([("image", service.spec.task.container.image.clone())]);
    if let ServiceMode::Replicated { replicas } = service.spec.mode {
        facts.insert("replicas", replicas.to_string());
    }
    let state = service.update_status.as_ref().map(|status| format_update_state(status.state));
    facts.insert("updatestate", state.unwrap_or_default().to_owned());
    SwarmObjectSnapshot { version: service.meta.version, name: service.spec.name.clone(), facts }
}

pub(crate) fn snapshot_node(node: &Node) -> SwarmObjectSnapshot {
    let manager = node.manager_status.as_ref();
    let reachability = manager.map(reachability_name);
    let facts = BTreeMap::from([
        ("availability", availability_name(node.spec.availability).to_owned()),
        ("role", node.spec.role.as_str().to_owned()),
        ("state", node_state_name(node.status.state).to_owned()),
        ("leader", manager.map(|m| m.leader.to_string()).unwrap_or_default()),
        ("reachability", reachability.unwrap_or_default().to_owned()),
    ]);
    SwarmObjectSnapshot { version: node.meta.version, name: node.description.hostname.clone(), facts }
}

pub(crate) fn snapshot_named_object(version: u64, name: &str) -> SwarmObjectSnapshot {
    SwarmObjectSnapshot { version, name: name.into(), facts: BTreeMap::new() }
}

pub(crate) fn format_update_state(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rollback_started",
        UpdateState::RollbackPaused => "rollback_paused",
        UpdateState::RollbackCompleted => "rollback_completed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &'static str, action: &str, id: &str, attributes: &[(&str, &str)]) -> Event {
        let attributes = attributes.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let action = action.into();
        let id = id.into();
        let at = Timestamp(1_500_000_000_000_000_007);
        Event { kind, action, id, attributes, at, scope: EventScope::Local }
    }

    #[test]
    fn a_line_has_dockers_fields() {
        let die = event("container", "die", "c0ffee", &[("image", "redis:6"), ("name", "r"), ("exitCode", "137")]);
        assert_eq!(
            serde_json::to_string(&EventJson::from_event(&die)).unwrap(),
            r#"{"status":"die","id":"c0ffee","from":"redis:6","Type":"container","Action":"die","Actor":{"ID":"c0ffee","Attributes":{"exitCode":"137","image":"redis:6","name":"r"}},"scope":"local","time":1500000000,"timeNano":1500000000000000007}"#
        );
    }

    #[test]
    fn filters_choose() {
        let die = event("container", "die", "c0ffee", &[("image", "redis:6"), ("name", "r"), ("tier", "db")]);
        let exec = event("container", "exec_create: sh", "c0ffee", &[]);
        let connect = event("network", "connect", "abc", &[("name", "net1"), ("container", "c0ffee")]);
        let check = |event: &Event, text: &str| matches_filters(event, &Filters::parse(text).unwrap());
        assert!(check(&die, "") && check(&die, r#"{"type":["container"],"event":["die"]}"#));
        assert!(check(&die, r#"{"container":["r"]}"#) && check(&die, r#"{"container":["c0f"]}"#));
        assert!(check(&die, r#"{"image":["redis"]}"#) && check(&die, r#"{"label":["tier=db"]}"#));
        assert!(!check(&die, r#"{"network":["net1"]}"#) && !check(&die, r#"{"scope":["swarm"]}"#));
        assert!(check(&exec, r#"{"event":["exec_create"]}"#));
        assert!(check(&connect, r#"{"network":["net1"]}"#) && !check(&connect, r#"{"container":["c0ffee"]}"#));
        let tag = event("image", "tag", "sha256:1", &[("name", "host:5000/app:2")]);
        assert!(check(&tag, r#"{"image":["host:5000/app"]}"#) && !check(&tag, r#"{"image":["host"]}"#));
    }

    #[test]
    fn two_looks_make_events() {
        let seen = |version, replicas: &str| SwarmObjectSnapshot {
            version,
            name: "web".into(),
            facts: BTreeMap::from([("replicas", replicas.to_owned()), ("updatestate", String::new())]),
        };
        let between = |before: Option<&SwarmObjectSnapshot>, after: Option<&SwarmObjectSnapshot>| {
            let event = event_from_snapshot_diff("service", "s1", before, after, Timestamp(1))?;
            assert!(matches_filters(&event, &Filters::parse(r#"{"scope":["swarm"]}"#).unwrap()));
            Some((event.action, event.attributes))
        };
        let one = seen(1, "1");
        let three = seen(2, "3");
        let attributes = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let updated = attributes(&[("name", "web"), ("replicas.old", "1"), ("replicas.new", "3")]);
        assert_eq!(between(None, Some(&one)), Some(("create".into(), attributes(&[("name", "web")]))));
        assert_eq!(between(Some(&one), Some(&three)), Some(("update".into(), updated)));
        assert_eq!(between(Some(&one), None), Some(("remove".into(), attributes(&[("name", "web")]))));
        assert_eq!((between(Some(&one), Some(&one)), between(None, None)), (None, None));
    }
}
