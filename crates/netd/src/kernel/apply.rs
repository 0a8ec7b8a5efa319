//! Applies operations to the kernel. A failed operation is reported, and the remaining ones still run.

use super::netlink::ignore_not_found;
use crate::diff::Op;
use crate::encryption::DesiredEncryption;
use crate::ipvs::table::ObservedIpvs;
use crate::kernel::background_jobs::BackgroundJobs;
use crate::kernel::conntrack::{self, StaleFlows};
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::Request;
use crate::kernel::netns::Namespace;
use crate::kernel::{address, ipvs, link, link_dump, neighbour, nft, observe, policy, route, sysctl, xfrm};
use crate::nft::table::TableFamily;
use crate::plan::{
    FORWARDING_IPV6, Link, LinkKind, NamespaceId, OVERLAY_TUNNEL, ObservedState, WantedNamespace, WantedState,
};
use skep_model::id::NetworkId;
use skep_model::net_trace::LinkCounters;
use skep_model::netstate::DirectMode;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

/// netd's access to the kernel's network namespaces.
pub struct Kernel {
    pub(super) host: NamespaceHandle,
    /// Where the namespaces of overlays are mounted.
    overlay_directory: PathBuf,
    /// Whether an encrypted overlay has been requested since startup. IPsec is not queried before that, since doing so
    /// loads kernel modules.
    encrypted: bool,
    /// Handles of the open network namespaces other than the host's. A container's handle is closed after each request,
    /// because it would otherwise keep a dead container's namespace alive.
    others: BTreeMap<NamespaceId, NamespaceHandle>,
    later: BackgroundJobs,
}

/// The conntrack flows and link counters of a network namespace.
#[derive(Debug, Clone, Default)]
pub struct NamespaceTraffic {
    pub flows: Vec<conntrack::Flow>,
    pub links: BTreeMap<String, LinkCounters>,
}

impl Kernel {
    /// Opens the host's netlink sockets.
    ///
    /// # Errors
    /// The sockets cannot be opened.
    pub fn open(overlay_directory: PathBuf) -> io::Result<Self> {
        let host = NamespaceHandle::host()?;
        let later = BackgroundJobs::start()?;
        Ok(Self { host, overlay_directory, encrypted: false, others: BTreeMap::new(), later })
    }

    /// Reads the state of every namespace in `wanted`.
    ///
    /// # Errors
    /// A namespace can be opened but not read.
    pub fn observe(&mut self, wanted: &WantedState) -> io::Result<ObservedState> {
        let seen = self.observe_namespaces(wanted, wanted.namespaces.keys().cloned());
        self.release_namespaces();
        seen
    }

    /// Reads the state of every namespace in `wanted`, the host, and every existing overlay namespace.
    ///
    /// # Errors
    /// A namespace can be opened but not read.
    pub fn observe_all(&mut self, wanted: &WantedState) -> io::Result<ObservedState> {
        let mut ids: BTreeSet<NamespaceId> = wanted.namespaces.keys().cloned().collect();
        ids.insert(NamespaceId::Host);
        ids.extend(self.existing_overlays()?);
        // A namespace may have been removed externally.
        self.others.retain(|id, _| ids.contains(id));
        let seen = self.observe_namespaces(wanted, ids.into_iter());
        self.release_namespaces();
        seen
    }

