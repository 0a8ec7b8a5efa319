//! Services that run once, such as migrations: what `restart: "no"` means in a stack, and when such a service must run
//! again.

use super::list_objects::DeployedService;
use crate::client::{build_query_string, encode_filters};
use crate::{Client, CommandResult};
use skep_api_types::service::{Mode, RestartPolicy, Service, ServiceSpec, UpdateConfig};
use skep_api_types::task::Task;
use skep_compose::{DependsOnCondition, Reading, StackService};
use skep_rollout::wait::progress::{UP_TO_DATE, fetch_snapshot, is_job_without_restarts};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the keys of the services that another one awaits with `service_completed_successfully`.
pub(crate) fn awaited_service_keys(services: &[StackService]) -> BTreeSet<String> {
    let dependencies = services.iter().flat_map(|service| &service.depends_on);
    let awaited = dependencies.filter(|dependency| dependency.condition == DependsOnCondition::Completed);
    awaited.map(|dependency| dependency.service.clone()).collect()
}

/// Fits the specs of the file's `services` to those that are `deployed`, and returns warnings for the user.
///
/// `restart: "no"` becomes the restart condition `none` for a new service, an awaited one, and one that is read as
/// Compose does. Any other service keeps its policy: Docker ignores the key in a stack, so a deployed server may depend
/// on being restarted in spite of it.
pub(super) fn apply_restart_no(
    services: &mut [StackService],
    deployed: &BTreeMap<String, DeployedService>,
) -> Vec<String> {
    let awaited = awaited_service_keys(services);
    let mut warnings = Vec::new();
    for service in services {
        let old = deployed.get(&service.name);
        let is_awaited = awaited.contains(&service.key);
        // `skep deploy` creates an awaited service as a job, and a service cannot change its mode.
        if is_awaited && old.is_some_and(|old| old.spec.mode.replicated_job.is_some()) {
            convert_to_job(&mut service.spec);
        }
        if !service.has_restart_no {
            continue;
        }
        let follows_compose = Reading::of(&service.spec) == Reading::Compose;
        match old.filter(|old| !is_awaited && !never_restarts(old) && !follows_compose) {
            None => disable_restarts(&mut service.spec),
            Some(old) => {
                service.spec.task_template.restart_policy = old.spec.task_template.restart_policy.clone();
                warnings.push(format!(
                    "WARNING: service {} keeps its restart policy in spite of restart: \"no\", because it is already \
                     deployed. To run it once, set deploy.restart_policy.condition to none; otherwise remove the key",
                    service.name
                ));
            }
        }
    }
    warnings
}

/// Turns the spec of a replicated service into that of a job with one completion for each replica.
pub(crate) fn convert_to_job(spec: &mut ServiceSpec) {
    if let Some(replicated) = &spec.mode.replicated {
        spec.mode = Mode::replicated_job(replicated.replicas, replicated.replicas);
        // The daemon refuses these for a job.
        spec.update_config = None;
        spec.rollback_config = None;
    }
}

/// Makes the tasks of `spec` run once.
pub(super) fn disable_restarts(spec: &mut ServiceSpec) {
    spec.task_template.restart_policy = Some(RestartPolicy::never());
    // A rolling update counts even a successful exit as a failure, and would pause.
    if !spec.mode.is_job() && spec.update_config.is_none() {
        spec.update_config =
            Some(UpdateConfig { parallelism: 1, failure_action: "continue".into(), ..UpdateConfig::default() });
    }
}

fn never_restarts(service: &Service) -> bool {
    service.spec.task_template.restart_policy.as_ref().is_some_and(|policy| policy.condition == "none")
}

/// Whether `service` runs once and its last run failed, so that a deploy must run it again even if nothing changed.
pub(super) async fn has_last_run_failed(client: &Client, service: &Service) -> CommandResult<bool> {
    if service.schedule().is_some() || (service.job_status.is_none() && !never_restarts(service)) {
        return Ok(false);
    }
    let filters = encode_filters(&[format!("service={}", service.id), format!("{UP_TO_DATE}=true")])?;
    let tasks: Vec<Task> =
        client.get_decoded(&format!("/tasks{}", build_query_string(&[("filters", &filters)]))).await?;
    Ok(has_failed_slot(service, &tasks))
}

