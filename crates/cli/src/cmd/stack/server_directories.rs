//! Asks nodes what they have in the directories that services mount.

use super::list_objects::DeployedService;
use super::started_tasks::{fetch_tasks, last_started_tasks};
use crate::client::{build_query_string, encode_path_segment};
use crate::{Client, CommandError, CommandResult};
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_model::bind_mounts::may_hold_data;
use skep_os::FileSurvey;
use skep_rollout::specs::data_protection::host_path_of;
use std::collections::BTreeSet;
use std::path::Path;

/// Whether the files are in the directory of `new` and not in that of `old`, on every node of `service`. A stopped
/// service has no node, so all are asked, and one of them must have the files.
pub(crate) async fn has_data_moved(
    client: &Client,
    service: &DeployedService,
    old: &Mount,
    new: &Mount,
) -> CommandResult<bool> {
    let Some((from, to)) = host_path_of(old).zip(host_path_of(new)) else { return Ok(false) };
    let mut nodes = fetch_used_nodes(client, service).await?;
    let is_stopped = nodes.is_empty();
    if is_stopped {
        nodes.extend(client.get_decoded::<Vec<Node>>("/nodes").await?.into_iter().map(|node| node.id));
    }
    let mut has_files = false;
    for node in &nodes {
        if measure_directory(client, node, from).await? != Some(0) {
            return Ok(false);
        }
        match measure_directory(client, node, to).await? {
            Some(1..) => has_files = true,
            _ if is_stopped => {}
            _ => return Ok(false),
        }
    }
    Ok(has_files)
}

/// Returns the ids of the nodes on which the replicas have last run.
pub(crate) async fn fetch_used_nodes(client: &Client, service: &DeployedService) -> CommandResult<BTreeSet<String>> {
    let tasks = last_started_tasks(fetch_tasks(client, &service.id).await?);
    Ok(tasks.into_values().map(|task| task.node_id).collect())
}

/// Returns roughly how many bytes a node has in its `directory`, or `None` if it does not say.
pub(crate) async fn measure_directory(client: &Client, node_id: &str, directory: &str) -> CommandResult<Option<u64>> {
    Ok(survey_directory(client, node_id, directory).await?.map(|survey| survey.bytes))
}

pub(crate) async fn survey_directory(
    client: &Client,
    node_id: &str,
    directory: &str,
) -> CommandResult<Option<FileSurvey>> {
    // Measuring involves no volume, but the route needs a name.
    let route = format!("/skep/nodes/{}/skep/volumes/none/import", encode_path_segment(node_id));
    match client.get(&(route + &build_query_string(&[("source", directory)]))).await {
        // A limited identity cannot have mounted a path of a node. A silent node must not stop a new app.
        Err(CommandError::Api(error)) => {
            if error.status != 403 {
                eprintln!("WARNING: cannot check whether a node has data in {directory}: {}", error.message);
            }
            Ok(None)
        }
        response => {
            let body = response?;
            let modified_s = body["Modified"].as_i64().unwrap_or_default();
            Ok(body["Bytes"].as_u64().map(|bytes| FileSurvey { bytes, modified_s, is_whole: body["IsWhole"] == true }))
        }
    }
}

/// Lists the directories of its node in which a service may keep data.
pub(crate) fn written_directories(spec: &ServiceSpec) -> BTreeSet<&str> {
    let written = spec.task_template.mounts().iter().filter(|mount| !mount.read_only);
    written.filter_map(host_path_of).filter(|path| may_hold_data(Path::new(path))).collect()
}
