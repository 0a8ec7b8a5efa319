//! Finds out which services a release changes, and shows that.

use super::records::{names_as_last_succeeded, running_release};
use super::report::{Action, Report};
use super::{Candidate, join_names, names_of_one_shot_services, summary};
use crate::cmd::pull_push::with_default_tag;
use crate::cmd::service::route_ports;
use crate::cmd::stack::json_diff::{self, DiffLine};
use crate::cmd::stack::list_objects::{DeployedService, list_stack_objects};
use crate::cmd::stack::resolve_ids_and_digests::{find_newer_build, resolve_references};
use crate::cmd::stack::stored_variables::pins_of;
use crate::cmd::stack::volume_conflicts::renamed_backups_warning;
use crate::cmd::stack::{dependencies, deploy, diff, run_once};
use crate::{Client, CommandResult};
use chrono::{DateTime, TimeDelta, Utc};
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::mount::Mount;
use skep_api_types::release::{FAILED, SUCCEEDED};
use skep_api_types::service::ServiceSpec;
use skep_api_types::task::Task;
use skep_compose::{SecretOrConfigSpec, StackService};
use skep_model::project_paths::volume_of_replica;
use skep_rollout::release::lost_migrations::find_lost_run;
use skep_rollout::release::{Change, Plan};
use skep_rollout::requests::fetch_network_ids;
use skep_rollout::specs::comparison;
use skep_rollout::specs::data_protection::has_same_data;
use std::collections::BTreeMap;

const CRASH_AGE_MAX: TimeDelta = TimeDelta::minutes(1);

/// Compares `candidate` with the deployed services, and prints the differences.
pub(super) async fn make_and_print_plan(
    client: &Client,
    candidate: &Candidate<'_>,
    report: &mut Report,
) -> CommandResult<Plan> {
    let one_shot = names_of_one_shot_services(&candidate.stack.services);
    let services = services_to_deploy(candidate);
    let to_come: Vec<&SecretOrConfigSpec> = candidate.new_files.iter().map(|file| &file.spec).collect();
    let network_names = fetch_network_ids(client).await?.into_iter().map(|(name, id)| (id, name)).collect();
    for file in &candidate.new_files {
        report.announce(Action::Create, file.kind.word(), &file.spec.name, Vec::new());
    }
    let migrations = run_once::awaited_service_keys(&services);
    let mut changes: Vec<Change> = Vec::new();
    for service in &services {
        let old = candidate.deployed.get(&service.name);
        let restarts = !one_shot.contains(&service.name)
            && dependencies::restarts_with_dependency(service, &services, &report.services_with_new_tasks());
        let spec = match old {
            _ if !candidate.left_alone.contains(&service.name) => {
                resolve_references(client, service, old, &to_come).await?
            }
            Some(old) if restarts => old.editable_spec(),
            _ => continue,
        };
        // A build has got another name. An image of a registry lacks its digest if the look-up has failed.
        let image = spec.task_template.image();
        let is_pulled = image.contains('@') || image == with_default_tag(&service.image);
        let sends_auth = candidate.flags.with_registry_auth && is_pulled;
        let mut change = Change {
            spec,
            dependencies: dependencies::dependencies_of(service, &services),
            is_one_shot: one_shot.contains(&service.name),
            registry_auth: if sends_auth { deploy::registry_credentials(&service.image) } else { None },
        };
        let has_new_database = migrations.contains(&service.key)
            && change.dependencies.iter().any(|wait| gets_other_volume(&wait.needed, &changes, candidate));
        if let Some(old) = old.filter(|_| restarts || has_new_database) {
            run_once::force_new_run(&mut change.spec, old);
        }
        if let Some(old) = old.filter(|_| migrations.contains(&service.key))
            && let Some(loss) = find_lost_run(client, old, &change).await?
        {
            eprintln!("WARNING: {loss}, so it runs again");
            run_once::force_new_run(&mut change.spec, old);
        }
        match old {
            None => report.announce(Action::Create, "service", &service.name, Vec::new()),
            Some(old) if plan_update(client, old, &mut change, &network_names, report).await? => {}
            Some(_) => continue,
        }
        deploy::warn_of_invalid_constraints(&change.spec);
        let changed: Vec<&str> = changes.iter().map(|earlier| earlier.spec.name.as_str()).collect();
        change.dependencies.extend(dependencies::indirect_dependencies_of(
            service,
            &candidate.stack.services,
            &changed,
        ));
        if candidate.rollback_to.is_some() {
            // The release that is taken back may be the reason why an unchanged database is unhealthy.
            change.dependencies.retain(|wait| changed.contains(&wait.needed.as_str()));
        }
        changes.push(change);
    }
    for name in &candidate.to_remove {
        report.announce(Action::Remove, "service", name, Vec::new());
        let mut created = changes.iter().filter(|change| !candidate.deployed.contains_key(&change.spec.name));
        let warning = created.find_map(|new| renamed_backups_warning(&candidate.deployed.get(name)?.spec, &new.spec));
        crate::cmd::print_warnings(warning.as_slice());
    }
    if candidate.rollback_to.is_some() && !one_shot.is_empty() {
        println!("A rollback neither runs nor undoes migrations and other jobs: {}", join_names(&one_shot));
    }
    let mut plan = complete_plan(candidate, &services, changes);
    if !plan.bystanders.is_empty() {
        let tasks: Vec<Task> = list_stack_objects(client, "tasks", candidate.name, &[]).await?;
        plan.bystanders.retain(|name| !is_crash_looping(&candidate.deployed[name].id, &tasks, Utc::now()));
    }
    Ok(plan)
}

