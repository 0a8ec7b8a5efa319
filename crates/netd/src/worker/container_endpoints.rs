//! Connects and disconnects containers. These frequent commands touch only the affected kernel state.

use super::{ReconcileCause, ReconcileScope, ReconcileWorker};
use crate::desired_kernel_state::{self, HostNftAndIpvsRules};
use crate::desired_state::DesiredState;
use crate::ipv6_relays::Ipv6Relays;
use crate::ipvs::table::IpvsServices;
use crate::kernel::conntrack::StaleFlowFilter;
use crate::kernel::netns::ContainerNamespace;
use crate::kernel_state::{self, DesiredNamespace, FlowDestinations, NamespaceId, ObservedNamespace};
use crate::kernel_state_diff::{self, KernelOp};
use crate::nft::table::{self, TableFamily};
use crate::{internal_network_isolation, port_reservations, rules};
use skep_model::error::{Error, Result};
use skep_model::id::{EndpointId, NetworkId};
use skep_model::network::Protocol;
use skep_model::network_state::{
    ConnectContainerRequest, DesiredEndpoint, DesiredNetwork, DnsNamesByEndpoint, NetworkKind,
};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

impl ReconcileWorker {
    /// Connects all endpoints of one container, or none of them on failure.
    pub(super) fn connect_container(&mut self, request: &ConnectContainerRequest) -> Result<()> {
        if let Some(reason) = self.failing.hold {
            return Err(Error::unavailable(reason));
        }
        if let [endpoint] = request.endpoints.as_slice()
            && let Some(changed) =
                self.with_desired_state(|desired| endpoint_with_new_route_and_ports(desired, endpoint))
        {
            return self.update_endpoint_route_and_ports(&ConnectContainerRequest {
                endpoints: vec![changed],
                resolver: request.resolver.clone(),
            });
        }
        // An endpoint with any other changed setting is removed and created again.
        let is_replaced = |old: &DesiredEndpoint| request.endpoints.iter().any(|new| new.id == old.id && new != old);
        self.disconnect_endpoints_where(is_replaced)?;
        self.disconnect_previous_holders_of_pid(request)?;
        self.require_encryption_support(request)?;
        self.require_mtu_fits_underlay(request)?;
        let ports: Vec<_> = request.endpoints.iter().flat_map(port_reservations::endpoint_host_ports).collect();
        self.ports.reserve_all_or_none(&ports)?;
        let outcome = self
            .try_edit_desired_state(|desired| desired.add_endpoints(request))
            .and_then(|()| self.create_endpoints_in_kernel(request))
            .and_then(|()| self.save_local_state());
        if let Err(error) = outcome {
            let ids: BTreeSet<&EndpointId> = request.endpoints.iter().map(|endpoint| &endpoint.id).collect();
            if let Err(undo) = self.disconnect_endpoints_where(|endpoint| ids.contains(&endpoint.id)) {
                tracing::warn!(error = %undo.message, "cannot undo a failed attachment completely");
            }
            self.ports.release_ports_of_matching_owners(|holder| holder.endpoint().is_some_and(|id| ids.contains(id)));
            return Err(error);
        }
        Ok(())
    }

    /// Removes the endpoints of an ended container whose shim had the PID that the request's has now. They would
    /// otherwise be created in the new container, since both have the same path.
    fn disconnect_previous_holders_of_pid(&mut self, request: &ConnectContainerRequest) -> Result<()> {
        let Some(new) = request.endpoints.first() else { return Ok(()) };
        if ContainerNamespace::of(new).open()?.is_none() {
            return Err(missing_namespace_error(&new.netns));
        }
        self.disconnect_endpoints_where(|old| {
            old.netns == new.netns && old.container != new.container && old.netns_start_ticks != new.netns_start_ticks
        })
    }

