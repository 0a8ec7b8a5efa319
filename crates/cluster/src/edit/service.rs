//! Creation, update and removal of services.

use super::service_labels;
use super::service_templates::validate_new_templates;
use super::service_validation::{reject_immutable_changes, validate_service_spec};
use super::{already_exists_error, invalid_argument_error, precondition_error, require_current_spec_version};
use crate::access::{describe_other_stack, require_free_generated_names};
use crate::backups;
use crate::bind_mount_moves::WayBack;
use crate::id_source::IdSource;
use crate::labels::references::{current_references, resolve_references};
use crate::overlay_network::IpFamily;
use crate::plan::{is_network_allocated, next_free_address};
use crate::rollback::spec_to_restore;
use crate::secret_config_history::spec_for_rollback;
use crate::store::Store;
use crate::store_command::{Object, ObjectKind, Write};
use crate::{autoscaling, job_runs, labels, version_compatibility, volumes};
use skep_model::cluster::ObjectMeta;
use skep_model::container::separate_anonymous_volumes;
use skep_model::id::{NetworkId, ServiceId};
use skep_model::job_schedule::RunOverlapPolicy;
use skep_model::network::Protocol;
use skep_model::node::Node;
use skep_model::service::{
    EndpointSpec, JobStatus, PortConfig, PublishMode, STOPPED_REPLICAS_LABEL, Service, ServiceMode, ServiceSpec,
    UpdateState, UpdateStatus,
};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result, Timestamp};
use std::sync::Arc;

/// Creates a service: validates the spec, checks for name and port conflicts, and resolves network names to ids.
///
/// # Errors
/// The first validation failure, in Docker's wording.
pub fn create_service(
    store: &Store,
    spec: ServiceSpec,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<(ServiceId, Vec<Write>)> {
    let mut spec = service_labels::fill_spec_from_labels(store, spec, None)?;
    if let Some(way_back) = WayBack::of_failed_move(store, &spec) {
        way_back.take_unless_moved(store, &mut spec);
    }
    validate_service_spec(store, &spec)?;
    validate_new_templates(&spec, None)?;
    backups::volume_plan::validate_new_backup_plan(&spec, None)?;
    let mut spec = resolve_network_names(store, spec)?;
    spec.mode = autoscaling::mode_to_store(&spec, None);
    crate::forks::inherit_image(store, &mut spec);
    reject_ingress_on_host_network(store, &spec)?;
    reject_port_conflicts(store, &spec.endpoint, None)?;
    require_ingress_network(store, &spec.endpoint)?;
    if store.service_by_name(&spec.name).is_some() {
        let whose = describe_other_stack(store, ObjectKind::Service, &spec.name, &spec.labels);
        let text = format!("name conflicts with an existing object: service {} already exists{whose}", spec.name);
        return Err(already_exists_error(text));
    }
    require_free_generated_names(store, &spec)?;
    require_ingress_address(store, &spec)?;
    let references = resolve_references(store, &spec, None);
    let id = ServiceId(ids.next_object_id());
    let meta = ObjectMeta { created_at: now, updated_at: now, ..ObjectMeta::default() };
    let job_status =
        spec.mode.is_job().then_some(JobStatus { iteration: 0, last_execution: now, unknown: UnknownFields::NONE });
    let mut service = Service { id: id.clone(), meta, spec, references, job_status, ..Service::default() };
    service.has_single_writer = volumes::has_single_writer(store, &service.spec, None);
    validate_and_apply_label_settings(store, &mut service, None, now)?;
    Ok((id, put_service_with_feature_level(store, service)?))
}

/// Updates a service to `spec`. With `rollback`, restores the previous spec and ignores `spec`.
///
/// # Errors
/// As for `create_service`; also if the mode or name changes, or `version` is stale.
pub fn update_service(
    store: &Store,
    id: &ServiceId,
    version: u64,
    spec: ServiceSpec,
    rollback: bool,
    now: Timestamp,
) -> Result<Vec<Write>> {
    change_service(store, find_service_to_update(store, id, version)?, spec, rollback, now)
}

pub(crate) fn find_service_to_update<'a>(store: &'a Store, id: &ServiceId, version: u64) -> Result<&'a Arc<Service>> {
    let present = find_service(store, id)?;
    if let Some(reason) = version_compatibility::service_too_new_reason(present) {
        return Err(precondition_error(reason));
    }
    require_current_spec_version(store, id.as_str(), present.meta.version, version)?;
    Ok(present)
}