/// Whether the service `name` starts on other data, which the last run of a migration has not seen.
fn gets_other_volume(name: &str, changes: &[Change], candidate: &Candidate<'_>) -> bool {
    let old = candidate.deployed.get(name).map(|old| old.spec.task_template.mounts()).unwrap_or_default();
    let changed = changes.iter().filter(|change| change.spec.name == name);
    let mut written = changed.flat_map(|change| change.spec.task_template.mounts()).filter(|mount| !mount.read_only);
    written.any(|mount| old.iter().all(|old| old.source != mount.source))
}

/// Whether the running tasks of a service are only between two crashes, for which a release must not be blamed.
fn is_crash_looping(service_id: &str, tasks: &[Task], now: DateTime<Utc>) -> bool {
    let own = || tasks.iter().filter(|task| task.service_id == service_id);
    let mut failed = own().filter(|task| task.status.state == "failed");
    failed.any(|crashed| {
        let is_recent = crashed.status.timestamp.parse().is_ok_and(|at: DateTime<Utc>| now - at < CRASH_AGE_MAX);
        is_recent && own().any(|task| task.status.state == "running" && task.spec == crashed.spec)
    })
}

/// Returns the release's services, without the migrations that it neither runs nor waits for.
pub(super) fn services_to_deploy(candidate: &Candidate<'_>) -> Vec<StackService> {
    let mut services = candidate.stack.services.clone();
    let mut skipped = names_of_one_shot_services(&services);
    skipped.retain(|name| candidate.rollback_to.is_some() || candidate.left_alone.contains(name));
    services.retain(|service| !skipped.contains(&service.name));
    services
}

/// Returns whether the service `old` needs the update. If so, prints it, and forces new tasks where they are needed.
async fn plan_update(
    client: &Client,
    old: &DeployedService,
    Change { spec, registry_auth, .. }: &mut Change,
    network_names: &BTreeMap<String, String>,
    report: &mut Report,
) -> CommandResult<bool> {
    let mut lines = diff_specs(&old.editable_spec(), spec, network_names);
    if lines.is_empty() {
        lines.extend(find_newer_build(client, old, spec).await?.map(|id| DiffLine::Added(format!("ImageID: {id}"))));
    }
    if lines.is_empty() && run_once::has_last_run_failed(client, old).await? {
        report.announce(Action::Rerun, "service", &spec.name, lines);
        run_once::force_new_run(spec, old);
    } else if !lines.is_empty() || deploy::needs_forced_update(old, registry_auth.is_some()) {
        report.announce(Action::Update, "service", &spec.name, lines);
        crate::cmd::print_warnings(&replaced_volume_warnings(&old.spec, spec));
    } else {
        return Ok(false);
    }
    route_ports::force_update_for_new_port(&old.spec, spec);
    Ok(true)
}

