//! Policy routing rules, which select a routing table.

use crate::kernel::netlink::{CREATE, EXCLUSIVE, NetlinkRequest, NetlinkResponse};
use crate::kernel::route::SKEP_PROTOCOL;
use crate::kernel::rtnetlink_codec::{encode_request, parse_attributes, to_netlink_address_family};
use crate::kernel_state::{PolicyRoutingRule, PolicyRuleAction};
use crate::nft::expression::IpFamily;
use ipnet::IpNet;
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::rule::{RuleAction as KernelAction, RuleAttribute, RuleFlags, RuleHeader, RuleMessage};
use std::collections::BTreeSet;

pub fn add_rule_request(rule: &PolicyRoutingRule) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::NewRule(rule_message(rule)), CREATE | EXCLUSIVE)
}

pub fn delete_rule_request(rule: &PolicyRoutingRule) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::DelRule(rule_message(rule)), 0)
}

pub fn dump_rules_request() -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetRule(RuleMessage::default()), 0)
}

/// Parses skep's policy routing rules from a dump.
pub fn parse_rule_dump(responses: &[NetlinkResponse]) -> Vec<PolicyRoutingRule> {
    responses.iter().filter_map(parse_rule_message).collect()
}

/// Returns the priorities of other programs' rules in a dump. The kernel omits that of its first rule, which is 0.
pub fn parse_foreign_priorities(responses: &[NetlinkResponse]) -> BTreeSet<u32> {
    let priority = |response: &NetlinkResponse| {
        let header = RuleHeader::parse(&response.body).ok()?;
        let attributes = parse_attributes(response, &header, |attribute| RuleAttribute::parse(attribute));
        let is_foreign = !attributes.contains(&RuleAttribute::Protocol(SKEP_PROTOCOL));
        attributes.into_iter().find_map(|attribute| match attribute {
            RuleAttribute::Priority(priority) if is_foreign => Some(priority),
            _ => None,
        })
    };
    responses.iter().filter_map(priority).collect()
}

fn rule_message(rule: &PolicyRoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = to_netlink_address_family(rule.family);
    message.attributes = vec![RuleAttribute::Priority(rule.priority), RuleAttribute::Protocol(SKEP_PROTOCOL)];
    if rule.mask != 0 {
        message.attributes.extend([RuleAttribute::FwMark(rule.mark), RuleAttribute::FwMask(rule.mask)]);
    }
    if let Some(destination) = rule.destination {
        message.header.dst_len = destination.prefix_len();
        message.attributes.push(RuleAttribute::Destination(destination.addr()));
    }
    message.attributes.extend(rule.input.clone().map(RuleAttribute::IifName));
    match rule.action {
        PolicyRuleAction::Table(table) => {
            message.header.action = KernelAction::ToTable;
            message.attributes.push(RuleAttribute::Table(table));
        }
        PolicyRuleAction::OthersGoto(priority) => {
            message.header.action = KernelAction::Goto;
            message.header.flags = RuleFlags::Invert;
            message.attributes.push(RuleAttribute::Goto(priority));
        }
        PolicyRuleAction::Nothing => message.header.action = KernelAction::Nop,
    }
    message
}

fn parse_rule_message(response: &NetlinkResponse) -> Option<PolicyRoutingRule> {
    let header = RuleHeader::parse(&response.body).ok()?;
    let attributes = parse_attributes(response, &header, |attribute| RuleAttribute::parse(attribute));
    if !attributes.contains(&RuleAttribute::Protocol(SKEP_PROTOCOL)) {
        return None;
    }
    let family =
        [IpFamily::V4, IpFamily::V6].into_iter().find(|family| to_netlink_address_family(*family) == header.family)?;
    let mut rule = PolicyRoutingRule::new(family, 0, PolicyRuleAction::Nothing);
    let mut table = None;
    let mut goto = None;
    for attribute in attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = priority,
            RuleAttribute::FwMark(mark) => rule.mark = mark,
            RuleAttribute::FwMask(mask) => rule.mask = mask,
            RuleAttribute::Destination(address) => rule.destination = IpNet::new(address, header.dst_len).ok(),
            RuleAttribute::IifName(name) => rule.input = Some(name),
            RuleAttribute::Table(id) => table = Some(id),
            RuleAttribute::Goto(priority) => goto = Some(priority),
            _ => {}
        }
    }
    rule.action = match header.action {
        KernelAction::ToTable => PolicyRuleAction::Table(table?),
        KernelAction::Goto => PolicyRuleAction::OthersGoto(goto?),
        KernelAction::Nop => PolicyRuleAction::Nothing,
        _ => return None,
    };
    Some(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnetlink_codec::simulate_dump_response;

    #[test]
    fn own_rules_round_trip_and_foreign_rules_are_skipped() {
        let actions =
            [PolicyRuleAction::Table(79_460_001), PolicyRuleAction::OthersGoto(982), PolicyRuleAction::Nothing];
        for action in actions {
            let (mark, mask) = if action == PolicyRuleAction::Nothing { (0, 0) } else { (0x7946_0001, 0xffff_ffff) };
            let (destination, input) = (Some("fd00::/64".parse().unwrap()), Some("eth0".into()));
            let rule =
                PolicyRoutingRule { family: IpFamily::V6, priority: 981, mark, mask, destination, input, action };
            assert_eq!(
                parse_rule_dump(&[simulate_dump_response(add_rule_request(&rule))]),
                std::slice::from_ref(&rule)
            );
            let mut foreign = rule_message(&rule);
            foreign.attributes.retain(|attribute| !matches!(attribute, RuleAttribute::Protocol(_)));
            assert_eq!(
                parse_rule_dump(&[simulate_dump_response(encode_request(&RouteNetlinkMessage::NewRule(foreign), 0))]),
                []
            );
        }
    }
}
