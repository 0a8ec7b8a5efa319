//! Integration with the host's own packet filters.
//!
//! skep's nftables table cannot accept a packet that another table drops, so skep adds a few accept rules to that other
//! table. They are in separate chains that the host's chains jump to, and nothing else is changed. skep's own table
//! still decides whether a packet may pass.

mod iptables_matches;
mod rule_classifier;
pub mod ruleset_evaluator;
pub mod simulated_packet;

use crate::desired_state::DesiredState;
use crate::ingress_port::{MARK, MARK_MASK};
use crate::kernel_state::MESH_TUNNEL;
use crate::nft::expression::{Rule, Verdict};
use crate::nft::rule_comparison::dump_matches_sent_rule;
use crate::nft::table::{BaseChainHook, HOOK_FORWARD, HOOK_INPUT, HOOK_OUTPUT};
use crate::wireguard::LINK_DEVICE;
use rule_classifier::{FilterVerdict, PacketsMatchedByRule};
use skep_model::network_state::{DesiredNetwork, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The chain for operators' rules on container traffic, which Docker evaluates before its own.
const USER_RULES: &str = "DOCKER-USER";
/// The chains that skep adds to the host's firewall tables for the forward and input hooks. Their rules use only
/// constructs that iptables understands, so that the iptables tool can still list those tables.
const GATES: [FirewallChainsForHook; 2] = [
    FirewallChainsForHook { hook: HOOK_FORWARD, user: "SKEP-USER", accept: "SKEP-FORWARD" },
    FirewallChainsForHook { hook: HOOK_INPUT, user: "SKEP-INPUT-USER", accept: "SKEP-INPUT" },
];
/// Accepts the packets from the link before the host's rules, which may close the same ports to the outside.
const LINK_CHAIN: &str = "SKEP-LINK";
/// The same for packets into the link. The host's rules still see them once they are encrypted.
const LINK_OUTPUT_CHAIN: &str = "SKEP-LINK-OUTPUT";
/// Maximum depth of nested jumps between nftables chains that the kernel allows.
const JUMPS_MAX: usize = 16;

/// The chains that skep adds to a host's table for one netfilter hook.
struct FirewallChainsForHook {
    hook: u32,
    /// Name of the chain that passes container traffic to the operator's `DOCKER-USER` chain ([`USER_RULES`]).
    user: &'static str,
    accept: &'static str,
}

/// The traffic that the host's own firewall must accept for container networking to work. skep's own rules then filter
/// it further.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrafficToAllow {
    /// The network interfaces whose forwarded packets must be accepted, in both directions.
    pub links: BTreeSet<String>,
    /// Whether the host's input filter must accept packets that carry a routing mesh firewall mark, so that they reach
    /// IPVS.
    pub marked: bool,
    /// Whether packets arrive through the WireGuard link.
    pub has_node_link: bool,
}

impl TrafficToAllow {
    /// Returns the traffic that the host's firewall must allow for the desired bridge networks and the routing mesh.
    /// `balances_mesh` says whether IPVS balances the mesh's ports. Returns `None` if there are no such networks, or if
    /// skep is configured not to change the host's firewall.
    pub fn from_desired_state(desired: &DesiredState, balances_mesh: bool) -> Option<Self> {
        let link = |network: &DesiredNetwork| match &network.kind {
            NetworkKind::Bridge { bridge, .. } => Some(bridge.clone()),
            NetworkKind::Mesh { .. } => Some(MESH_TUNNEL.to_owned()),
            NetworkKind::Overlay { .. } | NetworkKind::Direct { .. } => None,
        };
        let links: BTreeSet<String> = desired.networks().filter_map(link).collect();
        let marked = balances_mesh && links.contains(MESH_TUNNEL);
        let has_node_link = desired.active_link().is_some();
        ((has_node_link || !links.is_empty()) && !desired.local.leaves_filters).then_some(Self {
            links,
            marked,
            has_node_link,
        })
    }
}

