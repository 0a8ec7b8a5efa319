//! Blocklist of removed nodes, whose certificates remain valid for a while.

use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::cluster::Cluster;
use skep_model::id::NodeId;
use std::time::Duration;

/// How long a removed node stays blocked after its certificate expires, to allow for clock skew.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns the writes that put a node that is being removed on the swarm's blocklist, and drop blocklisted nodes whose
/// certificates have expired. They must be proposed in the same command as the node's removal.
pub fn blocklist_removed_node(store: &Store, id: &NodeId, now: Timestamp) -> Vec<Write> {
    let (Some(cluster), Some(node)) = (store.cluster(), store.node(id.as_str())) else { return Vec::new() };
    let newest = now.saturating_add(cluster.spec.node_cert_expiry);
    let until = node.certificate.not_after.max(newest).saturating_add(CLOCK_SKEW_MARGIN);
    let mut cluster = Cluster::clone(cluster);
    cluster.removed_nodes.retain(|_, until| *until > now);
    cluster.removed_nodes.insert(id.clone(), until);
    vec![Write::put(Object::Cluster(cluster.into()))]
}

/// Whether the node was removed from the swarm, so that its certificates must be rejected even if valid. A lagging
/// store may miss a recent removal, but never reports a node that was not removed.
pub fn is_node_blocklisted(store: &Store, id: &NodeId) -> bool {
    store.cluster().is_some_and(|cluster| cluster.removed_nodes.contains_key(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store_command::Command;
    use skep_model::node::{Node, NodeCertificate};

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn days(count: u64) -> Duration {
        Duration::from_secs(count * 24 * 3600)
    }

    fn store_of(node: Node, cluster: Cluster) -> Store {
        let mut store = Store::default();
        let objects = [Object::Cluster(cluster.into()), Object::Node(node.into())];
        let writes = objects.into_iter().map(Write::put).collect();
        store
            .apply(1, &Command { id: "1".into(), at: NOW, writes, independent: false, unknown: Default::default() })
            .unwrap();
        store
    }

    #[test]
    fn a_removed_node_is_remembered_until_its_certificate_is_over() {
        let certificate = NodeCertificate { not_after: NOW.saturating_add(days(200)), ..NodeCertificate::default() };
        let node = Node { id: "n".into(), certificate, ..Node::default() };
        let removed_nodes = [("old".into(), NOW), ("recent".into(), NOW.saturating_add(days(1)))].into();
        let store = store_of(node, Cluster { id: "c".into(), removed_nodes, ..Cluster::default() });
        assert!(!is_node_blocklisted(&store, &"n".into()));
        let mut after = store.clone();
        let writes = blocklist_removed_node(&store, &"n".into(), NOW);
        after
            .apply(2, &Command { id: "2".into(), at: NOW, writes, independent: false, unknown: Default::default() })
            .unwrap();
        let locked_out = |id: &str| is_node_blocklisted(&after, &id.into());
        assert!(locked_out("n") && locked_out("recent") && !locked_out("old"));
        assert_eq!(after.cluster().unwrap().removed_nodes[&NodeId::from("n")], NOW.saturating_add(days(207)));
    }

    #[test]
    fn a_certificate_of_a_root_that_does_not_sign_any_more_is_refused() {
        let mut cluster = Cluster { id: "c".into(), ..Cluster::default() };
        cluster.root_ca.digest = "present".into();
        let mut store = store_of(Node { id: "n".into(), ..Node::default() }, cluster);
        let mut take = |issuer: &str, index: u64| {
            let mut node = Node::clone(store.node("n").unwrap());
            node.certificate.issuer = issuer.into();
            let writes = vec![Write::put(Object::Node(node.into()))];
            store
                .apply(
                    index,
                    &Command {
                        id: index.to_string(),
                        at: NOW,
                        writes,
                        independent: false,
                        unknown: Default::default(),
                    },
                )
                .is_ok()
        };
        assert!(!take("former", 2));
        assert!(take("present", 3));
    }
}
