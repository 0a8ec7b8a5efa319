//! Finds out which services a release changes, and shows that.

use super::{Candidate, join_names, names_of_one_shot_services};
use crate::cmd::stack::json_diff::{self, DiffLine};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::resolve_ids_and_digests::{fetch_network_ids, find_newer_build, resolve_references};
use crate::cmd::stack::stored_variables::pins_of;
use crate::cmd::stack::{deploy, diff, run_once, spec_comparison};
use crate::{Client, CommandResult};
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::service::ServiceSpec;
use skep_compose::{SecretOrConfigSpec, StackService};
use std::collections::BTreeMap;

/// What a rollout does.
pub(super) struct Plan<'a> {
    /// The release's services, without those that a rollback leaves alone.
    pub(super) services: Vec<StackService>,
    /// The services to create or update, in dependency order.
    pub(super) steps: Vec<Step<'a>>,
}

/// One service to create or update.
pub(super) struct Step<'a> {
    pub(super) service: &'a StackService,
    pub(super) old: Option<&'a DeployedService>,
    /// Whether the service runs once, and runs again because it failed.
    pub(super) is_rerun: bool,
    /// Encoded registry credentials.
    pub(super) auth: Option<String>,
}

/// Compares `candidate` with the deployed services, and prints the differences.
pub(super) async fn make_and_print_plan<'a>(client: &Client, candidate: &'a Candidate<'_>) -> CommandResult<Plan<'a>> {
    let mut skipped = names_of_one_shot_services(&candidate.stack.services);
    skipped.retain(|_| candidate.rollback_to.is_some());
    let to_come: Vec<&SecretOrConfigSpec> = candidate.new_files.iter().map(|file| &file.spec).collect();
    let network_names = fetch_network_ids(client).await?.into_iter().map(|(name, id)| (id, name)).collect();
    for file in &candidate.new_files {
        println!("Create {} {}", file.kind.word(), file.spec.name);
    }
    let mut plan = Plan { services: Vec::new(), steps: Vec::new() };
    for service in candidate.stack.services.iter().filter(|service| !skipped.contains(&service.name)) {
        plan.services.push(service.clone());
        if candidate.left_alone.contains(&service.name) {
            continue;
        }
        let old = candidate.deployed.get(&service.name);
        let spec = resolve_references(client, service, old, &to_come).await?;
        let is_pulled = spec.task_template.image().contains('@');
        let sends_auth = candidate.flags.with_registry_auth && is_pulled;
        let auth = if sends_auth { deploy::registry_credentials(&service.image) } else { None };
        let Some(old) = old else {
            println!("Create service {}", service.name);
            plan.steps.push(Step { service, old, is_rerun: false, auth });
            continue;
        };
        let mut lines = diff_specs(&old.editable_spec(), &spec, &network_names);
        if lines.is_empty() {
            lines.extend(
                find_newer_build(client, old, &spec).await?.map(|id| DiffLine::Added(format!("ImageID: {id}"))),
            );
        }
        let is_rerun = lines.is_empty() && run_once::has_last_run_failed(client, old).await?;
        if is_rerun {
            println!("Run service {} again, because its last run failed", service.name);
        } else if !lines.is_empty() || deploy::needs_forced_update(old, auth.is_some()) {
            println!("Update service {}", service.name);
            diff::print_diff_lines(&lines);
            crate::cmd::print_warnings(&replaced_volume_warnings(&old.spec, &spec));
        } else {
            continue;
        }
        plan.steps.push(Step { service, old: Some(old), is_rerun, auth });
    }
    for name in &candidate.to_remove {
        println!("Remove service {name}");
    }
    if !skipped.is_empty() {
        println!("A rollback neither runs nor undoes migrations and other jobs: {}", join_names(&skipped));
    }
    Ok(plan)
}