/// Identifies an nftables table that is not skep's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostTableId {
    /// The table's family, as an `NFPROTO_*` value.
    pub family: u8,
    pub name: String,
}

impl fmt::Display for HostTableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            1 => "inet",
            2 => "ip",
            10 => "ip6",
            _ => "other",
        };
        write!(f, "{family} {}", self.name)
    }
}

/// An nftables chain as observed in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedChain {
    pub hook: Option<BaseChainHook>,
    /// The chain's policy is `drop`.
    pub drops: bool,
    /// The chain's rules with their kernel handles.
    pub rules: Vec<(u64, Rule)>,
}

pub type ObservedTable = BTreeMap<String, ObservedChain>;

/// One change in an nftables transaction on one of the host's own tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostTableChange {
    AddChain(String),
    FlushChain(String),
    AddRule {
        chain: String,
        rule: Rule,
    },
    DeleteRule {
        chain: String,
        handle: u64,
    },
    /// Inserts a rule into `chain` in front of the rule whose kernel handle is `before`, or at the end if that is
    /// `None`.
    InsertRule {
        chain: String,
        before: Option<u64>,
        rule: Rule,
    },
    DeleteChain(String),
}

/// Whether an nftables chain in one of the host's tables was added by skep, or could filter the packets of skep's
/// networks.
pub fn may_affect_skep_traffic(name: &str, hook: Option<&BaseChainHook>) -> bool {
    let is_filter = |hook: &BaseChainHook| {
        hook.chain_type == "filter" && [HOOK_INPUT, HOOK_FORWARD, HOOK_OUTPUT].contains(&hook.hook)
    };
    is_skep_chain(name) || hook.is_some_and(is_filter)
}

fn is_skep_chain(chain: &str) -> bool {
    [LINK_CHAIN, LINK_OUTPUT_CHAIN].contains(&chain)
        || GATES.iter().any(|gate| [gate.user, gate.accept].contains(&chain))
}

/// Returns the changes that make one of the host's firewall tables accept the traffic described by `passage`. If
/// `passage` is `None`, the changes remove all of skep's rules from the table.
pub fn diff_host_table(passage: Option<&TrafficToAllow>, table: &ObservedTable) -> Vec<HostTableChange> {
    let mut wanted: BTreeMap<&str, Vec<Rule>> = BTreeMap::new();
    let mut jumps = Vec::new();
    for (name, chain) in table {
        let Some(hook) = chain.hook.as_ref().filter(|hook| may_affect_skep_traffic(name, Some(hook))) else { continue };
        let gate = GATES.iter().find(|gate| gate.hook == hook.hook);
        let mut ours =
            gate.zip(passage).map(|(gate, passage)| gate.desired_jumps(passage, chain, table)).unwrap_or_default();
        let filters = chain.drops || non_skep_rules(chain).next().is_some();
        if filters && passage.is_some_and(|passage| passage.has_node_link) {
            let (target, rule) = match hook.hook {
                HOOK_OUTPUT => (LINK_OUTPUT_CHAIN, Rule::new().oif_is(LINK_DEVICE)),
                _ => (LINK_CHAIN, Rule::new().iif_is(LINK_DEVICE)),
            };
            ours.insert(0, JumpToSkepChain { position: 0, target, rules: vec![rule.with_verdict(&Verdict::Accept)] });
        }
        jumps.extend(changes_to_replace_skep_jumps(name, chain, &ours));
        wanted.extend(ours.into_iter().map(|jump| (jump.target, jump.rules)));
    }
    let mut changes = Vec::new();
    for (name, rules) in &wanted {
        match table.get(*name) {
            None => changes.push(HostTableChange::AddChain((*name).to_owned())),
            Some(present) if has_same_rules(rules, present) => continue,
            Some(_) => changes.push(HostTableChange::FlushChain((*name).to_owned())),
        }
        changes.extend(
            rules.iter().map(|rule| HostTableChange::AddRule { chain: (*name).to_owned(), rule: rule.clone() }),
        );
    }
    changes.extend(jumps);
    for name in table.keys().filter(|name| is_skep_chain(name) && !wanted.contains_key(name.as_str())) {
        changes.extend([HostTableChange::FlushChain(name.clone()), HostTableChange::DeleteChain(name.clone())]);
    }
    changes
}

