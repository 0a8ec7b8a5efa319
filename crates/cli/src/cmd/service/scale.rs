//! `service scale`, `stop`, `start` and `restart`: change the number of tasks or replace them.

use super::api_requests::{fetch_spec, post_service_spec};
use super::job_runs::require_present_files;
use super::update::{increment_force_update, set_replicas};
use super::wait_for_tasks::wait_until_converged;
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::run_for_each_name;
use crate::flags::service::{ScaleFlags, ServiceNamesFlags};
use crate::flags::service_settings::WaitForTasksFlags;
use crate::{Client, CommandResult};
use anyhow::{Result, anyhow, bail};
use serde_json::json;
use skep_api_types::service::{Service, ServiceSpec};
use skep_api_types::task::Task;
use skep_model::service::UNFINISHED_RESTORE_LABEL;
use skep_rollout::specs::stopping::{is_autoscaled, scale_spec_to_saved_replicas, scale_spec_to_zero};
use std::cell::RefCell;

pub(crate) async fn scale(client: &Client, flags: &ScaleFlags) -> CommandResult {
    if let Some(target) = flags.targets.iter().find(|target| !target.contains('=')) {
        return Err(anyhow!("invalid scale specifier '{target}'. See 'skep service scale --help'.").into());
    }
    let convergence = WaitForTasksFlags { detach: flags.detach, quiet: false, timeout: flags.timeout };
    update_services(client, &flags.targets, &convergence, |target, spec| {
        let (name, replicas) = target.split_once('=').unwrap_or((target, ""));
        let count: u64 = replicas
            .parse()
            .map_err(|_| anyhow!("{name}: invalid replicas value {replicas}: it must be a whole number"))?;
        if is_autoscaled(spec) {
            bail!(
                "{name}: it is autoscaled: change its range with 'skep service update --autoscale-min N --autoscale-max \
                 N {name}', or stop it with 'skep service stop {name}'"
            );
        }
        set_replicas(spec, count)
            .ok_or_else(|| anyhow!("{name}: scale can only be used with replicated or replicated-job mode"))?;
        Ok(format!("{name} scaled to {count}"))
    })
    .await
}

pub(crate) async fn restart_services(client: &Client, flags: &ServiceNamesFlags) -> CommandResult {
    update_named_services(client, flags, AfterFailure::End, |name, spec| {
        increment_force_update(spec);
        Ok(name.to_owned())
    })
    .await
}

pub(crate) async fn stop_services(client: &Client, flags: &ServiceNamesFlags) -> CommandResult {
    update_named_services(client, flags, AfterFailure::Continue, |name, spec| {
        // The restore has stopped it, and will start it again.
        if spec.labels.get(UNFINISHED_RESTORE_LABEL).is_some_and(|backup| !backup.is_empty()) {
            bail!("{name}: a restore has stopped it, and may start it: try again after 'skep service wait {name}'");
        }
        scale_spec_to_zero(name, spec)?;
        Ok(name.to_owned())
    })
    .await?;
    if !flags.convergence.detach {
        warn_of_unconfirmed_stops(client, &flags.services).await?;
    }
    Ok(())
}

/// The wait leaves out the nodes that are down, whose machines may still run their tasks.
async fn warn_of_unconfirmed_stops(client: &Client, services: &[String]) -> CommandResult {
    for name in services.iter().flat_map(|step| step.split(',')) {
        let service: Service = client.get_decoded(&format!("/services/{}", encode_path_segment(name))).await?;
        let filters = json!({"service": [service.id]}).to_string();
        let tasks: Vec<Task> =
            client.get_decoded(&format!("/tasks{}", build_query_string(&[("filters", &filters)]))).await?;
        if tasks.iter().any(|task| task.status.state == "running") {
            eprintln!(
                "WARNING: a task of {0} may still run on a node that is down, until that node is back: see skep service ps {0}",
                service.spec.name
            );
        }
    }
    Ok(())
}

pub(crate) async fn start_services(client: &Client, flags: &ServiceNamesFlags) -> CommandResult {
    update_named_services(client, flags, AfterFailure::Continue, |name, spec| {
        scale_spec_to_saved_replicas(name, spec)?;
        Ok(name.to_owned())
    })
    .await
}

/// What follows a step of `--in-order` that has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterFailure {
    /// The later services still run, and may not come back without the one that has failed.
    End,
    Continue,
}