    /// Changes a connected endpoint's default route or published ports, keeping its link and open connections.
    fn update_endpoint_route_and_ports(&mut self, request: &ConnectContainerRequest) -> Result<()> {
        let before = self.with_desired_state(|desired| desired.local.endpoints.clone());
        let is_sibling = |old: &&DesiredEndpoint| request.endpoints.iter().any(|new| new.container == old.container);
        let siblings: Vec<DesiredEndpoint> = before.iter().filter(is_sibling).cloned().collect();
        self.ports
            .release_ports_of_matching_owners(|holder| siblings.iter().any(|old| holder.endpoint() == Some(&old.id)));
        let ports: Vec<_> = request.endpoints.iter().flat_map(port_reservations::endpoint_host_ports).collect();
        let outcome = self
            .ports
            .reserve_all_or_none(&ports)
            .and_then(|()| self.try_edit_desired_state(|desired| desired.add_endpoints(request)))
            .and_then(|()| self.create_endpoints_in_kernel(request))
            .and_then(|()| self.update_host_rules())
            .and_then(|()| self.save_local_state());
        if outcome.is_err() {
            self.with_desired_state_mut(|desired| desired.local.endpoints = before);
            self.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Edit);
        }
        self.delete_endpoint_udp_flows(&siblings);
        outcome
    }

    /// Changes the DNS names of endpoints. This affects only the resolver, not the kernel.
    pub(super) fn set_endpoint_dns_names(&mut self, names: &DnsNamesByEndpoint) -> Result<()> {
        self.try_edit_desired_state(|desired| {
            for endpoint in &mut desired.local.endpoints {
                if let Some(names) = names.get(&endpoint.id) {
                    endpoint.dns_names.clone_from(names);
                }
            }
            Ok(())
        })?;
        self.save_local_state()
    }

    /// Rejects endpoints on an encrypted network if the kernel lacks IPsec, so that no traffic is sent unencrypted.
    fn require_encryption_support(&self, request: &ConnectContainerRequest) -> Result<()> {
        let is_encrypted = |network: &&DesiredNetwork| network.encrypted;
        let networks = request.endpoints.iter().map(|endpoint| &endpoint.network);
        let encrypted = self.with_desired_state(|desired| {
            networks.filter_map(|id| desired.network(id)).find(is_encrypted).map(|network| network.name.clone())
        });
        let has_link = self.with_desired_state(|desired| desired.cluster.link.is_some());
        match encrypted.filter(|_| !has_link && !self.uses_encryption()) {
            Some(name) => Err(Error::unavailable(format!(
                "network {name} is encrypted, and the kernel of this node has no IPsec (ESP) for that"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects endpoints on a network whose MTU does not fit the underlay, where large packets would be lost silently.
    fn require_mtu_fits_underlay(&self, request: &ConnectContainerRequest) -> Result<()> {
        let Some(underlay) = self.underlay else { return Ok(()) };
        let refusal = self.with_desired_state(|desired| {
            let mut networks = request.endpoints.iter().filter_map(|endpoint| desired.network(&endpoint.network));
            networks.find_map(|network| underlay.mtu_error(network))
        });
        refusal.map_or(Ok(()), |reason| Err(Error::invalid(reason)))
    }

    fn create_endpoints_in_kernel(&mut self, request: &ConnectContainerRequest) -> Result<()> {
        let namespaces: BTreeSet<PathBuf> = request.endpoints.iter().map(|endpoint| endpoint.netns.clone()).collect();
        self.update_container_namespaces();
        for path in &namespaces {
            let inode = self.kernel.namespace_inode(path)?.ok_or_else(|| missing_namespace_error(path))?;
            self.with_desired_state_mut(|desired| desired.namespaces.insert(path.clone(), inode));
            self.ensure_dns_resolver(path).map_err(|error| Error::internal(format!("resolver: {error}")))?;
        }
        let wanted = self.with_desired_state(|desired| {
            desired_kernel_state::compute_container_kernel_state(desired, &self.host_properties(), &namespaces)
        });
        let mut containers = wanted.clone();
        containers.namespaces.retain(|netns, _| matches!(netns, NamespaceId::Container(_)));
        let seen = self.kernel.observe_desired_namespaces(&containers)?;
        if let Some(reason) = seen.unreadable.first() {
            return Err(Error::internal(format!("cannot attach: {reason}")));
        }
        self.update_anti_spoofing(request.endpoints.iter())?;
        let ops = kernel_state_diff::ops_to_connect_containers(&wanted, &seen);
        let failed = self.kernel.apply_ops(&ops);
        if let Some((op, error)) = failed.first() {
            return Err(Error::internal(format!("cannot attach: cannot {}: {error}", op.action())));
        }
        let needs_rules = request.endpoints.iter().any(|endpoint| !endpoint.ports.is_empty());
        if needs_rules || self.host_rules_depend_on_endpoints() {
            self.update_host_rules()?;
        }
        let routeless = self.with_desired_state(internal_network_isolation::endpoints_without_default_route);
        self.routeless.extend(routeless);
        Ok(())
    }

    /// Whether connecting or disconnecting an endpoint may change the host's nftables rules even if the endpoint
    /// publishes no port. This is so if there are ingress ports, or containers that are isolated because their networks
    /// are all internal.
    fn host_rules_depend_on_endpoints(&self) -> bool {
        self.tables.contains_key(&(NamespaceId::Host, TableFamily::Bridge))
            || self.with_desired_state(|desired| {
                !desired.cluster.ingress.is_empty()
                    || !internal_network_isolation::egress_blocked_endpoints(desired).is_empty()
            })
    }

    /// Removes the endpoints for which `gone` returns true.
    pub(super) fn disconnect_endpoints_where(&mut self, gone: impl Fn(&DesiredEndpoint) -> bool) -> Result<()> {
        let removed = self.try_edit_desired_state(|desired| Ok(desired.remove_endpoints_where(&gone)))?;
        if removed.is_empty() {
            return Ok(());
        }
        self.save_local_state()?;
        if self.failing.hold.is_some() {
            // Their links and rules are removed when reconciliation resumes, which may be now.
            self.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Edit);
            return Ok(());
        }
        let removed_ids: BTreeSet<&EndpointId> = removed.iter().map(|endpoint| &endpoint.id).collect();
        let had_rules = removed.iter().any(|endpoint| !endpoint.ports.is_empty());
        if had_rules || self.host_rules_depend_on_endpoints() {
            self.update_host_rules()?;
        }
        self.update_anti_spoofing(removed.iter())?;
        self.delete_endpoint_udp_flows(&removed);
        self.update_ipv6_relays(Ipv6Relays::stop_unused_relays);
        self.reset_connections_to_local_tasks(&removed);
        self.ports
            .release_ports_of_matching_owners(|holder| holder.endpoint().is_some_and(|id| removed_ids.contains(id)));
        // The DNS redirect inside the container is left in place: it is harmless, disappears with the namespace, and
        // removing it costs a kernel grace period.
        let resolvers = self.with_desired_state(|desired| desired.local.resolvers.keys().cloned().collect());
        self.resolvers.retain_namespaces(&resolvers);
        let ops: Vec<KernelOp> = self.with_desired_state(|desired| {
            removed
                .iter()
                .filter_map(|endpoint| Some(delete_endpoint_link_op(endpoint, desired.network(&endpoint.network)?)))
                .collect()
        });
        for (op, error) in self.kernel.apply_ops(&ops) {
            // A dead container's rules disappear with its namespace, and the next check finds any leftover link.
            tracing::warn!(op = %op.action(), %error, "cannot detach completely, trying again");
            self.failing.ops.insert(op.to_string(), error.to_string());
        }
        Ok(())
    }

    /// Deletes the UDP conntrack entries of removed endpoints. UDP has no connection teardown, so clients would keep
    /// being sent to the old address.
    fn delete_endpoint_udp_flows(&mut self, removed: &[DesiredEndpoint]) {
        let publishes_udp = |endpoint: &&DesiredEndpoint| {
            endpoint.ports.iter().any(|port| port.protocol == Protocol::Udp)
                || self.with_desired_state(|desired| {
                    desired.cluster.ingress.iter().any(|port| port.protocol == Protocol::Udp)
                })
        };
        let addresses = removed.iter().filter(publishes_udp).flat_map(|endpoint| &endpoint.addresses);
        let gone: FlowDestinations = addresses.map(|net| (NamespaceId::Host, net.addr(), None)).collect();
        self.delete_conntrack_flows(gone.iter(), StaleFlowFilter::TranslatedTo);
    }

    /// Updates skep's nftables tables in the host's namespace. It sends only the difference from the tables as last
    /// written, and reads them from the kernel again if another program has changed them.
    fn update_host_rules(&mut self) -> Result<()> {
        let HostNftAndIpvsRules { table, guard, balanced, udp_destinations } = self
            .with_desired_state(|desired| desired_kernel_state::compute_host_rules(desired, &self.host_properties()));
        self.update_ipvs(balanced)?;
        if self.update_host_table(TableFamily::Bridge, guard) && self.update_host_table(TableFamily::Inet, table) {
            let of_host =
                self.udp_destinations.iter().filter(|(netns, ..)| *netns == NamespaceId::Host).cloned().collect();
            self.update_udp_dnat_destinations(&of_host, udp_destinations);
            return Ok(());
        }
        let failures = self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Drift);
        match failures.into_iter().find(|(op, _)| matches!(op, KernelOp::Rules { netns: NamespaceId::Host, .. })) {
            Some((op, reason)) => Err(Error::internal(format!("cannot {}: {reason}", op.action()))),
            None => Ok(()),
        }
    }

    /// Changes skep's nftables table of this `family` on the host to `want`, by sending the difference from the table
    /// as last written. Returns whether the kernel accepted the change.
    fn update_host_table(&mut self, family: TableFamily, want: Option<table::Table>) -> bool {
        let key = (NamespaceId::Host, family);
        let changes = table::diff_nft_table(want.as_ref(), self.tables.get(&key));
        if changes.is_empty() {
            return true;
        }
        if !self.kernel.apply_ops(&[KernelOp::Rules { netns: NamespaceId::Host, family, changes }]).is_empty() {
            return false;
        }
        match want {
            Some(table) => self.tables.insert(key, table),
            None => self.tables.remove(&key),
        };
        true
    }
}

impl ReconcileWorker {
    /// Updates the anti-spoofing tables of the overlays that these endpoints belong to, so that exactly the current
    /// endpoints are allowed.
    fn update_anti_spoofing<'a>(&mut self, endpoints: impl Iterator<Item = &'a DesiredEndpoint>) -> Result<()> {
        let networks: BTreeSet<NetworkId> = endpoints.map(|endpoint| endpoint.network.clone()).collect();
        for network in networks {
            let key = (NamespaceId::Overlay(network.clone()), TableFamily::Bridge);
            // A network without such a table is not an overlay, or does not currently exist.
            let Some(have) = self.tables.get(&key) else { continue };
            let on_network = |endpoint: &&DesiredEndpoint| endpoint.network == network;
            let mut want = self.with_desired_state(|desired| {
                rules::anti_spoofing::build_anti_spoofing_table(desired.local.endpoints.iter().filter(on_network))
            });
            rules::anti_spoofing::keep_mss_limit(&mut want, have);
            let changes = table::diff_nft_table(Some(&want), Some(have));
            if changes.is_empty() {
                continue;
            }
            let failed = self.kernel.apply_ops(&[KernelOp::Rules { netns: key.0.clone(), family: key.1, changes }]);
            if failed.is_empty() {
                self.tables.insert(key, want);
                continue;
            }
            // The table was changed externally, so reconcile everything.
            let failures = self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Drift);
            let is_it = |op: &KernelOp| matches!(op, KernelOp::Rules { netns, family, .. } if (netns, family) == (&key.0, &key.1));
            if let Some((op, reason)) = failures.into_iter().find(|(op, _)| is_it(op)) {
                return Err(Error::internal(format!("cannot {}: {reason}", op.action())));
            }
        }
        Ok(())
    }

    /// Updates the host's IPVS services. They are read from the kernel each time, since there are only a few.
    fn update_ipvs(&mut self, balanced: Option<IpvsServices>) -> Result<()> {
        if balanced.is_none() {
            return Ok(());
        }
        let have = ObservedNamespace {
            balanced: self.kernel.read_ipvs_table(&NamespaceId::Host)?,
            ..ObservedNamespace::default()
        };
        let want = DesiredNamespace { balanced, ..DesiredNamespace::default() };
        let ops = kernel_state_diff::ops_to_reconcile_ipvs(&NamespaceId::Host, &want, &have);
        match self.kernel.apply_ops(&ops).into_iter().next() {
            Some((op, error)) => Err(Error::internal(format!("cannot {}: {error}", op.action()))),
            None => Ok(()),
        }
    }
}

