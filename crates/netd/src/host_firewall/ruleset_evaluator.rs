//! Finds the host's rule that drops a [`SimulatedPacket`], by evaluating the ruleset as the kernel would. Does no IO.
//!
//! A match that cannot be evaluated counts in the packet's favour, so a rule is reported only if it certainly drops the
//! packet.

use super::rule_classifier::{self, FilterVerdict};
use super::simulated_packet::SimulatedPacket;
use super::{HostTableId, JUMPS_MAX, ObservedTable, iptables_matches};
use crate::nft::expression::{CT_UNTRACKED, EXPRESSION_DATA, EXPRESSION_NAME, Rule};
use crate::nft::routing_expressions::META_MARK;
use crate::nlattr::{decode_string, decode_u32_be, parse_attribute_list, parse_attribute_map};
use std::collections::BTreeMap;

const FAMILY_INET: u8 = 1;
/// Total size of nftables' data registers.
const REGISTER_BYTES: usize = 64;
/// Maximum number of rule evaluations for one simulated packet. A limit is needed because jumps can cause the same
/// chain to be evaluated many times.
const RULES_MAX: usize = 200_000;

/// The nftables tables on the host that are not skep's.
pub type HostRuleset = BTreeMap<HostTableId, HostNftTable>;

#[derive(Debug, Clone, Default)]
pub struct HostNftTable {
    pub chains: ObservedTable,
    pub sets: BTreeMap<String, HostNftSet>,
}

/// An nftables set or map in one of the host's tables.
#[derive(Debug, Clone, Default)]
pub struct HostNftSet {
    key_length: usize,
    has_intervals: bool,
    /// Whether the set uses a feature that this evaluator does not support (a catch-all element or concatenated
    /// ranges), so that the result of a lookup is unknown.
    is_opaque: bool,
    /// The set's keys, each with its verdict. In an interval set, a key with `None` marks the end of an interval.
    elements: BTreeMap<Vec<u8>, Option<FilterVerdict>>,
}

/// The rule or chain policy that drops a packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppingRule {
    pub table: HostTableId,
    pub chain: String,
    /// The kernel's handle of the rule, or `None` if the packet is dropped by the chain's policy.
    pub handle: Option<u64>,
}

/// Finds the host's rule or chain policy that blocks `packet` at a netfilter `hook`, either by dropping it or by
/// disabling the connection tracking that it needs.
pub fn find_dropping_rule(ruleset: &HostRuleset, hook: u32, packet: &SimulatedPacket<'_>) -> Option<DroppingRule> {
    let tables = ruleset.iter().filter(|(id, _)| [FAMILY_INET, packet.family.nfproto_number()].contains(&id.family));
    for (id, table) in tables {
        for (name, chain) in &table.chains {
            if !chain.hook.as_ref().is_some_and(|at| at.hook == hook && at.chain_type != "nat") {
                continue;
            }
            let mut walk = TableEvaluator { table, packet, rules_left: RULES_MAX, is_mark_known: true };
            let (chain, handle) = match walk.evaluate_chain(name, 0) {
                ChainOutcome::Refused(chain, handle) => (chain, Some(handle)),
                ChainOutcome::Undecided if chain.drops => (name.clone(), None),
                ChainOutcome::Undecided | ChainOutcome::MayPass => continue,
            };
            return Some(DroppingRule { table: id.clone(), chain, handle });
        }
    }
    None
}

impl HostNftSet {
    /// Makes an empty set from the kernel's flags and key length.
    pub fn new(flags: u32, key_length: u32) -> Self {
        const INTERVAL: u32 = 4;
        Self { key_length: key_length as usize, has_intervals: flags & INTERVAL != 0, ..Self::default() }
    }

    /// Adds an element from its netlink attributes.
    pub fn add_element(&mut self, element: &[u8]) {
        const INTERVAL_END: u32 = 1;
        const KEY_END: u16 = 10;
        let element = ExpressionAttrs(parse_attribute_map(element, 0));
        let Some(key) = element.get_data_value(1).filter(|_| !element.0.contains_key(&KEY_END)) else {
            self.is_opaque = true;
            return;
        };
        if element.get_u32(3).unwrap_or_default() & INTERVAL_END == 0 {
            self.elements.insert(key.to_vec(), Some(rule_classifier::parse_verdict(element.0.get(&2).copied())));
        } else {
            // The next interval may start where this one ends.
            self.elements.entry(key.to_vec()).or_insert(None);
        }
    }

    fn find_verdict(&self, key: &[u8]) -> Option<&FilterVerdict> {
        if self.has_intervals {
            return self.elements.range(..=key.to_vec()).next_back()?.1.as_ref();
        }
        self.elements.get(key)?.as_ref()
    }
}

enum ChainOutcome {
    MayPass,
    /// The packet is dropped. Holds the chain's name and the kernel handle of the rule that drops it.
    Refused(String, u64),
    /// The chain gave no verdict, so the calling chain or the chain's policy decides.
    Undecided,
}

