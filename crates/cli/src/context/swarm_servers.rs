//! The servers of the swarm that a context points to. They are stored as a second endpoint, `skep`, which Docker's
//! clients keep and ignore.

use super::DockerContext;
use serde::Deserialize;
use serde_json::json;
use skep_api_types::wire;

const ENDPOINT: &str = "skep";

wire! {
    pub(crate) SwarmServers {
        /// Empty if the managers were listed by hand.
        #[serde(rename = "SwarmID")]
        swarm_id: String,
        servers: Vec<SwarmServer>,
    }
}

wire! {
    pub(crate) SwarmServer {
        /// The daemon's address, such as `ssh://root@one`.
        host: String,
        /// Empty if the server was listed by hand.
        #[serde(rename = "NodeID")]
        node_id: String,
        manager: bool,
        /// Whether the SSH user reaches the daemon through `sudo`.
        sudo: bool,
    }
}

impl SwarmServers {
    /// Reads a context's servers. Returns `None` if it lists none, or if its endpoint has since been changed to a
    /// daemon that is not among them.
    pub(crate) fn from_context(context: &DockerContext) -> Option<Self> {
        let host = context.host()?;
        let swarm = Self::deserialize(&context.endpoints[ENDPOINT]).ok()?;
        swarm.servers.iter().any(|server| server.host == host).then_some(swarm)
    }

    /// Stores the servers in a context, and points its endpoint at a manager unless it already names one.
    pub(crate) fn write_to_context(&self, context: &mut DockerContext) {
        let managers = || self.servers.iter().filter(|server| server.manager);
        let host = context.host().unwrap_or_default();
        if let Some(first) = managers().next().filter(|_| managers().all(|server| server.host != host)) {
            context.endpoints["docker"] = json!({"Host": first.host, "SkipTLSVerify": false});
        }
        context.endpoints[ENDPOINT] = json!(self);
    }

    pub(crate) fn uses_sudo(&self, host: &str) -> bool {
        self.servers.iter().any(|server| server.host == host && server.sudo)
    }

    /// Makes exactly `hosts` the managers. Other servers stay listed only if they are known as nodes.
    pub(crate) fn set_managers(&mut self, hosts: impl Iterator<Item = String>) {
        self.servers.iter_mut().for_each(|server| server.manager = false);
        for host in hosts {
            match self.servers.iter_mut().find(|server| server.host == host) {
                Some(server) => server.manager = true,
                None => self.servers.push(SwarmServer { host, manager: true, ..SwarmServer::default() }),
            }
        }
        self.servers.retain(|server| server.manager || !server.node_id.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_managers(hosts: &[&str]) -> SwarmServers {
        let mut swarm = SwarmServers::default();
        swarm.set_managers(hosts.iter().map(|&host| host.to_owned()));
        swarm
    }

    #[test]
    fn dockers_endpoint_is_always_one_of_the_managers() {
        let mut context = DockerContext::default();
        with_managers(&["ssh://a", "ssh://b"]).write_to_context(&mut context);
        assert_eq!(context.host().unwrap(), "ssh://a");
        with_managers(&["ssh://c", "ssh://a"]).write_to_context(&mut context);
        assert_eq!(context.host().unwrap(), "ssh://a");
        with_managers(&["ssh://c"]).write_to_context(&mut context);
        assert_eq!(context.host().unwrap(), "ssh://c");
    }

    #[test]
    fn an_endpoint_that_was_pointed_elsewhere_has_no_failover() {
        let mut context = DockerContext::default();
        let swarm = with_managers(&["ssh://a", "ssh://b"]);
        swarm.write_to_context(&mut context);
        assert_eq!(SwarmServers::from_context(&context), Some(swarm));
        context.endpoints["docker"]["Host"] = "ssh://staging".into();
        assert_eq!(SwarmServers::from_context(&context), None);
    }
}
