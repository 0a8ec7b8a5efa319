//! The requests that several steps and commands share.

use crate::{Error, Request, Result, Session};
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use skep_api_types::Lossless;
use skep_api_types::network::{Network, NetworkCreateRequest};
use skep_api_types::paths::{build_query_string, encode_path_segment, stack_path};
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service, ServiceResponse, ServiceSpec};
use skep_api_types::variable::{VariableChanges, VariableRevert, Variables};
use skep_settings::STACK_LABEL;
use std::collections::BTreeMap;
use std::time::Duration;

/// The daemon's error for an update with a stale version.
pub const OUT_OF_SEQUENCE: &str = "update out of sequence";
const UPDATE_ATTEMPTS_MAX: u32 = 100;
/// Lets the connected manager replicate the conflicting write.
const CONFLICT_DELAY: Duration = Duration::from_millis(50);

/// What is sent to update a service.
#[derive(Default)]
pub struct Update<'a> {
    pub spec: Lossless<ServiceSpec>,
    pub registry_auth: Option<&'a str>,
    /// A query parameter besides the version.
    pub parameter: Option<(&'a str, &'a str)>,
}

pub(crate) fn service_path(name: &str) -> String {
    format!("/services/{}", encode_path_segment(name))
}

/// Lists the `services`, `networks`, `secrets` or `configs` of a stack.
pub(crate) async fn list_of_stack<T: DeserializeOwned>(
    session: &dyn Session,
    kind: &str,
    stack: &str,
) -> Result<Vec<T>> {
    let filters = json!({"label": [format!("{STACK_LABEL}={stack}")]}).to_string();
    session.get(&format!("/{kind}{}", build_query_string(&[("filters", &filters)]))).await
}

/// Finds the service of `stack` that has exactly this name.
pub(crate) async fn find_service(session: &dyn Session, stack: &str, name: &str) -> Result<Option<Lossless<Service>>> {
    let found: Option<Lossless<Service>> = session.find(&service_path(name)).await?;
    let is_in_stack = |spec: &ServiceSpec| spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack);
    Ok(found.filter(|service| service.spec.name == name && is_in_stack(&service.spec)))
}

/// Returns the IDs of the swarm's networks by name.
pub async fn fetch_network_ids(session: &dyn Session) -> Result<BTreeMap<String, String>> {
    let mut networks: Vec<Network> = session.get("/networks").await?;
    networks.retain(|network| network.scope == "swarm");
    // Services refer to these by an ID of the swarm, and the list has the node's.
    for name in ["host", "bridge"] {
        match session.get(&format!("/networks/{name}?scope=swarm")).await {
            Err(error) if error.is_refusal() => {}
            found => networks.push(found?),
        }
    }
    Ok(networks.into_iter().map(|network| (network.name, network.id)).collect())
}

/// Creates those of the `wanted` networks that `stack` does not have.
pub async fn create_networks(
    session: &dyn Session,
    stack: &str,
    wanted: &[(String, Lossless<NetworkCreateRequest>)],
) -> Result {
    let present: Vec<Network> = list_of_stack(session, "networks", stack).await?;
    for (name, body) in wanted {
        if present.iter().any(|network| network.name == *name) {
            continue;
        }
        session.announce(format!("Creating network {name}"));
        let mut body = body.clone();
        body.name.clone_from(name);
        let created = session.post("/networks/create", body).await;
        created.map_err(|error| error.context(format!("failed to create network {name}")))?;
    }
    Ok(())
}

/// Sets the IDs in a spec's references to secrets and configs. Those that are `to_come` may be missing, and get none.
pub async fn resolve_file_ids(session: &dyn Session, spec: &mut Lossless<ServiceSpec>, to_come: &[&str]) -> Result {
    let Some(mut container) = spec.task_template.container_spec.clone() else { return Ok(()) };
    for secret in &mut container.secrets {
        secret.secret_id = fetch_file_id(session, "secret", &secret.secret_name, to_come).await?;
    }
    for config in &mut container.configs {
        config.config_id = fetch_file_id(session, "config", &config.config_name, to_come).await?;
    }
    spec.edit_entries(|spec| *spec.container_mut() = container);
    Ok(())
}

