//! Tests that leaving a swarm restores a machine's kernel network state.

use crate::say;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeSet;

/// A script that prints one line per network object: links, addresses, routes, routing rules, packet filter rules, IPVS
/// services, namespaces and sysctls.
///
/// The output omits anything that depends on when or how often an object was created. For example, after a reboot
/// docker0 gets `accept_ra` 2, which is equivalent to 1 on a host that does not forward.
const SCRIPT: &str = "
ip -o link | sed 's/^[0-9]*: /link /; s/[@:].*//'
ip -o address show scope global | sed 's/^[0-9]*: /address /; s/ *valid_lft.*//'
for family in -4 -6; do
  ip $family rule | sed 's/^/rule /'
  ip $family route show table all | grep -v 'fe80\\|^multicast\\|^anycast' | sed 's/^/route /; s/ linkdown//; s/ pref.*//'
done
nft -s list ruleset | sed 's/^/packets /'
if test -e /proc/net/ip_vs; then sed 's/^/ipvs /' /proc/net/ip_vs; fi
find /run/skep/netd/netns /run/skep/netd/overlays -mindepth 1 2> /dev/null
sysctl -a 2> /dev/null | grep '^net\\.' | grep -v 'nf_conntrack_count\\|stable_secret\\|docker0.accept_ra '
true";

/// Network objects in one machine's kernel.
pub(crate) type Traces = BTreeSet<String>;

pub(crate) fn traces(node: &Node) -> Result<Traces> {
    Ok(node.inside_ok(&["sh", "-c", SCRIPT])?.lines().map(str::to_owned).collect())
}

/// Makes all machines leave the swarm and checks that their network state equals `before`.
pub(crate) fn left_without_a_trace(lab: &Lab, before: &[Traces]) -> Result<()> {
    for node in lab.nodes().iter().rev() {
        wait::until("the machine to leave", || node.ok(&["swarm", "leave", "--force"]))?;
    }
    for (node, before) in lab.nodes().iter().zip(before) {
        wait::until("nothing of the swarm's networks to be left", || {
            let after = traces(node)?;
            let more = after.difference(before);
            let less = before.difference(&after);
            let changes: Vec<String> =
                more.map(|line| format!("+ {line}")).chain(less.map(|line| format!("- {line}"))).collect();
            ensure!(changes.is_empty(), "{}:\n{}", node.name(), changes.join("\n"));
            Ok(())
        })?;
    }
    say("all left without a trace");
    Ok(())
}