/// Lists the differences between two service specs. The values of environment variables are hidden, because every
/// deploy prints this, also into the log of a CI job.
fn diff_specs(
    old: &Lossless<ServiceSpec>,
    new: &Lossless<ServiceSpec>,
    network_names: &BTreeMap<String, String>,
) -> Vec<DiffLine> {
    let comparable = |spec| {
        let mut spec =
            spec_comparison::normalize_spec(&spec_comparison::replace_network_names_with_ids(spec, network_names));
        format_durations(&mut spec);
        spec
    };
    let mut lines = json_diff::diff_fields(&comparable(old), &comparable(new));
    diff::hide_variable_values(&mut lines, &pins_of(old).into_keys().chain(pins_of(new).into_keys()).collect());
    lines
}

/// Replaces the nanoseconds in a service spec with texts such as `1m30s`.
fn format_durations(spec: &mut Value) {
    let fields: [(&str, &[&str]); 5] = [
        ("/TaskTemplate/ContainerSpec", &["StopGracePeriod"]),
        ("/TaskTemplate/ContainerSpec/Healthcheck", &["Interval", "Timeout", "StartPeriod", "StartInterval"]),
        ("/TaskTemplate/RestartPolicy", &["Delay", "Window"]),
        ("/UpdateConfig", &["Delay", "Monitor"]),
        ("/RollbackConfig", &["Delay", "Monitor"]),
    ];
    for (object, names) in fields {
        for name in names {
            if let Some(value) = spec.pointer_mut(&format!("{object}/{name}"))
                && let Some(nanos) = value.as_i64()
            {
                *value = skep_units::duration::format_go_duration(nanos).into();
            }
        }
    }
}

/// Warns of each path at which a service gets another volume, as it does when the volume's key is renamed.
fn replaced_volume_warnings(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let volumes = |spec: &ServiceSpec| -> BTreeMap<String, String> {
        let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts);
        let named = mounts.filter(|mount| mount.kind == "volume" && !mount.source.is_empty());
        named.map(|mount| (mount.target.clone(), mount.source.clone())).collect()
    };
    let after = volumes(new);
    let warn = |(path, before): (String, String)| {
        let other = after.get(&path).filter(|other| **other != before)?;
        let name = &new.name;
        Some(format!(
            "WARNING: service {name} gets volume {other} at {path}. Its data is not moved, and stays in {before}"
        ))
    };
    volumes(old).into_iter().filter_map(warn).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode, decode_test_json};
    use serde_json::json;

    #[test]
    fn a_renamed_volume_gets_a_warning() {
        let spec = |volume: &str| {
            let mount = json!({"Type": "volume", "Source": volume, "Target": "/data"});
            decode(&json!({"TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}})).unwrap()
        };
        assert!(replaced_volume_warnings(&spec("a"), &spec("a")).is_empty());
        assert!(replaced_volume_warnings(&spec("a"), &spec("b"))[0].ends_with("stays in a"));
    }

    #[test]
    fn durations_have_units() {
        let spec = |nanos: u64| decode_test_json(json!({"UpdateConfig": {"Delay": nanos}}));
        let lines = diff_specs(&spec(500_000_000), &spec(90_000_000_000), &BTreeMap::new());
        let line = |duration: &str| format!("UpdateConfig.Delay: {duration}");
        assert_eq!(lines, [DiffLine::Removed(line("500ms")), DiffLine::Added(line("1m30s"))]);
    }

    #[test]
    fn a_changed_variable_is_named_without_its_value() {
        let spec = |value: &str| {
            decode_test_json(json!({"TaskTemplate": {"ContainerSpec": {"Env": [format!("PASSWORD={value}"), "A=1"]}}}))
        };
        let line = "TaskTemplate.ContainerSpec.Env: PASSWORD=…".to_owned();
        let lines = diff_specs(&spec("old=secret"), &spec("new"), &BTreeMap::new());
        assert_eq!(lines, [DiffLine::Removed(line.clone()), DiffLine::Added(line)]);
    }
}
