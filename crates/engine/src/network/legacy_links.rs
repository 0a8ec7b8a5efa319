//! Legacy `--link` support: validation, and the environment variables that describe a linked container.

use crate::network::FindContainerFn;
use skep_model::container::{ContainerInfo, EndpointInfo};
use skep_model::id::ContainerId;
use skep_model::network::PortAndProtocol;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The only network on which a link sets environment variables and entries of `/etc/hosts`.
const DEFAULT_BRIDGE: &str = "bridge";
/// Variables that every container has, which a link does not copy.
const STANDARD_VARIABLES: [&str; 3] = ["PATH", "HOME", "HOSTNAME"];

/// Splits a link of the form `name:alias` or `name` into name and alias.
pub fn split_name_and_alias(link: &str) -> (&str, &str) {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    (name, alias.rsplit('/').next().unwrap_or(alias))
}

pub(crate) fn has_legacy_links(endpoints: &BTreeMap<String, EndpointInfo>) -> bool {
    endpoints.get(DEFAULT_BRIDGE).is_some_and(|endpoint| !endpoint.config.links.is_empty())
}

/// Returns the names and the address of each container that `info` links to on the default bridge. On other networks,
/// DNS serves the links, and follows a container whose address changes.
///
/// # Errors
/// A linked container is not running, or shares no network with a container that starts for the first time.
pub(super) fn hosts_entries(find: FindContainerFn<'_>, info: &ContainerInfo) -> Result<Vec<(String, String)>> {
    let mut entries = Vec::new();
    for link in info.endpoints.get(DEFAULT_BRIDGE).into_iter().flat_map(|endpoint| &endpoint.config.links) {
        let (name, alias) = split_name_and_alias(link);
        // Docker removes a link together with the linked container.
        let Some(other) = find_link_target(find, info, name) else { continue };
        if !other.state.status.is_running() {
            return Err(Error::internal(format!(
                "Cannot link to a non running container: /{} AS /{}/{alias}. Start {0} first",
                other.name, info.name
            )));
        }
        if !info.state.started_at.is_set() && !info.endpoints.keys().any(|name| other.endpoints.contains_key(name)) {
            return Err(Error::internal(format!(
                "Cannot link to /{}, as it does not belong to the default network. Put both containers on one network",
                other.name
            )));
        }
        entries.extend(hosts_entry(alias, &other));
    }
    Ok(entries)
}

/// Returns the alias and the line of `/etc/hosts` for each link from `info` to `target`.
pub(crate) fn hosts_lines_of_links_to<'a>(
    find: FindContainerFn<'_>,
    info: &'a ContainerInfo,
    target: &ContainerInfo,
) -> Vec<(&'a str, String)> {
    let links = info.endpoints.get(DEFAULT_BRIDGE).into_iter().flat_map(|endpoint| &endpoint.config.links);
    let line_of = |link: &'a String| {
        let (name, alias) = split_name_and_alias(link);
        find_link_target(find, info, name).filter(|other| other.id == target.id)?;
        hosts_entry(alias, target).map(|(names, address)| (alias, format!("{address}\t{names}\n")))
    };
    links.filter_map(line_of).collect()
}

fn hosts_entry(alias: &str, target: &ContainerInfo) -> Option<(String, String)> {
    let mut names = vec![alias, &target.config.hostname];
    names.extend(Some(target.name.as_str()).filter(|name| *name != alias));
    Some((names.join(" "), target.endpoints.get(DEFAULT_BRIDGE)?.ip_address?.to_string()))
}

/// Returns the containers that `info` links to on the default bridge, and that were created before it.
pub(crate) fn older_link_targets(find: FindContainerFn<'_>, info: &ContainerInfo) -> Vec<ContainerId> {
    let links = info.endpoints.get(DEFAULT_BRIDGE).into_iter().flat_map(|endpoint| &endpoint.config.links);
    let targets = links.filter_map(|link| find_link_target(find, info, split_name_and_alias(link).0));
    targets.filter(|target| target.created < info.created).map(|target| target.id.clone()).collect()
}

/// Returns the container that `info` knows as `alias` on the default bridge.
pub(crate) fn find_by_link_alias(
    find: FindContainerFn<'_>,
    info: &ContainerInfo,
    alias: &str,
) -> Option<Arc<ContainerInfo>> {
    let mut links = info.endpoints.get(DEFAULT_BRIDGE)?.config.links.iter().map(|link| split_name_and_alias(link));
    find_link_target(find, info, links.find(|link| link.1 == alias)?.0)
}

/// A name such as `db` is also a prefix of ids. It cannot mean a container that is newer than the link.
fn find_link_target(find: FindContainerFn<'_>, info: &ContainerInfo, name: &str) -> Option<Arc<ContainerInfo>> {
    find(name).ok().filter(|other| other.name == name.trim_start_matches('/') || other.created <= info.created)
}