/// The evaluation of one packet against one table.
struct TableEvaluator<'a> {
    table: &'a HostNftTable,
    packet: &'a SimulatedPacket<'a>,
    rules_left: usize,
    /// Whether the simulated packet's firewall mark is known to be still 0, its initial value.
    is_mark_known: bool,
}

impl TableEvaluator<'_> {
    fn evaluate_chain(&mut self, name: &str, depth: usize) -> ChainOutcome {
        let table = self.table;
        for (handle, rule) in table.chains.get(name).into_iter().flat_map(|chain| &chain.rules) {
            if depth > JUMPS_MAX || self.rules_left == 0 {
                return ChainOutcome::MayPass;
            }
            self.rules_left -= 1;
            let Some((act, is_certain)) = self.evaluate_rule(rule) else { continue };
            match &act {
                FilterVerdict::Refuse if is_certain => return ChainOutcome::Refused(name.to_owned(), *handle),
                FilterVerdict::Return if is_certain => return ChainOutcome::Undecided,
                FilterVerdict::Refuse | FilterVerdict::Nothing => {}
                FilterVerdict::Accept | FilterVerdict::Return | FilterVerdict::Other => return ChainOutcome::MayPass,
                FilterVerdict::Jump(target) | FilterVerdict::Goto(target) => {
                    match self.evaluate_chain(target, depth + 1) {
                        ChainOutcome::MayPass => return ChainOutcome::MayPass,
                        refused @ ChainOutcome::Refused(..) if is_certain => return refused,
                        ChainOutcome::Undecided if is_certain && matches!(act, FilterVerdict::Goto(_)) => {
                            return ChainOutcome::Undecided;
                        }
                        ChainOutcome::Refused(..) | ChainOutcome::Undecided => {}
                    }
                }
            }
        }
        ChainOutcome::Undecided
    }

    /// Evaluates a rule against the packet. Returns `None` if the rule does not match. Otherwise returns its verdict,
    /// and whether the match is certain because all of its expressions could be evaluated.
    fn evaluate_rule(&mut self, rule: &Rule) -> Option<(FilterVerdict, bool)> {
        let mut registers = NftRegisters([None; REGISTER_BYTES]);
        let mut act = FilterVerdict::Nothing;
        let mut is_certain = true;
        for (_, expression) in parse_attribute_list(&rule.0) {
            let expression = ExpressionAttrs(parse_attribute_map(expression, 0));
            let fields = ExpressionAttrs(parse_attribute_map(
                expression.0.get(&EXPRESSION_DATA).copied().unwrap_or_default(),
                0,
            ));
            match self.evaluate_expression(&expression.get_string(EXPRESSION_NAME), &fields, &mut registers, &mut act) {
                Some(true) => {}
                Some(false) => return None,
                None => is_certain = false,
            }
        }
        Some((act, is_certain))
    }

    /// Evaluates one expression of an nftables rule. Returns whether evaluation goes on to the rule's next expression,
    /// or `None` if that cannot be determined.
    fn evaluate_expression(
        &mut self,
        name: &str,
        fields: &ExpressionAttrs<'_>,
        registers: &mut NftRegisters,
        act: &mut FilterVerdict,
    ) -> Option<bool> {
        let needs_tracking = self.packet.state != CT_UNTRACKED;
        match name {
            "cmp" => return registers.evaluate_cmp(fields),
            "range" => return registers.evaluate_range(fields),
            "lookup" => return self.evaluate_set_lookup(fields, registers, act),
            "match" => {
                return iptables_matches::evaluate_iptables_match(
                    &fields.get_string(1),
                    fields.get_u32(2)?,
                    fields.0.get(&3)?,
                    self.packet,
                );
            }
            // `limit rate over` matches only the excess.
            "limit" => return Some(fields.get_u32(5).unwrap_or_default() == 0),
            "counter" | "log" => {}
            "bitwise" => registers.store(fields.get_u32(2)?, registers.evaluate_bitwise(fields)),
            "immediate" if fields.get_u32(1) == Some(0) => {
                *act = rule_classifier::parse_verdict(fields.0.get(&2).copied())
            }
            "immediate" => registers.store(fields.get_u32(1)?, fields.get_data_value(2).map(<[u8]>::to_vec)),
            "meta" | "ct" | "payload" | "fib" => match fields.get_u32(1) {
                Some(register) => registers.store(register, self.evaluate_load_expression(name, fields)),
                // Without a register to load into, the expression writes.
                None => self.is_mark_known &= name != "meta",
            },
            "reject" => *act = FilterVerdict::Refuse,
            "notrack" if needs_tracking => *act = FilterVerdict::Refuse,
            "queue" | "synproxy" | "tproxy" => *act = FilterVerdict::Other,
            "target" => match fields.get_string(1).as_str() {
                "REJECT" | "DROP" => *act = FilterVerdict::Refuse,
                "NOTRACK" if needs_tracking => *act = FilterVerdict::Refuse,
                "NFQUEUE" | "SYNPROXY" | "TPROXY" => *act = FilterVerdict::Other,
                target => self.is_mark_known &= !target.ends_with("MARK"),
            },
            _ => {
                *registers = NftRegisters([None; REGISTER_BYTES]);
                return None;
            }
        }
        Some(true)
    }

    fn evaluate_load_expression(&self, name: &str, fields: &ExpressionAttrs<'_>) -> Option<Vec<u8>> {
        let key = fields.get_u32(2)?;
        match name {
            "meta" if key == META_MARK => self.is_mark_known.then(|| vec![0; 4]),
            "meta" => self.packet.load_meta(key),
            "ct" => self.packet.load_conntrack_value(key),
            "fib" => self.packet.load_fib_result(key, fields.get_u32(3)?),
            _ => self.packet.load_payload(key, fields.get_u32(3)? as usize, fields.get_u32(4)? as usize),
        }
    }

    fn evaluate_set_lookup(
        &self,
        fields: &ExpressionAttrs<'_>,
        registers: &mut NftRegisters,
        act: &mut FilterVerdict,
    ) -> Option<bool> {
        let set = self.table.sets.get(&fields.get_string(1)).filter(|set| !set.is_opaque);
        let found = set.and_then(|set| match registers.read(fields.get_u32(2)?, set.key_length) {
            Some(key) => Some(set.find_verdict(&key)),
            None => set.elements.is_empty().then_some(None),
        });
        match fields.get_u32(3) {
            Some(0) => *act = found.flatten().cloned().unwrap_or(FilterVerdict::Other),
            Some(register) => registers.store(register, None),
            None => {}
        }
        let is_inverted = fields.get_u32(5).unwrap_or_default() & 1 != 0;
        Some(found?.is_some() != is_inverted)
    }
}