fn has_same_rules(rules: &[Rule], present: &ObservedChain) -> bool {
    rules.len() == present.rules.len()
        && rules.iter().zip(&present.rules).all(|(ours, (_, theirs))| dump_matches_sent_rule(&ours.0, &theirs.0))
}

/// A jump from one of the host's chains to one of skep's.
struct JumpToSkepChain {
    /// Number of the host's own rules that precede the jump in its chain.
    position: usize,
    target: &'static str,
    /// The rules of the target chain.
    rules: Vec<Rule>,
}

impl FirewallChainsForHook {
    fn desired_jumps(
        &self,
        passage: &TrafficToAllow,
        chain: &ObservedChain,
        table: &ObservedTable,
    ) -> Vec<JumpToSkepChain> {
        let packets = self.traffic_match_rules(passage);
        if packets.is_empty() {
            return Vec::new();
        }
        let to = |verdict: &Verdict| packets.iter().map(|rule| rule.clone().with_verdict(verdict)).collect();
        let rules: Vec<&Rule> = non_skep_rules(chain).map(|(_, rule)| rule).collect();
        let filter = FilterTableAnalyser(table);
        let user_rules = Rule::new().with_verdict(&Verdict::Jump(USER_RULES.into()));
        let is_called =
            rules.iter().any(|rule| rule_classifier::classify_rule(rule).1 == FilterVerdict::Jump(USER_RULES.into()));
        let user = (!is_called && filter.rule_filters_only_specific_packets(&user_rules, 0)).then(|| JumpToSkepChain {
            position: 0,
            target: self.user,
            rules: to(&Verdict::Goto(USER_RULES.into())),
        });
        let accept = filter.find_accept_rule_position(&rules, chain.drops).map(|position| JumpToSkepChain {
            position,
            target: self.accept,
            rules: to(&Verdict::Accept),
        });
        user.into_iter().chain(accept).collect()
    }

    /// Returns the nftables rules that match the traffic in `passage` at this netfilter hook.
    fn traffic_match_rules(&self, passage: &TrafficToAllow) -> Vec<Rule> {
        if self.hook == HOOK_INPUT {
            return passage.marked.then(|| Rule::new().mark_is(MARK, MARK_MASK)).into_iter().collect();
        }
        passage.links.iter().flat_map(|link| [Rule::new().iif_is(link), Rule::new().oif_is(link)]).collect()
    }
}

/// Iterates over the rules of one of the host's chains, leaving out the jump rules that skep has added.
fn non_skep_rules(chain: &ObservedChain) -> impl Iterator<Item = (u64, &Rule)> {
    let rules = chain.rules.iter().map(|(handle, rule)| (*handle, rule));
    rules.filter(|(_, rule)| skep_jump_target(rule).is_none())
}

fn skep_jump_target(rule: &Rule) -> Option<String> {
    match rule_classifier::classify_rule(rule) {
        (_, FilterVerdict::Jump(target)) if is_skep_chain(&target) => Some(target),
        _ => None,
    }
}

