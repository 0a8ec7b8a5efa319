//! Load balancers: two ways to spread a virtual address over backends, chosen once at
//! start by what the kernel has.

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
    /// As `status` shows it.
    fn name(&self) -> &'static str;

    /// The namespace's packet rules for these services; `own` are the balancer's own
    /// addresses, at most one of each family.
    fn rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table;

    /// Returns the namespace's IPVS services; `None` when IPVS is not used.
    fn balanced(&self, services: &[&DesiredService]) -> Option<Services>;

    /// Returns the host's IPVS services for the routing mesh's ports, in all `families`; `hops` lead to other
    /// nodes; `None` when the packet rules balance them.
    fn mesh(&self, ports: &[IngressPort], hops: &[IpAddr], families: &[Family]) -> Option<Services>;

    /// Sysctls that must be so where it balances.
    fn settings(&self) -> &'static [(&'static str, &'static str)];
}
