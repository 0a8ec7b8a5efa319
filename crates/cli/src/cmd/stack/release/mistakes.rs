//! Refuses a release before it changes anything, if it would fail halfway or split a database. Does no I/O.

use skep_api_types::service::ServiceSpec;
use skep_api_types::variable::Variables;
use skep_compose::{StackService, TaskEnv};
use skep_rollout::specs::merged_files::find_contested_volume;
use skep_rollout::specs::{overlap, renames};
use skep_settings::AUTOSCALE_MIN;

/// Explains why the service with the spec `old` must not be updated to `new`.
pub(super) fn find_mistake_in_update(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let name = &old.name;
    let replicas = |spec: &ServiceSpec| spec.mode.replicated.as_ref().map(|mode| mode.replicas.unwrap_or(1));
    let is_global = |spec: &ServiceSpec| spec.mode.global.is_some();
    if (is_global(old) && replicas(new).is_some()) || (replicas(old).is_some() && is_global(new)) {
        return Some(format!(
            "service {name} cannot change its mode. Give it a new name and deploy with --prune, or remove it first \
             with skep service rm {name}"
        ));
    }
    if replicas(old) != Some(1) || replicas(new) <= Some(1) {
        return None;
    }
    let had_volume = |volume: &&str| overlap::single_writer_volumes(old).any(|other| other == *volume);
    let mut volumes = overlap::single_writer_volumes(new).filter(had_volume);
    let volume = volumes.find(|volume| !volume.contains("{{"))?;
    Some(format!(
        "service {name} cannot get more replicas, because it writes to volume {volume}: they would write to it at \
         once, or start with an empty one on other nodes. If they can share it, give it the label \
         skep.volumes=shared. If each replica is meant to have its own data, run skep service scale first"
    ))
}

/// Explains that a job would become another kind of service, or the reverse. `new` must have its final mode.
pub(super) fn find_change_of_job_mode(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let change = match (old.mode.is_job(), new.mode.is_job()) {
        (true, false) => {
            "runs as a job, and the files now describe a service that keeps running. If it is a migration, \
             await it with service_completed_successfully"
        }
        (false, true) => "cannot become a job. Restore its mode",
        _ => return None,
    };
    Some(format!("service {0} {change}, or else remove it first with skep service rm {0}", old.name))
}

/// Explains that the next update of `left_out` would put its earlier files into a volume of `new`.
pub(super) fn find_outdated_files(left_out: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let volume = find_contested_volume(left_out, new)?;
    Some(format!(
        "service {0} is left out, and would bring its earlier files back into volume {volume} of service {1}. Enable its \
         profile, or remove it with skep service rm {0}",
        left_out.name, new.name
    ))
}

/// Explains why `new` cannot be deployed while `left_out`, which is no longer in the files, stays.
pub(super) fn find_conflict_with_left_out(left_out: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    // Several services can have one port in host mode, on different nodes.
    let mut ports = new.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let has_host_port = ports.any(|port| port.is_host_mode());
    let address = renames::find_shared_address(left_out, new).filter(|_| !has_host_port)?;
    Some(format!(
        "service {} needs {address}, which service {} still has. Deploy with --prune to remove that service",
        new.name, left_out.name
    ))
}

/// Lists the `stored` variables that a service had from a local file, and now gets from nowhere. That happens if they are
/// taken out of a `.env` which is also the service's `env_file`.
pub(super) fn find_dropped_variables(old: &ServiceSpec, new: &ServiceSpec, stored: &Variables) -> Vec<String> {
    let (Some(old), Some(new)) = (&old.task_template.container_spec, &new.task_template.container_spec) else {
        return Vec::new();
    };
    let has_value = |env: &[String], name: &str| {
        env.iter().filter_map(|entry| entry.split_once('=')).any(|(key, value)| key == name && !value.is_empty())
    };
    let old_env = TaskEnv::read(old);
    let was_local = |name: &str| has_value(&old.env, name) && old_env.references(name).is_empty();
    stored.keys().filter(|name| was_local(name) && !has_value(&new.env, name)).cloned().collect()
}

/// Warns of the services that seem to call one by name that stops while its routes are idle.
pub(super) fn find_callers_of_idle_services(services: &[StackService]) -> Vec<String> {
    let mut warnings = Vec::new();
    for idle in services.iter().filter(|service| service.spec.labels.get(AUTOSCALE_MIN).is_some_and(|min| min == "0")) {
        for caller in services.iter().filter(|caller| caller.name != idle.name) {
            let mut variables = caller.spec.task_template.container_spec.iter().flat_map(|container| &container.env);
            if caller.depends_on.iter().any(|dependency| dependency.service == idle.key)
                || variables.any(|variable| names_host(variable, &idle.key))
            {
                warnings.push(format!(
                    "service {} seems to call {} by name, which neither starts it nor keeps it running. Use its route, \
                     or set autoscale-min to 1",
                    caller.name, idle.key
                ));
            }
        }
    }
    warnings
}

fn names_host(variable: &str, host: &str) -> bool {
    let Some((key, value)) = variable.split_once('=') else { return false };
    let address = value.split_once("://").map(|(_, rest)| rest).or_else(|| key.contains("HOST").then_some(value));
    address.is_some_and(|address| address.split([':', '/']).next() == Some(host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    fn spec(mode: Value, volume: &str, label: &str) -> ServiceSpec {
        let mounts = json!([{"Type": "volume", "Source": volume, "Target": "/data"}]);
        let task = json!({"ContainerSpec": {"Mounts": mounts}});
        decode_test_json(json!({"Name": "db", "Mode": mode, "Labels": {"skep.volumes": label}, "TaskTemplate": task}))
    }

    #[test]
    fn a_host_is_found_in_urls_and_in_variables_for_hosts() {
        let variables = ["URL=http://api:80/v1", "API_HOST=api", "URL=https://api.test/api", "ROLE=api"];
        assert_eq!(variables.map(|variable| names_host(variable, "api")), [true, true, false, false]);
    }

    #[test]
    fn a_single_writer_gets_no_second_replica() {
        let is_refused = |before: u64, after: u64, volume: &str, label: &str| {
            let with = |replicas: u64| spec(json!({"Replicated": {"Replicas": replicas}}), volume, label);
            find_mistake_in_update(&with(before), &with(after)).is_some()
        };
        assert!(is_refused(1, 2, "data", ""));
        assert!(!is_refused(1, 1, "data", "") && !is_refused(2, 3, "data", "") && !is_refused(1, 0, "data", ""));
        assert!(!is_refused(1, 2, "data", "shared") && !is_refused(1, 2, "data{{.Task.Slot}}", ""));
        assert!(!is_refused(1, 2, "", ""));
    }

    #[test]
    fn a_changed_mode_is_refused() {
        let global = spec(json!({"Global": {}}), "", "");
        let replicated = spec(json!({"Replicated": {}}), "", "");
        assert!(find_mistake_in_update(&replicated, &global).unwrap().contains("cannot change its mode"));
        assert!(find_mistake_in_update(&global, &replicated).is_some());
        assert_eq!(find_mistake_in_update(&global, &global), None);
    }
}
