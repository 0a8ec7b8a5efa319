//! Load balancing with nftables maps, which works on every kernel that skep supports.

use super::LoadBalancer;
use crate::ingress_port::IngressPort;
use crate::ipvs::table::IpvsServices;
use crate::nft::expression::IpFamily;
use crate::nft::table::Table;
use crate::rules;
use skep_model::network_state::DesiredService;
use std::net::IpAddr;

pub struct NftablesBalancer;

impl LoadBalancer for NftablesBalancer {
    fn name(&self) -> &'static str {
        "nftables"
    }

    fn nftables_rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table {
        rules::overlay_vips::build_vip_balancing_table(services, own)
    }

    fn vip_ipvs_services(&self, _services: &[&DesiredService]) -> Option<IpvsServices> {
        None
    }

    fn routing_mesh_ipvs_services(
        &self,
        _ports: &[IngressPort],
        _hops: &[IpAddr],
        _families: &[IpFamily],
    ) -> Option<IpvsServices> {
        None
    }

    fn required_sysctls(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }
}
