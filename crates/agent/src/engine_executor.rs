//! The executor that carries out task actions on this node's engine and network.

use crate::bind_mount_uses::BindMountUses;
use crate::container_spec::{TASK_ID_LABEL, TASK_LABEL, build_container_spec, needs_gateway_bridge};
use crate::executor::{ContainerWaitOutcome, Executor};
use crate::failure_reasons::out_of_memory_reason;
use crate::image_sharing::{ImageSharing, verify_volumes_match_assignment};
use crate::last_known_swarm_state::LastKnownSwarmState;
use crate::lease_supervisor::{LeaseCommand, LeaseSupervisor};
use crate::network_inspect::describe_overlay_network;
use crate::project_paths::apply_path_labels;
use crate::proxy_supervisor::{ProxyCommand, ProxySupervisor};
use crate::standby_host::StandbyHost;
use crate::start_limit::{SchedulingDelay, StartLimit, StartTurn};
use crate::task_images::TaskImageFetcher;
use crate::task_readiness::{self, ReadinessChange, StartedProcess};
use crate::task_state_machine::StartedContainer;
use crate::template::NodeTemplateFields;
use async_trait::async_trait;
use skep_engine::Engine;
use skep_engine::container::{RemoveOptions, WaitCondition};
use skep_engine::events::Event;
use skep_engine::network::{GATEWAY_NETWORK, dns_names};
use skep_identity::Identity;
use skep_image::ContentAllowedForPeer;
use skep_model::container::{ContainerInfo, ContainerStatus, EndpointInfo, HealthStatus, InjectedFile};
use skep_model::https_routing::ProxyRoutingTable;
use skep_model::id::{AttachmentId, ContainerId, NetworkId, NodeId, TaskId};
use skep_model::network::{NetworkInfo, NetworkScope};
use skep_model::network_state::ClusterNetState;
use skep_model::network_state::peer_health::PeerProblem;
use skep_model::node::{AttachmentRequest, NodeDescription};
use skep_model::service::{PortConfig, PublishMode};
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskContainerStatus};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_model::{Error, ErrorKind, Result};
use skep_netd::client::NetdClient;
use skep_netd::link::keys::LinkKeys;
use skep_netd::link::saved_state;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::DuplexStream;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

/// The [`Executor`] that runs tasks as containers of this node's engine.
pub struct EngineExecutor {
    engine: Engine,
    netd: NetdClient,
    node: NodeTemplateFields,
    /// The containers that this daemon process created. Only their secrets are still available, because the engine
    /// keeps secrets in memory.
    created: Mutex<BTreeSet<ContainerId>>,
    /// The ids of the services and standalone containers that have a DNS entry in the network state applied on this
    /// node. A standalone container is listed under the id of its network attachment.
    dns_entries: watch::Sender<BTreeSet<String>>,
    images: TaskImageFetcher,
    link_keys: Option<Arc<LinkKeys>>,
    proxy: ProxySupervisor,
    /// Creating and starting have a queue each, so that the first tasks run before the last are created.
    creations: StartLimit,
    starts: StartLimit,
    description: Option<watch::Receiver<NodeDescription>>,
}

impl EngineExecutor {
    pub fn new(engine: Engine, netd: NetdClient, node: NodeTemplateFields, proxy: ProxyCommand) -> Self {
        let images = TaskImageFetcher::new(engine.clone());
        let proxy = ProxySupervisor::new(engine.clone(), proxy);
        let dns_entries = watch::Sender::default();
        let delay = SchedulingDelay::default();
        Self {
            engine,
            netd,
            node,
            created: Mutex::default(),
            dns_entries,
            link_keys: None,
            images,
            proxy,
            creations: StartLimit::for_this_machine(delay.clone()),
            starts: StartLimit::for_this_machine(delay),
            description: None,
        }
    }

    /// Configures the executor for a node that is in a swarm. The executor then shares images with other nodes, which
    /// connect to `address` to receive one. `description` says which host privileges, such as devices, tasks on this
    /// node are allowed to have. Also returns the handle for the leader's requests about standbys.
    #[must_use]
    pub fn with_swarm_membership(
        mut self,
        identity: Identity,
        address: IpAddr,
        description: watch::Receiver<NodeDescription>,
        lease_command: LeaseCommand,
        bind_mount_uses: BindMountUses,
    ) -> (Self, StandbyHost) {
        let leases = Arc::new(LeaseSupervisor::new(lease_command, identity.clone(), address));
        self.engine.set_container_start_guard(Arc::<LeaseSupervisor>::downgrade(&leases));
        let sharing = ImageSharing::start(self.engine.clone(), identity, address, leases, bind_mount_uses);
        let standbys = StandbyHost::new(self.engine.clone(), Arc::clone(&sharing), self.node.clone());
        self.images.sharing = Some(sharing);
        (Self { description: Some(description), ..self }, standbys)
    }