fn changes_to_replace_skep_jumps(
    name: &str,
    chain: &ObservedChain,
    wanted: &[JumpToSkepChain],
) -> Vec<HostTableChange> {
    let mut before = 0;
    let mut present = Vec::new();
    for (handle, rule) in &chain.rules {
        match skep_jump_target(rule) {
            Some(target) => present.push((*handle, before, target)),
            None => before += 1,
        }
    }
    let is_so = present.iter().map(|(_, position, target)| (*position, target.as_str()));
    if is_so.eq(wanted.iter().map(|jump| (jump.position, jump.target))) {
        return Vec::new();
    }
    let handles: Vec<u64> = non_skep_rules(chain).map(|(handle, _)| handle).collect();
    let delete =
        present.iter().map(|(handle, ..)| HostTableChange::DeleteRule { chain: name.to_owned(), handle: *handle });
    let insert = wanted.iter().map(|jump| HostTableChange::InsertRule {
        chain: name.to_owned(),
        before: handles.get(jump.position).copied(),
        rule: Rule::new().with_verdict(&Verdict::Jump(jump.target.to_owned())),
    });
    delete.chain(insert).collect()
}

/// A table's chains, for analysing rules across jumps.
struct FilterTableAnalyser<'a>(&'a ObservedTable);

impl FilterTableAnalyser<'_> {
    /// Returns the position at which skep must insert its accept rule into one of the host's chains, or `None` if the
    /// chain does not reject packets by default. `rules` are the chain's rules, and `drops` says whether its policy is
    /// `drop`.
    ///
    /// The position is after the operator's rules for specific packets, but before the final rules that log and reject
    /// everything else.
    fn find_accept_rule_position(&self, rules: &[&Rule], drops: bool) -> Option<usize> {
        let refuses = |rule: &&Rule| {
            let (scope, act) = rule_classifier::classify_rule(rule);
            scope == PacketsMatchedByRule::All && self.rejects_all_packets(&act, 0)
        };
        let end = rules.iter().position(refuses).or_else(|| drops.then_some(rules.len()))?;
        let idle =
            rules[..end].iter().rev().take_while(|rule| !self.rule_filters_only_specific_packets(rule, 0)).count();
        Some(end - idle)
    }

    /// Whether the action `act` rejects every packet, following jumps.
    fn rejects_all_packets(&self, act: &FilterVerdict, depth: usize) -> bool {
        let (FilterVerdict::Jump(target) | FilterVerdict::Goto(target)) = act else {
            return *act == FilterVerdict::Refuse;
        };
        if depth == JUMPS_MAX {
            return false;
        }
        for (_, rule) in self.0.get(target).into_iter().flat_map(|chain| &chain.rules) {
            match rule_classifier::classify_rule(rule) {
                (PacketsMatchedByRule::Protocol | PacketsMatchedByRule::Some, _) | (_, FilterVerdict::Nothing) => {}
                (PacketsMatchedByRule::All, FilterVerdict::Accept | FilterVerdict::Return | FilterVerdict::Other) => {
                    return false;
                }
                (PacketsMatchedByRule::All, act) if self.rejects_all_packets(&act, depth + 1) => return true,
                (PacketsMatchedByRule::All, FilterVerdict::Goto(_)) => return false,
                (PacketsMatchedByRule::All, _) => {}
            }
        }
        false
    }

    /// Whether a firewall rule accepts or rejects only specific packets, as opposed to being a catch-all. A rule that
    /// rejects all packets of one protocol counts as a catch-all.
    fn rule_filters_only_specific_packets(&self, rule: &Rule, depth: usize) -> bool {
        match rule_classifier::classify_rule(rule) {
            (_, FilterVerdict::Nothing) | (PacketsMatchedByRule::Protocol, FilterVerdict::Refuse) => false,
            (_, FilterVerdict::Return) => depth == 0,
            (_, FilterVerdict::Jump(target) | FilterVerdict::Goto(target)) => {
                let rules = self.0.get(&target).into_iter().flat_map(|chain| &chain.rules);
                depth < JUMPS_MAX
                    && rules.into_iter().any(|(_, rule)| self.rule_filters_only_specific_packets(rule, depth + 1))
            }
            (_, FilterVerdict::Accept | FilterVerdict::Refuse | FilterVerdict::Other) => true,
        }
    }
}

#[cfg(test)]
#[path = "host_firewall_tests.rs"]
mod tests;