    fn observe_namespaces(
        &mut self,
        wanted: &WantedState,
        ids: impl Iterator<Item = NamespaceId>,
    ) -> io::Result<ObservedState> {
        let nothing = WantedNamespace::default();
        let mut seen = ObservedState::default();
        for id in ids {
            let want = wanted.namespaces.get(&id).unwrap_or(&nothing);
            self.encrypted |= want.encryption != DesiredEncryption::Nothing;
            let reads_encryption = self.encrypted && id == NamespaceId::Host;
            let observed = match self.open_namespace(&id) {
                Ok(Some(netns)) => observe::read_namespace(netns, want).and_then(|mut seen| {
                    if !matches!(id, NamespaceId::Container(_)) {
                        seen.guard = nft::read_table(&mut netns.netfilter, TableFamily::Bridge)?;
                    }
                    if reads_encryption {
                        seen.encryption = xfrm::read()?;
                    }
                    if !matches!(id, NamespaceId::Container(_)) {
                        seen.balanced = ipvs::read(netns, want.balanced.is_some())?;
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
    pub fn apply(&mut self, ops: &[Op]) -> Vec<(Op, io::Error)> {
        let mut failed: Vec<(Op, io::Error)> = Vec::new();
        for alike in ops.chunk_by(neighbour::have_same_link) {
            let outcomes = match alike {
                // The tunnel's packets would leave unencrypted.
                [op] if is_encrypted_tunnel(op) && failed.iter().any(|(op, _)| is_needed_to_encrypt(op)) => {
                    vec![Err(io::Error::other("encryption has failed"))]
                }
                [op] => vec![self.apply_one(op)],
                entries => self.forward(entries),
            };
            for (op, outcome) in alike.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => tracing::debug!(%op, "applied to the kernel"),
                    Err(error) => {
                        tracing::debug!(%op, %error, "rejected by the kernel");
                        failed.push((op.clone(), error));
                    }
                }
            }
        }
        self.release_namespaces();
        failed
    }

    /// Applies a batch of static forwarding entry changes on one link.
    fn forward(&mut self, ops: &[Op]) -> Vec<io::Result<()>> {
        let Some(netns) = ops.first().and_then(Op::netns) else { return Vec::new() };
        let outcomes = self.required_namespace(netns).and_then(|netns| neighbour::apply(netns, ops));
        outcomes.unwrap_or_else(|error| {
            let again = |_| Err(io::Error::new(error.kind(), error.to_string()));
            ops.iter().map(again).collect()
        })
    }

    /// Schedules the deletion of stale UDP flows in a namespace.
    ///
    /// # Errors
    /// The namespace cannot be opened.
    pub fn delete_flows(&mut self, id: &NamespaceId, stale: BTreeSet<StaleFlows>) -> io::Result<()> {
        if let Some(netns) = self.open_namespace(id)? {
            let flows = netns.flows()?;
            self.later.forget(flows, stale);
        }
        Ok(())
    }

    /// Returns a namespace's NATed connections and link counters, or nothing if it is gone.
    ///
    /// # Errors
    /// A system call failed.
    pub fn traffic(&mut self, id: &NamespaceId) -> io::Result<NamespaceTraffic> {
        let traffic = match self.open_namespace(id)? {
            Some(netns) => NamespaceTraffic {
                flows: conntrack::flows(&mut netns.netfilter)?,
                links: crate::kernel::counters::read(&netns.route.dump(&link::dump())?),
            },
            None => NamespaceTraffic::default(),
        };
        self.release_namespaces();
        Ok(traffic)
    }

    /// Returns the MTU of the host's link that has `address`, or `None` if there is none.
    ///
    /// # Errors
    /// A system call failed.
    pub fn link_mtu_of(&mut self, address: std::net::IpAddr) -> io::Result<Option<u32>> {
        let addresses = address::read(&self.host.route.dump(&address::dump())?);
        let Some((index, _)) = addresses.iter().find(|(_, net)| net.addr() == address) else { return Ok(None) };
        let links = link_dump::read(&self.host.route.dump(&link::dump())?);
        Ok(links.values().find(|link| link.index == *index).map(|link| link.mtu))
    }

    /// Returns the inode that identifies a container's namespace; `None` when it is gone.
    ///
    /// # Errors
    /// A system call failed.
    pub fn namespace_inode(&self, path: &std::path::Path) -> io::Result<Option<u64>> {
        Namespace::open(path)?.map(|namespace| namespace.inode()).transpose()
    }

    /// Reads a namespace's IPVS table, or returns `None` if the namespace or IPVS is missing.
    ///
    /// # Errors
    /// A system call failed.
    pub fn balanced(&mut self, id: &NamespaceId) -> io::Result<Option<ObservedIpvs>> {
        let balanced = match self.open_namespace(id)? {
            Some(netns) => ipvs::read(netns, true),
            None => Ok(None),
        };
        self.release_namespaces();
        balanced
    }

    fn path(&self, id: &NamespaceId) -> PathBuf {
        match id {
            NamespaceId::Host => PathBuf::from("/proc/self/ns/net"),
            NamespaceId::Overlay(network) => self.overlay_directory.join(network.as_str()),
            NamespaceId::Container(path) => path.clone(),
        }
    }

    fn existing_overlays(&self) -> io::Result<Vec<NamespaceId>> {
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
        let path = self.path(id);
        if matches!(id, NamespaceId::Overlay(_)) && self.others.get(id).is_some_and(|netns| !netns.is_at(&path)) {
            self.close(id);
        }
        if !self.others.contains_key(id) {
            let Some(netns) = NamespaceHandle::open(&path)? else { return Ok(None) };
            self.others.insert(id.clone(), netns);
        }
        Ok(self.others.get_mut(id))
    }

    /// Clears the cached interface indices and closes the containers' namespaces. Called at the end of each request,
    /// because links may change before the next request.
    fn release_namespaces(&mut self) {
        self.host.forget();
        let (overlays, containers) =
            std::mem::take(&mut self.others).into_iter().partition(|(id, _)| matches!(id, NamespaceId::Overlay(_)));
        self.others = overlays;
        self.others.values_mut().for_each(NamespaceHandle::forget);
        let containers: BTreeMap<NamespaceId, NamespaceHandle> = containers;
        containers.into_values().for_each(|netns| self.later.close(netns));
    }

    fn close(&mut self, id: &NamespaceId) {
        if let Some(netns) = self.others.remove(id) {
            self.later.close(netns);
        }
    }

    fn required_namespace(&mut self, id: &NamespaceId) -> io::Result<&mut NamespaceHandle> {
        self.open_namespace(id)?.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{id} is gone")))
    }

    fn apply_one(&mut self, op: &Op) -> io::Result<()> {
        match op {
            Op::CreateNamespace(network) => {
                let namespace = Namespace::create(&self.overlay_directory.join(network.as_str()))?;
                // The kernel reports changes only for namespaces that have an id (nsid).
                ignore_already_exists(self.host.route.send_one(&link::assign_namespace_id(namespace.raw_fd())))
            }
            Op::RemoveNamespace(network) => self.remove_overlay(network),
            Op::DeleteLink { netns, name } => {
                // If the namespace is gone, so are its links.
                let Some(netns) = self.open_namespace(netns)? else { return Ok(()) };
                netns.forget();
                ignore_not_found(netns.route.send_one(&link::delete(name)))
            }
            Op::CreateLink { netns, name, link } => self.create_link(netns, name, link),
            Op::UpdateLink { netns, name, link } => {
                let netns = self.required_namespace(netns)?;
                let requests = update_requests(netns, name, link)?;
                first_error(netns.route.send_all(&requests)?)
            }
            Op::AddAddress { netns, link, address } => {
                let netns = self.required_namespace(netns)?;
                let index = netns.index(link)?;
                netns.route.send_one(&address::add(index, *address))
            }
            Op::RemoveAddress { netns, link, address } => {
                let netns = self.required_namespace(netns)?;
                let index = netns.index(link)?;
                ignore_not_found(netns.route.send_one(&address::delete(index, *address)))
            }
            Op::SetSysctl { netns, key, value, optional } => {
                let write = || {
                    if key == FORWARDING_IPV6 {
                        sysctl::keep_accepting_ra()?;
                    }
                    sysctl::write(key, value)
                };
                match self.required_namespace(netns)?.run(write) {
                    Err(error) if *optional && error.kind() == io::ErrorKind::NotFound => Ok(()),
                    other => other,
                }
            }
            Op::SetDefaultRoute { netns, route } => {
                let netns = self.required_namespace(netns)?;
                let index = netns.index(&route.interface)?;
                netns.route.send_one(&route::set_default(index, route.gateway))
            }
            Op::AddForwarding { .. } | Op::RemoveForwarding { .. } => {
                first_error(self.forward(std::slice::from_ref(op)))
            }
            Op::AddPolicyRule { netns, rule } => {
                ignore_already_exists(self.required_namespace(netns)?.route.send_one(&policy::add_rule(rule)))
            }
            Op::RemovePolicyRule { netns, rule } => {
                ignore_not_found(self.required_namespace(netns)?.route.send_one(&policy::delete_rule(rule)))
            }
            Op::SetTableRoute { netns, route } => {
                let netns = self.required_namespace(netns)?;
                let index = netns.index(&route.interface)?;
                netns.route.send_one(&route::set_in_table(route, index))
            }
            Op::RemoveTableRoute { netns, route } => {
                ignore_not_found(self.required_namespace(netns)?.route.send_one(&route::delete_from_table(route)))
            }
            Op::SetLoopbackRoute { netns, link } => {
                let netns = self.required_namespace(netns)?;
                let index = netns.index(link)?;
                ignore_already_exists(netns.route.send_one(&route::set_loopback(index)))
            }
            Op::Rules { netns, family, changes } => {
                nft::apply(&mut self.required_namespace(netns)?.netfilter, *family, changes)
            }
            Op::Balance { netns, changes } => ipvs::apply(self.required_namespace(netns)?, changes),
            Op::Encrypt(changes) => xfrm::apply(changes),
        }
    }

    /// Removes an overlay's namespace. Its tunnel is deleted first, because the kernel destroys namespaces lazily and
    /// the VNI would stay in use until then.
    fn remove_overlay(&mut self, network: &NetworkId) -> io::Result<()> {
        let id = NamespaceId::Overlay(network.clone());
        if let Some(netns) = self.open_namespace(&id)? {
            ignore_not_found(netns.route.send_one(&link::delete(OVERLAY_TUNNEL)))?;
        }
        self.close(&id);
        Namespace::remove(&self.overlay_directory.join(network.as_str()))
    }

    fn create_link(&mut self, id: &NamespaceId, name: &str, link: &Link) -> io::Result<()> {
        match &link.kind {
            LinkKind::Vxlan(_) => return self.create_tunnel(id, name, link),
            LinkKind::Direct { parent, mode, .. } => return self.create_direct_link(id, name, link, parent, *mode),
            LinkKind::Vlan { parent, id: tag } => {
                let netns = self.required_namespace(id)?;
                netns.forget();
                let index = netns.index(parent)?;
                let made = netns.route.send_one(&link::create_vlan(name, index, *tag));
                made.map_err(|error| explain_unsupported(error, "this kernel does not support VLAN links"))?;
                return netns.route.send_one(&link::update(name, link, None));
            }
            _ => {}
        }
        let target = match &link.kind {
            LinkKind::Port(port) => Some(
                Namespace::open(&port.namespace)?
                    .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the container's namespace is gone"))?,
            ),
            _ => None,
        };
        let netns = self.required_namespace(id)?;
        netns.forget();
        let bridge = bridge_index(netns, link)?;
        let mut requests = vec![link::create(name, link, bridge, target.as_ref().map(Namespace::raw_fd))];
        // The bridge is already set; setting it again would detach and reattach the link.
        requests.push(link::update(name, link, None));
        requests.extend(link.port.as_ref().map(|port| link::update_port(name, port)));
        let mut outcome = first_error(netns.route.send_all(&requests)?);
        if is_already_exists(&outcome) && matches!(link.kind, LinkKind::Port(_)) {
            // The name is unique to this endpoint, so the existing link is a leftover.
            netns.route.send_one(&link::delete(name))?;
            outcome = first_error(netns.route.send_all(&requests)?);
        }
        if outcome.is_err() && matches!(link.kind, LinkKind::Port(_)) {
            // Delete a half-configured port, which would only be in the way.
            let created = netns.index(name).is_ok();
            if created {
                netns.route.send_one(&link::delete(name))?;
            }
        }
        outcome
    }

    /// Creates a container's macvlan or ipvlan link on a link of the host.
    fn create_direct_link(
        &mut self,
        id: &NamespaceId,
        name: &str,
        link: &Link,
        parent: &str,
        mode: DirectMode,
    ) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the container's namespace is gone");
        let target = Namespace::open(&self.path(id))?.ok_or_else(gone)?;
        self.host.forget();
        let parent_index =
            self.host.index(parent).map_err(|error| io::Error::other(format!("link {parent}: {error}")))?;
        let request = link::create_direct(name, link, mode, parent_index, target.raw_fd());
        self.host.route.send_one(&request).map_err(|error| match error.raw_os_error() {
            Some(nix::libc::EBUSY) => io::Error::other(format!(
                "link {parent} is in use in another way (macvlan and ipvlan exclude each other)"
            )),
            _ => explain_unsupported(error, "this kernel does not support the link type of the network's driver"),
        })?;
        let netns = self.required_namespace(id)?;
        netns.forget();
        netns.route.send_one(&link::update(name, link, None))
    }

    /// Checks that the host has the parent link `name`.
    ///
    /// # Errors
    /// The host has no such link.
    pub fn check_link(&mut self, name: &str) -> skep_model::Result<()> {
        self.host.forget();
        let missing = |_| skep_model::Error::invalid(format!("the parent link {name} does not exist on this host"));
        self.host.index(name).map(drop).map_err(missing)
    }

    /// Creates a VXLAN link in the host's namespace, where its outer packets travel, and moves it to its own namespace.
    fn create_tunnel(&mut self, id: &NamespaceId, name: &str, link: &Link) -> io::Result<()> {
        let target = match id {
            NamespaceId::Host => None,
            NamespaceId::Overlay(_) | NamespaceId::Container(_) => Some(
                Namespace::open(&self.path(id))?
                    .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the overlay's namespace is gone"))?,
            ),
        };
        let request = link::create(name, link, None, target.as_ref().map(Namespace::raw_fd));
        self.host.forget();
        self.host.route.send_one(&request)?;
        let netns = self.required_namespace(id)?;
        let requests = update_requests(netns, name, link)?;
        first_error(netns.route.send_all(&requests)?)
    }
}

fn is_encrypted_tunnel(op: &Op) -> bool {
    matches!(op, Op::CreateLink { link: Link { kind: LinkKind::Vxlan(tunnel), .. }, .. } if tunnel.encrypted)
}

fn is_needed_to_encrypt(op: &Op) -> bool {
    matches!(op, Op::Encrypt(_) | Op::Rules { netns: NamespaceId::Host, .. })
}

fn bridge_index(netns: &mut NamespaceHandle, link: &Link) -> io::Result<Option<u32>> {
    link.port.as_ref().map(|port| netns.index(&port.bridge)).transpose()
}

fn update_requests(netns: &mut NamespaceHandle, name: &str, link: &Link) -> io::Result<Vec<Request>> {
    let bridge = bridge_index(netns, link)?;
    let mut requests = vec![link::update(name, link, bridge)];
    requests.extend(link.port.as_ref().map(|port| link::update_port(name, port)));
    Ok(requests)
}

/// Replaces an `EOPNOTSUPP` error with a message that names the missing kernel feature.
fn explain_unsupported(error: io::Error, why: &str) -> io::Error {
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
