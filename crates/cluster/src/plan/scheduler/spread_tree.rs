//! The spread tree that picks the node for a service's next task. It has one level per spread label, with nodes in the
//! leaves. At each level the branch with the fewest tasks of the service is chosen; in a leaf, the node with the fewest
//! failures, then fewest tasks of the service, then fewest tasks overall. Full nodes and branches are dropped.

use crate::plan::node_suitability::NodeLoads;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// More tasks than any node has.
const AVOIDED_LOAD: u32 = 1 << 30;

/// The key by which the scheduler ranks a node, lowest first: (the service's recent failures on the node, the service's
/// tasks on the node, all tasks on the node, the node's index).
type RankedNode = Reverse<(u32, u32, u32, usize)>;
/// The key by which the scheduler ranks a group of nodes with the same `spread` label value, lowest first: (the
/// service's tasks in the group, the group's average number of tasks per node, the group's index). The average is
/// multiplied by 1,024 to keep it an integer.
type RankedBranch = Reverse<(u32, u64, usize)>;

#[derive(Default)]
struct SpreadBranch {
    branches: BinaryHeap<RankedBranch>,
    nodes: BinaryHeap<RankedNode>,
    of_service: u32,
    active: u64,
    node_count: u64,
}

pub(super) struct SpreadTree {
    /// All branches, with the root at index 0.
    branches: Vec<SpreadBranch>,
}

impl SpreadTree {
    /// Builds the tree from the service's task `counts` and recent `failures` on each node. Only nodes for which the
    /// predicate `suit` returns true can be picked, but tasks on other nodes still count towards their branch. An
    /// `avoided` node ranks as if it were busier than all others.
    pub(super) fn build(
        loads: &NodeLoads,
        counts: &[u32],
        failures: &[u32],
        spread: &[String],
        avoided: &BTreeSet<usize>,
        suit: impl Fn(usize) -> bool,
    ) -> Self {
        let mut tree = Self { branches: vec![SpreadBranch::default()] };
        let mut known: BTreeMap<(usize, String), usize> = BTreeMap::new();
        for (at, load) in loads.0.iter().enumerate() {
            let mut branch = 0;
            tree.branches[0].add_node_task_counts(counts[at], load.active);
            for key in spread {
                let fresh = tree.branches.len();
                let next = *known.entry((branch, load.spread_label_value(key).to_owned())).or_insert(fresh);
                if next == fresh {
                    tree.branches.push(SpreadBranch::default());
                }
                branch = next;
                tree.branches[branch].add_node_task_counts(counts[at], load.active);
            }
            if suit(at) {
                let active = load.active + if avoided.contains(&at) { AVOIDED_LOAD } else { 0 };
                tree.branches[branch].nodes.push(Reverse((failures[at], counts[at], active, at)));
            }
        }
        for ((parent, _), child) in known {
            let rank = tree.branches[child].heap_key(child);
            tree.branches[parent].branches.push(rank);
        }
        tree
    }

    /// Picks the node for the next task. `fits` returns whether a node currently has capacity.
    pub(super) fn pick_node(&mut self, fits: &dyn Fn(usize) -> bool) -> Option<usize> {
        self.pick_node_in_branch(0, fits)
    }

    fn pick_node_in_branch(&mut self, at: usize, fits: &dyn Fn(usize) -> bool) -> Option<usize> {
        let node = self.pick_node_in_leaf(at, fits).or_else(|| self.pick_node_in_children(at, fits))?;
        self.branches[at].of_service += 1;
        self.branches[at].active += 1;
        Some(node)
    }

    fn pick_node_in_leaf(&mut self, at: usize, fits: &dyn Fn(usize) -> bool) -> Option<usize> {
        let nodes = &mut self.branches[at].nodes;
        while let Some(Reverse((failures, of_service, active, node))) = nodes.pop() {
            if fits(node) {
                nodes.push(Reverse((failures, of_service + 1, active + 1, node)));
                return Some(node);
            }
        }
        None
    }

    fn pick_node_in_children(&mut self, at: usize, fits: &dyn Fn(usize) -> bool) -> Option<usize> {
        while let Some(Reverse((_, _, child))) = self.branches[at].branches.pop() {
            if let Some(node) = self.pick_node_in_branch(child, fits) {
                let rank = self.branches[child].heap_key(child);
                self.branches[at].branches.push(rank);
                return Some(node);
            }
        }
        None
    }
}

impl SpreadBranch {
    fn add_node_task_counts(&mut self, of_service: u32, active: u32) {
        self.of_service += of_service;
        self.active += u64::from(active);
        self.node_count += 1;
    }

    fn heap_key(&self, at: usize) -> RankedBranch {
        Reverse((self.of_service, self.active * 1024 / self.node_count.max(1), at))
    }
}
