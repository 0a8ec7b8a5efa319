//! Decides which swarm `node add` extends, and keeps that swarm's context up to date.

use crate::context::{
    ConnectionSettings, ContextStore, DEFAULT, DockerContext, SwarmServer, SwarmServers, create_client_for_context,
    validate_context_name,
};
use crate::{Client, CommandError};
use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_api_types::node::Node;

/// The name of a new context, with a number appended if it is taken.
const NEW_CONTEXT_NAME: &str = "swarm";

/// The swarm that the command line selects, which may not exist yet.
pub(super) struct SwarmContext {
    /// The stored context, or `None` if a new one needs a name.
    context: Option<DockerContext>,
    /// The servers that are known so far.
    pub(super) known: SwarmServers,
    /// A manager, unless the servers being added decide which swarm it is.
    pub(super) manager: Option<Client>,
    /// `false` if the manager is this host's daemon or has TLS flags, which a context for SSH servers would bypass.
    is_saved: bool,
}

impl SwarmContext {
    /// Finds the swarm of the context `name`, or else that of `client`. `hosts` are the servers being added.
    ///
    /// # Errors
    /// A context names a swarm that cannot be reached, so creating another in its place would be a mistake.
    pub(super) async fn select(
        client: &Client,
        connection: &ConnectionSettings,
        name: Option<&str>,
        hosts: &[String],
    ) -> Result<Self> {
        let store = ContextStore::open()?;
        let new = |context| Self { context, known: SwarmServers::default(), manager: None, is_saved: true };
        name.map(validate_context_name).transpose()?;
        let context = match name.unwrap_or_else(|| connection.current_context_name()) {
            stored if stored != DEFAULT && store.contains(stored) => Some(store.get(stored)?),
            unused if name.is_some() => return Ok(new(Some(new_context(unused)))),
            _ => None,
        };
        let client = context.as_ref().map_or_else(|| Ok(client.clone()), create_client_for_context)?;
        let listed = context.as_ref().and_then(SwarmServers::from_context);
        let is_for_swarm = listed.is_some() || name.is_some();
        let mut known = listed.unwrap_or_else(|| only_server(client.host()));
        // They may have been reinstalled since the context was saved.
        if known.servers.iter().all(|server| hosts.contains(&server.host)) {
            return Ok(Self { known, ..new(context) });
        }
        let is_local = client.endpoints().iter().all(crate::client::Endpoint::is_local);
        let remedy = "To create another swarm, add --name with a new name for its context.";
        match client.fetch_system_info().await.map_err(CommandError::into_anyhow) {
            Ok(info) if info.swarm.control_available && info.server_version.contains("skep") => {
                let current = known.servers.iter_mut().filter(|server| server.host == client.host());
                current.for_each(|server| server.node_id.clone_from(&info.swarm.node_id));
                let is_saved = context.is_some() || client.host().starts_with("ssh://");
                Ok(Self { context, known, manager: Some(client), is_saved })
            }
            Ok(info) if !is_for_swarm && (is_local || info.swarm.local_node_state == "inactive") => Ok(new(None)),
            Ok(_) => bail!("{} is not a manager of a skep swarm. {remedy}", client.host()),
            Err(_) if !is_for_swarm && is_local => Ok(new(None)),
            Err(error) => bail!("{error:#}\n{remedy}"),
        }
    }

    /// Records `entries`, drops the servers that are not among `nodes`, and saves the context.
    ///
    /// # Errors
    /// The context cannot be written.
    pub(super) fn save(&mut self, swarm_id: &str, entries: &[SwarmServer], nodes: &[Node]) -> Result<()> {
        if !self.is_saved {
            return Ok(());
        }
        let store = ContextStore::open()?;
        if self.context.is_none() {
            let context = find_or_name_context(&store.list()?, swarm_id);
            let context = if store.contains(&context.name) { store.get(&context.name)? } else { context };
            self.known.servers.extend(SwarmServers::from_context(&context).unwrap_or_default().servers);
            self.context = Some(context);
        }
        self.known = merge_servers(&self.known, swarm_id, entries, nodes);
        let Some(context) = &mut self.context else { return Ok(()) };
        self.known.write_to_context(context);
        let saved = store.save(context).and_then(|()| store.set_current_context(Some(&context.name)));
        saved.with_context(|| format!("cannot save the context \"{}\"", context.name))
    }

