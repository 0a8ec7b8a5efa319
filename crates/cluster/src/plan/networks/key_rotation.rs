//! Key rotation for encrypted overlays. The first key is created with the first encrypted network.
//!
//! Nodes get keys derived from these ([`crate::node_assignments`]). They encrypt with the second-newest key and accept
//! all keys. A new key thus has a full rotation period to reach every node before it is used, and an old key has a
//! period to be phased out.

use crate::node_assignments::is_network_encrypted;
use crate::plan::draft_plan::DraftPlan;
use skep_model::cluster::{OverlayKey, SecretBytes};
use skep_model::node::{ENCRYPTION_PLUGIN, Node};
use skep_model::stored::UnknownFields;
use std::time::Duration;

/// Key rotation period. A key must be replaced before it has encrypted 2^32 packets, when the kernel stops sending.
/// This period allows a sustained 6 Gbit/s of full-size packets between two nodes.
const PERIOD: Duration = Duration::from_secs(2 * 3600);
/// Number of overlay encryption keys that the swarm keeps. With this many, a node that is cut off from the managers and
/// gets no new keys can still exchange traffic with other nodes for `KEYS_MAX - 2` rotation periods.
const KEYS_MAX: usize = 6;

/// Whether a node reports that its kernel can encrypt overlays.
pub(crate) fn supports_encryption(node: &Node) -> bool {
    node.description.plugins.iter().any(|(kind, name)| (kind.as_str(), name.as_str()) == ENCRYPTION_PLUGIN)
}

pub(crate) fn rotate_overlay_keys(draft: &mut DraftPlan<'_>) {
    let Some(cluster) = draft.store.cluster().cloned() else { return };
    if !draft.store.networks().any(|network| is_network_encrypted(&network.spec)) {
        if !cluster.overlay_keys.is_empty() {
            draft.edit_cluster(|cluster| cluster.overlay_keys.clear());
        }
        return;
    }
    let due = cluster.overlay_keys.last().map(|newest| newest.made_at.saturating_add(PERIOD));
    if let Some(due) = due.filter(|due| *due > draft.now) {
        draft.schedule_replan(due);
        return;
    }
    let made_at = draft.now;
    let key = SecretBytes(draft.generate_encryption_key());
    draft.edit_cluster(|cluster| {
        let keys = &mut cluster.overlay_keys;
        keys.push(OverlayKey { made_at, key, unknown: UnknownFields::NONE });
        keys.drain(..keys.len().saturating_sub(KEYS_MAX));
    });
    draft.add_action_to_report(|| "rotating the overlay encryption key".into());
    draft.schedule_replan(made_at.saturating_add(PERIOD));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::{create_network, remove_network};
    use crate::node_assignments::derive_assignments;
    use crate::store_command::{Object, Write};
    use crate::testing::{TestCluster, replicated_spec};
    use skep_model::id::NodeId;
    use skep_model::network::NetworkSpec;
    use skep_model::service::NetworkAttachmentConfig;
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    #[test]
    fn keys_come_with_the_first_encrypted_network_and_only_to_who_shares_it() {
        let mut world = TestCluster::with_nodes(4);
        for id in ["n1", "n2", "n3", "n4"] {
            let mut node = (**world.store.node(id).unwrap()).clone();
            let plugins = [ENCRYPTION_PLUGIN, ("Network", "overlay")];
            node.description.plugins.extend(plugins.map(|(kind, name)| (kind.into(), name.into())));
            node.data_path_address = format!("10.99.0.{}", &id[1..]);
            world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
        }
        world.run_until_idle();
        let keys = |world: &TestCluster| world.store.cluster().unwrap().overlay_keys.clone();
        assert!(keys(&world).is_empty());
        let options = [("encrypted".to_owned(), String::new())].into();
        let network =
            NetworkSpec { name: "secret".into(), driver: "overlay".into(), options, ..NetworkSpec::default() };
        let (id, writes) = create_network(&world.store, network, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        let mut web = replicated_spec("web", 3);
        web.task.networks.push(NetworkAttachmentConfig { target: id.0.clone(), ..NetworkAttachmentConfig::default() });
        let web = world.create_service(web);
        world.run_until_idle();
        let first = keys(&world);
        assert_eq!((first.len(), first[0].key.0.len()), (1, 32));
        let holders: BTreeSet<NodeId> = world.running_tasks(&web).iter().map(|task| task.node_id.clone()).collect();
        assert_eq!(holders.len(), 3);
        let address = |node: &NodeId| -> IpAddr { format!("10.99.0.{}", &node.as_str()[1..]).parse().unwrap() };
        let reported = |node: &NodeId| derive_assignments(&world.store, node).network.keys;
        let mut pairs = BTreeSet::new();
        for node in ["n1", "n2", "n3", "n4"].map(NodeId::from) {
            let peers = holders.iter().filter(|other| holders.contains(&node) && **other != node);
            assert_eq!(reported(&node).into_keys().collect::<Vec<_>>(), peers.clone().map(address).collect::<Vec<_>>());
            for peer in peers {
                let key = &reported(&node)[&address(peer)][0];
                assert_eq!(*key, reported(peer)[&address(&node)][0], "both have the same");
                pairs.insert(key.0.clone());
            }
        }
        assert_eq!(pairs.len(), 3, "each pair has its own");
        assert!(!pairs.contains(&first[0].key.0));
        let mut seen = BTreeSet::new();
        for round in 1..=7 {
            world.now = world.now.saturating_add(PERIOD);
            world.plan_until_idle();
            let now = keys(&world);
            assert_eq!(now.len(), KEYS_MAX.min(round + 1));
            seen.extend(now.iter().map(|key| key.key.0.clone()));
        }
        assert_eq!(seen.len(), 8, "each is new");
        world.remove_service(&web);
        world.run_until_idle();
        world.apply_writes(remove_network(&world.store, &id).unwrap()).unwrap();
        world.run_until_idle();
        assert!(keys(&world).is_empty());
    }
}
