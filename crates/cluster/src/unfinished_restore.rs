//! Keeps a service stopped while a restore has replaced only some of its volumes.

use crate::label_lookup::non_empty_label;
use skep_model::service::{ServiceMode, ServiceSpec, UNFINISHED_RESTORE_LABEL};
use skep_model::{Error, Result};

/// Returns why the service must not start, if a restore of it has not finished.
pub(crate) fn explain(spec: &ServiceSpec) -> Option<String> {
    let backup = non_empty_label(&spec.labels, UNFINISHED_RESTORE_LABEL)?;
    let name = &spec.name;
    Some(format!(
        "a restore has not finished, so its volumes may be from different times: repeat it with 'skep service restore \
         {name} {backup}', or accept them with 'skep service update --label-rm {UNFINISHED_RESTORE_LABEL} {name}'"
    ))
}

/// Refuses an update that would start such a service, also if it drops the label, as a deploy or a rollback does.
pub(crate) fn reject_start(before: &ServiceSpec, after: &ServiceSpec) -> Result<()> {
    let has_no_replicas = |spec: &ServiceSpec| spec.mode == ServiceMode::Replicated { replicas: 0 };
    match explain(before).filter(|_| has_no_replicas(before) && !has_no_replicas(after)) {
        Some(reason) => Err(Error::invalid(format!("service {} cannot start: {reason}", before.name))),
        None => Ok(()),
    }
}

/// Whether an update is made during a restore, or marks its beginning or its end.
pub(crate) fn covers_update(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    [before, after].iter().any(|spec| spec.labels.contains_key(UNFINISHED_RESTORE_LABEL))
}
