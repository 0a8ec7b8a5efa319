//! Finds the services and tasks whose logs a request asks for.

use skep_manager::ControlApi;
use skep_model::id::{ServiceId, TaskId};
use skep_model::service::Service;
use skep_model::task::Task;
use skep_settings::STACK_LABEL;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The stack, service or task whose logs are asked for.
pub(super) enum LogSubject {
    Stack { name: String, keys: Vec<String> },
    Service(ServiceId),
    Task(TaskId),
}

impl LogSubject {
    /// Returns the requested services. A task has none, because its own reader finds its kept log.
    pub(super) fn service_ids(&self, control: &ControlApi) -> Vec<ServiceId> {
        match self {
            Self::Stack { name, keys } => {
                services_of_stack(control, name, keys).iter().map(|service| service.id.clone()).collect()
            }
            Self::Service(id) => vec![id.clone()],
            Self::Task(_) => Vec::new(),
        }
    }

    /// Returns the names of the removed services whose kept logs are asked for too, by id.
    pub(super) fn former_services(&self, control: &ControlApi) -> BTreeMap<String, String> {
        let (stack, keys) = match self {
            Self::Stack { name, keys } => (name.clone(), keys.clone()),
            Self::Service(id) => match control.service(id.as_str()) {
                Ok(it) => (it.spec.labels.get(STACK_LABEL).cloned().unwrap_or_default(), vec![it.spec.name.clone()]),
                Err(_removed) => return BTreeMap::new(),
            },
            Self::Task(_) => return BTreeMap::new(),
        };
        let mut former = control.former_services(&stack);
        former.retain(|service| keys.is_empty() || keys.iter().any(|key| has_key(&service.name, &stack, key)));
        former.into_iter().map(|service| (service.id.to_string(), service.name)).collect()
    }

    /// Returns the requested task, or the tasks of the requested services, but only those that have a container.
    /// Returns `None` if there are no such tasks and none can appear later.
    pub(super) fn tasks_with_containers(&self, control: &ControlApi) -> Option<Vec<Arc<Task>>> {
        let (all, more) = match self {
            Self::Stack { name, keys } => {
                let services = services_of_stack(control, name, keys);
                let tasks = services.iter().flat_map(|service| control.tasks_of_service(&service.id));
                (tasks.collect(), !services.is_empty())
            }
            Self::Service(id) => {
                let mut tasks = control.tasks();
                tasks.retain(|task| task.service_id == *id);
                (tasks, control.service(id.as_str()).is_ok())
            }
            Self::Task(id) => {
                let task = control.task(id.as_str()).ok();
                let more = task.as_ref().is_some_and(|task| task.status.container.is_none());
                (task.into_iter().collect(), more)
            }
        };
        let started: Vec<Arc<Task>> = all.into_iter().filter(|task| task.status.container.is_some()).collect();
        (more || !started.is_empty()).then_some(started)
    }
}

/// Lists the services of `stack` that have one of the `keys`, or all of them if there are no keys.
pub(super) fn services_of_stack(control: &ControlApi, stack: &str, keys: &[String]) -> Vec<Arc<Service>> {
    let mut services = control.services();
    services.retain(|service| service.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack));
    services.retain(|service| keys.is_empty() || keys.iter().any(|key| has_key(&service.spec.name, stack, key)));
    services
}

/// Whether `key` is the `name` of a service, with or without the prefix of its `stack`.
pub(super) fn has_key(name: &str, stack: &str, key: &str) -> bool {
    name == key || name == skep_settings::stack_names::name_in_stack(stack, key)
}
