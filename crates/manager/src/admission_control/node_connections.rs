//! Tracks open connections by node, so that those of a removed node can be closed.

use skep_model::id::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;

/// The open connections from swarm nodes, keyed by node id and a serial number.
#[derive(Clone, Default)]
pub(super) struct NodeConnections {
    table: Arc<Mutex<ConnectionTable>>,
}

#[derive(Default)]
struct ConnectionTable {
    serial: u64,
    open: BTreeMap<(NodeId, u64), CancellationToken>,
}

/// Registration of one open connection, removed from the table when dropped.
pub(crate) struct ConnectionRegistration {
    connections: NodeConnections,
    key: (NodeId, u64),
    /// Cancelled when the connection is to end.
    pub(super) cut: CancellationToken,
}

impl NodeConnections {
    pub(super) fn register(&self, node: &NodeId) -> ConnectionRegistration {
        let mut table = self.lock_table();
        table.serial += 1;
        let key = (node.clone(), table.serial);
        let cut = CancellationToken::new();
        table.open.insert(key.clone(), cut.clone());
        ConnectionRegistration { connections: self.clone(), key, cut }
    }

    /// Ends all connections of these nodes.
    pub(super) fn disconnect_nodes<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) {
        let table = self.lock_table();
        for node in nodes {
            for (_, cut) in table.open.range((node.clone(), 0)..=(node.clone(), u64::MAX)) {
                cut.cancel();
            }
        }
    }

    fn lock_table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionRegistration {
    fn drop(&mut self) {
        self.connections.lock_table().open.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_nodes_are_put_out() {
        let connections = NodeConnections::default();
        let names = ["a", "b", "b", "c"];
        let entries: Vec<ConnectionRegistration> =
            names.iter().map(|name| connections.register(&(*name).into())).collect();
        connections.disconnect_nodes([NodeId::from("b"), NodeId::from("x")].iter());
        let cut: Vec<bool> = entries.iter().map(|entry| entry.cut.is_cancelled()).collect();
        assert_eq!(cut, [false, true, true, false]);
        drop(entries);
        assert!(connections.lock_table().open.is_empty());
    }
}
