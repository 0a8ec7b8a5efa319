//! Applies operations to the kernel. A failed operation is reported, and the remaining ones still run.

use super::netlink::ignore_not_found;
use crate::ipsec::DesiredIpsec;
use crate::ipvs::table::ObservedIpvs;
use crate::kernel::conntrack::{self, StaleFlowFilter};
use crate::kernel::deferred_cleanup::DeferredCleanupQueue;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::NetlinkRequest;
use crate::kernel::netns::{ContainerNamespace, NetworkNamespace};
use crate::kernel::{
    fdb_and_neighbours, ip_address, ipvs, link_dump, link_requests, nft, policy_routing, read_state, route, sysctl,
    xfrm,
};
use crate::kernel_state::{
    DesiredKernelState, DesiredNamespace, FORWARDING_IPV6, LinkConfig, LinkKind, NamespaceId, OVERLAY_TUNNEL,
    ObservedKernelState,
};
use crate::kernel_state_diff::KernelOp;
use crate::nft::table::TableFamily;
use skep_model::id::NetworkId;
use skep_model::network_state::MacvlanOrIpvlanMode;
use skep_model::packet_path_trace::LinkCounters;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

/// netd's access to the kernel's network namespaces.
pub struct KernelNetworkHandle {
    pub(super) host: NamespaceHandle,
    /// Where the namespaces of overlays are mounted.
    overlay_directory: PathBuf,
    /// Whether an encrypted overlay has been requested since startup. Until then the kernel's IPsec state is not read,
    /// because reading it loads kernel modules.
    encrypted: bool,
    /// Handles of the open network namespaces other than the host's. A container's handle is closed after each request,
    /// because it would otherwise keep a dead container's namespace alive.
    others: BTreeMap<NamespaceId, NamespaceHandle>,
    /// The namespaces of the connected containers, by path. No other container's namespace is opened.
    containers: BTreeMap<PathBuf, ContainerNamespace>,
    later: DeferredCleanupQueue,
}

/// The conntrack flows and link counters of a network namespace.
#[derive(Debug, Clone, Default)]
pub struct NamespaceFlowsAndCounters {
    pub flows: Vec<conntrack::ConntrackFlow>,
    pub links: BTreeMap<String, LinkCounters>,
}

impl KernelNetworkHandle {
    /// Opens the host's netlink sockets.
    ///
    /// # Errors
    /// The sockets cannot be opened.
    pub fn open(overlay_directory: PathBuf) -> io::Result<Self> {
        let host = NamespaceHandle::open_host()?;
        let later = DeferredCleanupQueue::start()?;
        Ok(Self {
            host,
            overlay_directory,
            encrypted: false,
            others: BTreeMap::new(),
            containers: BTreeMap::new(),
            later,
        })
    }

    /// Replaces the list of the containers' namespaces that may be opened.
    pub fn set_container_namespaces(&mut self, namespaces: impl Iterator<Item = ContainerNamespace>) {
        self.containers = namespaces.map(|namespace| (namespace.path.clone(), namespace)).collect();
    }

    /// Reads the state of every namespace in `wanted`.
    ///
    /// # Errors
    /// A namespace can be opened but not read.
    pub fn observe_desired_namespaces(&mut self, wanted: &DesiredKernelState) -> io::Result<ObservedKernelState> {
        let seen = self.observe_namespaces(wanted, wanted.namespaces.keys().cloned());
        self.release_namespaces();
        seen
    }

    /// Reads the state of every namespace in `wanted`, the host, and every existing overlay namespace.
    ///
    /// # Errors
    /// A namespace can be opened but not read.
    pub fn observe_all_namespaces(&mut self, wanted: &DesiredKernelState) -> io::Result<ObservedKernelState> {
        let mut ids: BTreeSet<NamespaceId> = wanted.namespaces.keys().cloned().collect();
        ids.insert(NamespaceId::Host);
        ids.extend(self.list_overlay_namespaces()?);
        // A namespace may have been removed externally.
        self.others.retain(|id, _| ids.contains(id));
        let seen = self.observe_namespaces(wanted, ids.into_iter());
        self.release_namespaces();
        seen
    }