async fn fetch_file_id(session: &dyn Session, kind: &str, name: &str, to_come: &[&str]) -> Result<String> {
    match session.find::<SecretOrConfig>(&format!("/{kind}s/{}", encode_path_segment(name))).await {
        Ok(Some(found)) if found.spec.name == name => Ok(found.id),
        Ok(_) | Err(Error { status: Some(_), .. }) if to_come.contains(&name) => Ok(String::new()),
        Ok(_) => Err(Error::new(format!("{kind} not found: {name}"))),
        Err(error) => Err(error),
    }
}

/// Updates the service `id`, overriding any concurrent change, or creates a service if there is no ID.
pub async fn deploy_service(session: &dyn Session, id: Option<&str>, wanted: Update<'_>) -> Result {
    let name = &wanted.spec.name;
    let Some(id) = id else {
        session.announce(format!("Creating service {name}"));
        let created = post_spec(session, "/services/create", &wanted).await;
        return created.map_err(|error| error.context(format!("failed to create service {name}")));
    };
    session.announce(format!("Updating service {name} (id: {id})"));
    let updated = update_service(session, id, |present| {
        let mut spec = wanted.spec.clone();
        let task = &mut spec.task_template;
        task.force_update = task.force_update.max(present.spec.task_template.force_update);
        Ok(Some(Update { spec, ..wanted }))
    });
    updated.await.map_err(|error| error.context(format!("failed to update service {name}")))
}

/// Sends the update that `decide` makes of the present service, if any, and decides again after a version conflict.
pub async fn update_service<'a>(
    session: &dyn Session,
    id: &str,
    mut decide: impl FnMut(&Lossless<Service>) -> Result<Option<Update<'a>>>,
) -> Result {
    let mut attempts = 1;
    loop {
        let present: Lossless<Service> = session.get(&service_path(id)).await?;
        let Some(update) = decide(&present)? else { return Ok(()) };
        let version = present.meta.version.index.to_string();
        let query = build_query_string(&[("version", &version), update.parameter.unwrap_or_default()]);
        match post_spec(session, &format!("{}/update{query}", service_path(id)), &update).await {
            Err(error) if error.report.contains(OUT_OF_SEQUENCE) && attempts < UPDATE_ATTEMPTS_MAX => attempts += 1,
            result => return result,
        }
        tokio::time::sleep(CONFLICT_DELAY).await;
    }
}

async fn post_spec(session: &dyn Session, path: &str, update: &Update<'_>) -> Result {
    let request =
        Request { method: Method::POST, path, registry_auth: update.registry_auth, body: update.spec.to_json() };
    let body = session.request(request).await?;
    // The service is stored by now, so an unreadable body only costs its warnings.
    session.notify_all(serde_json::from_slice::<ServiceResponse>(&body).unwrap_or_default().warnings);
    Ok(())
}

/// Gives stored variables their earlier versions back, unless they have been changed again.
pub async fn revert_variables(
    session: &dyn Session,
    stack: &str,
    reverts: &BTreeMap<String, VariableRevert>,
) -> Result {
    let changes = VariableChanges { revert: reverts.clone(), ..VariableChanges::default() };
    let reverted = session.post_decoded::<Variables>(&format!("{}/variables", stack_path(stack)), changes).await;
    let now = reverted.map_err(|error| error.context("the change of the variables is not undone"))?;
    for (name, revert) in reverts {
        if revert.from != revert.to && now.get(name).map_or(0, |variable| variable.version) == revert.to {
            session.notify(format!("The change of {name} is undone"));
        }
    }
    Ok(())
}
