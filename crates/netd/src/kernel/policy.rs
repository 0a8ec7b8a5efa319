//! Policy routing rules, which select a routing table by packet mark.

use crate::kernel::netlink::{CREATE, EXCLUSIVE, Request, Response};
use crate::kernel::route::SKEP_PROTOCOL;
use crate::kernel::rtnl::{address_family, parse_attributes, request};
use crate::nft::expression::Family;
use crate::plan::{PolicyRule, RuleAction};
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::rule::{RuleAction as KernelAction, RuleAttribute, RuleFlags, RuleHeader, RuleMessage};

pub fn add_rule(rule: &PolicyRule) -> Request {
    request(&RouteNetlinkMessage::NewRule(message(rule)), CREATE | EXCLUSIVE)
}

pub fn delete_rule(rule: &PolicyRule) -> Request {
    request(&RouteNetlinkMessage::DelRule(message(rule)), 0)
}

pub fn dump_rules() -> Request {
    request(&RouteNetlinkMessage::GetRule(RuleMessage::default()), 0)
}

/// Parses skep's policy routing rules from a dump.
pub fn read_rules(responses: &[Response]) -> Vec<PolicyRule> {
    responses.iter().filter_map(parse).collect()
}

fn message(rule: &PolicyRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(rule.family);
    message.attributes = vec![RuleAttribute::Priority(rule.priority), RuleAttribute::Protocol(SKEP_PROTOCOL)];
    if rule.mask != 0 {
        message.attributes.extend([RuleAttribute::FwMark(rule.mark), RuleAttribute::FwMask(rule.mask)]);
    }
    match rule.action {
        RuleAction::Table(table) => {
            message.header.action = KernelAction::ToTable;
            message.attributes.push(RuleAttribute::Table(table));
        }
        RuleAction::OthersGoto(priority) => {
            message.header.action = KernelAction::Goto;
            message.header.flags = RuleFlags::Invert;
            message.attributes.push(RuleAttribute::Goto(priority));
        }
        RuleAction::Nothing => message.header.action = KernelAction::Nop,
    }
    message
}

fn parse(response: &Response) -> Option<PolicyRule> {
    let header = RuleHeader::parse(&response.body).ok()?;
    let attributes = parse_attributes(response, &header, |attribute| RuleAttribute::parse(attribute));
    if !attributes.contains(&RuleAttribute::Protocol(SKEP_PROTOCOL)) {
        return None;
    }
    let family = [Family::V4, Family::V6].into_iter().find(|family| address_family(*family) == header.family)?;
    let mut rule = PolicyRule { family, priority: 0, mark: 0, mask: 0, action: RuleAction::Nothing };
    let mut table = None;
    let mut goto = None;
    for attribute in attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = priority,
            RuleAttribute::FwMark(mark) => rule.mark = mark,
            RuleAttribute::FwMask(mask) => rule.mask = mask,
            RuleAttribute::Table(id) => table = Some(id),
            RuleAttribute::Goto(priority) => goto = Some(priority),
            _ => {}
        }
    }
    rule.action = match header.action {
        KernelAction::ToTable => RuleAction::Table(table?),
        KernelAction::Goto => RuleAction::OthersGoto(goto?),
        KernelAction::Nop => RuleAction::Nothing,
        _ => return None,
    };
    Some(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnl::echo;

    #[test]
    fn own_rules_round_trip_and_foreign_rules_are_skipped() {
        let actions = [RuleAction::Table(79_460_001), RuleAction::OthersGoto(982), RuleAction::Nothing];
        for action in actions {
            let (mark, mask) = if action == RuleAction::Nothing { (0, 0) } else { (0x7946_0001, 0xffff_ffff) };
            let rule = PolicyRule { family: Family::V6, priority: 981, mark, mask, action };
            assert_eq!(read_rules(&[echo(add_rule(&rule))]), std::slice::from_ref(&rule));
            let mut foreign = message(&rule);
            foreign.attributes.retain(|attribute| !matches!(attribute, RuleAttribute::Protocol(_)));
            assert_eq!(read_rules(&[echo(request(&RouteNetlinkMessage::NewRule(foreign), 0))]), []);
        }
    }
}
