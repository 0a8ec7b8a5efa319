//! Reads the releases that the managers store, and converts between them and stacks.

use super::{Candidate, older_clients};
use crate::cmd::stack::list_objects::DeployedService;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::paths::releases_path;
use skep_api_types::release::{BuildOrigin, ROLLED_BACK, Release, ReleasedDependency, ReleasedService, SUCCEEDED};
use skep_api_types::service::ServiceSpec;
use skep_compose::{Dependency, DependsOnCondition, IMAGE_LABEL, Reading, Stack, StackService};
use skep_rollout::specs::comparison::specs_are_equal;
use std::collections::BTreeMap;

const CONDITIONS: [(DependsOnCondition, &str); 3] = [
    (DependsOnCondition::Started, "service_started"),
    (DependsOnCondition::Healthy, "service_healthy"),
    (DependsOnCondition::Completed, "service_completed_successfully"),
];

/// Fetches the releases of `stack`, oldest first.
///
/// # Errors
/// The daemon is not a manager, or is too old.
pub(crate) async fn fetch_releases(client: &Client, stack: &str) -> CommandResult<Vec<Release>> {
    match client.get_decoded(&releases_path(stack)).await {
        Err(CommandError::Api(error)) if error.status == 404 => Err(anyhow!(
            "the daemon at {} keeps no releases: upgrade it to skep 0.4 or later, or use skep stack deploy",
            client.host()
        )
        .into()),
        other => other,
    }
}

/// Returns the release that the stack runs, unless a later one failed or is unfinished and may be deployed in part.
pub(super) fn running_release(history: &[Release]) -> Option<&Release> {
    history.iter().rfind(|release| release.status != ROLLED_BACK).filter(|release| release.status == SUCCEEDED)
}

/// Returns how the files of the services that a stack runs were read, or `None` for a new stack.
///
/// The specs say so themselves, which keeps it true through rollbacks, older clients and managers, and `stack deploy`.
pub(crate) fn present_reading(history: &[Release], deployed: &BTreeMap<String, DeployedService>) -> Option<Reading> {
    let last = history.iter().rfind(|release| release.status != ROLLED_BACK);
    let is_released =
        |spec: &ServiceSpec| last.is_some_and(|last| last.services.iter().any(|one| one.name() == spec.name));
    // A service that was left out of the files may be older, and a rollback leaves a migration as it is.
    let weight = |spec: &&ServiceSpec| (is_released(spec), !runs_once(spec), Reading::of(spec) == Reading::Compose);
    if let Some(spec) = deployed.values().map(|service| &service.spec).max_by_key(weight) {
        return Some(Reading::of(spec));
    }
    let recorded = history.iter().rfind(|release| release.status == SUCCEEDED)?.services.first()?;
    Some(Reading::of(&decode(&recorded.spec).ok()?))
}

fn runs_once(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() || spec.task_template.restart_policy.as_ref().is_some_and(|policy| policy.condition == "none")
}

/// Returns the record of `candidate`.
pub(super) fn new_release(candidate: &Candidate<'_>) -> Release {
    let mut release = Release {
        author: author(),
        commit: candidate.commit.clone(),
        compose_files: candidate.compose_files.clone(),
        rollback_to: candidate.rollback_to,
        variables: candidate.variables.clone(),
        ..stack_to_release(&candidate.stack)
    };
    match &candidate.recorded_services {
        // The settings that a rollback keeps stay out of its record: a limited identity may only repeat the spec of an
        // administrator's service.
        Some(services) => release.services.clone_from(services),
        None => reuse_recorded_specs(&mut release.services, &candidate.history),
    }
    for service in &mut release.services {
        service.built = candidate.build_origins.get(&service.key).cloned().unwrap_or_default();
    }
    if let Some(target) = candidate.history.iter().find(|old| Some(original_number(old)) == candidate.rollback_to) {
        release.author_stacks.clone_from(&target.author_stacks);
    }
    let is_in_release = |name: &str| release.services.iter().any(|service| service.name() == name);
    let left = candidate.deployed.keys().filter(|name| !is_in_release(name) && !candidate.to_remove.contains(*name));
    release.left_in_place = left.cloned().collect();
    release
}

/// Whether `release` has exactly the services of `stack`.
pub(super) fn has_services_of(release: &Release, stack: &Stack) -> CommandResult<bool> {
    let mut services = stack_to_release(stack).services;
    reuse_recorded_specs(&mut services, std::slice::from_ref(release));
    Ok(services == stack_to_release(&release_to_stack(release)?).services)
}

/// Names the services of `stack` that have the spec with which they were last released successfully.
pub(super) fn names_as_last_succeeded(history: &[Release], stack: &Stack) -> Vec<String> {
    let Some(release) = history.iter().rfind(|release| release.status == SUCCEEDED) else { return Vec::new() };
    let services = stack_to_release(stack).services;
    let same = services.iter().filter(|new| release.services.iter().any(|old| is_same_spec(&old.spec, &new.spec)));
    same.map(|service| service.name().to_owned()).collect()
}

/// Whether two releases deploy the same specs.
pub(super) fn have_same_specs(one: &Release, other: &Release) -> bool {
    let is_in_other =
        |service: &ReleasedService| other.services.iter().any(|old| is_same_spec(&old.spec, &service.spec));
    one.services.len() == other.services.len() && one.services.iter().all(is_in_other)
}

/// Returns the number of the release that first deployed the services of `release`.
pub(super) fn original_number(release: &Release) -> u64 {
    release.rollback_to.unwrap_or(release.number)
}