/// If the endpoint `new` is already connected and differs only in its default route and published ports, returns the
/// existing endpoint with those two updated. A different interface name in `new` is ignored, because the engine numbers
/// a container's interfaces by position, and the numbers shift when one is disconnected.
fn endpoint_with_new_route_and_ports(desired: &DesiredState, new: &DesiredEndpoint) -> Option<DesiredEndpoint> {
    let old = desired.local.endpoints.iter().find(|old| old.id == new.id)?;
    let changed = DesiredEndpoint { default_route: new.default_route, ports: new.ports.clone(), ..old.clone() };
    (changed == DesiredEndpoint { interface: old.interface.clone(), ..new.clone() }).then_some(changed)
}

fn missing_namespace_error(path: &Path) -> Error {
    Error::not_found(format!("network namespace {} does not exist", path.display()))
}

fn delete_endpoint_link_op(endpoint: &DesiredEndpoint, network: &DesiredNetwork) -> KernelOp {
    let netns = match network.kind {
        NetworkKind::Direct { .. } => {
            return KernelOp::DeleteLink {
                netns: NamespaceId::Container(endpoint.netns.clone()),
                name: endpoint.interface.clone(),
            };
        }
        NetworkKind::Bridge { .. } => NamespaceId::Host,
        NetworkKind::Overlay { .. } => NamespaceId::Overlay(network.id.clone()),
        NetworkKind::Mesh { .. } => NamespaceId::Host,
    };
    KernelOp::DeleteLink { netns, name: kernel_state::host_veth_name(endpoint) }
}
