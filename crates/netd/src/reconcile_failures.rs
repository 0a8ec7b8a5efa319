//! Current reconciliation failures, used for `status` and to schedule retries.

use crate::port_reservations::HostPort;
use std::collections::BTreeMap;

/// The current reconciliation failures, grouped by their source.
#[derive(Debug, Default)]
pub(crate) struct ReconcileFailures {
    /// Failed operations, each with its error.
    pub(crate) ops: BTreeMap<String, String>,
    pub(crate) ports: BTreeMap<HostPort, String>,
    pub(crate) resolvers: Vec<String>,
    pub(crate) impossible: Vec<String>,
    pub(crate) unreadable: Vec<String>,
    /// Host packet filters that block skep's traffic, with advice for the administrator.
    pub(crate) filters: Vec<String>,
    /// Why the last reconciliation left the kernel untouched.
    pub(crate) hold: Option<&'static str>,
}

impl ReconcileFailures {
    /// Returns one line per failure, for `status`.
    pub(crate) fn status_lines(&self) -> Vec<String> {
        let ops = self.ops.iter().map(|(op, reason)| format!("{op}: {reason}"));
        ops.chain(self.ports.values().cloned())
            .chain(self.resolvers.iter().cloned())
            .chain(self.impossible.iter().cloned())
            .chain(self.unreadable.iter().cloned())
            .chain(self.filters.iter().cloned())
            .chain(self.hold.map(str::to_owned))
            .collect()
    }

    /// Whether nothing needs to be retried soon: no kernel operation, port reservation or DNS resolver has failed, and
    /// reconciliation is not paused. The other kinds of failure are ignored.
    pub(crate) fn has_nothing_to_retry(&self) -> bool {
        self.ops.is_empty() && self.ports.is_empty() && self.resolvers.is_empty() && self.hold.is_none()
    }
}
