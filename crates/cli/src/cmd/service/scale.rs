//! `service scale`, `stop`, `start` and `restart`: change the number of tasks or replace them.

use super::progress::converge;
use super::response::{fetch_spec, post_spec};
use super::update::{replace_tasks, set_replicas};
use crate::client::query;
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::for_each;
use crate::flags::service::{Scale, Services};
use crate::flags::service_settings::ConvergenceFlags;
use crate::{Client, Outcome};
use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};
use std::cell::RefCell;

/// The label that stores a stopped service's replica count, which `start` restores.
const STOPPED_REPLICAS: &str = "skep.stopped-replicas";

pub(crate) async fn scale(client: &Client, flags: &Scale) -> Outcome {
    if let Some(target) = flags.targets.iter().find(|target| !target.contains('=')) {
        return Err(anyhow!("invalid scale specifier '{target}'. See 'skep service scale --help'.").into());
    }
    let convergence = ConvergenceFlags { detach: flags.detach, quiet: false };
    update_services(client, &flags.targets, &convergence, |target, spec| {
        let (name, replicas) = target.split_once('=').unwrap_or((target, ""));
        let count: u64 = replicas
            .parse()
            .map_err(|_| anyhow!("{name}: invalid replicas value {replicas}: it must be a whole number"))?;
        set_replicas(spec, count)
            .ok_or_else(|| anyhow!("{name}: scale can only be used with replicated or replicated-job mode"))?;
        Ok(format!("{name} scaled to {count}"))
    })
    .await
}

pub(crate) async fn restart(client: &Client, flags: &Services) -> Outcome {
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        replace_tasks(spec);
        Ok(name.to_owned())
    })
    .await
}

pub(crate) async fn stop(client: &Client, flags: &Services) -> Outcome {
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        apply_stop(name, spec)?;
        Ok(name.to_owned())
    })
    .await
}

pub(crate) async fn start(client: &Client, flags: &Services) -> Outcome {
    update_services(client, &flags.services, &flags.convergence, |name, spec| {
        apply_start(name, spec)?;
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
    convergence: &ConvergenceFlags,
    edit: impl Fn(&str, &mut Value) -> Result<String>,
) -> Outcome {
    let changed = RefCell::new(Vec::new());
    let list = &changed;
    let edit = &edit;
    let all_changed = for_each(given, |text| async move {
        let (id, line) = retry_on_conflict(|| async move {
            let (id, version, mut spec) = fetch_spec(client, text.split('=').next().unwrap_or(text)).await?;
            let line = edit(text, &mut spec)?;
            post_spec(client, &format!("/services/{id}/update{}", query(&[("version", &version)])), &[], spec).await?;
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
        for_each(&changed, |id| async move { converge(client, id, convergence.quiet).await.map(|()| None) }).await;
    all_changed.and(all_converged)
}

fn replicas(name: &str, spec: &Value) -> Result<u64> {
    if spec["Mode"]["Replicated"].is_null() {
        bail!(
            "{name}: only replicated services can be stopped and started. A global service runs wherever its constraints let it: add one that no node meets, as in 'skep service update --constraint-add node.hostname==none {name}'. A job ends by itself"
        );
    }
    Ok(spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(1))
}

/// Scales a spec to zero and stores the previous replica count in a label. An already stopped service is left
/// unchanged.
fn apply_stop(name: &str, spec: &mut Value) -> Result<()> {
    let count = replicas(name, spec)?;
    if count > 0 {
        if !spec["Labels"].is_object() {
            spec["Labels"] = json!({});
        }
        spec["Labels"][STOPPED_REPLICAS] = count.to_string().into();
        spec["Mode"]["Replicated"]["Replicas"] = 0.into();
    }
    Ok(())
}

/// Restores the replica count stored by `stop`, unless the service has been scaled up since.
fn apply_start(name: &str, spec: &mut Value) -> Result<()> {
    let count = replicas(name, spec)?;
    let remembered = spec["Labels"].as_object_mut().and_then(|labels| labels.remove(STOPPED_REPLICAS));
    if count > 0 {
        return Ok(());
    }
    let remembered = remembered.as_ref().and_then(Value::as_str).and_then(|text| text.parse::<u64>().ok());
    let Some(count) = remembered else {
        bail!(
            "{name}: 'skep service stop' did not stop it, so how many replicas it had is not known: use 'skep service scale {name}=N'"
        );
    };
    spec["Mode"]["Replicated"]["Replicas"] = count.into();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Failure, fake_daemon};

    #[tokio::test]
    async fn a_service_that_is_missing_keeps_no_other_from_being_scaled() {
        let (client, seen) = fake_daemon::daemon(|request| match request {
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
        let result = scale(&client, &Scale { detach: true, targets }).await;
        assert!(matches!(result, Err(Failure::Code(1))), "{result:?}");
        let seen = seen.lock().unwrap();
        let changed: Vec<&str> = seen.iter().filter_map(|request| request.strip_prefix("POST ")).collect();
        assert_eq!(changed, ["/services/a/update?version=7", "/services/c/update?version=7"]);
    }

    #[test]
    fn a_stopped_service_starts_with_the_replicas_it_had() {
        let before = json!({"Labels": {"a": "b"}, "Mode": {"Replicated": {"Replicas": 3}}});
        let mut spec = before.clone();
        apply_stop("web", &mut spec).unwrap();
        let expect = json!({"Labels": {"a": "b", STOPPED_REPLICAS: "3"}, "Mode": {"Replicated": {"Replicas": 0}}});
        assert_eq!(spec, expect);
        apply_stop("web", &mut spec).unwrap();
        assert_eq!(spec, expect, "stopping twice forgets nothing");
        apply_start("web", &mut spec).unwrap();
        assert_eq!(spec, before);
        apply_start("web", &mut spec).unwrap();
        assert_eq!(spec, before, "what runs is left alone");
    }

    #[test]
    fn what_cannot_be_stopped_or_started_says_what_to_do() {
        let error = |result: Result<()>| result.unwrap_err().to_string();
        let mut global = json!({"Mode": {"Global": {}}});
        assert!(error(apply_stop("agent", &mut global)).contains("--constraint-add"));
        let mut empty = json!({"Labels": null, "Mode": {"Replicated": {"Replicas": 0}}});
        assert!(error(apply_start("web", &mut empty)).contains("skep service scale web=N"));
    }
}
