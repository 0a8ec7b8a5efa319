//! Finds the services that a release must remove before another one can take their place. Does no I/O.

use super::overlap::can_run_beside_old_task;
use skep_api_types::Lossless;
use skep_api_types::service::ServiceSpec;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL};

/// Whether `removed` has to be gone before a service with `spec` is deployed. `is_new` says that it is being created.
pub fn is_predecessor(removed: &ServiceSpec, spec: &ServiceSpec, is_new: bool) -> bool {
    find_shared_address(removed, spec).is_some()
        || (is_new && !can_run_beside_old_task(spec) && !can_run_beside_old_task(removed))
}

/// Describes a route or published port that both services want.
pub fn find_shared_address(one: &ServiceSpec, other: &ServiceSpec) -> Option<String> {
    let taken = addresses(one);
    addresses(other).into_iter().find(|address| taken.contains(address))
}

/// Lists the routes and published ports of a service, which only one service can have.
fn addresses(spec: &ServiceSpec) -> Vec<String> {
    // The daemon refuses a malformed route.
    let routes = HttpsRoute::from_labels(&spec.labels).unwrap_or_default();
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).filter(|port| port.published_port > 0);
    let routes = routes.into_iter().map(|route| format!("the route {}{}", route.host, route.path));
    let ports = ports.map(|port| {
        let protocol = if port.protocol.is_empty() { "tcp" } else { &port.protocol };
        format!("port {}/{protocol}", port.published_port)
    });
    routes.chain(ports).collect()
}

/// Returns `spec` without its routes and ports, so that it can start while its predecessor still serves them.
pub fn without_addresses(spec: &Lossless<ServiceSpec>) -> Lossless<ServiceSpec> {
    let mut spec = spec.clone();
    spec.endpoint_spec.get_or_insert_default().ports.clear();
    spec.labels.retain(|key, _| !key.starts_with(ROUTES_LABEL));
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::json;

    #[test]
    fn only_a_service_that_is_in_the_way_is_a_predecessor() {
        let route = |route: &str| json!({"Labels": {ROUTES_LABEL: route}});
        let port = |port: u16| json!({"EndpointSpec": {"Ports": [{"PublishedPort": port}]}});
        let writer = json!({"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "data"}]}}});
        for (removed, new, expected) in [
            (route("a.test:80"), route("A.test:8000"), true),
            (route("a.test:80"), route("a.test/api:80"), false),
            (port(80), port(80), true),
            (port(80), port(81), false),
            (writer.clone(), writer.clone(), true),
            (route("a.test:80"), writer, false),
            (route("a.test:80"), without_addresses(&decode_test_json(route("a.test:80"))).to_json(), false),
        ] {
            let found = is_predecessor(&decode_test_json(removed.clone()), &decode_test_json(new.clone()), true);
            assert_eq!(found, expected, "{removed} {new}");
        }
    }
}
