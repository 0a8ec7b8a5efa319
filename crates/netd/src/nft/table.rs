//! An nftables table as plain data, and a pure diff between the wanted and the current table, ordered so that the
//! kernel accepts it as one transaction.

use crate::nft::expression::{INTERFACE_NAME_LENGTH, IpFamily, Rule, Verdict};
use crate::nft::rule_comparison::dump_matches_sent_rule;
use std::collections::BTreeMap;

/// The `nft` tool's id for the integer data type. Sets are declared with such ids so that `nft` can list their elements
/// readably.
pub const TYPE_INTEGER: u32 = 4;
pub const TYPE_IPV4: u32 = 7;
pub const TYPE_IPV6: u32 = 8;
pub const TYPE_MAC: u32 = 9;
pub const TYPE_PROTOCOL: u32 = 12;
pub const TYPE_PORT: u32 = 13;
pub const TYPE_MARK: u32 = 19;
pub const TYPE_INTERFACE: u32 = 41;
const TYPE_BITS: u32 = 6;

/// The type and byte length of a set's key or a map's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetDataType {
    pub number: u32,
    pub length: u32,
}

impl SetDataType {
    pub const fn scalar(number: u32, length: u32) -> Self {
        Self { number, length }
    }

    pub const fn concat(self, next: Self) -> Self {
        Self { number: (self.number << TYPE_BITS) | next.number, length: self.length + next.length }
    }

    pub const PROTOCOL: Self = Self::scalar(TYPE_PROTOCOL, 4);
    pub const PORT: Self = Self::scalar(TYPE_PORT, 4);
    pub const INTERFACE: Self = Self::scalar(TYPE_INTERFACE, INTERFACE_NAME_LENGTH as u32);
    /// A MAC address.
    pub const MAC: Self = Self::scalar(TYPE_MAC, 6);
    /// A MAC address padded to 8 bytes, for use in a concatenated key.
    pub const PADDED_MAC: Self = Self::scalar(TYPE_MAC, 8);
    pub const MARK: Self = Self::scalar(TYPE_MARK, 4);
    /// A conntrack zone, which separates otherwise identical connections.
    pub const ZONE: Self = Self::scalar(TYPE_INTEGER, 2);
    /// A backend index, as produced by the nftables `numgen` expression.
    pub const INDEX: Self = Self::scalar(TYPE_INTEGER, 4);
    /// A VXLAN network identifier.
    pub const VNI: Self = Self::scalar(TYPE_INTEGER, 3);

    pub const fn ip_address(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::scalar(TYPE_IPV4, 4),
            IpFamily::V6 => Self::scalar(TYPE_IPV6, 16),
        }
    }
}

/// A plain set, or a map with the type of its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetKind {
    Set,
    Map(SetDataType),
    VerdictMap,
    /// A dynamic set that rules fill with keys from recent packets. The kernel manages its elements.
    Recent,
}

/// How long an element stays in a [`SetKind::Recent`] set after its last packet.
pub const RECENT_MINUTES: u64 = 10;

/// The value of a set or map element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetElementValue {
    None,
    Data(Vec<u8>),
    Verdict(Verdict),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub key: SetDataType,
    pub kind: SetKind,
    pub elements: BTreeMap<Vec<u8>, SetElementValue>,
}

impl Set {
    pub fn new(key: SetDataType, kind: SetKind) -> Self {
        Self { key, kind, elements: BTreeMap::new() }
    }
}

/// The type, netfilter hook and priority of a base chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseChainHook {
    pub chain_type: String,
    pub hook: u32,
    pub priority: i32,
}

pub const HOOK_PREROUTING: u32 = 0;
pub const HOOK_INPUT: u32 = 1;
pub const HOOK_FORWARD: u32 = 2;
pub const HOOK_OUTPUT: u32 = 3;
pub const HOOK_POSTROUTING: u32 = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    pub hook: Option<BaseChainHook>,
    pub rules: Vec<Rule>,
}

impl Chain {
    pub fn new_regular(rules: Vec<Rule>) -> Self {
        Self { hook: None, rules }
    }

    pub fn new_base(chain_type: &str, hook: u32, priority: i32, rules: Vec<Rule>) -> Self {
        Self { hook: Some(BaseChainHook { chain_type: chain_type.into(), hook, priority }), rules }
    }
}