/// Gives each unchanged service the JSON with which `history` has recorded it. Versions of skep differ in which empty
/// fields they write, and a 0.4 daemon lets a limited identity repeat an administrator's spec only if it is identical.
fn reuse_recorded_specs(services: &mut [ReleasedService], history: &[Release]) {
    for service in services {
        let mut recorded = history.iter().rev().flat_map(|release| &release.services);
        if let Some(old) = recorded.find(|old| old.key == service.key && is_same_spec(&old.spec, &service.spec)) {
            service.spec = old.spec.clone();
        }
    }
}

fn is_same_spec(one: &Value, other: &Value) -> bool {
    // The first comparison covers unknown fields, and the second those that the first leaves out.
    specs_are_equal(one, other) && decode::<ServiceSpec>(one).ok() == decode(other).ok()
}

/// Returns `user@host` for whoever runs this command.
fn author() -> String {
    let named = ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
    let account = || nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten().map(|user| user.name);
    let user = named.or_else(account).unwrap_or_else(|| "unknown".to_owned());
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Returns a release that has only the services and networks of `stack`.
fn stack_to_release(stack: &Stack) -> Release {
    let follows_compose = stack.services.iter().any(|service| Reading::of(&service.spec) == Reading::Compose);
    let dependency = |dependency: &Dependency| {
        let restart = dependency.restart && follows_compose;
        let word = CONDITIONS.iter().find(|(condition, _)| *condition == dependency.condition).map(|(_, word)| *word);
        let condition = word.unwrap_or_default().to_owned();
        ReleasedDependency { service: dependency.service.clone(), condition, restart, required: dependency.required }
    };
    let service = |service: &StackService| ReleasedService {
        key: service.key.clone(),
        spec: older_clients::recorded_json(&service.spec),
        has_health_check: service.has_health_check,
        depends_on: service.depends_on.iter().map(dependency).collect(),
        built: BuildOrigin::default(),
    };
    Release {
        services: stack.services.iter().map(service).collect(),
        networks: stack.networks.iter().map(|(name, body)| (name.clone(), body.to_json())).collect(),
        external_networks: stack.external_networks.clone(),
        ..Release::default()
    }
}

/// Returns the services and networks of `release`.
pub(super) fn release_to_stack(release: &Release) -> CommandResult<Stack> {
    let dependency = |dependency: &ReleasedDependency| {
        let known = CONDITIONS.iter().find(|(_, word)| *word == dependency.condition);
        let condition = known.map_or(DependsOnCondition::Started, |(condition, _)| *condition);
        Dependency {
            service: dependency.service.clone(),
            condition,
            restart: dependency.restart,
            required: dependency.required,
        }
    };
    let mut services = Vec::new();
    for service in &release.services {
        let spec: Lossless<ServiceSpec> = decode(&service.spec)?;
        services.push(StackService {
            key: service.key.clone(),
            name: spec.name.clone(),
            image: spec.labels.get(IMAGE_LABEL).cloned().unwrap_or_default(),
            spec,
            depends_on: service.depends_on.iter().map(dependency).collect(),
            has_health_check: service.has_health_check,
            // The spec already has the settings that these stood for.
            has_restart_no: false,
            has_start_interval: false,
            always_pulls: false,
        });
    }
    let mut networks = Vec::new();
    for (name, body) in &release.networks {
        networks.push((name.clone(), decode(body)?));
    }
    Ok(Stack {
        networks,
        external_networks: release.external_networks.clone(),
        secrets: Vec::new(),
        configs: Vec::new(),
        services,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_release_survives_the_conversion_to_a_stack() {
        let dependencies = CONDITIONS.map(|(_, word)| json!({"Service": "db", "Condition": word, "Required": true}));
        let spec = json!({"Name": "shop_web", "Future": 1, "UpdateConfig": null});
        let service = json!({"Key": "web", "Spec": spec, "HasHealthCheck": true, "DependsOn": dependencies});
        let release: Release = decode_test_json(
            json!({"Services": [service], "Networks": {"shop_default": {}}, "ExternalNetworks": ["x"]}),
        );
        let stack = release_to_stack(&release).unwrap();
        assert_eq!((stack.services[0].name.as_str(), stack_to_release(&stack)), ("shop_web", release));
    }

    #[test]
    fn only_a_successful_release_vouches_for_a_spec() {
        let release = |status: &str, image: &str| -> Release {
            let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}}});
            decode_test_json(json!({"Status": status, "Services": [{"Key": "web", "Spec": spec}]}))
        };
        let history = [release(SUCCEEDED, "one"), release(SUCCEEDED, "two"), release("failed", "three")];
        let counts =
            history.each_ref().map(|it| names_as_last_succeeded(&history, &release_to_stack(it).unwrap()).len());
        assert_eq!(counts, [0, 1, 0]);
    }

    #[test]
    fn a_record_with_empty_fields_written_out_is_the_same_release() {
        let container = json!({"Image": "x", "Env": [], "TTY": false, "Dir": ""});
        let spec = json!({"Mode": {"Replicated": {"Replicas": null}}, "TaskTemplate": {"ContainerSpec": container}});
        let release: Release = decode_test_json(json!({"Services": [{"Key": "web", "Spec": spec}]}));
        let mut stack = release_to_stack(&release).unwrap();
        stack.services[0].spec = decode_test_json::<ServiceSpec>(spec).into();
        assert!(has_services_of(&release, &stack).unwrap());
        stack.services[0].spec.container_mut().init = Some(false);
        assert!(!has_services_of(&release, &stack).unwrap());
    }
}
