//! `service scale`, `stop`, `start` and `restart`: change the number of tasks or replace them.

use super::api_requests::{fetch_spec, is_autoscaled, post_service_spec};
use super::update::{increment_force_update, set_replicas};
use super::wait_for_tasks::wait_until_converged;
use crate::client::build_query_string;
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::run_for_each_name;
use crate::flags::service::{ScaleFlags, ServiceNamesFlags};
use crate::flags::service_settings::WaitForTasksFlags;
use crate::{Client, CommandResult};
use anyhow::{Result, anyhow, bail};
use skep_api_types::service::{Mode, ServiceSpec};
use skep_model::service::STOPPED_REPLICAS_LABEL;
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
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        increment_force_update(spec);
        Ok(name.to_owned())
    })
    .await
}

pub(crate) async fn stop_services(client: &Client, flags: &ServiceNamesFlags) -> CommandResult {
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        scale_spec_to_zero(name, spec)?;
        Ok(name.to_owned())
    })
    .await
}

pub(crate) async fn start_services(client: &Client, flags: &ServiceNamesFlags) -> CommandResult {
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        scale_spec_to_saved_replicas(name, spec)?;
        Ok(name.to_owned())
    })
    .await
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
            let line = edit(text, &mut spec)?;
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

fn replica_count(name: &str, spec: &ServiceSpec) -> Result<u64> {
    let Some(replicated) = &spec.mode.replicated else {
        bail!(
            "{name}: only replicated services can be stopped and started. A global service runs wherever its constraints let it: add one that no node meets, as in 'skep service update --constraint-add node.hostname==none {name}'. A job ends by itself"
        );
    };
    Ok(replicated.replicas.unwrap_or(1))
}

/// Scales a spec to zero and stores the previous replica count in a label. An already stopped service is left
/// unchanged.
pub(super) fn scale_spec_to_zero(name: &str, spec: &mut ServiceSpec) -> Result<()> {
    let count = replica_count(name, spec)?;
    // An idle autoscaled service needs the label too, or the next request would start it.
    if count > 0 || (is_autoscaled(spec) && !spec.labels.contains_key(STOPPED_REPLICAS_LABEL)) {
        spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), count.max(1).to_string());
        spec.mode = Mode::replicated(Some(0));
    }
    Ok(())
}

/// Restores the replica count stored by `stop`, unless the service has been scaled up since.
fn scale_spec_to_saved_replicas(name: &str, spec: &mut ServiceSpec) -> Result<()> {
    let count = replica_count(name, spec)?;
    let remembered = spec.labels.remove(STOPPED_REPLICAS_LABEL);
    if count > 0 {
        return Ok(());
    }
    let remembered = remembered.and_then(|text| text.parse::<u64>().ok());
    let Some(count) = remembered else {
        bail!(
            "{name}: 'skep service stop' did not stop it, so how many replicas it had is not known: use 'skep service scale {name}=N'"
        );
    };
    spec.mode = Mode::replicated(Some(count));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use crate::{CommandError, fake_daemon};
    use serde_json::json;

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

    #[test]
    fn a_stopped_service_starts_with_the_replicas_it_had() {
        let before: ServiceSpec =
            decode_test_json(json!({"Labels": {"a": "b"}, "Mode": {"Replicated": {"Replicas": 3}}}));
        let mut spec = before.clone();
        scale_spec_to_zero("web", &mut spec).unwrap();
        let expect = decode_test_json(
            json!({"Labels": {"a": "b", STOPPED_REPLICAS_LABEL: "3"}, "Mode": {"Replicated": {"Replicas": 0}}}),
        );
        assert_eq!(spec, expect);
        scale_spec_to_zero("web", &mut spec).unwrap();
        assert_eq!(spec, expect, "stopping twice forgets nothing");
        scale_spec_to_saved_replicas("web", &mut spec).unwrap();
        assert_eq!(spec, before);
        scale_spec_to_saved_replicas("web", &mut spec).unwrap();
        assert_eq!(spec, before, "what runs is left alone");
    }

    #[test]
    fn what_cannot_be_stopped_or_started_says_what_to_do() {
        let error = |result: Result<()>| result.unwrap_err().to_string();
        let mut global = decode_test_json(json!({"Mode": {"Global": {}}}));
        assert!(error(scale_spec_to_zero("agent", &mut global)).contains("--constraint-add"));
        let mut empty = decode_test_json(json!({"Labels": null, "Mode": {"Replicated": {"Replicas": 0}}}));
        assert!(error(scale_spec_to_saved_replicas("web", &mut empty)).contains("skep service scale web=N"));
    }
}
