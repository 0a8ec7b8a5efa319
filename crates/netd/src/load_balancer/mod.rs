//! Load balancers for virtual IPs: IPVS or nftables, chosen once at startup according to kernel support.

pub mod ipvs;
pub mod nftables;

use crate::ingress_port::IngressPort;
use crate::ipvs::table::IpvsServices;
use crate::nft::expression::IpFamily;
use crate::nft::table::Table;
use skep_model::network_state::DesiredService;
use std::net::IpAddr;

/// A kernel load balancer (IPVS or nftables), which spreads the connections to a service's virtual IP or published port
/// across the service's tasks.
pub trait LoadBalancer: Send + Sync {
    /// Returns the balancer's name, as shown by `status`.
    fn name(&self) -> &'static str;

    /// Returns the namespace's nftables rules for these services. `own` are the balancer's own addresses, at most one
    /// per family.
    fn nftables_rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table;

    /// Returns the namespace's IPVS services; `None` when IPVS is not used.
    fn vip_ipvs_services(&self, services: &[&DesiredService]) -> Option<IpvsServices>;

    /// Returns the host's IPVS services for the routing mesh's ports in all address `families`, or `None` if nftables
    /// balances those ports. `hops` are the addresses of the other nodes on the routing mesh tunnel.
    fn routing_mesh_ipvs_services(
        &self,
        ports: &[IngressPort],
        hops: &[IpAddr],
        families: &[IpFamily],
    ) -> Option<IpvsServices>;

    /// Returns the sysctls required in a namespace that uses this balancer.
    fn required_sysctls(&self) -> &'static [(&'static str, &'static str)];
}
