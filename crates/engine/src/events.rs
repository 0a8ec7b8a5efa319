//! The event bus, for `docker events` and for the agent.

use skep_model::Timestamp;
use skep_model::container::ContainerInfo;
use skep_os::now;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use tokio::sync::broadcast;

/// Number of past events kept for `--since`.
const HISTORY_MAX: usize = 1024;
/// How many events a slow subscriber may lag behind before it loses the oldest.
const SUBSCRIBER_LAG_MAX: usize = 1024;

/// The origin of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventScope {
    /// An event of this host.
    Local,
    /// An event of the swarm that this node manages.
    Swarm,
}

/// An action on a `container`, `image`, `network` or `volume`, with that object's attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: &'static str,
    /// The action, such as `create`, `start`, `die`, `exec_create: sh` or `health_status: healthy`.
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    pub at: Timestamp,
    pub scope: EventScope,
}

/// The engine's event bus, which broadcasts events to subscribers and keeps the recent ones.
#[derive(Debug)]
pub struct EventBus {
    sender: broadcast::Sender<Event>,
    history: Mutex<VecDeque<Event>>,
}

impl Default for EventBus {
    fn default() -> Self {
        Self { sender: broadcast::channel(SUBSCRIBER_LAG_MAX).0, history: Mutex::new(VecDeque::new()) }
    }
}

impl EventBus {
    /// Adds an event to the history and broadcasts it to all subscribers.
    pub fn emit(&self, event: Event) {
        {
            let mut history = self.history.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
            if history.len() == HISTORY_MAX {
                history.pop_front();
            }
            history.push_back(event.clone());
        }
        // An error only means that there are no subscribers.
        let _ = self.sender.send(event);
    }

    /// Emits a container event, with its name, image and labels.
    pub(crate) fn emit_container_event(&self, info: &ContainerInfo, action: &str, extra: &[(&str, &str)]) {
        if !info.plugin.is_empty() {
            // Plugins emit their own events instead of container events.
            return;
        }
        let mut attributes: BTreeMap<String, String> = info.config.labels.clone();
        attributes.insert("image".into(), info.config.image.clone());
        attributes.insert("name".into(), info.name.clone());
        for (key, value) in extra {
            attributes.insert((*key).to_owned(), (*value).to_owned());
        }
        self.emit(Event {
            kind: "container",
            action: action.to_owned(),
            id: info.id.0.clone(),
            attributes,
            at: now(),
            scope: EventScope::Local,
        });
    }

    /// Emits an event for an object other than a container.
    pub(crate) fn emit_object_event(&self, kind: &'static str, action: &str, id: &str, attributes: &[(&str, &str)]) {
        let attributes = attributes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let action = action.to_owned();
        let id = id.to_owned();
        self.emit(Event { kind, action, id, attributes, at: now(), scope: EventScope::Local });
    }

    /// Emits an image event. Depending on the action, `id` is the image's ID or the name that the client gave.
    pub(crate) fn emit_image_event(&self, action: &str, id: &str, name: &str, labels: &BTreeMap<String, String>) {
        let labels = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        self.emit_object_event("image", action, id, &labels.chain([("name", name)]).collect::<Vec<_>>());
    }

    pub fn subscriber_count(&self) -> usize {
        self.sender.receiver_count()
    }

    /// Returns the stored events since `since`, and a receiver for future events.
    pub fn subscribe(&self, since: Option<Timestamp>) -> (Vec<Event>, broadcast::Receiver<Event>) {
        let history = self.history.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let receiver = self.sender.subscribe();
        let kept = since.map(|since| history.iter().filter(|e| e.at >= since).cloned().collect());
        (kept.unwrap_or_default(), receiver)
    }
}
