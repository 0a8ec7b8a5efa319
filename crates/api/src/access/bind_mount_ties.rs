//! Lets an identity deploy beside an administrator's service that is tied to its bind mounts. The tie is a label that
//! is not in the compose file: `skep deploy` copies it from the service, and clients before 0.5 leave it out.

use crate::error::{ApiError, ok_json};
use crate::extractors::{QueryParams, buffer_json_body, decode_json_body};
use crate::json::service::ServiceSpec;
use axum::extract::Request;
use axum::response::Response;
use serde_json::json;
use skep_manager::ControlApi;
use skep_manager::control::missing_backup_labels;
use skep_model::access::Grant;
use skep_model::bind_mounts::BIND_MOUNTS_LABEL;
use skep_model::service::Service;

/// Whether two specs differ at most in that one has the tie of the `present` service.
pub(super) fn is_same_but_for_tie(one: &ServiceSpec, other: &ServiceSpec, present: Option<&Service>) -> bool {
    let tie = present.and_then(|present| present.spec.labels.get(BIND_MOUNTS_LABEL));
    let without_tie = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        spec.labels.retain(|key, value| key != BIND_MOUNTS_LABEL || Some(&*value) != tie);
        spec
    };
    one.name == other.name && without_tie(one) == without_tie(other)
}

/// Responds to an update that would only untie a service which the identity may not change. Nothing is written.
pub(super) async fn skip_update_without_tie(
    control: &ControlApi,
    grant: &Grant,
    name: &str,
    request: &mut Request,
) -> Result<Option<Response>, ApiError> {
    let Ok(present) = control.service(name) else { return Ok(None) };
    let Some(tie) = present.spec.labels.get(BIND_MOUNTS_LABEL) else { return Ok(None) };
    let is_rollback = QueryParams::of_request(request).get("rollback") == "previous";
    if is_rollback || control.require_allowed_service(grant, &present.spec, Some(&present)).is_ok() {
        return Ok(None);
    }
    let mut spec = decode_json_body::<ServiceSpec>(&buffer_json_body(request).await?)?.into_model()?;
    let backups: Vec<_> = missing_backup_labels(&spec, &present.spec).collect();
    spec.labels.extend(backups);
    let lacks_tie = spec.labels.insert(BIND_MOUNTS_LABEL.into(), tie.clone()).is_none();
    if !lacks_tie || !control.is_same_spec(&present, spec) {
        return Ok(None);
    }
    let name = &present.spec.name;
    let warning =
        format!("service {name} keeps the label {BIND_MOUNTS_LABEL}, which only an administrator may remove.");
    ok_json(&json!({ "Warnings": [warning] })).map(Some)
}
