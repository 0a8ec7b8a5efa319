//! `--link`: what a container learns of another one on the default bridge beside its name.

use crate::network::FindContainer;
use skep_model::container::{ContainerInfo, EndpointInfo};
use skep_model::network::PortKey;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The one network where a link sets variables.
const DEFAULT_BRIDGE: &str = "bridge";
/// Variables of the other container that every container has.
const OF_EVERYBODY: [&str; 3] = ["PATH", "HOME", "HOSTNAME"];

/// `name:alias`, or a name alone.
pub fn parts(link: &str) -> (&str, &str) {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    (name, alias.rsplit('/').next().unwrap_or(alias))
}

/// # Errors
/// A link to a container that does not exist.
pub(crate) fn check_links(find: FindContainer<'_>, legs: &BTreeMap<String, EndpointInfo>) -> Result<()> {
    legs.get(DEFAULT_BRIDGE).map_or(Ok(()), |leg| {
        leg.config.links.iter().map(|link| parts(link).0).try_for_each(|name| {
            let found = find(name).map(drop);
            found.map_err(|error| Error::invalid(format!("could not get container for {name}: {error}")))
        })
    })
}

/// `DB_NAME`, `DB_PORT_5432_TCP_ADDR` and their like, for who looks for a linked container by them.
pub(crate) fn link_variables(find: FindContainer<'_>, info: &ContainerInfo) -> Vec<String> {
    let links = info.endpoints.get(DEFAULT_BRIDGE).into_iter().flat_map(|leg| &leg.config.links);
    let of_link = |link: &String| {
        let (name, alias) = parts(link);
        let other = find(name).ok()?;
        let address = other.endpoints.get(DEFAULT_BRIDGE)?.ip_address?;
        Some(variables(&info.name, alias, &other, address))
    };
    links.filter_map(of_link).flatten().collect()
}

/// Pure: what a link to `other` tells `name`, which calls it `alias`.
fn variables(name: &str, alias: &str, other: &ContainerInfo, address: IpAddr) -> Vec<String> {
    let prefix = alias.to_uppercase().replace('-', "_");
    let mut out = vec![format!("{prefix}_NAME=/{name}/{alias}")];
    let url = |port: &PortKey| format!("{}://{address}:{}", port.protocol.as_str(), port.port);
    if let Some(first) = other.config.exposed_ports.iter().next() {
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
    let own = own.filter(|(key, _)| !OF_EVERYBODY.contains(key));
    out.extend(own.map(|(key, value)| format!("{prefix}_ENV_{key}={value}")));
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::ContainerConfig;

    #[test]
    fn a_link_tells_name_ports_and_variables() {
        let config = ContainerConfig {
            exposed_ports: ["5432/tcp".parse().unwrap()].into(),
            env: vec!["PATH=/bin".into(), "MODE=a=b".into()],
            ..ContainerConfig::default()
        };
        let other = ContainerInfo { config, ..ContainerInfo::default() };
        let found = variables("web", "my-db", &other, "172.17.0.2".parse().unwrap());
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
        assert_eq!((parts("db"), parts("db:x"), parts("/db:/web/x")), (("db", "db"), ("db", "x"), ("/db", "x")));
    }
}