/// Does the work of [`update_service`], which also discards a pending update.
pub(crate) fn change_service(
    store: &Store,
    present: &Service,
    spec: ServiceSpec,
    rollback: bool,
    now: Timestamp,
) -> Result<Vec<Write>> {
    let id = &present.id;
    let mut service = present.clone();
    let before = service.spec.clone();
    let way_back = if rollback { None } else { WayBack::find(store, present, &spec) };
    if rollback {
        let Some((previous, _)) = spec_to_restore(store, present) else {
            return Err(precondition_error(format!("service {id} does not have a previous spec")));
        };
        let is_gone = |id: &str| store.network(id).is_none_or(|network| network.pending_delete);
        if let Some(network) = previous.task.networks.iter().find(|network| is_gone(&network.target)) {
            return Err(precondition_error(format!(
                "service {} is not rolled back, because its previous network {} was removed: undo the update with skep \
                 service update",
                before.name, network.target
            )));
        }
        service.spec = previous;
        service.references = current_references(store, present);
        service.update_status = (!before.mode.is_job()).then(|| UpdateStatus {
            state: UpdateState::RollbackStarted,
            started_at: now,
            completed_at: Timestamp::NEVER,
            message: "manually requested rollback".into(),
            unknown: UnknownFields::NONE,
        });
    } else {
        let mut spec = service_labels::fill_spec_from_labels(store, spec, Some(present))?;
        if let Some(way_back) = &way_back {
            way_back.take_unless_moved(store, &mut spec);
        }
        if matches!(spec.mode, ServiceMode::Replicated { replicas: 2.. }) {
            separate_anonymous_volumes(&mut spec.task.container.mounts);
        }
        validate_service_spec(store, &spec)?;
        reject_immutable_changes(&before, &spec)?;
        super::path_volumes::require_path_volumes_kept(&before, &spec)?;
        validate_new_templates(&spec, Some(&before))?;
        backups::volume_plan::validate_new_backup_plan(&spec, Some(&before))?;
        service.references = resolve_references(store, &spec, Some(present));
        service.spec = resolve_network_names(store, spec)?;
        // A service that already has such a port can still be updated.
        if reject_ingress_on_host_network(store, &before).is_ok() {
            reject_ingress_on_host_network(store, &service.spec)?;
        }
        service.update_status = None;
    }
    require_free_generated_names(store, &service.spec)?;
    service.is_previous_replaced_by_identity = false;
    service.pending_update = None;
    // Scaling must neither end the judgement of the new tasks, nor make them the version to roll back to.
    let continues_watch = !rollback && present.active_request_watch().is_some() && service.spec.task == before.task;
    // Nor must a repeated request make a failed move look like one that has succeeded.
    let continues_move = way_back.is_some() && service.spec.task == before.task && service.spec.mode == before.mode;
    if continues_watch || continues_move {
        service.update_status.clone_from(&present.update_status);
    }
    if !continues_watch {
        service.request_watch = None;
    }
    service.spec.mode = autoscaling::mode_to_store(&service.spec, Some(present));
    backups::unfinished_restore::apply_update(&before, &mut service.spec)?;
    // This is how a client of 0.4 begins a restore.
    if backups::unfinished_restore::explain(&before).is_none()
        && backups::unfinished_restore::explain(&service.spec).is_some()
    {
        crate::operations::require_restorable(store, &before)?;
        backups::unfinished_restore::require_no_move(store, present)?;
    }
    reject_port_conflicts(store, &service.spec.endpoint, Some(id))?;
    require_ingress_network(store, &service.spec.endpoint)?;
    if !publishes_ingress_port(&before.endpoint) {
        require_ingress_address(store, &service.spec)?;
    }
    if service.spec.task != before.task || before.mode.is_job() {
        service.restarts.clear();
    }
    service.has_single_writer = volumes::has_single_writer(store, &service.spec, Some(present));
    validate_and_apply_label_settings(store, &mut service, Some(&before), now)?;
    if service.schedule.is_some() {
        // `--force` is the stock client's only way to ask for a run now.
        let is_forced = service.spec.task.force_update > before.task.force_update && !rollback;
        if is_forced && labels::service::non_empty_label(&service.spec.labels, labels::service::SCHEDULE).is_some() {
            job_runs::trigger_job_run(&mut service, now, now);
        }
    } else if let Some(job) = &mut service.job_status {
        // Every update of a job runs it again, as in Docker Swarm.
        job.iteration += 1;
        job.last_execution = now;
    }
    // A rollback after `service start` or a restore must not stop the service again.
    let keeps_previous = autoscaling::is_stopped(&before)
        && service.spec.task == before.task
        && (!autoscaling::is_stopped(&service.spec)
            || backups::unfinished_restore::covers_update(&before, &service.spec));
    // After a bad migration, people restore the data and then roll the code back.
    let is_restore_after_update = backups::unfinished_restore::covers_update(&before, &service.spec)
        && service.spec.task == before.task
        && present.previous_spec.as_ref().is_some_and(|it| it.task != before.task && !autoscaling::is_stopped(it));
    let keeps_previous = keeps_previous
        || is_restore_after_update
        || continues_watch
        || continues_move
        || has_only_waited(store, present);
    if rollback {
        service.previous_spec = Some(Box::new(before));
    } else if !keeps_previous || service.previous_spec.is_none() {
        service.previous_spec = Some(Box::new(spec_for_rollback(store, present, before)));
    } else if let Some(previous) = service.previous_spec.as_mut().filter(|it| autoscaling::is_stopped(it))
        && !autoscaling::is_stopped(&service.spec)
    {
        // The service was updated while it was stopped.
        previous.mode = service.spec.mode;
        previous.labels.remove(STOPPED_REPLICAS_LABEL);
    }
    if let Some((way_back, previous)) = way_back.zip(service.previous_spec.as_mut()) {
        way_back.put_into(previous);
    }
    put_service_with_feature_level(store, service)
}

