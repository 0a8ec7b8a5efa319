//! Refuses autoscaling for services that it cannot work for.

use crate::labels::autoscaling::parse_policy;
use crate::labels::lookup::non_empty_label;
use crate::volumes::exclusively_written_volume;
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::service::{ServiceMode, ServiceSpec};

/// Checks that a service can be scaled as its labels ask.
pub(crate) fn validate_autoscaling(spec: &ServiceSpec) -> Result<(), String> {
    let Some(policy) = parse_policy(&spec.labels)? else { return Ok(()) };
    let refusal = |reason: &str| Err(format!("service {} cannot be autoscaled: {reason}", spec.name));
    let has_route = non_empty_label(&spec.labels, ROUTES_LABEL).is_some();
    if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
        return refusal("only the mode replicated has a replica count; remove its autoscale settings");
    }
    if let Some(volume) = exclusively_written_volume(spec) {
        return refusal(&format!(
            "it is the single writer of volume {volume}; mount that read-only, or set skep.volumes=shared if several \
             tasks may write to it"
        ));
    }
    if policy.requests.is_some() && !has_route {
        return refusal("only requests to an HTTPS route are counted; add a route, or use autoscale-cpu");
    }
    if policy.min == 0 && (!has_route || !spec.endpoint.ports.is_empty()) {
        return refusal(
            "only a request to an HTTPS route starts an idle service; give it a route and no published port, or an \
             autoscale-min of 1",
        );
    }
    Ok(())
}
