//! Gives services and networks names that a swarm accepts, and makes services answer to those that Compose gives them.

use crate::convert::{Stack, StackNamespace, StackService};
use crate::error::Error;
use crate::project::Project;
use crate::refusals::Refusals;
use crate::yaml_tree::Node;
use skep_settings::stack_names::to_swarm_name;
use std::collections::BTreeMap;

pub(super) fn add_aliases(
    project: &Project,
    namespace: &StackNamespace<'_>,
    services: &mut [StackService],
    refusals: &mut Refusals,
) {
    for service in services.iter_mut() {
        let Some(node) = project.find_definition("services", &service.key) else { continue };
        let networks = networks_with_names(service);
        let name = node.get("container_name").and_then(Node::as_text).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| format!("{}-{}-1", namespace.0, service.key));
        add_alias(service, &networks, &name);
        // The swarm resolves a host name only if it has no dots, and only while its task is healthy.
        let hostname = node.get_string_or_empty("hostname");
        if !hostname.is_empty() && !hostname.contains("{{") && is_only_user_of_name(project, &service.key, &hostname) {
            add_alias(service, &networks, &hostname);
        }
    }
    for (key, node) in project.section_entries("services") {
        let networks = services.iter().find(|service| service.key == *key).map(networks_with_names).unwrap_or_default();
        for link in node.items_at("links") {
            add_link(services, &networks, link, refusals);
        }
        for link in node.items_at("external_links") {
            let (name, alias) = split_link(link);
            if name != alias {
                let advice = format!("use the name {name}, or give that service the alias {alias} on a shared network");
                refusals.add(&link.at, "a stack cannot give a name to something outside it", advice);
            }
        }
    }
}

/// A worker may have the host name of its server, and must not get a share of its connections.
fn is_only_user_of_name(project: &Project, key: &str, name: &str) -> bool {
    project.section_entries("services").filter(|(other, _)| *other != key).all(|(other, node)| {
        other != name && ["hostname", "container_name"].iter().all(|key| node.get_string_or_empty(key) != name)
    })
}

/// The node's own networks have no aliases.
fn networks_with_names(service: &StackService) -> Vec<String> {
    let named = service.spec.task_template.networks.iter().filter(|network| !network.aliases.is_empty());
    named.map(|network| network.target.clone()).collect()
}

fn add_alias(service: &mut StackService, networks: &[String], alias: &str) {
    for network in &mut service.spec.task_template.networks {
        if networks.contains(&network.target) && !network.aliases.iter().any(|known| known == alias) {
            network.aliases.push(alias.to_owned());
        }
    }
}

/// Returns the service and the alias of `SERVICE[:ALIAS]`.
pub(super) fn split_link(link: &Node) -> (String, String) {
    let text = link.as_text().unwrap_or_default();
    let (service, alias) = text.split_once(':').unwrap_or((&text, &text));
    (service.to_owned(), alias.to_owned())
}

/// `networks` are those of the service that has the link.
fn add_link(services: &mut [StackService], networks: &[String], link: &Node, refusals: &mut Refusals) {
    let (key, alias) = split_link(link);
    for service in services.iter_mut().filter(|_| key != alias) {
        let mut shared =
            service.spec.task_template.networks.iter().filter(|network| networks.contains(&network.target));
        if service.key == key {
            add_alias(service, networks, &alias);
        } else if shared.any(|network| network.aliases.contains(&alias)) {
            let reason = format!("a link's name holds for the whole network, where {alias} is service {}", service.key);
            refusals.add(&link.at, reason, format!("use the name {key}, or another alias"));
        }
    }
}

pub(super) fn make_names_valid(project: &Project, stack: &mut Stack, refusals: &mut Refusals) {
    let mut originals = BTreeMap::new();
    let mut rename = |section: &'static str, name: &mut String| {
        let valid = to_swarm_name(name);
        let first: &String = originals.entry((section, valid.clone())).or_insert_with(|| name.clone());
        if first != name {
            let at = project.position_of(section, &valid).unwrap_or_else(|| &project.root_yaml_node().at);
            let message = format!("the {section} {first} and {name} would both be called {valid}: rename one of them");
            refusals.add_error(Error::at_position(at, message));
        }
        *name = valid;
    };
    for name in stack.networks.iter_mut().map(|(name, _)| name).chain(&mut stack.external_networks) {
        rename("networks", name);
    }
    for service in &mut stack.services {
        rename("services", &mut service.name);
        service.spec.name.clone_from(&service.name);
        for network in &mut service.spec.task_template.networks {
            network.target = to_swarm_name(&network.target);
        }
    }
}
