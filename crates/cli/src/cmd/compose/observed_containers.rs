//! A project's observed state: its containers, as the daemon lists them.

use super::{labels, shared_namespaces};
use crate::client::build_query_string;
use crate::{Client, CommandError, CommandResult};
use serde_json::json;
use skep_api_types::container::{ContainerDetails, ContainerSummary};
use std::collections::{BTreeMap, BTreeSet};

/// A container of a project.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ProjectContainer {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) service: String,
    /// The container's number within its service, or 0 if the label is missing.
    pub(super) number: u64,
    pub(super) hash: String,
    pub(super) image_id: String,
    /// The container state, such as `created`, `running` or `exited`.
    pub(super) state: String,
    /// Whether the container was created by `compose run`.
    pub(super) one_off: bool,
    /// The services that this container depends on, according to its compose label.
    pub(super) needs: Vec<String>,
    /// The IDs of the connected networks, by network name.
    pub(super) networks: BTreeMap<String, String>,
    /// The name and target path of each mounted volume.
    pub(super) volumes: Vec<(String, String)>,
    /// IDs of the containers whose namespaces or volumes this one uses. Filled in by
    /// [`fetch_namespace_and_volume_owners`].
    pub(super) shares: BTreeSet<String>,
    pub(super) shares_missing_container: bool,
    /// The container's entry in the response of `GET /containers/json`.
    pub(super) row: ContainerSummary,
}

impl ProjectContainer {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused" | "restarting")
    }
}

/// Lists all containers of a project, including stopped ones, sorted by service and number.
pub(super) async fn list_project_containers(client: &Client, project: &str) -> CommandResult<Vec<ProjectContainer>> {
    let filters = json!({"label": [format!("{}={project}", labels::PROJECT)]}).to_string();
    let rows: Vec<ContainerSummary> = client
        .get_decoded(&format!("/containers/json{}", build_query_string(&[("all", "1"), ("filters", &filters)])))
        .await?;
    Ok(parse_container_list(&rows))
}

/// For each container in `seen` that belongs to one of `services`, records the other containers whose namespaces or
/// volumes it uses. Each container must be inspected, because the container list omits this information.
///
/// # Errors
/// The daemon returns an error other than "not found".
pub(super) async fn fetch_namespace_and_volume_owners(
    client: &Client,
    seen: &mut [ProjectContainer],
    services: &BTreeSet<String>,
) -> CommandResult {
    let known: BTreeSet<String> = seen.iter().map(|one| one.id.clone()).collect();
    for one in seen.iter_mut().filter(|one| services.contains(&one.service)) {
        let Some(whole) = inspect_container(client, &one.id).await? else { continue };
        for reference in shared_namespaces::containers_providing_namespaces_or_volumes(&whole.host_config) {
            if !known.contains(&reference) {
                // A container of another project, referenced by ID or name.
                one.shares_missing_container |= inspect_container(client, &reference).await?.is_none();
            }
            one.shares.insert(reference);
        }
    }
    Ok(())
}

async fn inspect_container(client: &Client, id: &str) -> CommandResult<Option<ContainerDetails>> {
    match client.inspect_container(id).await {
        Ok(found) => Ok(Some(found)),
        Err(CommandError::Api(error)) if error.status == 404 => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub(super) fn parse_container_list(rows: &[ContainerSummary]) -> Vec<ProjectContainer> {
    let mut all: Vec<ProjectContainer> = rows.iter().map(parse_container).collect();
    all.sort_by(|a, b| (&a.service, a.one_off, a.number, &a.name).cmp(&(&b.service, b.one_off, b.number, &b.name)));
    all
}

fn parse_container(row: &ContainerSummary) -> ProjectContainer {
    let label = |name: &str| row.labels.get(name).cloned().unwrap_or_default();
    let names = row.names.iter();
    // Names with a second slash are link aliases.
    let own = names.map(|name| name.trim_start_matches('/')).find(|name| !name.contains('/'));
    ProjectContainer {
        id: row.id.clone(),
        name: own.unwrap_or_default().to_owned(),
        service: label(labels::SERVICE),
        number: label(labels::NUMBER).parse().unwrap_or(0),
        hash: label(labels::HASH),
        image_id: row.image_id.clone(),
        state: row.state.clone(),
        one_off: label(labels::ONE_OFF).eq_ignore_ascii_case("true"),
        needs: labels::parse_depends_on(&label(labels::DEPENDS_ON)),
        networks: parse_networks(row),
        volumes: parse_volumes(row),
        shares: BTreeSet::new(),
        shares_missing_container: false,
        row: row.clone(),
    }
}

fn parse_networks(row: &ContainerSummary) -> BTreeMap<String, String> {
    let all = row.network_settings.networks.iter();
    all.map(|(name, endpoint)| (name.clone(), endpoint.network_id.clone())).collect()
}

fn parse_volumes(row: &ContainerSummary) -> Vec<(String, String)> {
    let mounts = row.mounts.iter().filter(|mount| mount.kind == "volume");
    mounts.map(|mount| (mount.name.clone(), shared_namespaces::normalize_path(&mount.destination))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn rows_of_either_tool_are_read() {
        let row = |name: &str, number: &str, one_off: &str| {
            json!({"Id": "1", "Names": ["/other/link", format!("/{name}")], "State": "running", "ImageID": "sha256:1",
                "Labels": {labels::SERVICE: "web", labels::NUMBER: number, labels::ONE_OFF: one_off,
                    labels::DEPENDS_ON: "db:service_started:false"}})
        };
        let seen = parse_container_list(&decode_test_json::<Vec<ContainerSummary>>(json!([
            row("p-web-run-1", "1", "True"),
            row("p_web_10", "10", "False"),
            row("p-web-2", "2", "")
        ])));
        let names: Vec<&str> = seen.iter().map(|one| one.name.as_str()).collect();
        assert_eq!(names, ["p-web-2", "p_web_10", "p-web-run-1"]);
        assert!(seen[2].one_off && seen[0].is_running() && seen[0].needs == ["db"]);
    }
}