impl Table {
    /// Applies `changes` to this in-memory table the way the kernel would.
    pub fn apply_changes(&mut self, changes: &[NftChange]) {
        for change in changes {
            match change {
                NftChange::DeleteTable => *self = Self::default(),
                NftChange::AddTable => {}
                NftChange::AddSet { name, key, kind } => {
                    self.sets.insert(name.clone(), Set::new(*key, *kind));
                }
                NftChange::AddChain { name, hook } => {
                    self.chains.insert(name.clone(), Chain { hook: hook.clone(), rules: Vec::new() });
                }
                NftChange::FlushChain { name } => self.chains.entry(name.clone()).or_default().rules.clear(),
                NftChange::AddRule { chain, rule } => {
                    self.chains.entry(chain.clone()).or_default().rules.push(rule.clone());
                }
                NftChange::DeleteElements { set, elements } => {
                    let Some(set) = self.sets.get_mut(set) else { continue };
                    for (key, _) in elements {
                        set.elements.remove(key);
                    }
                }
                NftChange::AddElements { set, elements } => {
                    let Some(set) = self.sets.get_mut(set) else { continue };
                    set.elements.extend(elements.iter().cloned());
                }
                NftChange::DeleteChain { name } => {
                    self.chains.remove(name);
                }
                NftChange::DeleteSet { name } => {
                    self.sets.remove(name);
                }
            }
        }
    }
}

/// The nftables family of one of skep's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableFamily {
    /// Routed IPv4 and IPv6 packets.
    Inet,
    /// Bridged Ethernet frames.
    Bridge,
}

/// The sets and chains of an nftables table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub sets: BTreeMap<String, Set>,
    pub chains: BTreeMap<String, Chain>,
}

/// One operation in an nftables transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftChange {
    DeleteTable,
    AddTable,
    AddSet { name: String, key: SetDataType, kind: SetKind },
    AddChain { name: String, hook: Option<BaseChainHook> },
    FlushChain { name: String },
    DeleteElements { set: String, elements: Vec<(Vec<u8>, SetElementValue)> },
    AddElements { set: String, elements: Vec<(Vec<u8>, SetElementValue)> },
    AddRule { chain: String, rule: Rule },
    DeleteChain { name: String },
    DeleteSet { name: String },
}

/// The transaction that turns `have` into `want`; empty when nothing differs.
pub fn diff_nft_table(want: Option<&Table>, have: Option<&Table>) -> Vec<NftChange> {
    match (want, have) {
        (None, None) => Vec::new(),
        (None, Some(_)) => vec![NftChange::DeleteTable],
        (Some(want), None) => changes_to_create_table(want),
        (Some(want), Some(have)) if must_recreate_table(want, have) => {
            let mut changes = vec![NftChange::DeleteTable];
            changes.extend(changes_to_create_table(want));
            changes
        }
        (Some(want), Some(have)) => changes_to_update_table(want, have),
    }
}

fn changes_to_create_table(want: &Table) -> Vec<NftChange> {
    let mut changes = vec![NftChange::AddTable];
    changes.extend(changes_to_update_table(want, &Table::default()));
    changes
}

/// Returns whether the table must be recreated, because a set's types and a base chain's hook cannot be changed in
/// place.
fn must_recreate_table(want: &Table, have: &Table) -> bool {
    let set_differs = want
        .sets
        .iter()
        .any(|(name, set)| have.sets.get(name).is_some_and(|other| other.key != set.key || other.kind != set.kind));
    let chain_differs =
        want.chains.iter().any(|(name, chain)| have.chains.get(name).is_some_and(|other| other.hook != chain.hook));
    set_differs || chain_differs
}