    fn observe_namespaces(
        &mut self,
        wanted: &DesiredKernelState,
        ids: impl Iterator<Item = NamespaceId>,
    ) -> io::Result<ObservedKernelState> {
        let nothing = DesiredNamespace::default();
        let mut seen = ObservedKernelState::default();
        for id in ids {
            let want = wanted.namespaces.get(&id).unwrap_or(&nothing);
            self.encrypted |= want.encryption != DesiredIpsec::Nothing;
            let reads_encryption = self.encrypted && id == NamespaceId::Host;
            let observed = match self.open_namespace(&id) {
                Ok(Some(netns)) => read_state::read_namespace_state(netns, want).and_then(|mut seen| {
                    if !matches!(id, NamespaceId::Container(_)) {
                        seen.guard = nft::read_skep_table(&mut netns.netfilter, TableFamily::Bridge)?;
                    }
                    if reads_encryption {
                        seen.encryption = xfrm::read_ipsec_state()?;
                    }
                    if !matches!(id, NamespaceId::Container(_)) {
                        seen.balanced = ipvs::read_namespace_ipvs(netns, want.balanced.is_some())?;
                    }
                    Ok(Some(seen))
                }),
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };
            if matches!(id, NamespaceId::Container(_)) {
                // Keep one container open at a time: a thousand would need three thousand descriptors.
                self.others.remove(&id);
            }
            match observed {
                Ok(observed) => seen.namespaces.extend(observed.map(|netns| (id, netns))),
                // One unreadable container must not block the others.
                Err(error) if matches!(id, NamespaceId::Container(_)) => seen.unreadable.push(format!("{id}: {error}")),
                Err(error) => return Err(error),
            }
        }
        Ok(seen)
    }