/// Adds what the rollout must wait for, and what it needs to go back.
fn complete_plan(candidate: &Candidate<'_>, services: &[StackService], changes: Vec<Change>) -> Plan {
    let Candidate { deployed, history, to_remove, .. } = candidate;
    let previous = running_release(history).map(|release| release.number);
    let is_changed = |name: &String| changes.iter().any(|change| change.spec.name == *name);
    // After an unfinished release, a service that needs no change may still be on its way.
    let is_resumed = !history.is_empty() && previous.is_none();
    // One that runs its proven spec lacks tasks for another reason, such as a drained node, and must block no deploy.
    let mut proven = names_as_last_succeeded(history, &candidate.stack);
    proven.retain(|name| deployed.get(name).is_some_and(|old| summary::runs_one_version(old)));
    let names = services.iter().map(|service| service.name.clone());
    let (awaited, mut bystanders): (Vec<_>, Vec<_>) =
        names.partition(|name| is_changed(name) || (is_resumed && !proven.contains(name)));
    bystanders.retain(|name| deployed.get(name).is_some_and(|old| summary::runs_steadily(old)));
    let mut completions = dependencies::completions(services);
    completions.retain(|completion| awaited.contains(&completion.needed));
    let mut before = deployed.clone();
    before.retain(|name, _| is_changed(name) || to_remove.contains(name));
    Plan {
        stack: candidate.name.to_owned(),
        number: history.last().map_or(1, |newest| newest.number + 1),
        previous,
        can_roll_back: has_state_to_return_to(candidate),
        // A rollback is urgent, and must not wait for a long watch.
        watches_requests: candidate.rollback_to.is_none(),
        progress_timeout: candidate.flags.timeout.progress_timeout,
        networks: candidate.stack.networks.clone(),
        changes,
        removals: to_remove.clone(),
        before,
        completions,
        variable_reverts: candidate.variable_reverts.clone(),
        awaited,
        bystanders,
        routed: dependencies::names_of_routed(services),
    }
}

/// Whether the stack had services that are worth restoring. Those of a failed first release are not.
fn has_state_to_return_to(Candidate { deployed, history, .. }: &Candidate<'_>) -> bool {
    let has_succeeded = history.iter().any(|release| release.status == SUCCEEDED);
    let is_fork = deployed.values().any(|service| service.spec.labels.contains_key(skep_settings::FORK_ORDER));
    // Before its first release, a fork has only the stopped services of its source.
    !deployed.is_empty()
        && (has_succeeded || !is_fork)
        && (has_succeeded || history.last().is_none_or(|release| release.status != FAILED))
}

/// Lists the differences between two service specs. The values of environment variables are hidden, because every
/// deploy prints this, also into the log of a CI job.
fn diff_specs(
    old: &Lossless<ServiceSpec>,
    new: &Lossless<ServiceSpec>,
    network_names: &BTreeMap<String, String>,
) -> Vec<DiffLine> {
    let comparable = |spec| {
        let mut spec = comparison::normalize_spec(&comparison::replace_network_names_with_ids(spec, network_names));
        format_durations(&mut spec);
        spec
    };
    let mut lines = json_diff::diff_fields(&comparable(old), &comparable(new));
    super::readable_specs::shorten_entries(&mut lines);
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
    let is_named = |mount: &&Mount| mount.kind == "volume" && !mount.source.is_empty();
    let warn = |earlier: &Mount| {
        let mut named = new.task_template.mounts().iter().filter(is_named);
        let next = named.find(|next| next.target == earlier.target && !has_same_data(earlier, next))?;
        let [before, other] = [earlier, next].map(|mount| volume_of_replica(&mount.source, 1));
        let name = &new.name;
        let path = &next.target;
        (before != other).then(|| {
            format!(
                "WARNING: service {name} gets volume {other} at {path}. Its data is not moved, and stays in {before}"
            )
        })
    };
    old.task_template.mounts().iter().filter(is_named).filter_map(warn).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode, decode_test_json};
    use serde_json::json;

    #[test]
    fn only_a_recent_crash_of_the_running_spec_is_a_crash_loop() {
        let now = Utc::now();
        let task = |state: &str, age_secs, force_update| {
            let mut task = Task { service_id: "web".into(), ..Task::default() };
            task.status.state = state.into();
            task.status.timestamp = (now - TimeDelta::seconds(age_secs)).to_rfc3339();
            task.spec.force_update = force_update;
            task
        };
        let follows = |earlier| is_crash_looping("web", &[earlier, task("running", 0, 0)], now);
        assert!(follows(task("failed", 6, 0)));
        assert!(!follows(task("failed", 600, 0)));
        assert!(!follows(task("failed", 6, 1)));
        assert!(!follows(task("shutdown", 6, 0)));
    }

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