/// Whether the service's update waits for room, and has replaced no task. Its spec is then nothing to roll back to.
fn has_only_waited(store: &Store, service: &Service) -> bool {
    let is_updating = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Updating);
    is_updating
        && crate::plan::is_waiting_for_room(service)
        && store.tasks_of_service(service.id.as_str()).all(|task| task.spec_version != service.spec_version)
}

/// Runs a job now, independently of its schedule.
///
/// # Errors
/// The service is not a job, or its previous run is still in progress and must not be overlapped.
pub fn run_job_now(store: &Store, id: &ServiceId, now: Timestamp) -> Result<Vec<Write>> {
    let mut service = (**find_service(store, id)?).clone();
    let name = service.spec.name.clone();
    if let Some(reason) = version_compatibility::service_too_new_reason(&service) {
        return Err(precondition_error(reason));
    }
    if service.schedule.is_some() && job_runs::is_scaled_to_zero(&service) {
        return Err(precondition_error(format!(
            "job {name} is scaled to 0, so a run would start no task: first run skep service scale {name}=1"
        )));
    }
    match (&service.schedule, &mut service.job_status) {
        (_, None) => {
            return Err(invalid_argument_error(format!(
                "service {name} is not a job: skep service restart replaces its tasks"
            )));
        }
        (None, Some(job)) => {
            job.iteration += 1;
            job.last_execution = now;
            service.restarts.clear();
        }
        (Some(schedule), Some(_)) => {
            let has_room = schedule.overlap == RunOverlapPolicy::Replace
                || (schedule.overlap == RunOverlapPolicy::Queue && !schedule.queued.is_set());
            if let Some(run) = schedule.current_run().filter(|_| !has_room) {
                return Err(precondition_error(format!(
                    "run {} of service {name} is in progress: wait until it finishes",
                    run.number
                )));
            }
            job_runs::trigger_job_run(&mut service, now, now);
        }
    }
    Ok(vec![Write::put(Object::Service(Arc::new(service)))])
}