    /// Lets the assignments rotate the keys of the link to other nodes.
    #[must_use]
    pub fn with_link_keys(mut self, keys: Arc<LinkKeys>) -> Self {
        self.link_keys = Some(keys);
        self
    }

    /// Finds the task's container, even if it has been renamed.
    fn find_task_container(&self, task: &Task) -> Option<Arc<ContainerInfo>> {
        let named = self.engine.inspect_container(&task.container_name()).ok();
        named
            .filter(|info| task_id_of_container(info).as_ref() == Some(&task.id))
            .or_else(|| self.find_container_by_task_id(&task.id))
    }

    fn find_container_by_task_id(&self, task: &TaskId) -> Option<Arc<ContainerInfo>> {
        self.engine.list_containers().into_iter().find(|info| task_id_of_container(info).as_ref() == Some(task))
    }

    fn require_container(&self, task: &Task) -> Result<Arc<ContainerInfo>> {
        self.find_task_container(task)
            .ok_or_else(|| Error::not_found(format!("No such container: {}", task.container_name())))
    }

    fn was_created_by_this_process(&self, id: &ContainerId) -> bool {
        self.created.lock().unwrap_or_else(PoisonError::into_inner).contains(id)
    }

    /// Creates the task's container if needed. A container that an earlier daemon process created but never started is
    /// recreated, because its secrets were lost with that process.
    async fn ensure_container(&self, task: &Task, files: Vec<InjectedFile>) -> Result<()> {
        if let Some(info) = self.find_task_container(task) {
            if was_container_started(&info) || self.was_created_by_this_process(&info.id) {
                return Ok(());
            }
            self.remove_container(&info.id).await?;
        }
        let gateway =
            if needs_gateway_bridge(task) { Some(self.engine.ensure_gateway_network().await?.spec.name) } else { None };
        self.verify_host_privileges_allowed(task)?;
        self.verify_task_has_expected_volumes(task).await?;
        if let Some(sharing) = &self.images.sharing {
            sharing.bind_mount_uses.disks.check_and_record(task).await?;
            sharing.bind_mount_uses.require_earlier_directories(task).await?;
        }
        let mut spec = build_container_spec(task, &self.node, gateway.as_deref(), files)?;
        apply_path_labels(&mut spec, task.spec_version);
        spec.image_id =
            task.spec.container.image_pin.as_ref().and_then(|pin| self.images.find_pinned_image_locally(pin));
        let (id, warnings) = self.engine.create_container(spec).await?;
        for warning in warnings {
            tracing::warn!(task = %task.id, "{warning}");
        }
        self.created.lock().unwrap_or_else(PoisonError::into_inner).insert(id);
        Ok(())
    }

    async fn remove_container(&self, id: &ContainerId) -> Result<()> {
        let options = RemoveOptions { force: true, volumes: true };
        let removed = self.engine.remove_container(id.as_str(), options).await;
        self.created.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
        ignore_error_kinds(removed, &[ErrorKind::NotFound])
    }

    /// Rejects a task that needs host privileges, such as devices or privileged mode, that this node's operator has not
    /// allowed. The node checks this itself instead of relying on the managers' scheduling decision.
    fn verify_host_privileges_allowed(&self, task: &Task) -> Result<()> {
        let granted = self.description.as_ref().map(|node| node.borrow().grants.clone()).unwrap_or_default();
        match task.spec.container.host_access.required_node_permissions().difference(&granted).next() {
            Some(grant) => {
                Err(Error::forbidden(format!("this node does not allow services {grant}: see allow-services")))
            }
            None => Ok(()),
        }
    }

    async fn verify_task_has_expected_volumes(&self, task: &Task) -> Result<()> {
        let checked = verify_volumes_match_assignment(task, |name| self.engine.find_volume_on_this_host(name));
        if let (Err(_), Some(sharing)) = (&checked, &self.images.sharing) {
            // This report makes the leader hold back the next task.
            sharing.report_inventory_now().await;
        }
        checked
    }

