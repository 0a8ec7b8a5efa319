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
pub use variables::own_variable_versions;
pub use volumes::{SourceVolume, find_source_volume};

use crate::bind_mounts::stack_of;
use crate::labels::lookup::non_empty_label;
use crate::operations;
use crate::store::Store;
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_settings::{FORK_SKIP, UNFINISHED_RESTORE};

/// Names the services of the stack `source` that no fork runs.
pub fn skipped_services(store: &Store, source: &str) -> Vec<String> {
    let is_skipped = |service: &&Service| {
        non_empty_label(&service.spec.labels, FORK_SKIP).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    };
    services_of(store, source).filter(is_skipped).map(|service| service.spec.name.clone()).collect()
}

/// Lists the services of a stack, except those that are being removed.
fn services_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let all = store.services().map(|service| &**service);
    all.filter(move |service| !service.pending_delete && stack_of(&service.spec) == stack)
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
