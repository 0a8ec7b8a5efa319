//! Creates and removes identities.

use super::allowed_specs::require_allowed_task;
use super::ownership::hand_over_stacks;
use crate::id_source::IdSource;
use crate::routes::table::service_https_routes;
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::access::{AccessRole, Grant, ROOT, is_stack_name};
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::HttpsRoute;
use skep_model::service::Service;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

const NAME_LENGTH_MAX: usize = 64;
const WARNINGS_MAX: usize = 3;
const GRANTS_MAX: usize = 10_000;

/// Stores an identity, and records its stacks as the owners of their present objects.
///
/// # Errors
/// The name is taken, or a setting is malformed or does not suit the role.
pub fn create_grant(store: &Store, mut grant: Grant, ids: &mut dyn IdSource) -> Result<(Grant, Vec<Write>)> {
    let name = grant.id.clone();
    validate(&mut grant).map_err(|reason| Error::invalid(format!("identity {name:?}: {reason}")))?;
    if store.grant(&name).is_some() {
        return Err(Error::conflict(format!("identity {name} already exists: remove it with skep access rm {name}")));
    }
    if store.grants().count() >= GRANTS_MAX {
        return Err(Error::invalid(format!("the swarm has {GRANTS_MAX} identities: remove those that have expired")));
    }
    let (feature, since) = match grant.stacks.iter().any(|stack| stack.contains('*')) {
        _ if !grant.forks.is_empty() => ("the right to fork", FeatureLevel::FORKS),
        true => ("a pattern of stacks", FeatureLevel::STACK_SHARING),
        false => ("limited access", FeatureLevel::LIMITED_ACCESS),
    };
    let level = begin_to_use_feature(store, feature, since).map_err(Error::invalid)?;
    grant.serial = ids.next_object_id();
    let mut writes = hand_over_stacks(store, &grant);
    writes.extend(level.into_iter().chain([Write::put(Object::Grant(Arc::new(grant.clone())))]));
    Ok((grant, writes))
}

fn validate(grant: &mut Grant) -> Result<(), String> {
    let is_name = |name: &str| {
        name.len() <= NAME_LENGTH_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.@+-".contains(letter))
    };
    if !is_name(&grant.id) || grant.id == ROOT {
        return Err(format!("a name has up to {NAME_LENGTH_MAX} letters, digits and _.@+-, and is not {ROOT}"));
    }
    if let Some(stack) = grant.stacks.iter().find(|stack| !is_stack_pattern(stack)) {
        return Err(format!(
            "{stack:?} is not the name of a stack, or a pattern such as pr-*: give one --stack for each"
        ));
    }
    let host = |text: &String| match HttpsRoute::parse_place(text) {
        Ok(route) if route.path.is_empty() => Ok(route.host),
        _ => Err(format!("{text:?} is not a host name such as shop.example.com or *.example.com")),
    };
    grant.hosts = grant.hosts.iter().map(host).collect::<Result<_, _>>()?;
    if grant.ports.iter().any(|(first, last)| *first == 0 || first > last) {
        return Err("give a port as a number from 1 to 65535, or as a range such as 8000-8010".into());
    }
    if let Some(source) = grant.forks.iter().find(|source| !is_stack_name(source)) {
        return Err(format!("{source:?} is not the name of a stack: give one --fork for each"));
    }
    match grant.role {
        AccessRole::View | AccessRole::Admin if !grant.forks.is_empty() => {
            Err("only the role deploy takes --fork".into())
        }
        AccessRole::Deploy if grant.stacks.is_empty() => Err("the role deploy needs at least one --stack".into()),
        AccessRole::Admin if !grant.stacks.is_empty() => {
            Err("the role admin cannot be limited to stacks: use the role deploy".into())
        }
        AccessRole::View | AccessRole::Admin if !grant.hosts.is_empty() || !grant.ports.is_empty() => {
            Err("only the role deploy takes --host and --port".into())
        }
        _ => Ok(()),
    }
}

/// A pattern of nothing but `*` would cover the administrators' own stacks.
pub(super) fn is_stack_pattern(text: &str) -> bool {
    text.len() <= NAME_LENGTH_MAX && is_stack_name(&text.replace('*', "x")) && text.contains(|letter| letter != '*')
}

/// Removes an identity. Its stacks keep what they own.
///
/// # Errors
/// There is no such identity.
pub fn remove_grant(store: &Store, name: &str) -> Result<Vec<Write>> {
    let grant = store.grant(name).ok_or_else(|| Error::not_found(format!("identity {name} not found")))?;
    Ok(vec![Write::Remove { key: ObjectKey::new(ObjectKind::Grant, name), expected: grant.meta.version }])
}

/// Explains for each service of a deploying identity's stacks why it can neither update it nor run commands in it.
pub fn services_out_of_reach(store: &Store, grant: &Grant) -> Vec<String> {
    let deploys = grant.role == AccessRole::Deploy;
    let own = store.services().filter(|service| deploys && !service.pending_delete && grant.sees(&service.meta.owner));
    own.filter_map(|service| require_allowed_task(store, grant, service, &service.spec.task).err())
        .map(|error| error.message)
        .collect()
}

/// Warns of an identity that could update the service `before`, and cannot since an administrator has changed it.
pub fn lost_reach_warnings(store: &Store, before: &Service) -> Vec<String> {
    let Some(service) = store.service(before.id.as_str()) else { return Vec::new() };
    let deployers =
        store.grants().filter(|grant| grant.role == AccessRole::Deploy && grant.has_stack(&service.meta.owner));
    let able = deployers.filter(|grant| require_allowed_task(store, grant, before, &before.spec.task).is_ok());
    let refusals = able.filter_map(|grant| require_allowed_task(store, grant, service, &service.spec.task).err());
    refusals.take(WARNINGS_MAX).map(|error| error.message).collect()
}

/// Warns of each identity and service of other stacks that has one of the same host names.
pub fn shared_host_warnings(store: &Store, grant: &Grant) -> Vec<String> {
    let warning = |other: &Arc<Grant>| {
        let mut hosts = grant.hosts.iter().chain(&other.hosts);
        let host = hosts.find(|host| grant.may_route(host) && other.may_route(host))?;
        Some(format!("{host} is also granted to {}, which has other stacks: both can add routes for it", other.id))
    };
    let mut warnings: Vec<_> =
        store.grants().filter(|other| !other.has_any_stack(&grant.stacks)).filter_map(warning).collect();
    for service in store.services().filter(|service| !grant.has_stack(&service.meta.owner)) {
        let hosts: BTreeSet<_> = service_https_routes(service).into_iter().map(|route| route.host).collect();
        for host in hosts.iter().filter(|host| grant.may_route(host)) {
            let effect = if grant.hosts.contains(host) {
                "can take its requests by adding a path"
            } else {
                "cannot add routes for it"
            };
            warnings.push(format!("service {} serves {host}: {} {effect}", service.spec.name, grant.id));
        }
    }
    warnings
}
