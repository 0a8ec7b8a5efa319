//! The engine's network operations. `name` is a name, an ID or a unique ID prefix.

use super::Engine;
use skep_model::Result;
use skep_model::container::EndpointConfig;
use skep_model::id::NetworkId;
use skep_model::network::{NetworkInfo, NetworkSpec};

impl Engine {
    /// Creates a network. Fails with 409 if the name already exists.
    pub async fn network_create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        let networks = self.networks.clone();
        self.shared.tasks.run_to_completion(async move { networks.create(spec).await }).await
    }

    /// Whether a network gets IPv6 if its request does not say.
    pub fn has_network_ipv6_by_default(&self, spec: &NetworkSpec) -> bool {
        self.networks.has_ipv6_by_option(spec)
    }

    pub async fn network_remove(&self, name: &str) -> Result<()> {
        let networks = self.networks.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { networks.remove(&name).await }).await
    }

    /// Returns a network's state. Fails with `network x not found`.
    pub fn network_inspect(&self, name: &str) -> Result<NetworkInfo> {
        self.networks.find(name)
    }

    pub fn network_list(&self) -> Vec<NetworkInfo> {
        self.networks.list()
    }

    pub async fn network_connect(&self, network: &str, container: &str, config: EndpointConfig) -> Result<()> {
        let containers = self.containers.clone();
        let network = network.to_owned();
        let container = container.to_owned();
        self.shared
            .tasks
            .run_to_completion(async move { containers.network_connect(&network, &container, config).await })
            .await
    }

    pub async fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<()> {
        let containers = self.containers.clone();
        let network = network.to_owned();
        let container = container.to_owned();
        self.shared
            .tasks
            .run_to_completion(async move { containers.network_disconnect(&network, &container, force).await })
            .await
    }

    /// Registers a swarm network, so that containers can join it with addresses that the managers assigned. This does
    /// not create the network in the kernel; the swarm agent asks the network daemon (netd) to do that.
    pub fn register_swarm_network(&self, info: NetworkInfo) {
        self.networks.register_swarm_network(info);
    }

    /// Returns `docker_gwbridge`, creating it on first use. It carries swarm tasks' outbound traffic and their
    /// published ports.
    pub async fn ensure_gateway_network(&self) -> Result<NetworkInfo> {
        let networks = self.networks.clone();
        self.shared.tasks.run_to_completion(async move { networks.ensure_gateway_network().await }).await
    }
}