fn changes_to_update_table(want: &Table, have: &Table) -> Vec<NftChange> {
    let mut changes = Vec::new();
    for (name, set) in want.sets.iter().filter(|(name, _)| !have.sets.contains_key(*name)) {
        changes.push(NftChange::AddSet { name: name.clone(), key: set.key, kind: set.kind });
    }
    for (name, chain) in want.chains.iter().filter(|(name, _)| !have.chains.contains_key(*name)) {
        changes.push(NftChange::AddChain { name: name.clone(), hook: chain.hook.clone() });
    }
    let changed: Vec<_> =
        want.chains.iter().filter(|(name, chain)| !chains_have_same_rules(chain, have.chains.get(*name))).collect();
    let extra_chains: Vec<_> = have.chains.keys().filter(|name| !want.chains.contains_key(*name)).collect();
    let to_flush = changed.iter().map(|(name, _)| *name).filter(|name| have.chains.contains_key(*name));
    for name in to_flush.chain(extra_chains.iter().copied()) {
        changes.push(NftChange::FlushChain { name: name.clone() });
    }
    let empty = BTreeMap::new();
    for (name, set) in have.sets.iter().filter(|(_, set)| set.kind != SetKind::Recent) {
        let wanted = want.sets.get(name).map_or(&empty, |set| &set.elements);
        let gone = set_element_difference(wanted, &set.elements);
        if !gone.is_empty() {
            changes.push(NftChange::DeleteElements { set: name.clone(), elements: gone });
        }
    }
    for (name, set) in &want.sets {
        let present = have.sets.get(name).map_or(&empty, |set| &set.elements);
        let new = set_element_difference(present, &set.elements);
        if !new.is_empty() {
            changes.push(NftChange::AddElements { set: name.clone(), elements: new });
        }
    }
    for (name, chain) in changed {
        changes.extend(chain.rules.iter().map(|rule| NftChange::AddRule { chain: name.clone(), rule: rule.clone() }));
    }
    changes.extend(extra_chains.into_iter().map(|name| NftChange::DeleteChain { name: name.clone() }));
    let extra_sets = have.sets.keys().filter(|name| !want.sets.contains_key(*name));
    changes.extend(extra_sets.map(|name| NftChange::DeleteSet { name: name.clone() }));
    changes
}

fn chains_have_same_rules(chain: &Chain, other: Option<&Chain>) -> bool {
    other.is_some_and(|other| {
        chain.rules.len() == other.rules.len()
            && chain.rules.iter().zip(&other.rules).all(|(ours, theirs)| dump_matches_sent_rule(&ours.0, &theirs.0))
    }) || (other.is_none() && chain.rules.is_empty())
}

fn set_element_difference(
    base: &BTreeMap<Vec<u8>, SetElementValue>,
    elements: &BTreeMap<Vec<u8>, SetElementValue>,
) -> Vec<(Vec<u8>, SetElementValue)> {
    elements
        .iter()
        .filter(|(key, value)| base.get(*key) != Some(value))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(ports: &[u16], chains: &[&str]) -> Table {
        let mut set = Set::new(SetDataType::PORT, SetKind::Set);
        set.elements = ports.iter().map(|port| (port.to_be_bytes().to_vec(), SetElementValue::None)).collect();
        let chain = |name: &&str| ((*name).to_owned(), Chain::new_regular(vec![Rule::new().oif_is(name).masquerade()]));
        Table { sets: [("ports".to_owned(), set)].into(), chains: chains.iter().map(chain).collect() }
    }

    fn check(want: Option<&Table>, have: Option<&Table>, expect: &str) {
        let changes = diff_nft_table(want, have);
        let mut changed = have.cloned().unwrap_or_default();
        changed.apply_changes(&changes);
        assert_eq!(changed, want.cloned().unwrap_or_default());
        let names: Vec<_> = changes
            .iter()
            .map(|change| format!("{change:?}").split([' ', '{']).next().unwrap_or_default().to_owned())
            .collect();
        assert_eq!(names.join(" "), expect);
    }

    #[test]
    fn equal_tables_need_nothing_and_changes_are_minimal() {
        let base = table(&[80], &["a"]);
        check(Some(&base), Some(&base), "");
        check(None, Some(&base), "DeleteTable");
        check(Some(&base), None, "AddTable AddSet AddChain AddElements AddRule");
        check(Some(&table(&[80, 81], &["a"])), Some(&base), "AddElements");
        check(Some(&table(&[81], &["a"])), Some(&base), "DeleteElements AddElements");
        check(Some(&table(&[80], &["a", "b"])), Some(&base), "AddChain AddRule");
        check(Some(&table(&[80], &[])), Some(&base), "FlushChain DeleteChain");
    }

    #[test]
    fn a_set_of_another_type_replaces_the_table() {
        let mut other = table(&[80], &["a"]);
        if let Some(set) = other.sets.get_mut("ports") {
            set.key = SetDataType::INDEX;
        }
        check(Some(&table(&[80], &["a"])), Some(&other), "DeleteTable AddTable AddSet AddChain AddElements AddRule");
    }
}
