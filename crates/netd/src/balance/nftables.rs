//! Load balancing with nftables maps, which works on every kernel that skep supports.

use super::Balancer;
use crate::ingress_port::IngressPort;
use crate::ipvs::table::Services;
use crate::nft::expression::Family;
use crate::nft::table::Table;
use crate::rules;
use skep_model::netstate::DesiredService;
use std::net::IpAddr;

pub struct Nftables;

impl Balancer for Nftables {
    fn name(&self) -> &'static str {
        "nftables"
    }

    fn rules(&self, services: &[&DesiredService], own: &[IpAddr]) -> Table {
        rules::overlay::table(services, own)
    }

    fn balanced(&self, _services: &[&DesiredService]) -> Option<Services> {
        None
    }

    fn mesh(&self, _ports: &[IngressPort], _hops: &[IpAddr], _families: &[Family]) -> Option<Services> {
        None
    }

    fn settings(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }
}
