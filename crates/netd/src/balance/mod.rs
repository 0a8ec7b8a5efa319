//! Load balancers for virtual IPs: IPVS or nftables, chosen once at startup according to kernel support.

pub mod ipvs;
pub mod nftables;

use crate::ingress_port::IngressPort;
use crate::ipvs::table::Services;
use crate::nft::expression::Family;
use crate::nft::table::Table;
use skep_model::netstate::DesiredService;
use std::net::IpAddr;

/// Spreads connections to virtual addresses inside an overlay's namespace.
pub trait Balancer: Send + Sync {
    /// Returns the balancer's name, as shown by `status`.
    fn name(&self) -> &'static str;

    /// Returns the namespace's nftables rules for these services. `own` are the balancer's own addresses, at most one
    /// per family.
    fn rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table;

    /// Returns the namespace's IPVS services; `None` when IPVS is not used.
    fn balanced(&self, services: &[&DesiredService]) -> Option<Services>;

    /// Returns the host's IPVS services for the routing mesh's ports in all `families`, or `None` if nftables balances
    /// them. `hops` are the addresses of the other nodes.
    fn mesh(&self, ports: &[IngressPort], hops: &[IpAddr], families: &[Family]) -> Option<Services>;

    /// Returns the sysctls required in a namespace that uses this balancer.
    fn settings(&self) -> &'static [(&'static str, &'static str)];
}
