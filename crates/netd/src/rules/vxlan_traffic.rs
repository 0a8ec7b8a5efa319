//! Rules for the outer VXLAN packets of overlay networks.
//!
//! These packets are accepted only from swarm nodes. They bypass conntrack, because each tunnelled connection would
//! otherwise create a second conntrack entry and be checked against every NAT rule. They are identified by VNI, because
//! the host's own VXLAN links may use the same UDP port.

use super::BRIDGES;
use crate::nft::expression::{IpFamily, PROTOCOL_UDP, Rule, Verdict, ip_to_bytes};
use crate::nft::table::{Chain, Set, SetDataType, SetElementValue, SetKind, Table};
use crate::wireguard::LINK_DEVICE;
use std::collections::BTreeSet;
use std::net::IpAddr;

const PEERS: &str = "tunnel_peers";
const VNIS: &str = "tunnel_vnis";
const SENDERS: &str = "tunnel_senders";

/// This node's tunnel endpoint, shared by all overlay networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VxlanEndpoint {
    pub address: IpAddr,
    /// Whether this node is behind NAT, so that tunnel packets may arrive at any of the host's addresses.
    pub is_translated: bool,
    /// The UDP ports of the VXLAN tunnels. Both ends of a tunnel use the same port.
    pub ports: BTreeSet<u16>,
    pub vnis: BTreeSet<u32>,
    /// The tunnel endpoints of the other nodes.
    pub peers: BTreeSet<IpAddr>,
}

impl VxlanEndpoint {
    /// Adds to `table` the sets and the chain that the rules for VXLAN packets refer to.
    pub(super) fn add_nft_sets_and_chain(&self, table: &mut Table) {
        let mut set = Set::new(SetDataType::ip_address(self.family()), SetKind::Set);
        // A peer of another address family is unreachable.
        let peers = self.peers.iter().filter(|peer| IpFamily::from_address(**peer) == self.family());
        set.elements.extend(peers.map(|peer| (ip_to_bytes(*peer), SetElementValue::None)));
        table.sets.insert(PEERS.into(), set);
        let mut vnis = Set::new(SetDataType::VNI, SetKind::Set);
        vnis.elements.extend(self.vnis.iter().map(|vni| (vni.to_be_bytes()[1..].to_vec(), SetElementValue::None)));
        table.sets.insert(VNIS.into(), vnis);
        let to_us = match self.is_translated {
            true => Rule::new().family_is(self.family()),
            false => Rule::new().destination_in(self.address.into()),
        };
        let from_peer = to_us.source_in_set(self.family(), PEERS).with_verdict(&Verdict::Accept);
        let from_link = Rule::new().iif_is(LINK_DEVICE).with_verdict(&Verdict::Accept);
        table
            .chains
            .insert(SENDERS.into(), Chain::new_regular(vec![from_peer, from_link, count_and_drop(Rule::new())]));
    }

    /// Returns the rules for VXLAN packets in the raw prerouting chain, which runs before connection tracking.
    pub(super) fn raw_prerouting_rules(&self) -> impl Iterator<Item = Rule> {
        // A container with raw sockets can write a peer's address into its packets.
        let forged = self.match_skep_vxlan_packets(Rule::new).map(|rule| {
            count_and_drop(rule.load_iif_name(0).in_set(BRIDGES).destination_is_local().fails_reverse_path_check())
        });
        // Untrack only packets addressed to this host: others may tunnel through it and depend on its NAT.
        forged
            .chain(self.match_skep_vxlan_packets(|| Rule::new().destination_in(self.address.into())).map(Rule::notrack))
    }

    /// Returns the input chain's rules for VXLAN packets. They are needed because the kernel's VXLAN socket listens on
    /// every address, including broadcast and multicast.
    pub(super) fn input_rules(&self) -> impl Iterator<Item = Rule> {
        self.match_skep_vxlan_packets(Rule::new).map(|rule| rule.with_verdict(&Verdict::Goto(SENDERS.into())))
    }

    /// Returns the rules that keep containers from sending packets to the VXLAN port of other nodes. Such packets would
    /// be masqueraded, and then look like this node's own tunnel traffic. The rules cover every VNI, since other nodes
    /// have networks that this node lacks. `more_nodes` names further nftables sets of node addresses to protect.
    pub(super) fn forward_rules(&self, more_nodes: &[(IpFamily, &str)]) -> Vec<Rule> {
        let sets = || more_nodes.iter().copied().chain([(self.family(), PEERS)]);
        let to_nodes = |port: u16, (family, set): (IpFamily, &str)| {
            let rule = match_udp_port(Rule::new(), port).load_iif_name(0).in_set(BRIDGES);
            count_and_drop(rule.family_is(family).load_destination_address(family, 0).in_set(set))
        };
        self.ports.iter().flat_map(|port| sets().map(move |set| to_nodes(*port, set))).collect()
    }

    pub(super) fn output_rules(&self) -> impl Iterator<Item = Rule> {
        self.match_skep_vxlan_packets(|| Rule::new().source_in(self.address.into())).map(Rule::notrack)
    }

    /// Returns one rule per VXLAN port that matches the tunnel packets of skep's networks. Each rule is built by
    /// calling the closure `start` and appending the match to the result.
    fn match_skep_vxlan_packets(&self, start: impl Fn() -> Rule) -> impl Iterator<Item = Rule> {
        self.ports.iter().map(move |port| match_udp_port(start(), *port).load_vni().in_set(VNIS))
    }

    fn family(&self) -> IpFamily {
        IpFamily::from_address(self.address)
    }
}

fn match_udp_port(rule: Rule, port: u16) -> Rule {
    rule.protocol_is(PROTOCOL_UDP).destination_port_is(port)
}

fn count_and_drop(rule: Rule) -> Rule {
    rule.with_counter().with_verdict(&Verdict::Drop)
}