/// Returns a container with its links to `old_name` pointing to `new_name`, or `None` if it has no such link.
pub(crate) fn with_renamed_link_target(info: &ContainerInfo, old_name: &str, new_name: &str) -> Option<ContainerInfo> {
    let is_affected = |link: &str| split_name_and_alias(link).0.trim_start_matches('/') == old_name;
    info.endpoints.get(DEFAULT_BRIDGE)?.config.links.iter().find(|link| is_affected(link))?;
    let mut after = info.clone();
    for link in after.endpoints.get_mut(DEFAULT_BRIDGE)?.config.links.iter_mut().filter(|link| is_affected(link)) {
        *link = format!("{new_name}:{}", split_name_and_alias(link).1);
    }
    Some(after)
}

/// Checks the links on the default bridge.
///
/// # Errors
/// A linked container does not exist.
pub(crate) fn check_linked_containers_exist(
    find: FindContainerFn<'_>,
    endpoints: &BTreeMap<String, EndpointInfo>,
) -> Result<()> {
    endpoints.get(DEFAULT_BRIDGE).map_or(Ok(()), |endpoint| {
        endpoint.config.links.iter().map(|link| split_name_and_alias(link).0).try_for_each(|name| {
            let found = find(name).map(drop);
            found.map_err(|error| Error::invalid(format!("could not get container for {name}: {error}")))
        })
    })
}

/// Returns the environment variables for a container's links, such as `DB_NAME` and `DB_PORT_5432_TCP_ADDR`.
pub(crate) fn env_for_all_links(find: FindContainerFn<'_>, info: &ContainerInfo) -> Vec<String> {
    let links = info.endpoints.get(DEFAULT_BRIDGE).into_iter().flat_map(|endpoint| &endpoint.config.links);
    let of_link = |link: &String| {
        let (name, alias) = split_name_and_alias(link);
        let other = find_link_target(find, info, name)?;
        let address = other.endpoints.get(DEFAULT_BRIDGE)?.ip_address?;
        Some(env_for_link(&info.name, alias, &other, address))
    };
    links.filter_map(of_link).flatten().collect()
}

/// Returns the `--link` environment variables that describe the container `other`, whose IP address is `address`. They
/// are for the container `name`, which links to `other` under the name `alias`.
fn env_for_link(name: &str, alias: &str, other: &ContainerInfo, address: IpAddr) -> Vec<String> {
    let prefix = alias.to_uppercase().replace('-', "_");
    let mut out = vec![format!("{prefix}_NAME=/{name}/{alias}")];
    let url = |port: &PortAndProtocol| format!("{}://{address}:{}", port.protocol.as_str(), port.port);
    if let Some(first) =
        other.config.exposed_ports.iter().min_by_key(|port| (port.protocol.as_str() != "tcp", port.port))
    {
        out.push(format!("{prefix}_PORT={}", url(first)));
    }
    for port in &other.config.exposed_ports {
        let protocol = port.protocol.as_str();
        let key = format!("{prefix}_PORT_{}_{}", port.port, protocol.to_uppercase());
        out.extend([
            format!("{key}={}", url(port)),
            format!("{key}_ADDR={address}"),
            format!("{key}_PORT={}", port.port),
            format!("{key}_PROTO={protocol}"),
        ]);
    }
    let own = other.config.env.iter().filter_map(|entry| entry.split_once('='));
    let own = own.filter(|(key, _)| !STANDARD_VARIABLES.contains(key));
    out.extend(own.map(|(key, value)| format!("{prefix}_ENV_{key}={value}")));
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::ContainerConfig;

    #[test]
    fn a_link_provides_name_ports_and_variables() {
        let config = ContainerConfig {
            exposed_ports: ["5432/tcp".parse().unwrap()].into(),
            env: vec!["PATH=/bin".into(), "MODE=a=b".into()],
            ..ContainerConfig::default()
        };
        let other = ContainerInfo { config, ..ContainerInfo::default() };
        let found = env_for_link("web", "my-db", &other, "172.17.0.2".parse().unwrap());
        let expect = [
            "MY_DB_NAME=/web/my-db",
            "MY_DB_PORT=tcp://172.17.0.2:5432",
            "MY_DB_PORT_5432_TCP=tcp://172.17.0.2:5432",
            "MY_DB_PORT_5432_TCP_ADDR=172.17.0.2",
            "MY_DB_PORT_5432_TCP_PORT=5432",
            "MY_DB_PORT_5432_TCP_PROTO=tcp",
            "MY_DB_ENV_MODE=a=b",
        ];
        assert_eq!(found, expect);
        assert_eq!(
            (split_name_and_alias("db"), split_name_and_alias("db:x"), split_name_and_alias("/db:/web/x")),
            (("db", "db"), ("db", "x"), ("/db", "x"))
        );
    }
}