    fn record_volume_use_by_task(&self, task: &Task) {
        for volume in SlotVolumeMounts::for_task(task).volume_names() {
            if let Err(error) = self.engine.record_slot_using_volume(&volume, &task.slot_name()) {
                tracing::warn!(volume, %error, "cannot record which task uses a volume");
            }
        }
    }

    async fn wait_until_frozen_is(&self, info: &ContainerInfo, is_frozen: bool) {
        match &self.images.sharing {
            Some(sharing) => sharing.leases.wait_until_frozen_is(info, is_frozen).await,
            None => std::future::pending().await,
        }
    }

    /// Disconnects standalone containers, which remain when the node leaves the swarm, from the swarm's networks.
    async fn disconnect_from_swarm_networks(&self) {
        for info in self.engine.list_containers() {
            for endpoint in swarm_network_endpoints(&info) {
                let network = endpoint.network_id.as_str();
                let container = info.id.as_str();
                if let Err(error) = self.engine.network_disconnect(network, container, true).await {
                    tracing::warn!(container, network, %error, "cannot disconnect a container from a swarm network");
                }
            }
        }
    }

    /// Syncs the engine's list of swarm networks with `state`.
    async fn sync_swarm_networks_to_engine(&self, state: &ClusterNetState) {
        let wanted: BTreeMap<NetworkId, NetworkInfo> = state
            .networks
            .iter()
            .filter_map(|network| describe_overlay_network(state, network))
            .map(|info| (info.id.clone(), info))
            .collect();
        let known = self.engine.network_list().into_iter().filter(|info| info.scope == NetworkScope::Swarm);
        for info in known.filter(|info| !wanted.contains_key(&info.id)) {
            if let Err(error) = self.engine.network_remove(info.id.as_str()).await {
                // A container may still be stopping on it. Nothing depends on the removal, and the next state retries.
                tracing::debug!(network = %info.id, %error, "cannot remove a swarm network from the engine");
            }
        }
        for info in wanted.into_values() {
            self.engine.register_swarm_network(info);
        }
    }
}

#[async_trait]
impl Executor for EngineExecutor {
    async fn prepare(&self, task: &Task, files: Vec<InjectedFile>, cancel: &CancellationToken) -> Result<()> {
        let not_pulled = self.images.ensure_all_task_images(task, cancel).await?;
        let Some(turn) = cancel.run_until_cancelled(self.creations.wait_for_turn(&task.service_id)).await else {
            return Err(Error::unavailable("preparing was given up"));
        };
        turn.run(self.ensure_container(task, files)).await.map_err(|error| add_pull_failure_cause(error, not_pulled))
    }

    async fn wait_for_start_turn(&self, task: &Task) -> StartTurn {
        self.starts.wait_for_turn(&task.service_id).await
    }

    async fn start(&self, task: &Task, files: Vec<InjectedFile>) -> Result<StartedContainer> {
        self.ensure_container(task, files).await?;
        let info = self.require_container(task)?;
        if !was_container_started(&info) {
            // Check again, because only the container prevents a volume from being removed.
            self.verify_task_has_expected_volumes(task).await?;
            if let Some(sharing) =
                self.images.sharing.as_ref().filter(|_| task.volumes.values().any(|copy| !copy.is_set()))
            {
                sharing.report_new_volumes().await?;
            }
            if task.spec.container.labels.contains_key(skep_model::task::ONE_OFF_LABEL) {
                self.engine.wait_for_attached_client(info.id.as_str()).await?;
            }
            ignore_error_kinds(self.engine.start_container(info.id.as_str()).await, &[ErrorKind::NotModified])?;
        }
        if let Some(sharing) = &self.images.sharing {
            sharing.bind_mount_uses.record_start(task).await;
        }
        let info = self.engine.inspect_container(info.id.as_str())?;
        let may_serve = matches!(container_health(&info), HealthStatus::None | HealthStatus::Healthy);
        let healthy = may_serve && task_readiness::wait_briefly_until_listening(task, info.state.pid).await;
        let awaits_ports = !healthy && container_health(&info) == HealthStatus::None;
        let container = TaskContainerStatus { awaits_ports, ..container_status(&info) };
        Ok(StartedContainer { container, ports: bound_host_ports(task, &info), healthy })
    }

