//! Queries about the swarm's HTTPS routes.

use super::ControlApi;
use skep_cluster::{https_routing_table, proxy_settings};
use skep_model::node::Node;
use skep_model::service::Service;

impl ControlApi {
    /// Whether the node's proxy serves clients. Other nodes only receive requests from the ingress nodes.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        proxy_settings::is_ingress_node(&self.store_snapshot(), node)
    }

    /// Explains what in the swarm's state keeps the service's routes from being served.
    pub fn route_problems(&self, service: &Service) -> https_routing_table::RouteProblems {
        https_routing_table::route_problems(&self.store_snapshot(), service)
    }
}
