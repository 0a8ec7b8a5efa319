//! `swarm import`: imports the networks, configs, secrets, services and node labels of a running Docker swarm.

use super::plan::{ImportPlan, ImportStep};
use super::swarm_plan::{AddedNodeLabels, SwarmInventory, plan_swarm_import};
use super::{confirm_plan, connect_to_docker, ensure_no_failed_steps, print_step_outcome, secret_reader};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::pull_push::encoded_registry_credentials;
use crate::cmd::service::api_requests::post_service_spec;
use crate::flags::swarm::ImportFlags;
use crate::response::decode;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use skep_api_types::Lossless;
use skep_api_types::node::Node;
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::secret::SecretOrConfigSpec;
use skep_api_types::service::ServiceSpec;
use skep_api_types::system::SwarmInfo;
use std::collections::BTreeMap;

pub(crate) async fn import_docker_swarm(client: &Client, flags: &ImportFlags) -> CommandResult {
    let docker = connect_to_docker(&flags.socket).await?;
    let node =
        require_daemons_manage_different_swarms(&docker, &client.fetch_system_info().await?.swarm, &flags.socket)
            .await?;
    let there = fetch_inventory(&docker).await?;
    let plan = plan_swarm_import(&there, &fetch_inventory(client).await?);
    if !confirm_plan(&plan, flags.yes, flags.dry_run)? {
        return Ok(());
    }
    let contents = read_secrets_to_import(&docker, &node, &flags.reader_image, &there, &plan).await?;
    let mut failed = 0;
    for step in &plan.steps {
        let made = execute_step(client, step, &contents, flags.with_registry_auth).await;
        failed += usize::from(!print_step_outcome(step.kind, &step.name, made));
    }
    ensure_no_failed_steps(failed)?;
    println!("The services are starting: 'skep service ls' shows how far they are.");
    Ok(())
}

/// Checks that the Docker daemon and the skep daemon are both swarm managers, and not of the same swarm. Returns the
/// Docker daemon's node ID.
async fn require_daemons_manage_different_swarms(
    docker: &Client,
    own: &SwarmInfo,
    socket: &str,
) -> CommandResult<String> {
    if !own.control_available {
        return Err(anyhow!("this daemon is not a swarm manager: run 'skep swarm init' first").into());
    }
    let swarm = docker.fetch_system_info().await?.swarm;
    if !swarm.control_available {
        return Err(anyhow!("the daemon at {socket} manages no swarm: name the socket of a manager").into());
    }
    if swarm.cluster.as_ref().map(|cluster| &cluster.id) == own.cluster.as_ref().map(|cluster| &cluster.id) {
        return Err(anyhow!("the daemon at {socket} is in the same swarm: name Docker's socket").into());
    }
    Ok(swarm.node_id)
}

async fn fetch_inventory(client: &Client) -> CommandResult<SwarmInventory> {
    Ok(SwarmInventory {
        networks: client.get_decoded("/networks").await?,
        configs: client.get_decoded("/configs").await?,
        secrets: client.get_decoded("/secrets").await?,
        services: client.get_decoded("/services").await?,
        nodes: client.get_decoded("/nodes").await?,
    })
}

/// Reads from Docker's swarm the content of each secret that the import will create.
async fn read_secrets_to_import(
    docker: &Client,
    node: &str,
    image: &str,
    there: &SwarmInventory,
    plan: &ImportPlan,
) -> CommandResult<BTreeMap<String, Vec<u8>>> {
    let is_wanted = |name: &str| plan.steps.iter().any(|step| step.kind == "secret" && step.name == name);
    let wanted: Vec<(String, String)> = there
        .secrets
        .iter()
        .map(|secret| (secret.id.clone(), secret.spec.name.clone()))
        .filter(|(_, name)| is_wanted(name))
        .collect();
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    secret_reader::read_secrets(docker, node, image, &wanted).await
}

async fn execute_step(
    client: &Client,
    step: &ImportStep,
    contents: &BTreeMap<String, Vec<u8>>,
    with_auth: bool,
) -> CommandResult {
    let body = &step.body;
    match step.kind {
        "network" => client.post("/networks/create", body).await.map(drop),
        "config" => client.post("/configs/create", body).await.map(drop),
        "secret" => {
            let content = contents.get(&step.name).ok_or_else(|| anyhow!("its content was not read"))?;
            let mut spec: Lossless<SecretOrConfigSpec> = decode(body)?;
            spec.data = Some(BASE64.encode(content));
            client.post("/secrets/create", spec).await.map(drop)
        }
        "service" => {
            let mut spec = decode(body)?;
            resolve_secret_and_config_ids(client, &mut spec).await?;
            let auth = if with_auth { encoded_registry_credentials(spec.task_template.image()) } else { None };
            let headers: Vec<(&str, String)> = auth.into_iter().map(|auth| ("X-Registry-Auth", auth)).collect();
            post_service_spec(client, "/services/create", &headers, spec).await?;
            Ok(())
        }
        _ => apply_node_labels(client, &decode(body)?).await,
    }
}

/// Sets the IDs in a spec's secret and config references, by looking up their names in this swarm.
async fn resolve_secret_and_config_ids(client: &Client, spec: &mut Lossless<ServiceSpec>) -> CommandResult {
    let Some(mut container) = spec.task_template.container_spec.clone() else { return Ok(()) };
    for secret in &mut container.secrets {
        secret.secret_id = fetch_id(client, "secrets", &secret.secret_name).await?;
    }
    for config in &mut container.configs {
        config.config_id = fetch_id(client, "configs", &config.config_name).await?;
    }
    spec.edit_entries(|spec| *spec.container_mut() = container);
    Ok(())
}

async fn fetch_id(client: &Client, kind: &str, name: &str) -> CommandResult<String> {
    Ok(client.get_decoded::<ObjectId>(&format!("/{kind}/{}", encode_path_segment(name))).await?.id)
}

async fn apply_node_labels(client: &Client, added: &AddedNodeLabels) -> CommandResult {
    retry_on_conflict(|| async {
        let path = format!("/nodes/{}", encode_path_segment(&added.node_id));
        let node = client.get_lossless::<Node>(&path).await?;
        let mut spec = node.editable_spec();
        spec.labels.extend(added.labels.clone());
        let version = build_query_string(&[("version", &node.meta.version.index.to_string())]);
        client.post(&format!("{path}/update{version}"), spec).await.map(drop)
    })
    .await
}
