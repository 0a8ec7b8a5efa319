//! The settings that `skep deploy` chooses where the compose file says nothing. Does no I/O.

use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::run_once;
use skep_api_types::service::{RestartPolicy, ServiceSpec, UpdateConfig};
use skep_compose::{DependsOnCondition, Reading, StackService};
use skep_rollout::specs::overlap::can_run_beside_old_task;
use std::collections::BTreeMap;

/// How often a starting task of the app is checked, in nanoseconds.
const START_INTERVAL_NANOS: i64 = 500_000_000;

/// Makes each service that is awaited with `service_completed_successfully` run once, as it would under compose. A new
/// one becomes a job, so that it does not count as a service that lacks replicas after it has ended.
pub(super) fn make_migrations_run_once(services: &mut [StackService], deployed: &BTreeMap<String, DeployedService>) {
    let awaited = run_once::awaited_service_keys(services);
    for service in services.iter_mut().filter(|service| awaited.contains(&service.key)) {
        service.has_restart_no |= service.spec.task_template.restart_policy.is_none();
        if !deployed.contains_key(&service.name) {
            run_once::convert_to_job(&mut service.spec);
        }
    }
}

/// Makes exit code 0 the end of each service without `restart`, as under Compose, unless it is plainly a server.
/// Returns the names of these services.
pub(super) fn restart_only_after_failures(services: &mut [StackService]) -> Vec<String> {
    let dependencies = services.iter().flat_map(|service| &service.depends_on);
    let awaited = dependencies.filter(|dependency| dependency.condition == DependsOnCondition::Healthy);
    let awaited: Vec<String> = awaited.map(|dependency| dependency.service.clone()).collect();
    let mut names = Vec::new();
    for service in services.iter_mut().filter(|service| !service.has_health_check && !awaited.contains(&service.key)) {
        let spec = &mut service.spec;
        let is_open = spec.task_template.restart_policy.is_none() && !service.has_restart_no;
        if Reading::of(spec) == Reading::Compose && is_open && !is_server_or_job(spec) {
            spec.task_template.restart_policy =
                Some(RestartPolicy { condition: "on-failure".into(), ..RestartPolicy::default() });
            names.push(service.name.clone());
        }
    }
    names
}

fn is_server_or_job(spec: &ServiceSpec) -> bool {
    let labels = [skep_settings::HTTPS, skep_settings::STANDBY, skep_settings::AUTOSCALE_MAX, "swarm.cronjob.enable"];
    spec.mode.is_job()
        || spec.endpoint_spec.as_ref().is_some_and(|endpoint| !endpoint.ports.is_empty())
        || labels.iter().any(|label| spec.labels.contains_key(*label))
}

/// Makes an update of the service start each new task before it stops the old one, where both can run at once, and roll
/// back if a task fails.
pub(crate) fn apply_update_defaults(spec: &mut ServiceSpec) {
    if spec.mode.is_job() {
        return;
    }
    let order = if can_run_beside_old_task(spec) { "start-first" } else { "stop-first" };
    let update = spec.update_config.get_or_insert_with(one_task_at_a_time);
    set_if_empty(&mut update.order, order);
    set_if_empty(&mut update.failure_action, "rollback");
    // A file that asks for stop-first has a reason that also holds for the way back.
    let order = if update.order == "stop-first" { "stop-first" } else { order };
    set_if_empty(&mut spec.rollback_config.get_or_insert_with(one_task_at_a_time).order, order);
}

fn one_task_at_a_time() -> UpdateConfig {
    UpdateConfig { parallelism: 1, ..UpdateConfig::default() }
}

fn set_if_empty(field: &mut String, default: &str) {
    if field.is_empty() {
        *field = default.to_owned();
    }
}

/// Makes the tasks of a start-first service run their health check, if they have one, soon after they start. By default
/// each replica would delay the update by a whole interval.
///
/// This is not for databases: many pass their check for a moment while they initialise.
pub(super) fn check_health_early(service: &mut StackService) {
    let starts_first = service.spec.update_config.as_ref().is_some_and(|update| update.order == "start-first");
    if starts_first && !service.has_start_interval {
        service.spec.container_mut().healthcheck.get_or_insert_default().start_interval = START_INTERVAL_NANOS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode_test_json, edit_test_json};
    use serde_json::{Value, json};

    /// Returns the order of updates, their failure action, and the order of rollbacks.
    fn settings(mut spec: Value) -> String {
        edit_test_json(&mut spec, apply_update_defaults);
        let fields =
            [&spec["UpdateConfig"]["Order"], &spec["UpdateConfig"]["FailureAction"], &spec["RollbackConfig"]["Order"]];
        fields.map(|field| field.as_str().unwrap_or("-")).join(" ")
    }

    #[test]
    fn updates_start_first_unless_two_tasks_would_conflict() {
        let mounting = |mount: Value| json!({"TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}});
        let mut shared = mounting(json!({"Type": "volume", "Source": "uploads"}));
        shared["Labels"] = json!({"skep.volumes": "shared"});
        for spec in [
            json!({"EndpointSpec": {"Ports": [{"PublishedPort": 80}]}}),
            mounting(json!({"Type": "volume", "Source": "data", "ReadOnly": true})),
            mounting(json!({"Type": "volume"})),
            shared,
        ] {
            assert_eq!(settings(spec), "start-first rollback start-first");
        }
        for spec in [
            mounting(json!({"Type": "volume", "Source": "data"})),
            mounting(json!({"Type": "bind", "Source": "/srv/data"})),
            json!({"EndpointSpec": {"Ports": [{"PublishMode": "host"}]}}),
            json!({"TaskTemplate": {"Networks": [{"Target": "host"}]}}),
            json!({"TaskTemplate": {"Placement": {"MaxReplicas": 1}}}),
        ] {
            assert_eq!(settings(spec), "stop-first rollback stop-first");
        }
    }

    #[test]
    fn only_start_first_services_are_checked_early_and_the_file_decides_how_often() {
        let interval = |order: &str, check: Value| {
            let spec =
                json!({"UpdateConfig": {"Order": order}, "TaskTemplate": {"ContainerSpec": {"Healthcheck": check}}});
            let has_start_interval = !check.is_null();
            let mut service =
                StackService { spec: decode_test_json(spec), has_start_interval, ..StackService::default() };
            check_health_early(&mut service);
            service.spec.to_json()["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["StartInterval"].as_i64()
        };
        assert_eq!(interval("start-first", Value::Null), Some(START_INTERVAL_NANOS));
        assert_eq!(interval("start-first", json!({"StartInterval": 7})), Some(7));
        assert_eq!(interval("start-first", json!({"StartInterval": 0})), Some(0));
        assert_eq!(interval("stop-first", Value::Null), None);
    }

    #[test]
    fn the_file_overrides_the_defaults_and_a_job_gets_none() {
        let config = json!({"Order": "stop-first", "FailureAction": "pause"});
        assert_eq!(settings(json!({"UpdateConfig": config})), "stop-first pause stop-first");
        assert_eq!(settings(json!({"UpdateConfig": {"Order": ""}})), "start-first rollback start-first");
        assert_eq!(settings(json!({"Mode": {"ReplicatedJob": {}}})), "- - -");
    }
}
