//! Queries about the swarm's HTTPS routes.

use super::ControlApi;
use skep_cluster::{labels, routes};
use skep_model::node::Node;
use skep_model::service::Service;

impl ControlApi {
    /// Whether the node's proxy serves clients. Other nodes only receive requests from the ingress nodes.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        labels::proxy::is_ingress_node(&self.store_snapshot(), node)
    }

    /// Explains what in the swarm's state keeps the service's routes from being served.
    pub fn route_problems(&self, service: &Service) -> routes::table::RouteProblems {
        routes::table::route_problems(&self.store_snapshot(), service)
    }
}
