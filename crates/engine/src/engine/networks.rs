//! Verbs on networks. `name` is a name, an id or a unique id prefix.

use super::Engine;
use skep_model::Result;
use skep_model::container::EndpointConfig;
use skep_model::id::NetworkId;
use skep_model::network::{NetworkInfo, NetworkSpec};

impl Engine {
    /// `network with name x already exists` is 409.
    pub async fn network_create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        let networks = self.networks.clone();
        self.shared.tasks.run(async move { networks.create(spec).await }).await
    }

    pub async fn network_remove(&self, name: &str) -> Result<()> {
        let networks = self.networks.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { networks.remove(&name).await }).await
    }

    /// `network x not found`
    pub fn network_inspect(&self, name: &str) -> Result<NetworkInfo> {
        self.networks.find(name)
    }

    pub fn network_list(&self) -> Vec<NetworkInfo> {
        self.networks.list()
    }

    pub async fn network_connect(&self, network: &str, container: &str, config: EndpointConfig) -> Result<()> {
        let containers = self.containers.clone();
        let (network, container) = (network.to_owned(), container.to_owned());
        self.shared.tasks.run(async move { containers.network_connect(&network, &container, config).await }).await
    }

    pub async fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<()> {
        let containers = self.containers.clone();
        let (network, container) = (network.to_owned(), container.to_owned());
        self.shared.tasks.run(async move { containers.network_disconnect(&network, &container, force).await }).await
    }

    /// Makes a network of the swarm known, so that containers may be created on it with
    /// the addresses the swarm chose. netd learns of it from the agent, not from here.
    pub fn network_adopt(&self, info: NetworkInfo) {
        self.networks.adopt(info);
    }

    /// The bridge that gives swarm tasks a way out and takes published ports in
    /// (`docker_gwbridge`), made at first need.
    pub async fn gateway_network(&self) -> Result<NetworkInfo> {
        let networks = self.networks.clone();
        self.shared.tasks.run(async move { networks.gateway().await }).await
    }
}
