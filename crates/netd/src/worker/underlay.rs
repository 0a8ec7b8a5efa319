//! Observes the host's links that skep depends on: the one that carries the tunnels, and those of other programs.

use super::ReconcileWorker;
use crate::desired_kernel_state::UnderlayLink;
use crate::host_conflicts::docker_bridges;
use crate::kernel::uplink;
use crate::kernel_state::{MESH_TUNNEL, NamespaceId, ObservedKernelState};
use crate::rules::encrypted_tunnels::TunnelId;
use crate::socket_helpers;
use std::io;
use std::net::IpAddr;

impl ReconcileWorker {
    /// Records the links and routing rules of other programs on which skep's rules depend, and returns whether they changed.
    pub(super) fn record_foreign_links(&mut self, seen: &ObservedKernelState) -> bool {
        let host = seen.namespaces.get(&NamespaceId::Host);
        let bridges = host.map(|host| self.with_desired_state(|desired| docker_bridges(desired, host)));
        let before = std::mem::replace(&mut self.docker_bridges, bridges.unwrap_or_default());
        let priorities = host.map(|host| host.foreign_rule_priorities.clone()).unwrap_or_default();
        let priorities_before = std::mem::replace(&mut self.foreign_rule_priorities, priorities);
        self.record_non_skep_vxlan_links(seen)
            || before != self.docker_bridges
            || priorities_before != self.foreign_rule_priorities
    }

    fn record_non_skep_vxlan_links(&mut self, seen: &ObservedKernelState) -> bool {
        let links = seen.namespaces.get(&NamespaceId::Host).into_iter().flat_map(|host| &host.links);
        let foreign = links.filter(|(name, link)| !link.is_created_by_netd() && *name != MESH_TUNNEL).filter_map(
            |(name, link)| {
                link.tunnel.as_ref().map(|tunnel| (name.clone(), TunnelId { vni: tunnel.vni, port: tunnel.port }))
            },
        );
        let before = std::mem::replace(&mut self.foreign_tunnels, foreign.collect());
        before != self.foreign_tunnels
    }

    /// Finds the host link that carries the tunnels, and the source address for tunnel packets.
    pub(super) fn detect_underlay(&mut self) {
        let Some(address) = self.with_desired_state(|desired| desired.cluster.data_path_address) else {
            self.underlay = None;
            self.source = None;
            return;
        };
        match self.find_underlay(address) {
            Ok(underlay) => {
                if std::mem::replace(&mut self.underlay, underlay) != underlay {
                    self.prober.invalidate_probe_targets(underlay);
                }
            }
            // Keep the last known value.
            Err(error) => tracing::warn!(%error, "cannot read the host's addresses"),
        }
        self.source =
            self.underlay.and_then(UnderlayLink::local_address).or_else(|| self.source_towards_peers(address));
    }

    fn find_underlay(&mut self, address: IpAddr) -> io::Result<Option<UnderlayLink>> {
        if let Some(mtu) = self.kernel.mtu_of_link_with_address(address)? {
            return Ok(Some(UnderlayLink { address, mtu, is_translated: false }));
        }
        let of_uplink = || uplink::uplink_addresses().first().map(|first| first.address);
        let Some(source) = self.source_towards_peers(address).or_else(of_uplink) else { return Ok(None) };
        Ok(self.kernel.mtu_of_link_with_address(source)?.map(|mtu| UnderlayLink { address, mtu, is_translated: true }))
    }

    fn source_towards_peers(&self, own: IpAddr) -> Option<IpAddr> {
        let is_of_family = |peer: &&IpAddr| peer.is_ipv4() == own.is_ipv4();
        let peer = self.with_desired_state(|desired| desired.tunnels.keys().find(is_of_family).copied())?;
        socket_helpers::source_address_for(peer).ok()
    }
}
