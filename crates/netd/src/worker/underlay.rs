//! Observes what the tunnels depend on: the link that carries them, and the host's own VXLAN links.

use super::ReconcileWorker;
use crate::desired_kernel_state::UnderlayLink;
use crate::kernel_state::{MESH_TUNNEL, NamespaceId, ObservedKernelState};
use crate::rules::encrypted_tunnels::TunnelId;
use crate::socket_helpers;

impl ReconcileWorker {
    /// Records the host's VXLAN links that skep did not create, and returns whether they changed.
    pub(super) fn record_non_skep_vxlan_links(&mut self, seen: &ObservedKernelState) -> bool {
        let links = seen.namespaces.get(&NamespaceId::Host).into_iter().flat_map(|host| &host.links);
        let foreign = links.filter(|(name, link)| !link.is_created_by_netd() && *name != MESH_TUNNEL).filter_map(
            |(name, link)| {
                link.tunnel.as_ref().map(|tunnel| (name.clone(), TunnelId { vni: tunnel.vni, port: tunnel.port }))
            },
        );
        let before = std::mem::replace(&mut self.foreign_tunnels, foreign.collect());
        before != self.foreign_tunnels
    }

    /// Finds the host link that has the node's data path address, and the source address for tunnel packets.
    pub(super) fn detect_underlay(&mut self) {
        let Some(address) = self.with_desired_state(|desired| desired.cluster.data_path_address) else {
            self.underlay = None;
            self.source = None;
            return;
        };
        match self.kernel.mtu_of_link_with_address(address) {
            Ok(mtu) => {
                let underlay = mtu.map(|mtu| UnderlayLink { address, mtu });
                if std::mem::replace(&mut self.underlay, underlay) != underlay {
                    self.prober.invalidate_probe_targets(underlay);
                }
            }
            // Keep the last known value.
            Err(error) => tracing::warn!(%error, "cannot read the host's addresses"),
        }
        let peer = || {
            self.with_desired_state(|desired| {
                desired.tunnels.keys().find(|peer| peer.is_ipv4() == address.is_ipv4()).copied()
            })
        };
        let own = self.underlay.map(|underlay| underlay.address);
        self.source = own.or_else(|| socket_helpers::source_address_for(peer()?).ok());
    }
}
