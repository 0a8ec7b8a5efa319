//! Routes are labels, so changing one replaces no task, and only a new task is checked for listening on its ports. An
//! update that sends requests to another port is therefore forced.

use super::update::increment_force_update;
use skep_api_types::service::ServiceSpec;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL};
use std::collections::BTreeSet;

/// Makes the update from `old` to `new` replace the tasks, if `new` routes to a port that `old` does not.
pub(crate) fn force_update_for_new_port(old: &ServiceSpec, new: &mut ServiceSpec) {
    if !routed_ports(new).is_subset(&routed_ports(old)) {
        increment_force_update(new);
    }
}

/// Like [`force_update_for_new_port`], but a service keeps its tasks when it gets its first route.
pub(crate) fn force_update_for_changed_port(old: &ServiceSpec, new: &mut ServiceSpec) {
    if !routed_ports(old).is_empty() {
        force_update_for_new_port(old, new);
    }
}

fn routed_ports(spec: &ServiceSpec) -> BTreeSet<u16> {
    let routes = spec.labels.get(ROUTES_LABEL).map_or("", String::as_str).split(',');
    // The daemon refuses a malformed route.
    routes.filter_map(|route| HttpsRoute::parse(route.trim()).ok()).map(|route| route.port).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn only_another_port_replaces_the_tasks() {
        let is_forced = |force: fn(&ServiceSpec, &mut ServiceSpec), old: &str, new: &str| {
            let mut spec = decode_test_json(json!({"Labels": {ROUTES_LABEL: new}}));
            force(&decode_test_json(json!({"Labels": {ROUTES_LABEL: old}})), &mut spec);
            spec.task_template.force_update == 1
        };
        assert!(is_forced(force_update_for_changed_port, "a.test:80", "a.test:81"));
        assert!(!is_forced(force_update_for_changed_port, "a.test:80", "a.test:80, b.test/api:80"));
        assert!(!is_forced(force_update_for_changed_port, "", "a.test:80"));
        assert!(is_forced(force_update_for_new_port, "", "a.test:80"));
    }
}
