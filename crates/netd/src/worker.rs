//! The worker thread, sole owner of the desired state and of kernel access. It handles commands, reconciles the kernel,
//! repairs external changes and retries failed operations.

use crate::NetdConfig;
use crate::desired_kernel_state::{
    HALF_CLOSED_TIMEOUT_DEFAULT_S, HALF_CLOSED_TIMEOUT_S, HostNetworkProperties, UnderlayLink,
};
use crate::desired_state::DesiredState;
use crate::desired_state::state_files::StateFiles;
use crate::dns::DnsResolvers;
use crate::dns::handover::ResolverSockets;
use crate::ipv6_relays::Ipv6Relays;
use crate::kernel::apply_ops::KernelNetworkHandle;
use crate::kernel::netns::ContainerNamespace;
use crate::kernel::{sysctl, xfrm};
use crate::kernel_state::{FlowDestinations, HALF_CLOSED_TIMEOUT_KEY, NamespaceId};
use crate::link::{self, LinkHandle};
use crate::load_balancer::LoadBalancer;
use crate::nft::table::{Table, TableFamily};
use crate::peer_probes::{PeerProber, ProberHandle};
use crate::port_reservations::ReservedPorts;
use crate::reconcile_failures::ReconcileFailures;
use crate::reconciler_messages::{ReconcilerCommand, ReconcilerEvent, send_reply};
use crate::rules::encrypted_tunnels::TunnelId;
use skep_model::error::{Error, Result};
use skep_model::id::{EndpointId, NetworkId};
use skep_model::network_state::{DesiredNetwork, HostNetworkConflict, LocalNetState, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between retries of failed operations.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between full comparisons of the kernel's network state with the desired state. They catch changes for which
/// the kernel sends no notification.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Delay between a kernel event and the check it triggers, so that a burst of events causes one check.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// A burst of requests to netd is considered over after this long without a request.
const BURST_END_DELAY: Duration = Duration::from_millis(500);
/// After checking the kernel for external changes, netd pauses for this multiple of the check's duration, so that
/// checks take at most about a tenth of the time.
const CHECK_PAUSE_FACTOR: u32 = 10;
/// That pause is cut to this time, so that repairs are quick.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(3);
/// But it is never less than this multiple of the check's duration. On a starved machine, checks would otherwise leave
/// no time for requests.
const CHECK_PAUSE_FACTOR_MIN: u32 = 4;

/// Which network namespaces a reconciliation covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReconcileScope {
    /// The host and overlay namespaces, but not the containers'.
    Networks,
    Everything,
}

/// The reason for a reconciliation, which determines whether differences are logged and counted as repairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReconcileCause {
    /// The desired state was just edited.
    Edit,
    /// The desired state did not change, so any difference was caused externally.
    Drift,
}

mod backend_health;
mod balancer_selection;
mod cluster_state;
mod container_endpoints;
mod diagnostics;
mod full_reconciliation;
mod host_firewall;
mod node_link;
mod state_recovery;
mod sysctls;
mod underlay;

pub struct ReconcileWorker {
    files: StateFiles,
    names_directory: PathBuf,
    overlay_directory: PathBuf,
    /// The desired network state. Only netd's worker thread writes it; the DNS resolvers read it.
    desired: Arc<RwLock<DesiredState>>,
    kernel: KernelNetworkHandle,
    ports: ReservedPorts,
    resolvers: DnsResolvers,
    ipv6_relays: Ipv6Relays,
    balancer: Box<dyn LoadBalancer>,
    prober: Arc<ProberHandle>,
    link: Arc<LinkHandle>,
    /// The MTU of each overlay as of the last reconciliation.
    overlay_mtus: BTreeMap<NetworkId, u32>,
    /// Backend addresses on unreachable nodes that are briefly removed from IPVS to reset their connections. Each batch
    /// has the time at which it is added back, and the oldest comes first.
    ipvs_suspensions: Vec<(Instant, FlowDestinations)>,
    /// The link that carries the tunnels, as of the last reconciliation.
    underlay: Option<UnderlayLink>,
    /// The local source address of tunnel packets; see [`HostNetworkProperties::source`].
    source: Option<IpAddr>,
    /// VXLAN links on the host that skep did not create, as of the last reconciliation.
    foreign_tunnels: BTreeMap<String, TunnelId>,
    docker_bridges: BTreeSet<String>,
    foreign_rule_priorities: BTreeSet<u32>,
    /// Whether netd is about to be replaced by a version before 0.4, and so adds rules that let open routing mesh
    /// connections survive that downgrade.
    prepares_downgrade: bool,
    /// The endpoints that currently get no default route, as last returned by
    /// [`crate::internal_network_isolation::endpoints_without_default_route`].
    routeless: BTreeSet<EndpointId>,
    /// Host configuration conflicts found by the last verification.
    host_findings: Vec<HostNetworkConflict>,
    /// Whether the kernel supports overlay encryption. Probed only when first needed, because probing loads kernel
    /// modules.
    encrypts: OnceLock<bool>,
    runtime: tokio::runtime::Handle,
    /// The nftables tables as last written, so that only differences need to be sent.
    tables: BTreeMap<(NamespaceId, TableFamily), Table>,
    /// The UDP destinations that currently have DNAT rules.
    udp_destinations: FlowDestinations,
    kernel_changed: Arc<AtomicBool>,
    repairs: u64,
    /// Number of spoofed frames dropped per network, as of the last check.
    forged_frames: BTreeMap<NetworkId, u64>,
    foreign_tunnel_packets: u64,
    failing: ReconcileFailures,
    next_check: Option<Instant>,
    check_deadline: Option<Instant>,
    last_check: Instant,
    /// The durations of the last two full checks, the newer first.
    check_durations: [Duration; 2],
}