async fn update_named_services(
    client: &Client,
    flags: &ServiceNamesFlags,
    after_failure: AfterFailure,
    edit: impl Fn(&str, &mut ServiceSpec) -> Result<String>,
) -> CommandResult {
    if !flags.in_order {
        return update_services(client, &flags.services, &flags.convergence, edit).await;
    }
    let mut outcome = Ok(());
    for step in &flags.services {
        let names = Vec::from_iter(step.split(',').map(str::to_owned));
        outcome = outcome.and(update_services(client, &names, &flags.convergence, &edit).await);
        if outcome.is_err() && after_failure == AfterFailure::End {
            break;
        }
    }
    outcome
}

/// Edits the spec of each service in `given`, then waits for the changed services to converge. Continues after errors,
/// and fails at the end if any occurred.
///
/// `edit` is called with each entry of `given` (`NAME` or `NAME=VALUE`) and that service's spec. It changes the spec
/// and returns the line to print.
async fn update_services(
    client: &Client,
    given: &[String],
    convergence: &WaitForTasksFlags,
    edit: impl Fn(&str, &mut ServiceSpec) -> Result<String>,
) -> CommandResult {
    let changed = RefCell::new(Vec::new());
    let list = &changed;
    let edit = &edit;
    let all_changed = run_for_each_name(given, |text| async move {
        let (id, line) = retry_on_conflict(|| async move {
            let (id, version, mut spec) = fetch_spec(client, text.split('=').next().unwrap_or(text)).await?;
            let old_task = spec.task_template.clone();
            let line = edit(text, &mut spec)?;
            if spec.task_template != old_task {
                require_present_files(client, &spec).await?;
            }
            post_service_spec(
                client,
                &format!("/services/{id}/update{}", build_query_string(&[("version", &version)])),
                &[],
                spec,
            )
            .await?;
            Ok((id, line))
        })
        .await?;
        list.borrow_mut().push(id);
        Ok(Some(line))
    })
    .await;
    if convergence.detach {
        return all_changed;
    }
    let changed = changed.into_inner();
    let all_converged =
        run_for_each_name(
            &changed,
            |id| async move { wait_until_converged(client, id, convergence).await.map(|()| None) },
        )
        .await;
    all_changed.and(all_converged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CommandError, fake_daemon};

    #[tokio::test]
    async fn in_order_a_failure_ends_a_restart_but_not_a_start() {
        let (client, seen) = fake_daemon::start_fake_daemon(|_| (404, "", json!({"message": "not found"}).to_string()));
        let convergence = WaitForTasksFlags { detach: false, quiet: true, timeout: Default::default() };
        let flags = ServiceNamesFlags { convergence, in_order: true, services: vec!["db".into(), "worker,web".into()] };
        assert!(restart_services(&client, &flags).await.is_err());
        let has_reached_web = || seen.lock().unwrap().iter().any(|request| request.ends_with("/web"));
        assert!(!has_reached_web());
        assert!(start_services(&client, &flags).await.is_err() && has_reached_web());
    }

    #[tokio::test]
    async fn a_service_that_is_missing_keeps_no_other_from_being_scaled() {
        let (client, seen) = fake_daemon::start_fake_daemon(|request| match request {
            "GET /services/nosuch" => (404, "", json!({"message": "service nosuch not found"}).to_string()),
            get if get.starts_with("GET /services/") => {
                let id = get.trim_start_matches("GET /services/");
                let service =
                    json!({"ID": id, "Version": {"Index": 7}, "Spec": {"Mode": {"Replicated": {"Replicas": 1}}}});
                (200, "", service.to_string())
            }
            _ => (200, "", "{}".to_owned()),
        });
        let targets = ["a=5", "nosuch=1", "b=x", "c=3"].map(str::to_owned).to_vec();
        let result = scale(&client, &ScaleFlags { detach: true, timeout: Default::default(), targets }).await;
        assert!(matches!(result, Err(CommandError::Code(1))), "{result:?}");
        let seen = seen.lock().unwrap();
        let changed: Vec<&str> = seen.iter().filter_map(|request| request.strip_prefix("POST ")).collect();
        assert_eq!(changed, ["/services/a/update?version=7", "/services/c/update?version=7"]);
    }
}
