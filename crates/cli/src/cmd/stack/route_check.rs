//! Checks that the HTTPS routes of a deployed stack are served.

use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_api_types::rebalance_and_explain::WhyResponse;
use skep_compose::StackService;
use skep_model::https_routing::ROUTES_LABEL;

/// Call this after all services of the stack exist, because a route may name another one for authentication.
///
/// # Errors
/// A route fails every request although its tasks run.
pub(super) async fn require_routes_served(client: &Client, services: &[StackService]) -> CommandResult {
    for service in services.iter().filter(|service| service.spec.labels.contains_key(ROUTES_LABEL)) {
        let why: WhyResponse = match client.get_decoded(&format!("/services/{}/why", service.name)).await {
            // Docker has neither routes nor this endpoint.
            Err(CommandError::Api(error)) if error.status == 404 => continue,
            response => response?,
        };
        if !why.route_failures.is_empty() {
            return Err(anyhow!("service {}: {}", service.name, why.route_failures.join("; ")).into());
        }
    }
    Ok(())
}