impl ReconcileWorker {
    /// Loads the state file and resumes from the previous netd's state.
    ///
    /// # Errors
    /// The state file or netlink cannot be opened, or the requested load balancer is unavailable.
    pub fn open(config: &NetdConfig, kernel_changed: Arc<AtomicBool>, runtime: tokio::runtime::Handle) -> Result<Self> {
        if let Some(directory) = config.state.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let balancer = balancer_selection::choose_load_balancer(config.balancer)?;
        let (files, mut desired) = StateFiles::open(&config.state)?;
        state_recovery::drop_endpoints_without_netns(&mut desired);
        if desired.cluster.generation == 0 && desired.cluster.link.is_none() {
            desired.cluster.link = link::saved_state::load(&config.swarm_directory);
        }
        let desired = Arc::new(RwLock::new(desired));
        let parent = rustix::process::getppid().filter(|_| config.parent_has_resolver_sockets);
        let inherited = parent.map(ResolverSockets::copy_from).unwrap_or_default();
        let mut worker = Self {
            files,
            names_directory: config.named_netns_directory(),
            overlay_directory: config.overlay_netns_directory(),
            kernel: KernelNetworkHandle::open(config.overlay_netns_directory())?,
            ports: ReservedPorts::new(runtime.clone()),
            resolvers: DnsResolvers::new(runtime.clone(), desired.clone(), inherited),
            ipv6_relays: Ipv6Relays::new(runtime.clone()),
            desired,
            balancer,
            prober: Arc::default(),
            link: Arc::default(),
            overlay_mtus: BTreeMap::new(),
            ipvs_suspensions: Vec::new(),
            underlay: None,
            source: None,
            foreign_tunnels: BTreeMap::new(),
            docker_bridges: BTreeSet::new(),
            foreign_rule_priorities: BTreeSet::new(),
            prepares_downgrade: false,
            routeless: BTreeSet::new(),
            host_findings: Vec::new(),
            encrypts: OnceLock::new(),
            runtime,
            tables: BTreeMap::new(),
            udp_destinations: FlowDestinations::new(),
            kernel_changed,
            repairs: 0,
            forged_frames: BTreeMap::new(),
            foreign_tunnel_packets: 0,
            failing: ReconcileFailures::default(),
            next_check: None,
            check_deadline: None,
            last_check: Instant::now(),
            check_durations: [Duration::ZERO; 2],
        };
        worker.update_container_namespaces();
        // The previous netd already had DNAT rules for these destinations.
        worker.udp_destinations = worker.compute_desired_kernel_state().udp_destinations;
        worker.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Drift);
        worker.resolvers.close_inherited_sockets();
        Ok(worker)
    }

    /// Creates the prober, which tests the tunnels to the other nodes in netd's desired network state.
    pub fn create_prober(&self) -> PeerProber {
        PeerProber::new(self.prober.clone(), self.desired.clone(), self.overlay_directory.clone())
    }

    /// Runs netd's worker thread, which handles the requests and events from `inputs` until all senders are dropped.
    pub fn run(mut self, mut inputs: mpsc::Receiver<ReconcilerEvent>) {
        loop {
            let next_check = self.next_check_time();
            let wakeup = self.ipvs_suspensions.first().map_or(next_check, |(end, _)| next_check.min(*end));
            let wait = wakeup.saturating_duration_since(Instant::now());
            let runtime = self.runtime.clone();
            let received = runtime.block_on(async { tokio::time::timeout(wait, inputs.recv()).await });
            match received {
                Ok(Some(ReconcilerEvent::Command(command))) => {
                    if self.handle_command(*command) {
                        self.postpone_drift_check();
                    }
                }
                Ok(Some(ReconcilerEvent::KernelChanged)) => self.record_kernel_change(),
                Ok(Some(ReconcilerEvent::LinkPaths(paths))) => self.apply_link_paths(paths),
                Ok(Some(ReconcilerEvent::ProbeResults(results))) => self.apply_probe_results(*results),
                Ok(Some(ReconcilerEvent::ContainersExited(containers))) => {
                    if self.remove_exited_containers_from_backends(&containers) {
                        self.save_backend_health();
                    }
                }
                Ok(None) => return,
                Err(_) => {}
            }
            self.end_ipvs_suspension_if_due();
            if Instant::now() >= self.next_check_time() {
                self.with_desired_state_mut(|desired| desired.health.prune_ended_local_tasks(&desired.cluster));
                self.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Drift);
            }
        }
    }

    fn next_check_time(&self) -> Instant {
        let regular = if self.failing.has_nothing_to_retry() { FULL_CHECK_INTERVAL } else { RETRY_INTERVAL };
        let regular = self.last_check + regular.max(self.pause_between_drift_checks());
        self.next_check.map_or(regular, |check| check.min(regular))
    }

    fn record_kernel_change(&mut self) {
        self.kernel_changed.store(false, Ordering::Release);
        let earliest = (Instant::now() + DEBOUNCE).max(self.last_check + self.pause_between_drift_checks());
        self.next_check = self.next_check.or(Some(earliest));
        self.check_deadline = self.check_deadline.or_else(|| Some(Instant::now() + CHECK_PAUSE_MAX));
    }

    /// Postpones a pending check of the kernel for external changes until the current burst of requests to netd ends,
    /// but not beyond a deadline. An earlier check would be wasted, because most kernel notifications during a burst
    /// are caused by netd's own changes.
    fn postpone_drift_check(&mut self) {
        if let (Some(check), Some(deadline)) = (self.next_check, self.check_deadline) {
            self.next_check = Some(check.max(Instant::now() + BURST_END_DELAY).min(deadline.max(check)));
        }
    }

    fn pause_between_drift_checks(&self) -> Duration {
        // A single check that was stalled, or had much to repair, must not delay the next repair fourfold.
        let took = self.check_durations[0].min(self.check_durations[1]);
        let least = (took * CHECK_PAUSE_FACTOR_MIN).min(FULL_CHECK_INTERVAL * 2);
        (took * CHECK_PAUSE_FACTOR).min(CHECK_PAUSE_MAX).max(least)
    }

    /// Executes a command and returns whether it may have changed the kernel.
    fn handle_command(&mut self, command: ReconcilerCommand) -> bool {
        let _span = command.tracing_span().entered();
        match command {
            ReconcilerCommand::SyncLocal(state, reply) => send_reply(reply, self.replace_local_state(state)),
            ReconcilerCommand::PutNetwork(network, reply) => send_reply(reply, self.put_network(network)),
            ReconcilerCommand::RemoveNetwork(id, reply) => send_reply(reply, self.remove_network(&id)),
            // The engine has undone a start whose request timed out.
            ReconcilerCommand::Connect(_, reply) if reply.is_closed() => return false,
            ReconcilerCommand::Connect(request, reply) => send_reply(reply, self.connect_container(&request)),
            ReconcilerCommand::Disconnect(id, reply) => {
                self.remove_exited_containers_from_backends(&[id.clone()].into());
                send_reply(reply, self.disconnect_endpoints_where(|endpoint| endpoint.container == id))
            }
            ReconcilerCommand::RenameEndpoints(names, reply) => send_reply(reply, self.set_endpoint_dns_names(&names)),
            ReconcilerCommand::DisconnectEndpoint(id, reply) => {
                send_reply(reply, self.disconnect_endpoints_where(|endpoint| endpoint.id == id))
            }
            ReconcilerCommand::SetCluster(state, reply) => send_reply(reply, self.set_cluster_state(state)),
            ReconcilerCommand::ChangeCluster(change, reply) => send_reply(reply, self.apply_cluster_delta(*change)),
            ReconcilerCommand::ClearCluster(reply) => send_reply(reply, self.clear_cluster_state()),
            ReconcilerCommand::SetManagersUnreachable(is_silent, reply) => {
                self.with_desired_state_mut(|desired| desired.managers_are_silent = is_silent);
                send_reply(reply, self.save_local_state());
                return false;
            }
            ReconcilerCommand::Status { is_for_old_daemon, reply } => {
                // A daemon asks for the status just before it replaces a netd of another version.
                if std::mem::replace(&mut self.prepares_downgrade, is_for_old_daemon) != is_for_old_daemon {
                    self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
                }
                send_reply(reply, Ok(self.status()));
                return false;
            }
            ReconcilerCommand::Verify(reply) => {
                send_reply(reply, self.verify_kernel_state());
                return false;
            }
            ReconcilerCommand::FindClosedPorts(peers, reply) => {
                send_reply(reply, self.find_closed_ports(&peers));
                return false;
            }
            ReconcilerCommand::Trace(service, reply) => {
                send_reply(reply, self.trace_service(&service));
                return false;
            }
        }
        true
    }

    fn replace_local_state(&mut self, state: LocalNetState) -> Result<()> {
        let paths: BTreeSet<PathBuf> = state.endpoints.iter().map(|endpoint| endpoint.netns.clone()).collect();
        self.try_edit_desired_state(|desired| desired.replace_local_state(state))?;
        self.files.mark_local_state_recovered();
        self.update_container_namespaces();
        for path in paths {
            if let Ok(Some(inode)) = self.kernel.namespace_inode(&path) {
                self.with_desired_state_mut(|desired| desired.namespaces.insert(path, inode));
            }
        }
        // Failures are retried later instead of returned, because the daemon must be able to start.
        self.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Edit);
        self.save_local_state()
    }

    /// Must be called after endpoints were added. Removed ones may stay, since their links still have to be deleted.
    fn update_container_namespaces(&mut self) {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        self.kernel.set_container_namespaces(desired.local.endpoints.iter().map(ContainerNamespace::of));
    }

    fn put_network(&mut self, network: DesiredNetwork) -> Result<()> {
        let before = self.with_desired_state(|desired| desired.local.networks.clone());
        let netns = match &network.kind {
            NetworkKind::Direct { parent, .. } => {
                if self.kernel.require_parent_link(parent).is_err() {
                    self.kernel.require_parent_link(
                        crate::desired_kernel_state::parse_vlan_name(parent).map_or(parent, |(below, _)| below),
                    )?;
                }
                NamespaceId::Host
            }
            NetworkKind::Bridge { bridge, .. } => {
                self.kernel.check_name_usable_for_bridge(bridge)?;
                NamespaceId::Host
            }
            NetworkKind::Mesh { .. } => NamespaceId::Host,
            NetworkKind::Overlay { .. } => NamespaceId::Overlay(network.id.clone()),
        };
        self.try_edit_desired_state(|desired| desired.put_network(network))?;
        let failures = self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
        if let Some((op, reason)) = failures.iter().find(|(op, _)| op.netns() == Some(&netns)) {
            let error = Error::internal(format!("cannot {}: {reason}", op.action()));
            self.try_edit_desired_state(|desired| {
                desired.local.networks = before;
                Ok(())
            })?;
            self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
            return Err(error);
        }
        self.save_local_state()
    }

    fn remove_network(&mut self, id: &NetworkId) -> Result<()> {
        self.try_edit_desired_state(|desired| desired.remove_network(id))?;
        self.save_local_state()?;
        self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
        Ok(())
    }

    /// Calls `update` to start or stop the proxies that forward IPv6 clients to IPv4-only tasks, then saves the
    /// proxies' ports in the desired state.
    fn update_ipv6_relays(&mut self, update: impl FnOnce(&mut Ipv6Relays, &DesiredState)) {
        update(&mut self.ipv6_relays, &self.desired.read().unwrap_or_else(PoisonError::into_inner));
        let ports = self.ipv6_relays.ports();
        if self.with_desired_state(|desired| desired.ipv6_relay_ports != ports) {
            self.with_desired_state_mut(|desired| desired.ipv6_relay_ports = ports);
            if let Err(error) = self.save_local_state() {
                tracing::warn!(%error, "cannot save the ports of IPv6 relays; a restarted netd will choose others");
            }
        }
    }

    fn reconcile_dns_resolvers(&mut self) {
        let wanted: BTreeSet<PathBuf> =
            self.with_desired_state(|desired| desired.local.resolvers.keys().cloned().collect());
        self.resolvers.retain_namespaces(&wanted);
        self.failing.resolvers.clear();
        for path in wanted {
            match self.ensure_dns_resolver(&path) {
                Ok(()) => {}
                // The namespace is gone; its container will be disconnected.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => self.failing.resolvers.push(format!("resolver of {}: {error}", path.display())),
            }
        }
    }

    /// Starts the DNS resolver in a namespace, if it needs one and has none yet.
    fn ensure_dns_resolver(&mut self, path: &PathBuf) -> std::io::Result<()> {
        let (is_wanted, port) = self.with_desired_state(|desired| {
            (desired.needs_dns_resolver(path), desired.resolver_ports.get(path).copied())
        });
        if !is_wanted || self.resolvers.is_running_in_namespace(path) {
            return self.resolvers.ensure_exits(path);
        }
        let namespace =
            self.with_desired_state(|desired| desired.endpoint_in_namespace(path).map(ContainerNamespace::of));
        let taken = self.resolvers.start_in_namespace(&namespace.ok_or(std::io::ErrorKind::NotFound)?, port)?;
        if port != Some(taken) {
            self.with_desired_state_mut(|desired| desired.resolver_ports.insert(path.clone(), taken));
        }
        self.resolvers.ensure_exits(path)
    }

    fn host_properties(&self) -> HostNetworkProperties<'_> {
        HostNetworkProperties {
            balancer: self.balancer.as_ref(),
            bridges_are_filtered: is_br_netfilter_enabled(),
            underlay: self.underlay,
            source: self.source,
            has_ipv6: is_host_ipv6_enabled(),
            encrypts: self.uses_encryption(),
            foreign_ports: self.ports.ports_used_by_other_programs(),
            foreign_tunnels: &self.foreign_tunnels,
            docker_bridges: &self.docker_bridges,
            foreign_rule_priorities: &self.foreign_rule_priorities,
            prepares_downgrade: self.prepares_downgrade,
            has_custom_half_closed_timeout: has_custom_half_closed_timeout(),
        }
    }

    /// Returns whether an encrypted overlay is requested and the kernel supports it.
    fn uses_encryption(&self) -> bool {
        let is_wanted =
            self.with_desired_state(|desired| desired.cluster.networks.iter().any(|network| network.encrypted));
        is_wanted && *self.encrypts.get_or_init(xfrm::is_ipsec_usable)
    }

    /// Saves the desired state to disk, except for the swarm's network state, which has its own file.
    fn save_local_state(&self) -> Result<()> {
        self.with_desired_state(|desired| self.files.save_local_state(desired))
            .map_err(|error| state_save_error(&error))
    }

    fn with_desired_state<T>(&self, look: impl FnOnce(&DesiredState) -> T) -> T {
        look(&self.desired.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn with_desired_state_mut<T>(&self, change: impl FnOnce(&mut DesiredState) -> T) -> T {
        let result = change(&mut self.desired.write().unwrap_or_else(PoisonError::into_inner));
        self.prober.invalidate_probe_targets(self.underlay);
        result
    }

    fn try_edit_desired_state<T>(&self, change: impl FnOnce(&mut DesiredState) -> Result<T>) -> Result<T> {
        self.with_desired_state_mut(change)
    }
}

fn state_save_error(error: &std::io::Error) -> Error {
    Error::internal(format!("cannot save the network state: {error}"))
}

/// Returns whether bridged frames pass the IP netfilter hooks (`br_netfilter`).
fn is_br_netfilter_enabled() -> bool {
    let is_on = |key| sysctl::read_sysctl(key).as_deref() == Some("1");
    ["net.bridge.bridge-nf-call-iptables", "net.bridge.bridge-nf-call-ip6tables"].into_iter().all(is_on)
}

/// Returns whether IPv6 is enabled on new links of the host.
fn is_host_ipv6_enabled() -> bool {
    let is_on = |which| sysctl::read_sysctl(&format!("net/ipv6/conf/{which}/disable_ipv6")).as_deref() == Some("0");
    ["all", "default"].into_iter().all(is_on)
}

fn has_custom_half_closed_timeout() -> bool {
    let timeout = sysctl::read_sysctl(HALF_CLOSED_TIMEOUT_KEY);
    timeout.is_some_and(|timeout| timeout != HALF_CLOSED_TIMEOUT_DEFAULT_S && timeout != HALF_CLOSED_TIMEOUT_S)
}
