//! The host's own packet filters. What one of them drops no rule in a table of ours can accept: rules
//! for our packets must stand where the drop is. They are few, in chains of their own that the host's
//! chains jump to, and everything else there stays as it is. Whether a packet may pass is still decided
//! in our own table, which it passes as well.

mod extensions;
pub mod packet;
pub mod probe;
mod reading;

use crate::desired::Desired;
use crate::ingress_port::{MARK, MARK_MASK};
use crate::nft::compare::covers;
use crate::nft::expression::{Rule, Verdict};
use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT, Hook};
use crate::plan::MESH_TUNNEL;
use reading::{Act, Scope};
use skep_model::netstate::{DesiredNetwork, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Where operators put rules for containers' packets: what Docker calls before its own.
const USER_RULES: &str = "DOCKER-USER";
/// The gates' rules use only names that iptables accepts, so that its listings go on working.
const GATES: [Gate; 2] = [
    Gate { hook: HOOK_FORWARD, user: "SKEP-USER", accept: "SKEP-FORWARD" },
    Gate { hook: HOOK_INPUT, user: "SKEP-INPUT-USER", accept: "SKEP-INPUT" },
];
/// The kernel allows no deeper jumps.
const JUMPS_MAX: usize = 16;

/// Our chains for one hook.
struct Gate {
    hook: u32,
    /// Leads packets of ours to [`USER_RULES`].
    user: &'static str,
    accept: &'static str,
}

/// Packets that are ours to judge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Passage {
    /// Links from and to which forwarded packets must pass.
    pub links: BTreeSet<String>,
    /// Incoming packets with a mark of the mesh's ports must pass, for IPVS.
    pub marked: bool,
}

impl Passage {
    /// Returns the passage that the networks need; `None` without any, and where the host's filters are left to its
    /// owner.
    pub fn of(desired: &Desired, balances_mesh: bool) -> Option<Self> {
        let link = |network: &DesiredNetwork| match &network.kind {
            NetworkKind::Bridge { bridge, .. } => Some(bridge.clone()),
            NetworkKind::Mesh { .. } => Some(MESH_TUNNEL.to_owned()),
            NetworkKind::Overlay { .. } | NetworkKind::Direct { .. } => None,
        };
        let links: BTreeSet<String> = desired.networks().filter_map(link).collect();
        let marked = balances_mesh && links.contains(MESH_TUNNEL);
        (!links.is_empty() && !desired.local.leaves_filters).then_some(Self { links, marked })
    }
}

/// Names a table of somebody else's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId {
    /// `NFPROTO_*`
    pub family: u8,
    pub name: String,
}

impl fmt::Display for TableId {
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

/// A chain as the kernel has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenChain {
    pub hook: Option<Hook>,
    /// The chain's policy is `drop`.
    pub drops: bool,
    /// With the kernel's handles.
    pub rules: Vec<(u64, Rule)>,
}

pub type SeenTable = BTreeMap<String, SeenChain>;

/// One step of a transaction in one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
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
    /// Before the rule with that handle, or behind all.
    InsertRule {
        chain: String,
        before: Option<u64>,
        rule: Rule,
    },
    DeleteChain(String),
}

/// Whether a chain may decide about packets of ours, or is ours.
pub fn is_of_interest(name: &str, hook: Option<&Hook>) -> bool {
    let is_filter = |hook: &Hook| hook.chain_type == "filter" && GATES.iter().any(|gate| gate.hook == hook.hook);
    is_ours(name) || hook.is_some_and(is_filter)
}

fn is_ours(chain: &str) -> bool {
    GATES.iter().any(|gate| [gate.user, gate.accept].contains(&chain))
}

/// Returns the changes that let our packets through a table; with `None` nothing of ours stays there.
pub fn difference(passage: Option<&Passage>, table: &SeenTable) -> Vec<Change> {
    let mut wanted: BTreeMap<&str, Vec<Rule>> = BTreeMap::new();
    let mut jumps = Vec::new();
    for (name, chain) in table {
        let Some(hook) = chain.hook.as_ref().filter(|hook| is_of_interest(name, Some(hook))) else { continue };
        let gate = GATES.iter().find(|gate| gate.hook == hook.hook);
        let ours = gate.zip(passage).map(|(gate, passage)| gate.jumps(passage, chain, table)).unwrap_or_default();
        jumps.extend(replace_jumps(name, chain, &ours));
        wanted.extend(ours.into_iter().map(|jump| (jump.target, jump.rules)));
    }
    let mut changes = Vec::new();
    for (name, rules) in &wanted {
        match table.get(*name) {
            None => changes.push(Change::AddChain((*name).to_owned())),
            Some(present) if is_same(rules, present) => continue,
            Some(_) => changes.push(Change::FlushChain((*name).to_owned())),
        }
        changes.extend(rules.iter().map(|rule| Change::AddRule { chain: (*name).to_owned(), rule: rule.clone() }));
    }
    changes.extend(jumps);
    for name in table.keys().filter(|name| is_ours(name) && !wanted.contains_key(name.as_str())) {
        changes.extend([Change::FlushChain(name.clone()), Change::DeleteChain(name.clone())]);
    }
    changes
}

fn is_same(rules: &[Rule], present: &SeenChain) -> bool {
    rules.len() == present.rules.len()
        && rules.iter().zip(&present.rules).all(|(ours, (_, theirs))| covers(&ours.0, &theirs.0))
}

/// A jump out of a chain of the host's.
struct Jump {
    /// So many of the others' rules come before it.
    position: usize,
    target: &'static str,
    /// The rules of the target chain.
    rules: Vec<Rule>,
}