    async fn watch(&self, task: &Task) -> Result<ContainerWaitOutcome> {
        let (_, mut events) = self.engine.events().subscribe(None);
        let id = self.require_container(task)?.id.clone();
        // Done here rather than at start, so that tasks started by an earlier version are recorded too.
        self.record_volume_use_by_task(task);
        let exited = self.engine.wait_for_container(id.as_str(), WaitCondition::NotRunning)?;
        tokio::pin!(exited);
        loop {
            let info = self.engine.inspect_container(id.as_str())?;
            let health = info.state.status.is_running().then(|| container_health(&info));
            if health == Some(HealthStatus::Unhealthy) {
                let last_check = info.state.health.as_ref().and_then(|health| health.log.last());
                return Ok(ContainerWaitOutcome::Unhealthy(last_check.cloned()));
            }
            let is_frozen = task.status.is_frozen();
            let may_serve = !is_frozen && matches!(health, Some(HealthStatus::None | HealthStatus::Healthy));
            let has_health_check = health != Some(HealthStatus::None);
            let process = StartedProcess { pid: info.state.pid, started_at: info.state.started_at, has_health_check };
            tokio::select! {
                result = &mut exited => {
                    let info = self.engine.inspect_container(id.as_str())?;
                    let mut container = container_status(&info);
                    container.exit_code = result.exit_code;
                    let cause = if info.state.oom_killed { out_of_memory_reason(task) } else { result.error };
                    return Ok(ContainerWaitOutcome::Exited { container, cause });
                }
                () = wait_for_health_change(&mut events, &id) => {}
                () = self.wait_until_frozen_is(&info, !is_frozen) => return Ok(ContainerWaitOutcome::Frozen(!is_frozen)),
                change = task_readiness::wait_for_readiness_change(task, process), if may_serve => {
                    return Ok(match change {
                        ReadinessChange::Ready => ContainerWaitOutcome::Healthy,
                        ReadinessChange::Report(problem) => ContainerWaitOutcome::PortProblemChanged(problem),
                        ReadinessChange::Fail(reason) => ContainerWaitOutcome::NotListening(reason),
                    });
                }
            }
        }
    }

    async fn finish_requests(&self, task: &Task) {
        tokio::select! {
            () = self.proxy.wait_until_task_drained(&task.id, task_readiness::SURPLUS_DRAIN_MAX) => {}
            () = self.proxy.wait_until_service_stops(&task.service_id) => {}
        }
    }

    async fn stop(&self, task: &Task) -> Result<Option<TaskContainerStatus>> {
        let Some(info) = self.find_task_container(task) else { return Ok(None) };
        if info.state.status.is_running() {
            // The agent stops an unhealthy task by itself, which says nothing about a move.
            if let Some(sharing) = &self.images.sharing
                && container_health(&info) != HealthStatus::Unhealthy
            {
                sharing.bind_mount_uses.record_stop(task).await;
            }
            self.proxy.wait_until_task_drained(&task.id, task_readiness::drain_timeout(task)).await;
        }
        let stopped = self.engine.stop_container(info.id.as_str(), None, None).await;
        ignore_error_kinds(stopped, &[ErrorKind::NotModified, ErrorKind::NotFound])?;
        let after = self.engine.inspect_container(info.id.as_str()).unwrap_or(info);
        if after.state.status.is_running() {
            return Err(Error::internal(format!("container {} did not stop", after.id)));
        }
        Ok(Some(container_status(&after)))
    }

    async fn remove(&self, task: &TaskId) -> Result<()> {
        match self.find_container_by_task_id(task) {
            Some(info) => self.remove_container(&info.id).await,
            None => Ok(()),
        }
    }

    async fn tasks_with_containers(&self) -> Result<BTreeSet<TaskId>> {
        Ok(self.engine.list_containers().iter().filter_map(|info| task_id_of_container(info)).collect())
    }

    async fn apply_network_state(&self, state: &ClusterNetState) -> Result<()> {
        let mut applied = state.clone();
        match (&self.link_keys, &state.link) {
            (Some(keys), Some(link)) => keys.follow(link).await,
            (Some(keys), None) if !state.leader_knows_link => {
                applied.link = saved_state::load_if_required(keys.directory())
            }
            _ => {}
        }
        self.netd.set_cluster_state(applied).await?;
        self.sync_swarm_networks_to_engine(state).await;
        self.dns_entries.send_replace(state.services.iter().map(|entry| entry.id.0.clone()).collect());
        Ok(())
    }

    async fn clear_network_state(&self) -> Result<()> {
        self.proxy.stop_proxy().await;
        self.disconnect_from_swarm_networks().await;
        self.sync_swarm_networks_to_engine(&ClusterNetState::default()).await;
        self.netd.clear_cluster_state().await
    }