fn validate_and_apply_label_settings(
    store: &Store,
    service: &mut Service,
    before: Option<&ServiceSpec>,
    now: Timestamp,
) -> Result<()> {
    crate::forks::require_seal_intact(store, service, before).map_err(invalid_argument_error)?;
    service_labels::validate_secrets_and_routes(store, service)?;
    crate::static_addresses::validate_static_addresses(store, service).map_err(invalid_argument_error)?;
    crate::variables::validate_pins(store, service).map_err(invalid_argument_error)?;
    backups::volume_plan::sync_backup_status(service, before, now);
    service_labels::set_schedule_from_labels(service, now)
}

fn put_service_with_feature_level(store: &Store, mut service: Service) -> Result<Vec<Write>> {
    let first_use =
        version_compatibility::set_required_feature_level(store, &mut service).map_err(precondition_error)?;
    Ok([Write::put(Object::Service(Arc::new(service)))].into_iter().chain(first_use).collect())
}

/// Marks a service for removal. Its name is released immediately, and it is deleted once its tasks have stopped.
///
/// # Errors
/// The service does not exist.
pub fn remove_service(store: &Store, id: &ServiceId, _now: Timestamp) -> Result<Vec<Write>> {
    let mut service = (**find_service(store, id)?).clone();
    backups::unfinished_restore::require_removable(store, &service)?;
    service.pending_delete = true;
    Ok(vec![Write::put(Object::Service(Arc::new(service)))])
}

fn find_service<'a>(store: &'a Store, id: &ServiceId) -> Result<&'a Arc<Service>> {
    let present = store.service(id.as_str()).filter(|service| !service.pending_delete);
    present.ok_or_else(|| Error::not_found(format!("service {id} not found")))
}

/// Resolves the spec's network names to ids, which are what is stored.
pub(super) fn resolve_network_names(store: &Store, mut spec: ServiceSpec) -> Result<ServiceSpec> {
    let mut seen: Vec<NetworkId> = Vec::new();
    for config in &mut spec.task.networks {
        let by_id = store.network(&config.target).filter(|network| !network.pending_delete);
        let network = by_id.or_else(|| store.network_by_name(&config.target));
        let Some(network) = network else {
            return Err(Error::not_found(format!("network {} not found", config.target)));
        };
        if network.spec.ingress {
            let name = &network.spec.name;
            return Err(invalid_argument_error(format!(
                "Service cannot be explicitly attached to the ingress network \"{name}\""
            )));
        }
        if seen.contains(&network.id) {
            return Err(invalid_argument_error(format!("network {} is given more than once", network.spec.name)));
        }
        seen.push(network.id.clone());
        config.target = network.id.0.clone();
    }
    Ok(spec)
}

/// Rejects ingress ports on the host network. They would not work, since the routing mesh forwards to a task's endpoint
/// on the gateway bridge.
fn reject_ingress_on_host_network(store: &Store, spec: &ServiceSpec) -> Result<()> {
    let mut networks = spec.task.networks.iter().filter_map(|config| store.network(&config.target));
    let on_host = networks.any(|network| network.spec.driver == "host");
    match spec.endpoint.ports.iter().find(|port| on_host && port.publish_mode == PublishMode::Ingress) {
        None => Ok(()),
        Some(PortConfig { target_port, .. }) => Err(invalid_argument_error(format!(
            "service {} cannot publish port {target_port} through the routing mesh, because it is on the host's \
             network: remove the port, and each task listens on port {target_port} of its node; or remove the network",
            spec.name
        ))),
    }
}

