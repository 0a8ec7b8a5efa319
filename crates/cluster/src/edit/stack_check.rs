//! Finds what the managers would refuse in the middle of a release, before its images and secrets exist.

use super::network::create_network;
use super::service::{reject_port_conflicts, resolve_network_names};
use super::service_labels::{fill_spec_from_labels, reject_route_conflicts, set_schedule_from_labels};
use super::service_templates::validate_new_templates;
use super::service_validation::validate_service_spec;
use crate::access::{require_allowed_network, require_allowed_service};
use crate::id_source::IdSource;
use crate::placement_constraint::{node_satisfies_placement, platform_matches};
use crate::plan::find_services_without_room;
use crate::static_addresses::validate_static_addresses;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::set_required_feature_level;
use skep_model::access::Grant;
use skep_model::id::ServiceId;
use skep_model::network::NetworkSpec;
use skep_model::service::{Service, ServiceMode, ServiceSpec};
use skep_model::{Error, Result, Timestamp};
use skep_settings::{COMPOSE_READING_LABEL, STACK_LABEL};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The networks and services that a stack is going to have.
#[derive(Default)]
pub struct StackDraft {
    pub name: String,
    pub networks: Vec<NetworkSpec>,
    /// In the order of their deployment.
    pub services: Vec<ServiceSpec>,
    /// Whether it is a problem that a replica would have to wait for room on a node.
    pub requires_room: bool,
}

/// The first problem of each network and service, by name.
#[derive(Debug, Default)]
pub struct StackProblems {
    pub networks: BTreeMap<String, Error>,
    pub services: BTreeMap<String, Error>,
}

/// Tries `draft` on a copy of the store. `grant` is that of the caller, if it is a limited identity.
pub fn check_stack(
    store: &Store,
    grant: Option<&Grant>,
    draft: StackDraft,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> StackProblems {
    let mut problems = StackProblems::default();
    let mut copy = store.clone();
    // The client knows whether the services that are left out make way.
    for service in store.services().filter(|service| service.spec.labels.get(STACK_LABEL) == Some(&draft.name)) {
        if draft.services.iter().all(|spec| spec.name != service.spec.name) {
            copy.remove_from_working_copy(&Object::Service(Arc::clone(service)).key());
        }
    }
    for spec in draft.networks.into_iter().filter(|spec| store.network_by_name(&spec.name).is_none()) {
        let name = spec.name.clone();
        if let Err(error) = add_network(&mut copy, grant, spec, now, ids) {
            problems.networks.insert(name, error);
        }
    }
    if draft.requires_room {
        let cramped = find_services_without_room(store, &draft.name, &draft.services);
        problems.services.extend(cramped.into_iter().map(|(name, reason)| (name, Error::conflict(reason))));
    }
    for mut spec in draft.services {
        spec.task.container.secrets.clear();
        spec.task.container.configs.clear();
        let present = store.service_by_name(&spec.name).map(|present| &**present);
        let id = present.map_or_else(|| ServiceId(ids.next_object_id()), |present| present.id.clone());
        let name = spec.name.clone();
        match check_rights(store, grant, &spec, present).and_then(|()| try_service(&copy, id, spec, present, now)) {
            Ok(service) => copy.put_in_working_copy(Object::Service(Arc::new(service))),
            // A service that has the problem already may be unchanged, and is then not sent.
            Err(error) if present.is_some_and(|present| has_problem(store, present, &error, now)) => {}
            Err(error) => {
                problems.services.insert(name, error);
            }
        }
    }
    problems
}

fn add_network(
    copy: &mut Store,
    grant: Option<&Grant>,
    spec: NetworkSpec,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<()> {
    if let Some(grant) = grant {
        require_allowed_network(copy, grant, &spec)?;
    }
    for write in create_network(copy, spec, now, ids)?.1 {
        if let Write::Put { object, .. } = write {
            copy.put_in_working_copy(object);
        }
    }
    Ok(())
}

fn check_rights(store: &Store, grant: Option<&Grant>, spec: &ServiceSpec, present: Option<&Service>) -> Result<()> {
    let Some(grant) = grant else { return Ok(()) };
    // An identity may repeat an administrator's service in its stack. Only the finished release shows whether it does.
    if let Some(own) = present.filter(|present| grant.has_stack(&present.meta.owner))
        && require_allowed_service(store, grant, &own.spec, present).is_err()
    {
        return Ok(());
    }
    require_allowed_service(store, grant, spec, present)
}

fn has_problem(store: &Store, present: &Service, problem: &Error, now: Timestamp) -> bool {
    let tried = try_service(store, present.id.clone(), present.spec.clone(), Some(present), now);
    tried.is_err_and(|error| error.message == problem.message)
}

fn try_service(
    store: &Store,
    id: ServiceId,
    spec: ServiceSpec,
    present: Option<&Service>,
    now: Timestamp,
) -> Result<Service> {
    let mut spec = fill_spec_from_labels(store, spec, present)?;
    validate_service_spec(store, &spec)?;
    validate_new_templates(&spec, present.map(|present| &present.spec))?;
    reject_port_conflicts(store, &spec.endpoint, Some(&id))
        .map_err(|error| Error::invalid(format!("{}: publish another port", error.message)))?;
    // A network that is missing has its own refusal.
    let wanted = spec.task.networks.len();
    spec.task.networks.retain(|it| store.network(&it.target).or_else(|| store.network_by_name(&it.target)).is_some());
    let mut service = Service { id, spec: resolve_network_names(store, spec)?, ..Service::default() };
    if service.spec.task.networks.len() == wanted {
        validate_static_addresses(store, &service).map_err(Error::invalid)?;
    }
    reject_route_conflicts(store, &service)?;
    set_schedule_from_labels(&mut service, now)?;
    set_required_feature_level(store, &mut service).map_err(Error::invalid)?;
    require_suitable_node(store, &service.spec).map_err(Error::invalid)?;
    Ok(service)
}

/// Under Compose a service runs or is refused. In other stacks it may wait for a node.
fn require_suitable_node(store: &Store, spec: &ServiceSpec) -> Result<(), String> {
    let placement = &spec.task.placement;
    let mut nodes: Vec<_> = store.nodes().filter(|node| node_satisfies_placement(placement, node)).collect();
    let is_stopped = matches!(spec.mode, ServiceMode::Replicated { replicas: 0 });
    if !spec.labels.contains_key(COMPOSE_READING_LABEL) || is_stopped || nodes.is_empty() {
        return Ok(());
    }
    nodes.retain(|node| platform_matches(&placement.platforms, node));
    if nodes.is_empty() {
        return Err("no node has its platform: remove the key platform, or add such a node".into());
    }
    let needed = spec.task.container.host_access.required_node_permissions();
    if nodes.iter().any(|node| needed.is_subset(&node.description.grants)) {
        return Ok(());
    }
    Err(format!(
        "no node allows the access to the host that it needs: add \"allow-services\": {:?} to /etc/skep/daemon.json on a \
         node that can run it, and run systemctl reload skep there",
        Vec::from_iter(needed)
    ))
}