    /// Applies all operations in order and returns those that failed.
    pub fn apply_ops(&mut self, ops: &[KernelOp]) -> Vec<(KernelOp, io::Error)> {
        let mut failed: Vec<(KernelOp, io::Error)> = Vec::new();
        for alike in ops.chunk_by(fdb_and_neighbours::ops_target_same_link) {
            let outcomes = match alike {
                // The tunnel's packets would leave unencrypted.
                [op] if is_encrypted_tunnel_op(op) && failed.iter().any(|(op, _)| is_encryption_prerequisite(op)) => {
                    vec![Err(io::Error::other("encryption has failed"))]
                }
                [op] => vec![self.apply_op(op)],
                entries => self.apply_forwarding_entry_ops(entries),
            };
            for (op, outcome) in alike.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => tracing::debug!(op = %op.action(), "applied to the kernel"),
                    Err(error) => {
                        tracing::debug!(op = %op.action(), %error, "rejected by the kernel");
                        failed.push((op.clone(), error));
                    }
                }
            }
        }
        self.release_namespaces();
        failed
    }

    /// Applies a batch of static forwarding entry changes on one link.
    fn apply_forwarding_entry_ops(&mut self, ops: &[KernelOp]) -> Vec<io::Result<()>> {
        let Some(netns) = ops.first().and_then(KernelOp::netns) else { return Vec::new() };
        let outcomes = self
            .open_namespace_or_fail(netns)
            .and_then(|netns| fdb_and_neighbours::apply_fdb_and_neighbour_ops(netns, ops));
        outcomes.unwrap_or_else(|error| {
            let again = |_| Err(io::Error::new(error.kind(), error.to_string()));
            ops.iter().map(again).collect()
        })
    }

    /// Has a background thread delete the conntrack entries that match a filter in `stale` from the network namespace
    /// `id`. Does nothing if the namespace is gone.
    ///
    /// # Errors
    /// The namespace cannot be opened.
    pub fn queue_conntrack_deletion(&mut self, id: &NamespaceId, stale: BTreeSet<StaleFlowFilter>) -> io::Result<()> {
        if let Some(netns) = self.open_namespace(id)? {
            let flows = netns.conntrack_socket()?;
            self.later.queue_conntrack_deletion(flows, stale);
        }
        Ok(())
    }

    /// Returns a namespace's NATed connections and link counters, or nothing if it is gone.
    ///
    /// # Errors
    /// A system call failed.
    pub fn read_flows_and_counters(&mut self, id: &NamespaceId) -> io::Result<NamespaceFlowsAndCounters> {
        let traffic = match self.open_namespace(id)? {
            Some(netns) => NamespaceFlowsAndCounters {
                flows: conntrack::list_dnat_flows(&mut netns.netfilter)?,
                links: crate::kernel::link_counters::parse_link_counters(
                    &netns.route.dump(&link_requests::dump_links_request())?,
                ),
            },
            None => NamespaceFlowsAndCounters::default(),
        };
        self.release_namespaces();
        Ok(traffic)
    }

    /// Returns the MTU of the host's link that has `address`, or `None` if there is none.
    ///
    /// # Errors
    /// A system call failed.
    pub fn mtu_of_link_with_address(&mut self, address: std::net::IpAddr) -> io::Result<Option<u32>> {
        let addresses = ip_address::parse_address_dump(&self.host.route.dump(&ip_address::dump_addresses_request())?);
        let Some((index, _)) = addresses.iter().find(|(_, net)| net.addr() == address) else { return Ok(None) };
        let links = link_dump::parse_link_dump(&self.host.route.dump(&link_requests::dump_links_request())?);
        Ok(links.values().find(|link| link.index == *index).map(|link| link.mtu))
    }

    /// Returns the inode that identifies a container's namespace; `None` when it is gone.
    ///
    /// # Errors
    /// A system call failed.
    pub fn namespace_inode(&self, path: &std::path::Path) -> io::Result<Option<u64>> {
        self.open_namespace_file(&NamespaceId::Container(path.to_owned()))?
            .map(|namespace| namespace.inode())
            .transpose()
    }

    /// Reads a namespace's IPVS table, or returns `None` if the namespace or IPVS is missing.
    ///
    /// # Errors
    /// A system call failed.
    pub fn read_ipvs_table(&mut self, id: &NamespaceId) -> io::Result<Option<ObservedIpvs>> {
        let balanced = match self.open_namespace(id)? {
            Some(netns) => ipvs::read_namespace_ipvs(netns, true),
            None => Ok(None),
        };
        self.release_namespaces();
        balanced
    }

    fn namespace_path(&self, id: &NamespaceId) -> PathBuf {
        match id {
            NamespaceId::Host => PathBuf::from("/proc/self/ns/net"),
            NamespaceId::Overlay(network) => self.overlay_directory.join(network.as_str()),
            NamespaceId::Container(path) => path.clone(),
        }
    }

    fn open_namespace_file(&self, id: &NamespaceId) -> io::Result<Option<NetworkNamespace>> {
        match id {
            NamespaceId::Container(path) => self.containers.get(path).map_or(Ok(None), ContainerNamespace::open),
            NamespaceId::Host | NamespaceId::Overlay(_) => NetworkNamespace::open(&self.namespace_path(id)),
        }
    }

    fn list_overlay_namespaces(&self) -> io::Result<Vec<NamespaceId>> {
        let entries = match std::fs::read_dir(&self.overlay_directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let name = |entry: io::Result<std::fs::DirEntry>| Some(entry.ok()?.file_name().to_string_lossy().into_owned());
        Ok(entries.filter_map(name).map(|name| NamespaceId::Overlay(NetworkId(name))).collect())
    }

    fn open_namespace(&mut self, id: &NamespaceId) -> io::Result<Option<&mut NamespaceHandle>> {
        if *id == NamespaceId::Host {
            return Ok(Some(&mut self.host));
        }
        let path = self.namespace_path(id);
        if matches!(id, NamespaceId::Overlay(_)) && self.others.get(id).is_some_and(|netns| !netns.is_at_path(&path)) {
            self.close_namespace(id);
        }
        if !self.others.contains_key(id) {
            let Some(namespace) = self.open_namespace_file(id)? else { return Ok(None) };
            self.others.insert(id.clone(), NamespaceHandle::open(namespace)?);
        }
        Ok(self.others.get_mut(id))
    }

    /// Clears the cached interface indices and closes the containers' namespaces. Called at the end of each request,
    /// because links may change before the next request.
    fn release_namespaces(&mut self) {
        self.host.clear_link_index_cache();
        let (overlays, containers) =
            std::mem::take(&mut self.others).into_iter().partition(|(id, _)| matches!(id, NamespaceId::Overlay(_)));
        self.others = overlays;
        self.others.values_mut().for_each(NamespaceHandle::clear_link_index_cache);
        let containers: BTreeMap<NamespaceId, NamespaceHandle> = containers;
        containers.into_values().for_each(|netns| self.later.queue_namespace_close(netns));
    }

    fn close_namespace(&mut self, id: &NamespaceId) {
        if let Some(netns) = self.others.remove(id) {
            self.later.queue_namespace_close(netns);
        }
    }

    fn open_namespace_or_fail(&mut self, id: &NamespaceId) -> io::Result<&mut NamespaceHandle> {
        self.open_namespace(id)?.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{id} is gone")))
    }

    fn apply_op(&mut self, op: &KernelOp) -> io::Result<()> {
        match op {
            KernelOp::CreateNamespace(network) => {
                let namespace = NetworkNamespace::create(&self.overlay_directory.join(network.as_str()))?;
                // The kernel reports changes only for namespaces that have an id (nsid).
                ignore_already_exists(
                    self.host.route.send_one(&link_requests::assign_netns_id_request(namespace.raw_fd())),
                )
            }
            KernelOp::RemoveNamespace(network) => self.remove_overlay_namespace(network),
            KernelOp::DeleteLink { netns, name } => {
                // If the namespace is gone, so are its links.
                let Some(netns) = self.open_namespace(netns)? else { return Ok(()) };
                netns.clear_link_index_cache();
                ignore_not_found(netns.route.send_one(&link_requests::delete_link_request(name)))
            }
            KernelOp::CreateLink { netns, name, link } => self.create_link(netns, name, link),
            KernelOp::UpdateLink { netns, name, link } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let requests = link_update_requests(netns, name, link)?;
                first_error(netns.route.send_all(&requests)?)
            }
            KernelOp::AddAddress { netns, link, address } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(link)?;
                netns.route.send_one(&ip_address::add_address_request(index, *address))
            }
            KernelOp::RemoveAddress { netns, link, address } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(link)?;
                ignore_not_found(netns.route.send_one(&ip_address::delete_address_request(index, *address)))
            }
            KernelOp::SetSysctl { netns, key, value, optional } => {
                let write = || {
                    if key == FORWARDING_IPV6 {
                        sysctl::keep_accepting_router_advertisements()?;
                    }
                    sysctl::write_sysctl(key, value)
                };
                match self.open_namespace_or_fail(netns)?.run_inside_netns(write) {
                    Err(error) if *optional && error.kind() == io::ErrorKind::NotFound => Ok(()),
                    other => other,
                }
            }
            KernelOp::SetDefaultRoute { netns, route } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(&route.interface)?;
                netns.route.send_one(&route::set_default_route_request(index, route.gateway))
            }
            KernelOp::AddForwarding { .. } | KernelOp::RemoveForwarding { .. } => {
                first_error(self.apply_forwarding_entry_ops(std::slice::from_ref(op)))
            }
            KernelOp::AddPolicyRule { netns, rule } => ignore_already_exists(
                self.open_namespace_or_fail(netns)?.route.send_one(&policy_routing::add_rule_request(rule)),
            ),
            KernelOp::RemovePolicyRule { netns, rule } => ignore_not_found(
                self.open_namespace_or_fail(netns)?.route.send_one(&policy_routing::delete_rule_request(rule)),
            ),
            KernelOp::SetTableRoute { netns, route } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(&route.interface)?;
                netns.route.send_one(&route::set_policy_route_request(route, index))
            }
            KernelOp::RemoveTableRoute { netns, route } => ignore_not_found(
                self.open_namespace_or_fail(netns)?.route.send_one(&route::delete_policy_route_request(route)),
            ),
            KernelOp::SetRouteMtu { netns, link, destination, mtu } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(link)?;
                netns.route.send_one(&match mtu {
                    Some(mtu) => route::set_mtu_route_request(index, None, *destination, *mtu),
                    None => route::delete_mtu_route_request(index, *destination),
                })
            }
            KernelOp::SetLoopbackRoute { netns, link } => {
                let netns = self.open_namespace_or_fail(netns)?;
                let index = netns.link_index(link)?;
                ignore_already_exists(netns.route.send_one(&route::add_loopback_route_request(index)))
            }
            KernelOp::Rules { netns, family, changes } => {
                nft::apply_nft_transaction(&mut self.open_namespace_or_fail(netns)?.netfilter, *family, changes)
            }
            KernelOp::Balance { netns, changes } => {
                ipvs::apply_ipvs_changes(self.open_namespace_or_fail(netns)?, changes)
            }
            KernelOp::Encrypt(changes) => xfrm::apply_ipsec_changes(changes),
        }
    }

    /// Removes an overlay's namespace. Its tunnel is deleted first, because the kernel destroys namespaces lazily and
    /// the VNI would stay in use until then.
    fn remove_overlay_namespace(&mut self, network: &NetworkId) -> io::Result<()> {
        let id = NamespaceId::Overlay(network.clone());
        if let Some(netns) = self.open_namespace(&id)? {
            ignore_not_found(netns.route.send_one(&link_requests::delete_link_request(OVERLAY_TUNNEL)))?;
        }
        self.close_namespace(&id);
        NetworkNamespace::remove(&self.overlay_directory.join(network.as_str()))
    }

    fn create_link(&mut self, id: &NamespaceId, name: &str, link: &LinkConfig) -> io::Result<()> {
        match &link.kind {
            LinkKind::Vxlan(_) => return self.create_vxlan_link(id, name, link),
            LinkKind::Direct { parent, mode, .. } => {
                return self.create_macvlan_or_ipvlan(id, name, link, parent, *mode);
            }
            LinkKind::Vlan { parent, id: tag } => {
                let netns = self.open_namespace_or_fail(id)?;
                netns.clear_link_index_cache();
                let index = netns.link_index(parent)?;
                let made = netns.route.send_one(&link_requests::create_vlan_request(name, index, *tag));
                made.map_err(|error| explain_eopnotsupp(error, "this kernel does not support VLAN links"))?;
                return netns.route.send_one(&link_requests::update_link_request(name, link, None));
            }
            _ => {}
        }
        let target = match &link.kind {
            LinkKind::Port(port) => Some(
                NetworkNamespace::open(&port.namespace)?
                    .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the container's namespace is gone"))?,
            ),
            _ => None,
        };
        let netns = self.open_namespace_or_fail(id)?;
        netns.clear_link_index_cache();
        let bridge = bridge_index(netns, link)?;
        let mut requests =
            vec![link_requests::create_link_request(name, link, bridge, target.as_ref().map(NetworkNamespace::raw_fd))];
        // The bridge is already set; setting it again would detach and reattach the link.
        requests.push(link_requests::update_link_request(name, link, None));
        requests.extend(link.port.as_ref().map(|port| link_requests::update_bridge_port_request(name, port)));
        let mut outcome = first_error(netns.route.send_all(&requests)?);
        if is_already_exists(&outcome) && matches!(link.kind, LinkKind::Port(_)) {
            // The name is unique to this endpoint, so the existing link is a leftover.
            netns.route.send_one(&link_requests::delete_link_request(name))?;
            outcome = first_error(netns.route.send_all(&requests)?);
        }
        if outcome.is_err() && matches!(link.kind, LinkKind::Port(_)) {
            // Delete a half-configured port, which would only be in the way.
            let created = netns.link_index(name).is_ok();
            if created {
                netns.route.send_one(&link_requests::delete_link_request(name))?;
            }
        }
        outcome
    }

    /// Creates a container's macvlan or ipvlan link on a link of the host.
    fn create_macvlan_or_ipvlan(
        &mut self,
        id: &NamespaceId,
        name: &str,
        link: &LinkConfig,
        parent: &str,
        mode: MacvlanOrIpvlanMode,
    ) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the container's namespace is gone");
        let target = self.open_namespace_file(id)?.ok_or_else(gone)?;
        self.host.clear_link_index_cache();
        let parent_index =
            self.host.link_index(parent).map_err(|error| io::Error::other(format!("link {parent}: {error}")))?;
        let request = link_requests::create_macvlan_or_ipvlan_request(name, link, mode, parent_index, target.raw_fd());
        self.host.route.send_one(&request).map_err(|error| match error.raw_os_error() {
            Some(nix::libc::EBUSY) => io::Error::other(format!(
                "link {parent} is in use in another way (macvlan and ipvlan exclude each other)"
            )),
            _ => explain_eopnotsupp(error, "this kernel does not support the link type of the network's driver"),
        })?;
        let netns = self.open_namespace_or_fail(id)?;
        netns.clear_link_index_cache();
        netns.route.send_one(&link_requests::update_link_request(name, link, None))
    }

    /// Checks that the host's link `name` is a bridge or does not exist.
    ///
    /// # Errors
    /// The link is of another kind, or the links cannot be read.
    pub fn check_name_usable_for_bridge(&mut self, name: &str) -> skep_model::Result<()> {
        let dump = self.host.route.dump(&link_requests::dump_links_request())?;
        link_dump::require_bridge_or_absent(&link_dump::parse_link_dump(&dump), name)
    }

    /// Checks that the host has the parent link `name`.
    ///
    /// # Errors
    /// The host has no such link.
    pub fn require_parent_link(&mut self, name: &str) -> skep_model::Result<()> {
        self.host.clear_link_index_cache();
        let missing = |_| skep_model::Error::invalid(format!("the parent link {name} does not exist on this host"));
        self.host.link_index(name).map(drop).map_err(missing)
    }

    /// Creates a VXLAN link in the host's network namespace, so that its encapsulated packets use the host's network,
    /// and moves the link to the namespace `id`.
    fn create_vxlan_link(&mut self, id: &NamespaceId, name: &str, link: &LinkConfig) -> io::Result<()> {
        let target = match id {
            NamespaceId::Host => None,
            NamespaceId::Overlay(_) | NamespaceId::Container(_) => Some(
                self.open_namespace_file(id)?
                    .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the overlay's namespace is gone"))?,
            ),
        };
        let request =
            link_requests::create_link_request(name, link, None, target.as_ref().map(NetworkNamespace::raw_fd));
        self.host.clear_link_index_cache();
        self.host.route.send_one(&request)?;
        let netns = self.open_namespace_or_fail(id)?;
        let requests = link_update_requests(netns, name, link)?;
        first_error(netns.route.send_all(&requests)?)
    }
}

