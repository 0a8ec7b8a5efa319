//! Queries about the swarm's HTTPS routes.

use super::ControlApi;
use skep_cluster::{labels, routes};
use skep_model::id::NodeId;
use skep_model::node::Node;
use skep_model::service::Service;
use std::net::IpAddr;

impl ControlApi {
    /// Whether the node's proxy serves clients. Other nodes only receive requests from the ingress nodes.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        labels::proxy::is_ingress_node(&self.store_snapshot(), node)
    }

    /// Returns the address at which other nodes reach a node through the link, if it has one.
    pub fn link_address(&self, node: &NodeId) -> Option<IpAddr> {
        let store = self.store_snapshot();
        skep_cluster::node_link::link_address(&store, store.node(node.as_str())?)
    }

    /// Explains what in the swarm's state keeps the service's routes from being served.
    pub fn route_problems(&self, service: &Service) -> routes::table::RouteProblems {
        routes::table::route_problems(&self.store_snapshot(), service)
    }
}
