//! Selects the events that a limited identity may see.

use crate::backend::ApiBackend;
use skep_engine::events::{Event, EventScope};
use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::task::SERVICE_ID_LABEL;
use std::collections::HashSet;

pub(crate) struct EventFilter {
    control: ControlApi,
    /// The IDs of the objects that the identity has been able to see. A removed object no longer says who owned it.
    seen: HashSet<String>,
}

impl EventFilter {
    /// Returns `None` if the backend's caller sees all events.
    pub(crate) fn for_caller(backend: &ApiBackend) -> Result<Option<Self>> {
        if backend.limits.is_none() {
            return Ok(None);
        }
        let control = backend.swarm.manager_handle()?;
        let mut seen: HashSet<String> = control.services().iter().map(|service| service.id.to_string()).collect();
        seen.extend(control.networks().iter().map(|network| network.id.to_string()));
        seen.extend(control.secrets().iter().map(|secret| secret.id.to_string()));
        seen.extend(control.configs().iter().map(|config| config.id.to_string()));
        Ok(Some(Self { control, seen }))
    }

    pub(crate) fn shows(&mut self, event: &Event) -> bool {
        let (kind, id) = match (event.kind, event.attributes.get(SERVICE_ID_LABEL)) {
            ("container", Some(service)) => ("service", service),
            (kind, _) if event.scope == EventScope::Swarm => (kind, &event.id),
            _ => return false,
        };
        let is_shown = self.seen.contains(id)
            || match kind {
                "node" => true,
                "service" => self.control.service(id).is_ok(),
                "network" => self.control.network(id).is_ok(),
                "secret" => self.control.secret(id).is_ok(),
                "config" => self.control.config(id).is_ok(),
                _ => false,
            };
        if is_shown {
            self.seen.insert(id.clone());
        }
        is_shown
    }
}
