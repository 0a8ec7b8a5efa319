//! Compares an nftables rule dumped by the kernel with the rule that netd sent.

use crate::nft::expression::{EXPRESSION_DATA, EXPRESSION_NAME};
use crate::nlattr::parse_attribute_list;

/// Returns whether the kernel's dump of a rule contains everything that was sent. A dump adds default attributes, so
/// the check is that each sent attribute is present with the same value and that the expressions match in number and
/// order.
pub fn dump_matches_sent_rule(sent: &[u8], dumped: &[u8]) -> bool {
    if sent == dumped {
        return true;
    }
    let sent = parse_attribute_list(sent);
    let dumped = parse_attribute_list(dumped);
    sent.len() == dumped.len()
        && sent.iter().zip(&dumped).all(|((_, ours), (_, theirs))| {
            let ours = parse_attribute_list(ours);
            let theirs = parse_attribute_list(theirs);
            attribute_value(&ours, EXPRESSION_NAME) == attribute_value(&theirs, EXPRESSION_NAME)
                && dump_contains_sent_attributes(
                    attribute_value(&ours, EXPRESSION_DATA),
                    attribute_value(&theirs, EXPRESSION_DATA),
                )
        })
}

fn attribute_value<'a>(list: &[(u16, &'a [u8])], kind: u16) -> &'a [u8] {
    list.iter().find(|(found, _)| *found == kind).map_or(&[], |(_, value)| value)
}

fn dump_contains_sent_attributes(ours: &[u8], theirs: &[u8]) -> bool {
    let theirs = parse_attribute_list(theirs);
    parse_attribute_list(ours).iter().all(|(kind, value)| {
        theirs.iter().any(|(found, other)| found == kind && (value == other || nested_attributes_equal(value, other)))
    })
}

/// Compares nested attributes by content, because the kernel may return them with or without the nesting flag.
fn nested_attributes_equal(ours: &[u8], theirs: &[u8]) -> bool {
    let ours = parse_attribute_list(ours);
    let theirs = parse_attribute_list(theirs);
    !ours.is_empty()
        && ours.len() == theirs.len()
        && ours.iter().zip(&theirs).all(|(a, b)| a.0 == b.0 && (a.1 == b.1 || nested_attributes_equal(a.1, b.1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::expression::{LIST_ELEMENT, Rule};
    use crate::nlattr::NetlinkAttrWriter;

    #[test]
    fn a_rule_covers_itself_and_not_another() {
        let one = Rule::new().oif_is("br0").masquerade();
        let other = Rule::new().oif_is("br1").masquerade();
        assert!(dump_matches_sent_rule(&one.0, &one.0));
        assert!(!dump_matches_sent_rule(&one.0, &other.0));
        assert!(!dump_matches_sent_rule(&one.0, &Rule::new().oif_is("br0").0));
        assert!(!dump_matches_sent_rule(&one.0, b"\x04"));
    }

    #[test]
    fn a_dump_with_added_defaults_still_covers() {
        let sent = Rule::new().in_set("bridges");
        let mut dumped = NetlinkAttrWriter::new();
        dumped.put_nested(LIST_ELEMENT, |element| {
            element.put_string(EXPRESSION_NAME, "lookup").put_nested(EXPRESSION_DATA, |a| {
                a.put_string(1, "bridges").put_be32(2, 1).put_be32(5, 0);
            });
        });
        assert!(dump_matches_sent_rule(&sent.0, &dumped.0));
    }
}