    async fn set_managers_unreachable(&self, managers_are_silent: bool) -> Result<()> {
        self.netd.set_managers_unreachable(managers_are_silent).await
    }

    async fn peer_problems(&self) -> Result<Vec<PeerProblem>> {
        Ok(self.netd.status().await?.peers.problems)
    }

    fn set_proxy_table(&self, table: &Arc<ProxyRoutingTable>) {
        self.proxy.set_desired_table(table);
    }

    async fn send_image(&self, granted: ContentAllowedForPeer<'_>, receiver: NodeId, tunnel: DuplexStream) {
        if let Some(sharing) = &self.images.sharing {
            sharing.send_image(granted, receiver, tunnel).await;
        }
    }

    async fn run_background_work(&self, view: watch::Receiver<LastKnownSwarmState>) {
        if let Some(sharing) = &self.images.sharing {
            tokio::join!(
                Box::pin(sharing.run_inventory_report_loop(view)),
                Box::pin(sharing.run_volume_measuring_loop()),
                Box::pin(sharing.leases.run()),
                Box::pin(self.proxy.run())
            );
        }
    }

    fn standalone_attachments(&self) -> BTreeMap<AttachmentId, AttachmentRequest> {
        let containers = self.engine.list_containers();
        let endpoints =
            containers.iter().flat_map(|info| swarm_network_endpoints(info).map(move |endpoint| (info, endpoint)));
        endpoints
            .map(|(info, endpoint)| {
                (endpoint.config.attachment.clone(), endpoint_to_attachment_request(info, endpoint))
            })
            .collect()
    }

    async fn wait_for_attachment_dns_entry(&self, attachment: &AttachmentId) {
        let mut entries = self.dns_entries.subscribe();
        entries.wait_for(|ids| ids.contains(attachment.as_str())).await.expect("the executor owns the sender");
    }

    fn container_events(&self) -> Option<broadcast::Receiver<Event>> {
        Some(self.engine.events().subscribe(None).1)
    }

    fn node_template_fields(&self) -> NodeTemplateFields {
        self.node.clone()
    }
}

/// Appends the pull error to a `No such image` error, which otherwise would not say why the image is missing.
fn add_pull_failure_cause(error: Error, not_pulled: Option<Error>) -> Error {
    match not_pulled {
        Some(reason) if error.message.starts_with("No such image") => {
            Error { message: format!("{}: {}", error.message, reason.message), ..error }
        }
        _ => error,
    }
}

/// Returns a standalone container's endpoints on swarm networks.
fn swarm_network_endpoints(info: &ContainerInfo) -> impl Iterator<Item = &EndpointInfo> {
    info.endpoints.values().filter(|endpoint| !endpoint.config.attachment.is_empty())
}

fn endpoint_to_attachment_request(info: &ContainerInfo, endpoint: &EndpointInfo) -> AttachmentRequest {
    let addresses = endpoint.config.ipv4_address.into_iter().chain(endpoint.config.ipv6_address);
    // DNS names must not resolve to a stopped container.
    let names = if endpoint.endpoint_id.is_empty() { Vec::new() } else { dns_names(info, &endpoint.config) };
    AttachmentRequest { network: endpoint.network_id.0.clone(), addresses: addresses.collect(), names }
}

