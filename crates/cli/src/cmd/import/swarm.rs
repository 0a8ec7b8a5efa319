//! `swarm import`: imports the networks, configs, secrets, services and node labels of a running Docker swarm.

use super::plan::{ImportPlan, ImportStep};
use super::swarm_plan::{SwarmInventory, plan_swarm_import};
use super::{array_items, confirm_plan, connect_to_docker, ensure_no_failed_steps, print_step_outcome, secret_reader};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::pull_push::encoded_registry_credentials;
use crate::cmd::service::api_requests::post_service_spec;
use crate::flags::swarm::ImportFlags;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;
use skep_api_types::node::Node;
use skep_api_types::object_metadata::ObjectId;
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
        configs: client.get("/configs").await?,
        secrets: client.get("/secrets").await?,
        services: client.get("/services").await?,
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
    let wanted: Vec<(String, String)> = array_items(&there.secrets)
        .map(|secret| (format_cell(&secret["ID"]), format_cell(&secret["Spec"]["Name"])))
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
    let mut body = step.body.clone();
    match step.kind {
        "network" => client.post("/networks/create", body).await.map(drop),
        "config" => client.post("/configs/create", body).await.map(drop),
        "secret" => {
            let content = contents.get(&step.name).ok_or_else(|| anyhow!("its content was not read"))?;
            body["Data"] = BASE64.encode(content).into();
            client.post("/secrets/create", body).await.map(drop)
        }
        "service" => {
            resolve_secret_and_config_ids(client, &mut body).await?;
            let image = format_cell(&body["TaskTemplate"]["ContainerSpec"]["Image"]);
            let auth = if with_auth { encoded_registry_credentials(&image) } else { None };
            let headers: Vec<(&str, String)> = auth.into_iter().map(|auth| ("X-Registry-Auth", auth)).collect();
            post_service_spec(client, "/services/create", &headers, body).await?;
            Ok(())
        }
        _ => apply_node_labels(client, &body).await,
    }
}

/// Sets the IDs in a spec's secret and config references, by looking up their names in this swarm.
async fn resolve_secret_and_config_ids(client: &Client, spec: &mut Value) -> CommandResult {
    for (kind, path, id, name) in
        [("Secrets", "secrets", "SecretID", "SecretName"), ("Configs", "configs", "ConfigID", "ConfigName")]
    {
        for reference in spec["TaskTemplate"]["ContainerSpec"][kind].as_array_mut().into_iter().flatten() {
            let found: ObjectId =
                client.get_decoded(&format!("/{path}/{}", encode_path_segment(&format_cell(&reference[name])))).await?;
            reference[id] = found.id.into();
        }
    }
    Ok(())
}

async fn apply_node_labels(client: &Client, body: &Value) -> CommandResult {
    retry_on_conflict(|| async {
        let path = format!("/nodes/{}", encode_path_segment(&format_cell(&body["ID"])));
        let node = client.get_decoded_with_raw_json::<Node>(&path).await?;
        let mut spec = node.spec_json().clone();
        for (key, value) in body["Labels"].as_object().into_iter().flatten() {
            spec["Labels"][key] = value.clone();
        }
        let version = build_query_string(&[("version", &node.meta.version.index.to_string())]);
        client.post(&format!("{path}/update{version}"), spec).await.map(drop)
    })
    .await
}
