//! Forks: their records, the rules that keep them sealed, their sleep, and when drills are due.
//!
//! A fork owns every name that begins with its own and an underscore. It is created only if no such name is taken.

mod drills;
mod lifecycle;
mod seal;
mod sleep;
mod variables;
mod volumes;

pub(crate) use drills::{describe_last_drill, last_drill};
pub use drills::{find_due_drill, record_outcome};
pub use lifecycle::{NewFork, begin_fork, begin_removal, finish_removal, require_forkable, update_fork};
pub(crate) use lifecycle::{end_preparation, require_ready};
pub(crate) use seal::{inherit_image, require_seal_intact};
pub(crate) use sleep::describe_sleep;
pub use sleep::{is_asleep, plan_sleep};
pub use variables::{awaits_deploy_of_variables, own_variable_versions};
pub use volumes::{SourceVolume, find_source_volume};

use crate::bind_mounts::stack_of;
use crate::labels::lookup::non_empty_label;
use crate::operations;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::fork::{Fork, ForkPurpose};
use skep_model::service::{Service, ServiceMode, ServiceSpec};
use skep_model::stack::Stack;
use skep_model::task::TaskState;
use skep_model::{Error, Result};
use skep_settings::{FORK_SCRUB, FORK_SKIP, UNFINISHED_RESTORE};

/// Names the services of the stack `source` that no fork runs.
pub fn skipped_services(store: &Store, source: &str) -> Vec<String> {
    let specs = services_of(store, source).map(|service| &service.spec);
    specs.filter(|spec| is_skipped(spec)).map(|spec| spec.name.clone()).collect()
}

fn is_skipped(spec: &ServiceSpec) -> bool {
    non_empty_label(&spec.labels, FORK_SKIP).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Names the services of the source that must not exit in `fork`. In a preview they may, as for lack of a way out.
pub fn required_servers(store: &Store, fork: &Fork) -> Vec<String> {
    if fork.purpose == ForkPurpose::Preview {
        return Vec::new();
    }
    let is_server = |service: &&Service| {
        let mut tasks = store.tasks_of_service(service.id.as_str());
        let runs = tasks.any(|task| task.is_active() && task.status.state == TaskState::Running);
        // A fork also starts a service that is idle, and a drill one that is stopped.
        (runs && !service.spec.mode.is_job()) || service.spec.mode == ServiceMode::Replicated { replicas: 0 }
    };
    services_of(store, &fork.source).filter(is_server).map(|service| service.spec.name.clone()).collect()
}

/// Names the services of the source whose newest task has ended with success and is not restarted.
pub fn completed_services(store: &Store, fork: &Fork) -> Vec<String> {
    let has_completed = |service: &&Service| {
        let newest = store.tasks_of_service(service.id.as_str()).max_by_key(|task| task.meta.created_at);
        newest.is_some_and(|task| task.status.state == TaskState::Complete)
    };
    services_of(store, &fork.source).filter(has_completed).map(|service| service.spec.name.clone()).collect()
}

/// Whether the source has got `fork-scrub` only after `fork` was made.
pub fn misses_scrub(store: &Store, fork: &Fork) -> bool {
    !fork.has_scrub && services_of(store, &fork.source).any(|it| non_empty_label(&it.spec.labels, FORK_SCRUB).is_some())
}

/// Lists the services of a stack, except those that are being removed.
fn services_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let all = store.services().map(|service| &**service);
    all.filter(move |service| !service.pending_delete && stack_of(&service.spec) == stack)
}

/// Returns the write that applies `edit` to the record of the stack `source`, unless that stack is gone.
fn update_source(store: &Store, source: &str, edit: impl FnOnce(&mut Stack)) -> Option<Write> {
    services_of(store, source).next()?;
    let mut stack = store.stack(source).map(|stack| Stack::clone(stack)).unwrap_or_default();
    stack.id = source.into();
    edit(&mut stack);
    Some(Write::put(Object::Stack(stack.into())))
}

/// During a rollout or a restore, a stack's code and data may not belong together.
fn require_settled(store: &Store, source: &str) -> Result<()> {
    operations::require_no_rollout(store, source)?;
    match services_of(store, source).find(|it| non_empty_label(&it.spec.labels, UNFINISHED_RESTORE).is_some()) {
        Some(service) => Err(Error::conflict(format!(
            "service {0} is being restored: try again after skep service wait {0}",
            service.spec.name
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
