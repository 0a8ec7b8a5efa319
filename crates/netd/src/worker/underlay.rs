//! Observes what the tunnels depend on: the link that carries them, and the host's own VXLAN links.

use super::Worker;
use crate::plan::{MESH_TUNNEL, NamespaceId, ObservedState};
use crate::rules::encrypted::TunnelId;
use crate::sockets;
use crate::wanted::Underlay;

impl Worker {
    /// Records the host's VXLAN links that skep did not create, and returns whether they changed.
    pub(super) fn record_foreign_tunnels(&mut self, seen: &ObservedState) -> bool {
        let links = seen.namespaces.get(&NamespaceId::Host).into_iter().flat_map(|host| &host.links);
        let foreign =
            links.filter(|(name, link)| !link.is_ours() && *name != MESH_TUNNEL).filter_map(|(name, link)| {
                link.tunnel.as_ref().map(|tunnel| (name.clone(), TunnelId { vni: tunnel.vni, port: tunnel.port }))
            });
        let before = std::mem::replace(&mut self.foreign_tunnels, foreign.collect());
        before != self.foreign_tunnels
    }

    /// Finds the host link that has the node's data path address, and the source address for tunnel packets.
    pub(super) fn detect_underlay(&mut self) {
        let Some(address) = self.read(|desired| desired.cluster.data_path_address) else {
            self.underlay = None;
            self.source = None;
            return;
        };
        match self.kernel.link_mtu_of(address) {
            Ok(mtu) => self.underlay = mtu.map(|mtu| Underlay { address, mtu }),
            // Keep the last known value.
            Err(error) => tracing::warn!(%error, "cannot read the host's addresses"),
        }
        let peer =
            || self.read(|desired| desired.tunnels.keys().find(|peer| peer.is_ipv4() == address.is_ipv4()).copied());
        let own = self.underlay.map(|underlay| underlay.address);
        self.source = own.or_else(|| sockets::source_towards(peer()?).ok());
    }
}