/// Checks for port conflicts with other services. An ingress port is exclusive swarm-wide; a host-mode port conflicts
/// only with ingress ports.
pub(super) fn reject_port_conflicts(store: &Store, endpoint: &EndpointSpec, own: Option<&ServiceId>) -> Result<()> {
    reject_swarm_reserved_ports(store, endpoint)?;
    if endpoint.ports.iter().all(|port| port.published_port == 0) {
        return Ok(());
    }
    let others = store.services().filter(|service| !service.pending_delete && Some(&service.id) != own);
    for other in others {
        for port in endpoint.ports.iter().filter(|port| port.published_port != 0) {
            let taken = published_ports(other).find(|taken| taken.0 == port.protocol && taken.1 == port.published_port);
            let Some((_, number, mode)) = taken else { continue };
            if mode == PublishMode::Host && port.publish_mode == PublishMode::Host {
                continue;
            }
            let what = if mode == PublishMode::Ingress { "an ingress port" } else { "a host-published port" };
            let name = &other.spec.name;
            let id = &other.id;
            return Err(invalid_argument_error(format!(
                "port '{number}' is already in use by service '{name}' ({id}) as {what}"
            )));
        }
    }
    Ok(())
}

/// Rejects ingress ports that the swarm itself uses. The routing mesh would capture them on every node and cut the
/// nodes off from each other.
fn reject_swarm_reserved_ports(store: &Store, endpoint: &EndpointSpec) -> Result<()> {
    let port_of = |node: &Arc<Node>| node.manager_status.as_ref()?.address.rsplit_once(':')?.1.parse().ok();
    let managers = store.nodes().filter_map(port_of).map(|port| (Protocol::Tcp, port, "managers"));
    let tunnels = store.cluster().map(|cluster| (Protocol::Udp, cluster.data_path_port, "tunnels between nodes"));
    for (protocol, number, user) in managers.chain(tunnels) {
        let is_it = |port: &PortConfig| {
            port.publish_mode == PublishMode::Ingress && (port.protocol, port.published_port) == (protocol, number)
        };
        if endpoint.ports.iter().any(is_it) {
            let text = format!("port '{number}' is already in use by the swarm's {user}: publish another one");
            return Err(invalid_argument_error(text));
        }
    }
    Ok(())
}

/// Checks that the ingress network exists if the service needs it. A user may have removed it.
fn require_ingress_network(store: &Store, endpoint: &EndpointSpec) -> Result<()> {
    if publishes_ingress_port(endpoint) && store.ingress_network().is_none() {
        return Err(precondition_error("service needs ingress network, but no ingress network is present"));
    }
    Ok(())
}

/// Each service with a port of the routing mesh takes an address of the ingress network, even without replicas.
fn require_ingress_address(store: &Store, spec: &ServiceSpec) -> Result<()> {
    if publishes_ingress_port(&spec.endpoint)
        && let Some(ingress) = store.ingress_network().filter(|network| is_network_allocated(network))
        && let Err(reason) = next_free_address(store, ingress, IpFamily::V4)
    {
        return Err(precondition_error(format!(
            "service {} cannot publish a port: {reason}; use an HTTPS route or mode=host, remove another service's \
             ports, or create the ingress network again with a larger --subnet",
            spec.name
        )));
    }
    Ok(())
}

/// Lists a service's published ports, both requested and allocated.
fn published_ports(service: &Service) -> impl Iterator<Item = (Protocol, u16, PublishMode)> + '_ {
    let awaited = service.waiting_update().into_iter().flat_map(|waiting| &waiting.spec.endpoint.ports);
    let ports = service.spec.endpoint.ports.iter().chain(&service.endpoint.ports).chain(awaited);
    let known = ports.filter(|port: &&PortConfig| port.published_port != 0);
    known.map(|port| (port.protocol, port.published_port, port.publish_mode))
}

/// Whether a service takes part in the routing mesh.
pub(super) fn publishes_ingress_port(endpoint: &EndpointSpec) -> bool {
    endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress)
}
