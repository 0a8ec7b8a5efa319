//! Rules for the WireGuard link. It carries only skep's own traffic between hosts, and its addresses occur nowhere else.

use super::{PRIORITY_DESTINATION_NAT, PRIORITY_FILTER, PRIORITY_LAST, PRIORITY_RAW, PRIORITY_SOURCE_NAT};
use crate::link_paths::{ActiveLink, PROBE_VNI};
use crate::nft::expression::{
    CT_ESTABLISHED, CT_STATUS_DNAT, IpFamily, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Rule,
    Verdict, ip_to_bytes,
};
use crate::nft::table::{
    Chain, HOOK_FORWARD, HOOK_INPUT, HOOK_OUTPUT, HOOK_POSTROUTING, HOOK_PREROUTING, Set, SetDataType, SetElementValue,
    SetKind, Table,
};
use crate::wireguard::{LINK_DEVICE, LINK_MTU};
use skep_model::https_routing::HTTPS_PORT;
use skep_model::lease::LEASE_PORT;
use skep_model::node_images_and_volumes::IMAGE_PORT;
use skep_model::node_link::{DIRECT_BLOCK, LinkPath};

pub(super) fn add_link_chains(link: ActiveLink<'_>, table: &mut Table) {
    let range = link.state.inner.range();
    let mut incoming = vec![
        accept(from_link().protocol_is(PROTOCOL_UDP).notrack()),
        discard(Rule::new().destination_in(range).iif_is_not(LINK_DEVICE).iif_is_not("lo")),
        discard(Rule::new().source_in(range).iif_is_not(LINK_DEVICE).iif_is_not("lo")),
        probes(link).destination_is_local().notrack(),
    ];
    let mut outgoing = vec![
        accept(Rule::new().oif_is(LINK_DEVICE).protocol_is(PROTOCOL_UDP).notrack()),
        // Without the device, the default route would take the tunnels' packets out in clear.
        discard(Rule::new().destination_in(range).oif_is_not(LINK_DEVICE).oif_is_not("lo")),
        probes(link).notrack(),
    ];
    for (family, set) in [(IpFamily::V4, "narrow_peers4"), (IpFamily::V6, "narrow_peers6")] {
        let Some(mss) = add_narrow_peers(link, family, set, table) else { continue };
        let tcp = || Rule::new().family_is(family).protocol_is(PROTOCOL_TCP);
        incoming.push(tcp().source_in_set(family, set).clamp_mss_to(mss));
        outgoing.push(tcp().load_destination_address(family, 0).in_set(set).clamp_mss_to(mss));
    }
    let relayed = link.state.own.relay_block.map(|_| accept(from_link().oif_is(LINK_DEVICE)));
    let forward = relayed.into_iter().chain([discard(from_link())]).collect();
    let masquerade = vec![Rule::new().oif_is(LINK_DEVICE).ct_status_any(CT_STATUS_DNAT).masquerade()];
    let chains = [
        ("link_raw", Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_RAW, incoming)),
        ("link_raw_output", Chain::new_base("filter", HOOK_OUTPUT, PRIORITY_RAW, outgoing)),
        ("link_input", Chain::new_base("filter", HOOK_INPUT, PRIORITY_LAST, input_rules(link))),
        ("link_forward", Chain::new_base("filter", HOOK_FORWARD, PRIORITY_FILTER, forward)),
        ("link_output", Chain::new_base("nat", HOOK_OUTPUT, PRIORITY_DESTINATION_NAT, relay_rules(link))),
        ("link_postrouting", Chain::new_base("nat", HOOK_POSTROUTING, PRIORITY_SOURCE_NAT, masquerade)),
    ];
    table.chains.extend(chains.map(|(name, chain)| (name.to_owned(), chain)));
}

/// A path that silently drops the link's large packets would also hang transfers and the proxies' hop. Adds the set of
/// such peers' addresses, and returns an MSS for them: TCP's header is smaller than those of UDP and WireGuard.
fn add_narrow_peers(link: ActiveLink<'_>, family: IpFamily, name: &str, table: &mut Table) -> Option<u16> {
    let narrow = || link.peers().filter(|(_, chosen)| chosen.mtu < LINK_MTU);
    let mss = u16::try_from(narrow().map(|(_, chosen)| chosen.mtu).min()?).ok()?;
    let addresses = narrow().flat_map(|(peer, _)| &peer.endpoints).filter(|it| IpFamily::from_address(**it) == family);
    let mut set = Set::new(SetDataType::ip_address(family), SetKind::Set);
    set.elements.extend(addresses.map(|address| (ip_to_bytes(*address), SetElementValue::None)));
    table.sets.insert(name.to_owned(), set);
    Some(mss)
}

/// The host's firewall accepts everything from the link, so these rules keep its other ports closed.
fn input_rules(link: ActiveLink<'_>) -> Vec<Rule> {
    let mut rules = Vec::new();
    if let Some(port) = link.paths.probe_port {
        rules.push(discard(to_port(PROTOCOL_UDP, port)));
        rules.push(accept(probes(link).rewrite_destination_port(PROTOCOL_UDP, port)));
    }
    rules.push(accept(Rule::new().iif_is_not(LINK_DEVICE)));
    rules.push(accept(to_port(PROTOCOL_UDP, link.state.vxlan_port)));
    rules.push(accept(Rule::new().ct_state_any(CT_ESTABLISHED)));
    rules.extend([HTTPS_PORT, IMAGE_PORT, LEASE_PORT].map(|port| accept(to_port(PROTOCOL_TCP, port))));
    rules.extend([PROTOCOL_ICMP, PROTOCOL_ICMPV6].map(|protocol| accept(Rule::new().protocol_is(protocol))));
    rules.push(discard(Rule::new()));
    rules
}

/// Programs connect to a node's fixed address. These rules lead them through the relay where that is the path.
fn relay_rules(link: ActiveLink<'_>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (peer, chosen) in link.peers() {
        let LinkPath::Relayed(block) = chosen.path else { continue };
        let [fixed, relayed] = [DIRECT_BLOCK, block].map(|block| link.state.inner.address(block, peer.number));
        let rule = Rule::new().destination_in(fixed.into()).load_immediate(0, &ip_to_bytes(relayed));
        rules.push(rule.destination_nat(IpFamily::from_address(relayed), false));
    }
    rules
}

fn probes(link: ActiveLink<'_>) -> Rule {
    to_port(PROTOCOL_UDP, link.state.vxlan_port).vni_is(PROBE_VNI)
}

fn from_link() -> Rule {
    Rule::new().iif_is(LINK_DEVICE)
}

fn to_port(protocol: u8, port: u16) -> Rule {
    Rule::new().protocol_is(protocol).destination_port_is(port)
}

fn accept(rule: Rule) -> Rule {
    rule.with_verdict(&Verdict::Accept)
}

fn discard(rule: Rule) -> Rule {
    rule.with_verdict(&Verdict::Drop)
}