/// Whether the newest task of some slot, in the current run of a job, has ended without success.
fn has_failed_slot(service: &Service, tasks: &[Task]) -> bool {
    let is_per_node = service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some();
    let current_run = service.job_status.as_ref().map(|status| status.job_iteration.index);
    let run_of = |task: &Task| task.job_iteration.as_ref().map_or(0, |iteration| iteration.index);
    let mut tasks: Vec<&Task> = tasks.iter().filter(|task| current_run.is_none_or(|run| run_of(task) == run)).collect();
    tasks.sort_by_key(|task| &task.meta.created_at);
    let slot_of = |task: &Task| if is_per_node { task.node_id.clone() } else { task.slot.to_string() };
    let newest: BTreeMap<String, &Task> = tasks.into_iter().map(|task| (slot_of(task), task)).collect();
    newest.values().any(|task| match task.status.state.as_str() {
        "failed" | "rejected" | "orphaned" => true,
        "shutdown" => is_job_without_restarts(service),
        _ => false,
    })
}

/// Says which of the services `names` have ended, because a server may exit with 0 by mistake.
pub(super) async fn print_ended_services(client: &Client, names: &[String]) {
    for name in names {
        // The release is deployed, even if the daemon does not answer now.
        if fetch_snapshot(client, name).await.is_ok_and(|snapshot| snapshot.progress.over > 0) {
            println!("Service {name} has exited with 0 and is done. To keep it running, set restart: always");
        }
    }
}

/// Makes an update with `spec` replace the tasks of `old`, even if nothing else differs.
pub(super) fn force_new_run(spec: &mut ServiceSpec, old: &Service) {
    spec.task_template.force_update = old.spec.task_template.force_update + 1;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode, decode_test_json};
    use serde_json::{Value, json};
    use skep_compose::Dependency;

    /// Applies `restart: "no"` to the service `a`, and returns its spec and the number of warnings.
    fn applied(is_awaited: bool, old: Option<Value>) -> (Value, usize) {
        let service = |key: &str| StackService {
            key: key.into(),
            name: key.into(),
            spec: ServiceSpec { mode: Mode::replicated(None), ..ServiceSpec::default() }.into(),
            has_restart_no: key == "a",
            ..StackService::default()
        };
        let mut services = [service("a"), service("b")];
        let condition = if is_awaited { DependsOnCondition::Completed } else { DependsOnCondition::Started };
        services[1].depends_on.push(Dependency { service: "a".into(), condition, restart: false, required: true });
        let deployed = old.map(|spec| ("a".to_owned(), decode::<DeployedService>(&json!({"Spec": spec})).unwrap()));
        let warnings = apply_restart_no(&mut services, &deployed.into_iter().collect());
        (services[0].spec.to_json(), warnings.len())
    }

    #[test]
    fn restart_no_runs_new_and_awaited_services_once_and_leaves_the_others() {
        let old = |condition: &str| Some(json!({"TaskTemplate": {"RestartPolicy": {"Condition": condition}}}));
        for (is_awaited, old, condition, warnings) in [
            (false, None, "none", 0),
            (true, old("any"), "none", 0),
            (false, old("none"), "none", 0),
            (false, old("on-failure"), "on-failure", 1),
        ] {
            let (spec, count) = applied(is_awaited, old);
            assert_eq!((&spec["TaskTemplate"]["RestartPolicy"]["Condition"], count), (&json!(condition), warnings));
            assert_eq!(spec["UpdateConfig"]["FailureAction"] == "continue", condition == "none");
        }
    }

    #[test]
    fn an_awaited_service_that_is_deployed_as_a_job_stays_one() {
        let (spec, _) = applied(true, Some(json!({"Mode": {"ReplicatedJob": {}}})));
        assert!(spec["Mode"]["ReplicatedJob"].is_object() && spec["UpdateConfig"].is_null(), "{spec}");
    }

    #[test]
    fn only_the_newest_task_of_the_current_run_decides_whether_it_failed() {
        let spec = json!({"Mode": {"ReplicatedJob": {}}, "TaskTemplate": {"RestartPolicy": {"Condition": "none"}}});
        let job = decode_test_json(json!({"Spec": spec, "JobStatus": {"JobIteration": {"Index": 1}}}));
        let has_failed = |tasks: &[(u64, &str)]| {
            let task = |(at, (run, state)): (usize, &(u64, &str))| {
                let status = json!({"State": state});
                decode_test_json(json!({"CreatedAt": at.to_string(), "JobIteration": {"Index": run}, "Status": status}))
            };
            has_failed_slot(&job, &tasks.iter().enumerate().map(task).collect::<Vec<_>>())
        };
        assert!(has_failed(&[(0, "complete"), (1, "failed")]) && has_failed(&[(1, "shutdown")]));
        assert!(!has_failed(&[(1, "failed"), (1, "complete")]) && !has_failed(&[(0, "failed")]));
    }
}