/// The netlink attributes of an nftables expression or set element.
struct ExpressionAttrs<'a>(BTreeMap<u16, &'a [u8]>);

impl<'a> ExpressionAttrs<'a> {
    fn get_u32(&self, kind: u16) -> Option<u32> {
        decode_u32_be(self.0.get(&kind)?)
    }

    fn get_string(&self, kind: u16) -> String {
        self.0.get(&kind).map(|bytes| decode_string(bytes)).unwrap_or_default()
    }

    /// Returns the bytes of a nested `NFTA_DATA_VALUE`.
    fn get_data_value(&self, kind: u16) -> Option<&'a [u8]> {
        parse_attribute_map(self.0.get(&kind)?, 0).get(&1).copied()
    }
}

/// The data registers, with `None` for each unknown byte.
struct NftRegisters([Option<u8>; REGISTER_BYTES]);

impl NftRegisters {
    /// Returns a register's byte offset. Registers 1 to 4 have 16 bytes each, and registers from 8 on address the same
    /// memory in steps of 4 bytes.
    fn byte_offset(register: u32) -> usize {
        let register = register as usize;
        if register < 8 { register.saturating_sub(1) * 16 } else { (register - 8).saturating_mul(4) }
    }

    fn store(&mut self, register: u32, value: Option<Vec<u8>>) {
        let slots = self.0.iter_mut().skip(Self::byte_offset(register));
        match value {
            Some(mut bytes) => {
                bytes.resize(bytes.len().next_multiple_of(4), 0);
                slots.zip(bytes).for_each(|(slot, byte)| *slot = Some(byte));
            }
            // Its length is unknown too. The parts of a key are loaded in ascending order, so none is lost.
            None => slots.for_each(|slot| *slot = None),
        }
    }

    fn read(&self, register: u32, length: usize) -> Option<Vec<u8>> {
        self.0.get(Self::byte_offset(register)..)?.get(..length)?.iter().copied().collect()
    }

    fn evaluate_cmp(&self, fields: &ExpressionAttrs<'_>) -> Option<bool> {
        let other = fields.get_data_value(3)?;
        let order = self.read(fields.get_u32(1)?, other.len())?.as_slice().cmp(other);
        let results = [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
        results.get(fields.get_u32(2)? as usize).copied()
    }

    fn evaluate_range(&self, fields: &ExpressionAttrs<'_>) -> Option<bool> {
        let first = fields.get_data_value(3)?;
        let last = fields.get_data_value(4)?;
        let value = self.read(fields.get_u32(1)?, first.len())?;
        Some((first..=last).contains(&value.as_slice()) == (fields.get_u32(2)? == 0))
    }

    /// Evaluates a bitwise expression of the form `value & mask ^ flip`. Returns `None` for shifts, which are not
    /// supported.
    fn evaluate_bitwise(&self, fields: &ExpressionAttrs<'_>) -> Option<Vec<u8>> {
        let mask = fields.get_data_value(4)?;
        let flip = fields.get_data_value(5)?;
        let value = self.read(fields.get_u32(1)?, mask.len())?;
        Some(value.iter().zip(mask).zip(flip).map(|((byte, mask), flip)| (byte & mask) ^ flip).collect())
    }
}