    /// The context's name, once it has one.
    pub(super) fn name(&self) -> Option<&str> {
        self.context.as_ref().map(|context| context.name.as_str())
    }
}

/// Describes a swarm of which only the manager at `host` is known.
pub(super) fn only_server(host: &str) -> SwarmServers {
    let server = SwarmServer { host: host.to_owned(), manager: true, ..SwarmServer::default() };
    SwarmServers { servers: vec![server], ..SwarmServers::default() }
}

fn new_context(name: &str) -> DockerContext {
    DockerContext { name: name.to_owned(), metadata: json!({"Description": "skep swarm"}), ..DockerContext::default() }
}

/// Returns the context that already points to the swarm, or else a new one with an unused name.
fn find_or_name_context(stored: &[DockerContext], swarm_id: &str) -> DockerContext {
    let is_for_swarm =
        |context: &&DockerContext| SwarmServers::from_context(context).is_some_and(|swarm| swarm.swarm_id == swarm_id);
    if let Some(context) = stored.iter().find(is_for_swarm) {
        return context.clone();
    }
    let numbered = (2..).map(|number| format!("{NEW_CONTEXT_NAME}-{number}"));
    let mut names = std::iter::once(NEW_CONTEXT_NAME.to_owned()).chain(numbered);
    new_context(&names.find(|name| stored.iter().all(|context| context.name != *name)).unwrap_or_default())
}

/// Combines the known servers with `entries`, which replace those with the same address or node, and takes the roles
/// from `nodes`. A server that was listed by hand has no node to compare, and is kept.
fn merge_servers(known: &SwarmServers, swarm_id: &str, entries: &[SwarmServer], nodes: &[Node]) -> SwarmServers {
    let mut servers: Vec<SwarmServer> = Vec::new();
    for server in entries.iter().chain(&known.servers) {
        let node = nodes.iter().find(|node| node.id == server.node_id);
        let is_replaced = |by: &SwarmServer| by.host == server.host || (node.is_some() && by.node_id == server.node_id);
        if !servers.iter().any(is_replaced) && (node.is_some() || server.node_id.is_empty()) {
            let manager = node.map_or(server.manager, |node| node.spec.role == "manager");
            servers.push(SwarmServer { manager, ..server.clone() });
        }
    }
    SwarmServers { swarm_id: swarm_id.to_owned(), servers }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    fn server(host: &str, node_id: &str, manager: bool) -> SwarmServer {
        SwarmServer { host: host.into(), node_id: node_id.into(), manager, sudo: false }
    }

    #[test]
    fn a_context_follows_the_swarms_nodes_and_roles() {
        let known = [("old-name", "1", true), ("two", "2", false), ("removed", "3", true), ("by-hand", "", true)];
        let known = SwarmServers { servers: known.map(|(a, b, c)| server(a, b, c)).into(), ..SwarmServers::default() };
        let nodes: Vec<Node> = decode_test_json(
            json!([{"ID": "1", "Spec": {"Role": "worker"}}, {"ID": "2", "Spec": {"Role": "manager"}}]),
        );
        let merged = merge_servers(&known, "s", &[server("one", "1", false)], &nodes);
        assert_eq!(merged.servers, [server("one", "1", false), server("two", "2", true), server("by-hand", "", true)]);
    }

    #[test]
    fn another_swarms_context_is_never_overwritten() {
        let mut stored = new_context("swarm");
        SwarmServers { swarm_id: "first".into(), ..only_server("ssh://one") }.write_to_context(&mut stored);
        assert_eq!(find_or_name_context(&[], "first").name, "swarm");
        assert_eq!(find_or_name_context(&[stored.clone()], "first"), stored);
        assert_eq!(find_or_name_context(&[stored], "second").name, "swarm-2");
    }
}