/// Waits for a health status event of the container `id`. Also returns if events were missed, since one of them could
/// have been such an event.
async fn wait_for_health_change(
    events: &mut tokio::sync::broadcast::Receiver<skep_engine::events::Event>,
    id: &ContainerId,
) {
    use tokio::sync::broadcast::error::RecvError;
    loop {
        match events.recv().await {
            Ok(event) if event.id == id.0 && event.action.starts_with("health_status") => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Turns an error into `Ok` if its kind is listed in `fine`. Callers list the kinds that mean there was nothing left to
/// do.
fn ignore_error_kinds(result: Result<()>, fine: &[ErrorKind]) -> Result<()> {
    match result {
        Err(error) if fine.contains(&error.kind) => Ok(()),
        other => other,
    }
}

fn task_id_of_container(info: &ContainerInfo) -> Option<TaskId> {
    let labels = &info.config.labels;
    labels.get(TASK_LABEL)?;
    labels.get(TASK_ID_LABEL).map(|id| TaskId(id.clone()))
}

fn was_container_started(info: &ContainerInfo) -> bool {
    info.state.status != ContainerStatus::Created && info.state.started_at.is_set()
}

/// Returns the container's health, or `HealthStatus::None` if it has no health check.
fn container_health(info: &ContainerInfo) -> HealthStatus {
    info.state.health.as_ref().map_or(HealthStatus::None, |health| health.status)
}

fn container_status(info: &ContainerInfo) -> TaskContainerStatus {
    let ipv6 = info.endpoints.get(GATEWAY_NETWORK).is_some_and(|endpoint| endpoint.ipv6_address.is_some());
    TaskContainerStatus {
        container_id: info.id.clone(),
        hostname: info.config.hostname.clone(),
        pid: info.state.pid,
        ipv6,
        exit_code: info.state.exit_code,
        awaits_ports: false,
        unknown: UnknownFields::NONE,
    }
}

/// Returns the task's host-mode ports with the port numbers that were actually bound.
fn bound_host_ports(task: &Task, info: &ContainerInfo) -> Vec<PortConfig> {
    let mut bound: BTreeMap<_, Vec<u16>> = BTreeMap::new();
    for (key, bindings) in &info.ports {
        let numbers: BTreeSet<u16> = bindings.iter().map(|binding| binding.host_port).collect();
        bound.insert((key.port, key.protocol), numbers.into_iter().collect());
    }
    let host_ports = task.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Host);
    host_ports
        .map(|port| {
            let numbers = bound.entry((port.target_port, port.protocol)).or_default();
            let position = numbers.iter().position(|number| port.published_port == 0 || *number == port.published_port);
            let published_port = position.map_or(port.published_port, |position| numbers.remove(position));
            PortConfig { published_port, ..port.clone() }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::network::{PortAndProtocol, PortBinding, Protocol};

    fn host_port(published_port: u16) -> PortConfig {
        PortConfig { target_port: 80, published_port, publish_mode: PublishMode::Host, ..PortConfig::default() }
    }

    #[test]
    fn host_ports_report_the_numbers_that_were_bound() {
        let mut task = Task::default();
        task.endpoint.ports = vec![host_port(8080), host_port(0)];
        let mut info = ContainerInfo::default();
        let binding = |host_port| PortBinding { host_port, ..PortBinding::default() };
        let key = PortAndProtocol { port: 80, protocol: Protocol::Tcp };
        // Both address families are listed.
        info.ports.insert(key, vec![binding(8080), binding(8080), binding(49153), binding(49153)]);
        let numbers: Vec<u16> = bound_host_ports(&task, &info).iter().map(|port| port.published_port).collect();
        assert_eq!(numbers, [8080, 49153]);
    }

    #[test]
    fn a_missing_image_says_why_it_was_not_pulled() {
        let check = |error: &str, not_pulled: Option<&str>, expect: &str| {
            let error = add_pull_failure_cause(Error::not_found(error), not_pulled.map(Error::unavailable));
            assert_eq!(error, Error::not_found(expect));
        };
        check("No such image: x:1", Some("access denied"), "No such image: x:1: access denied");
        check("No such image: x:1", None, "No such image: x:1");
        check("No such network: n", Some("access denied"), "No such network: n");
    }

    #[test]
    fn only_marked_containers_are_tasks() {
        let mut info = ContainerInfo::default();
        info.config.labels.insert(TASK_ID_LABEL.into(), "t1".into());
        assert_eq!(task_id_of_container(&info), None);
        info.config.labels.insert(TASK_LABEL.into(), String::new());
        assert_eq!(task_id_of_container(&info), Some("t1".into()));
    }

    #[test]
    fn a_container_has_names_on_the_swarms_networks_while_it_runs() {
        let info = ContainerInfo { name: "one".into(), ..ContainerInfo::default() };
        let mut endpoint = EndpointInfo { endpoint_id: "e1".into(), ..EndpointInfo::default() };
        assert_eq!(endpoint_to_attachment_request(&info, &endpoint).names, ["one"]);
        endpoint.endpoint_id = Default::default();
        assert!(endpoint_to_attachment_request(&info, &endpoint).names.is_empty());
    }

    #[test]
    fn a_container_that_ran_is_never_made_again() {
        let mut info = ContainerInfo::default();
        assert!(!was_container_started(&info));
        info.state.status = ContainerStatus::Exited;
        info.state.started_at = skep_model::Timestamp(1);
        assert!(was_container_started(&info));
    }
}