impl Gate {
    fn jumps(&self, passage: &Passage, chain: &SeenChain, table: &SeenTable) -> Vec<Jump> {
        let packets = self.packets(passage);
        if packets.is_empty() {
            return Vec::new();
        }
        let to = |verdict: &Verdict| packets.iter().map(|rule| rule.clone().verdict(verdict)).collect();
        let rules: Vec<&Rule> = others(chain).map(|(_, rule)| rule).collect();
        let filter = Filter(table);
        let user_rules = Rule::new().verdict(&Verdict::Jump(USER_RULES.into()));
        let is_called = rules.iter().any(|rule| reading::read(rule).1 == Act::Jump(USER_RULES.into()));
        let user = (!is_called && filter.decides(&user_rules, 0)).then(|| Jump {
            position: 0,
            target: self.user,
            rules: to(&Verdict::Goto(USER_RULES.into())),
        });
        let accept = filter.refusal(&rules, chain.drops).map(|position| Jump {
            position,
            target: self.accept,
            rules: to(&Verdict::Accept),
        });
        user.into_iter().chain(accept).collect()
    }

    /// Matches of the packets that are ours.
    fn packets(&self, passage: &Passage) -> Vec<Rule> {
        if self.hook == HOOK_INPUT {
            return passage.marked.then(|| Rule::new().mark_is(MARK, MARK_MASK)).into_iter().collect();
        }
        passage.links.iter().flat_map(|link| [Rule::new().iif_is(link), Rule::new().oif_is(link)]).collect()
    }
}

/// The rules that are not jumps of ours.
fn others(chain: &SeenChain) -> impl Iterator<Item = (u64, &Rule)> {
    let rules = chain.rules.iter().map(|(handle, rule)| (*handle, rule));
    rules.filter(|(_, rule)| own_target(rule).is_none())
}

fn own_target(rule: &Rule) -> Option<String> {
    match reading::read(rule) {
        (_, Act::Jump(target)) if is_ours(&target) => Some(target),
        _ => None,
    }
}

fn replace_jumps(name: &str, chain: &SeenChain, wanted: &[Jump]) -> Vec<Change> {
    let mut before = 0;
    let mut present = Vec::new();
    for (handle, rule) in &chain.rules {
        match own_target(rule) {
            Some(target) => present.push((*handle, before, target)),
            None => before += 1,
        }
    }
    let is_so = present.iter().map(|(_, position, target)| (*position, target.as_str()));
    if is_so.eq(wanted.iter().map(|jump| (jump.position, jump.target))) {
        return Vec::new();
    }
    let handles: Vec<u64> = others(chain).map(|(handle, _)| handle).collect();
    let delete = present.iter().map(|(handle, ..)| Change::DeleteRule { chain: name.to_owned(), handle: *handle });
    let insert = wanted.iter().map(|jump| Change::InsertRule {
        chain: name.to_owned(),
        before: handles.get(jump.position).copied(),
        rule: Rule::new().verdict(&Verdict::Jump(jump.target.to_owned())),
    });
    delete.chain(insert).collect()
}

/// A table's chains, to follow jumps.
struct Filter<'a>(&'a SeenTable);

impl Filter<'_> {
    /// Before which rule of a chain our packets must be accepted, because from there on everything that
    /// is left is refused; `None` when it is not. What the operator decided about single packets stays
    /// before it, what is logged about refused ones behind.
    fn refusal(&self, rules: &[&Rule], drops: bool) -> Option<usize> {
        let refuses = |rule: &&Rule| {
            let (scope, act) = reading::read(rule);
            scope == Scope::All && self.refuses_all(&act, 0)
        };
        let end = rules.iter().position(refuses).or_else(|| drops.then_some(rules.len()))?;
        let idle = rules[..end].iter().rev().take_while(|rule| !self.decides(rule, 0)).count();
        Some(end - idle)
    }

    /// Whether nothing that is treated so gets any further.
    fn refuses_all(&self, act: &Act, depth: usize) -> bool {
        let (Act::Jump(target) | Act::Goto(target)) = act else { return *act == Act::Refuse };
        if depth == JUMPS_MAX {
            return false;
        }
        for (_, rule) in self.0.get(target).into_iter().flat_map(|chain| &chain.rules) {
            match reading::read(rule) {
                (Scope::Protocol | Scope::Some, _) | (_, Act::Nothing) => {}
                (Scope::All, Act::Accept | Act::Return | Act::Other) => return false,
                (Scope::All, act) if self.refuses_all(&act, depth + 1) => return true,
                (Scope::All, Act::Goto(_)) => return false,
                (Scope::All, _) => {}
            }
        }
        false
    }

    /// Whether a rule says of some packets, but not of a whole protocol, what becomes of them.
    fn decides(&self, rule: &Rule, depth: usize) -> bool {
        match reading::read(rule) {
            (_, Act::Nothing) | (Scope::Protocol, Act::Refuse) => false,
            (_, Act::Return) => depth == 0,
            (_, Act::Jump(target) | Act::Goto(target)) => {
                let rules = self.0.get(&target).into_iter().flat_map(|chain| &chain.rules);
                depth < JUMPS_MAX && rules.into_iter().any(|(_, rule)| self.decides(rule, depth + 1))
            }
            (_, Act::Accept | Act::Refuse | Act::Other) => true,
        }
    }
}

#[cfg(test)]
#[path = "firewall_tests.rs"]
mod tests;
