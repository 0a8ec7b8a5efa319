//! Classifies foreign nftables rules by the packets they match and their verdict.

use crate::nft::expression::{EXPRESSION_DATA, EXPRESSION_NAME, Rule};
use crate::nlattr::{decode_string, decode_u32_be, parse_attribute_list, parse_attribute_map};

pub(super) const META_PROTOCOL: u32 = 1;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const REGISTER_VERDICT: u32 = 0;
const VERDICT_DROP: u32 = 0;
const VERDICT_ACCEPT: u32 = 1;
const VERDICT_JUMP: u32 = 0xffff_fffd;
const VERDICT_GOTO: u32 = 0xffff_fffc;
const VERDICT_RETURN: u32 = 0xffff_fffb;

/// Which packets a rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PacketsMatchedByRule {
    All,
    /// The rule matches all packets of one protocol, such as a rule that rejects all TCP packets with a reset.
    Protocol,
    Some,
}

/// A rule's effect on the packets that it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FilterVerdict {
    /// No verdict: the rule only counts, logs or marks.
    Nothing,
    Accept,
    /// Drops or rejects the packets.
    Refuse,
    Return,
    Jump(String),
    Goto(String),
    /// A verdict that is not analysed.
    Other,
}

/// Classifies an nftables rule, including one written by iptables.
pub(super) fn classify_rule(rule: &Rule) -> (PacketsMatchedByRule, FilterVerdict) {
    let mut scope = PacketsMatchedByRule::All;
    let mut act = FilterVerdict::Nothing;
    for (_, expression) in parse_attribute_list(&rule.0) {
        let expression = parse_attribute_map(expression, 0);
        let name = expression.get(&EXPRESSION_NAME).map(|name| decode_string(name)).unwrap_or_default();
        let data = parse_attribute_map(expression.get(&EXPRESSION_DATA).copied().unwrap_or_default(), 0);
        let number = |kind: u16| data.get(&kind).and_then(|value| decode_u32_be(value));
        let word = || data.get(&1).map(|name| decode_string(name)).unwrap_or_default();
        match name.as_str() {
            // Comparisons do not affect the scope; the expressions that load their operands do.
            "counter" | "log" | "cmp" | "bitwise" | "byteorder" | "range" => {}
            "immediate" if number(1) == Some(REGISTER_VERDICT) => act = parse_verdict(data.get(&2).copied()),
            "immediate" => {}
            "reject" => act = FilterVerdict::Refuse,
            // The iptables targets that drop a packet.
            "target" if ["REJECT", "DROP"].contains(&word().as_str()) => act = FilterVerdict::Refuse,
            "target" => {}
            "match" if word() == "comment" => {}
            "lookup" if number(3) == Some(REGISTER_VERDICT) => act = FilterVerdict::Other,
            "queue" | "synproxy" | "tproxy" => act = FilterVerdict::Other,
            "meta" if number(1).is_some() => {
                let is_protocol = matches!(number(2), Some(META_PROTOCOL | META_NFPROTO | META_L4PROTO));
                scope =
                    scope.max(if is_protocol { PacketsMatchedByRule::Protocol } else { PacketsMatchedByRule::Some });
            }
            // Without a destination register, these expressions write instead of matching.
            "meta" | "ct" if number(1).is_none() => {}
            _ => scope = PacketsMatchedByRule::Some,
        }
    }
    (scope, act)
}

pub(super) fn parse_verdict(data: Option<&[u8]>) -> FilterVerdict {
    let data = parse_attribute_map(data.unwrap_or_default(), 0);
    let verdict = parse_attribute_map(data.get(&2).copied().unwrap_or_default(), 0);
    let chain = || verdict.get(&2).map(|chain| decode_string(chain)).unwrap_or_default();
    match verdict.get(&1).and_then(|code| decode_u32_be(code)) {
        Some(VERDICT_DROP) => FilterVerdict::Refuse,
        Some(VERDICT_ACCEPT) => FilterVerdict::Accept,
        Some(VERDICT_RETURN) => FilterVerdict::Return,
        Some(VERDICT_JUMP) => FilterVerdict::Jump(chain()),
        Some(VERDICT_GOTO) => FilterVerdict::Goto(chain()),
        _ => FilterVerdict::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::expression::{CT_NEW, LIST_ELEMENT, PROTOCOL_TCP, Verdict};
    use crate::nlattr::NetlinkAttrWriter;

    fn extension(kind: &str, name: &str) -> Rule {
        let mut list = NetlinkAttrWriter::new();
        list.put_nested(LIST_ELEMENT, |element| {
            element.put_string(EXPRESSION_NAME, kind).put_nested(EXPRESSION_DATA, |data| {
                data.put_string(1, name);
            });
        });
        Rule(list.0)
    }

    #[test]
    fn rules_say_whom_they_concern_and_what_they_do() {
        let jump = Verdict::Jump("x".into());
        for (rule, expect) in [
            (
                Rule::new().with_counter().with_verdict(&Verdict::Drop),
                (PacketsMatchedByRule::All, FilterVerdict::Refuse),
            ),
            (
                Rule::new().protocol_is(PROTOCOL_TCP).reject_tcp_reset(),
                (PacketsMatchedByRule::Protocol, FilterVerdict::Refuse),
            ),
            (
                Rule::new().iif_is("eth0").with_verdict(&jump),
                (PacketsMatchedByRule::Some, FilterVerdict::Jump("x".into())),
            ),
            (
                Rule::new().ct_state_any(CT_NEW).with_verdict(&Verdict::Accept),
                (PacketsMatchedByRule::Some, FilterVerdict::Accept),
            ),
            (Rule::new().load_immediate(0, &[1; 4]).set_mark(), (PacketsMatchedByRule::All, FilterVerdict::Nothing)),
            (Rule::new().load_oif_name(0).apply_verdict_map("m"), (PacketsMatchedByRule::Some, FilterVerdict::Other)),
            (extension("target", "REJECT"), (PacketsMatchedByRule::All, FilterVerdict::Refuse)),
            (extension("target", "LOG"), (PacketsMatchedByRule::All, FilterVerdict::Nothing)),
            (extension("match", "comment"), (PacketsMatchedByRule::All, FilterVerdict::Nothing)),
            (extension("match", "addrtype"), (PacketsMatchedByRule::Some, FilterVerdict::Nothing)),
            (Rule(vec![9; 7]), (PacketsMatchedByRule::All, FilterVerdict::Nothing)),
        ] {
            assert_eq!(classify_rule(&rule), expect);
        }
    }
}