fn is_encrypted_tunnel_op(op: &KernelOp) -> bool {
    matches!(op, KernelOp::CreateLink { link: LinkConfig { kind: LinkKind::Vxlan(tunnel), .. }, .. } if tunnel.encrypted)
}

fn is_encryption_prerequisite(op: &KernelOp) -> bool {
    matches!(op, KernelOp::Encrypt(_) | KernelOp::Rules { netns: NamespaceId::Host, .. })
}

fn bridge_index(netns: &mut NamespaceHandle, link: &LinkConfig) -> io::Result<Option<u32>> {
    link.port.as_ref().map(|port| netns.link_index(&port.bridge)).transpose()
}

fn link_update_requests(netns: &mut NamespaceHandle, name: &str, link: &LinkConfig) -> io::Result<Vec<NetlinkRequest>> {
    let bridge = bridge_index(netns, link)?;
    let mut requests = vec![link_requests::update_link_request(name, link, bridge)];
    if let LinkKind::Vxlan(tunnel) = &link.kind {
        requests.push(link_requests::set_tunnel_source_request(name, tunnel.local));
    }
    requests.extend(link.port.as_ref().map(|port| link_requests::update_bridge_port_request(name, port)));
    Ok(requests)
}

/// Replaces an `EOPNOTSUPP` error with a message that names the missing kernel feature.
fn explain_eopnotsupp(error: io::Error, why: &str) -> io::Error {
    if error.raw_os_error() == Some(nix::libc::EOPNOTSUPP) { io::Error::other(why) } else { error }
}

fn first_error(outcomes: Vec<io::Result<()>>) -> io::Result<()> {
    outcomes.into_iter().collect()
}

fn ignore_already_exists(outcome: io::Result<()>) -> io::Result<()> {
    if is_already_exists(&outcome) { Ok(()) } else { outcome }
}

fn is_already_exists(outcome: &io::Result<()>) -> bool {
    outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
}
