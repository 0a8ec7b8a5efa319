//! Checks that the HTTPS routes of a deployed stack are served.

use crate::requests::service_path;
use crate::{Error, Result, Session};
use skep_api_types::rebalance_and_explain::WhyResponse;

/// Call this after all services of the stack exist, because a route may name another one for authentication.
///
/// # Errors
/// A route of one of the `services` fails every request although its tasks run.
pub async fn require_routes_served(session: &dyn Session, services: &[String]) -> Result {
    for name in services {
        // Docker has neither routes nor this endpoint.
        let Some(why) = session.find::<WhyResponse>(&format!("{}/why", service_path(name))).await? else { continue };
        if !why.route_failures.is_empty() {
            return Err(Error::new(format!("service {name}: {}", why.route_failures.join("; "))));
        }
    }
    Ok(())
}
