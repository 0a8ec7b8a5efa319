//! Keeps a release from stopping a service whose next version would wait for a node until the timeout.

use super::{Change, Plan};
use crate::error::DAEMON_ERROR_PREFIX;
use crate::requests::find_service;
use crate::specs::comparison::specs_are_equal;
use crate::specs::overlap::{can_run_beside_old_task, share_single_writer_volume, single_writer_volumes};
use crate::specs::renames::{find_shared_address, is_predecessor};
use crate::{Error, Result, Session};
use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::paths::stack_path;
use skep_api_types::release::RoomRequest;
use skep_api_types::service::{Service, ServiceSpec};
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, STAY, names_a_node};

pub(super) async fn require_room(session: &dyn Session, plan: &Plan) -> Result {
    let mut needs = describe_needs(plan);
    if let Err(error) = ask(session, plan, &needs).await {
        let late = Vec::from_iter(plan.removals.iter().filter(|name| !needs.vacating.contains(name)).cloned());
        needs.vacating.extend(late.iter().cloned());
        if late.is_empty() || ask(session, plan, &needs).await.is_err() {
            return Err(error);
        }
        let names = late.join(" ");
        let advice = format!("The release frees that room only at its end. To free it now: skep service rm {names}");
        return Err(with_advice(error, &advice));
    }
    for (waiting, request) in describe_interim_needs(plan) {
        let advice = format!(
            "The room is freed only after {waiting} has waited for it: first deploy the smaller reservations or the new \
             ports alone"
        );
        ask(session, plan, &request).await.map_err(|error| with_advice(error, &advice))?;
    }
    Ok(())
}

/// Replaces the last sentence of the managers' refusal, which is their general advice.
fn with_advice(error: Error, advice: &str) -> Error {
    match error.report.rsplit_once(". ").filter(|_| error.status == Some(409)) {
        Some((reason, _)) => Error { report: format!("{reason}. {advice}"), ..error },
        None => error,
    }
}

/// Checks again just before `spec` stops running tasks. Since the release began, its new services or others may have
/// taken the room, and the managers would hold the update back until the timeout.
pub(super) async fn require_room_now(session: &dyn Session, plan: &Plan, spec: &ServiceSpec) -> Result {
    match plan.before.get(&spec.name).is_some_and(|old| stops_running_tasks(old, spec)) && wants_tasks(spec) {
        true => ask_midway(session, plan, vec![spec.clone()]).await,
        false => Ok(()),
    }
}

/// Checks again just before the running service `present` is removed for its new name.
pub(super) async fn require_room_to_rename(session: &dyn Session, plan: &Plan, present: &Lossless<Service>) -> Result {
    let mut successors = describe_needs(plan).services;
    successors.retain(|spec| !plan.before.contains_key(&spec.name) && is_predecessor(&present.spec, spec, true));
    match is_running(present) && !successors.is_empty() {
        true => ask_midway(session, plan, successors).await,
        false => Ok(()),
    }
}

async fn ask_midway(session: &dyn Session, plan: &Plan, services: Vec<ServiceSpec>) -> Result {
    // The other changed services may still make way, and a migration ends.
    let mut vacating = describe_needs(plan).vacating;
    vacating.retain(|name| plan.before.contains_key(name));
    vacating.extend(plan.changes.iter().filter(|it| it.is_one_shot).map(|it| it.spec.name.clone()));
    ask(session, plan, &RoomRequest { services, vacating, ..RoomRequest::default() }).await
}

/// Fails if a rollback would stop the running service `present`, and no node could take its earlier spec `old`.
pub(super) async fn require_room_to_restore(
    session: &dyn Session,
    plan: &Plan,
    present: &Lossless<Service>,
    old: &ServiceSpec,
) -> Result {
    if !stops_running_tasks(present, old) || !wants_tasks(old) {
        return Ok(());
    }
    refusal_to_restore(session, plan, old).await.map_or(Ok(()), |reason| Err(keeps_running(present, &reason)))
}

/// Whether `present` has moved with its bind mounts, and its earlier spec `old` would find a node only with the present
/// constraints, as when the earlier node has been drained.
pub(super) async fn must_keep_constraints(
    session: &dyn Session,
    plan: &Plan,
    present: &ServiceSpec,
    old: &ServiceSpec,
) -> bool {
    let constraints = present.task_template.constraints();
    let has_moved = has_other_constraints_for_bind_mounts(present, old)
        && constraints.iter().any(|constraint| names_a_node(constraint));
    if !has_moved || refusal_to_restore(session, plan, old).await.is_none() {
        return false;
    }
    let mut staying = old.clone();
    staying.placement_mut().constraints = constraints.to_vec();
    refusal_to_restore(session, plan, &staying).await.is_none()
}

async fn refusal_to_restore(session: &dyn Session, plan: &Plan, old: &ServiceSpec) -> Option<String> {
    // The other changed services are rolled back too.
    let vacating = plan.before.keys().filter(|name| !plan.change(name).is_some_and(|it| it.is_one_shot));
    let request =
        RoomRequest { services: vec![old.clone()], vacating: vacating.cloned().collect(), ..RoomRequest::default() };
    refusal_of(session, plan, &request).await
}

/// Fails if a rollback would remove the renamed service `present`, and no node could take the service of the old name.
pub(super) async fn require_room_to_rename_back(
    session: &dyn Session,
    plan: &Plan,
    present: &Lossless<Service>,
) -> Result {
    let removed = plan.removals.iter().filter_map(|name| plan.before.get(name));
    for old in removed.filter(|old| is_running(present) && is_renamed_to(&old.spec, &present.spec)) {
        if find_service(session, &plan.stack, &old.spec.name).await?.is_some() {
            continue;
        }
        let mut moved = old.spec.clone();
        moved.task_template.placement.get_or_insert_default().constraints =
            present.spec.task_template.constraints().to_vec();
        let request = |spec| RoomRequest {
            services: vec![spec],
            vacating: plan.changes.iter().map(|change| change.spec.name.clone()).collect(),
            ..RoomRequest::default()
        };
        if refusal_of(session, plan, &request(old.spec.clone())).await.is_some()
            && let Some(reason) = refusal_of(session, plan, &request(moved)).await
        {
            return Err(keeps_running(present, &reason));
        }
    }
    Ok(())
}

/// Whether `new` has the volume or an address of `old`.
pub(super) fn is_renamed_to(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    share_single_writer_volume(old, new) || find_shared_address(old, new).is_some()
}

fn keeps_running(service: &Lossless<Service>, reason: &str) -> Error {
    let reason = reason.trim_start_matches(DAEMON_ERROR_PREFIX);
    Error::new(format!("{} keeps running the new version, because {reason}", service.spec.name))
}

/// A check that cannot be made does not hold up a rollback.
async fn refusal_of(session: &dyn Session, plan: &Plan, request: &RoomRequest) -> Option<String> {
    ask(session, plan, request).await.err().filter(|error| error.status == Some(409)).map(|error| error.report)
}

/// Returns the spec with which a rollback brings back the removed service `old`. If no node can take it, as after a
/// drain, it gets the constraints of the renamed service that has taken its place.
pub(super) async fn spec_to_recreate(
    session: &dyn Session,
    plan: &Plan,
    old: &Lossless<Service>,
) -> Lossless<ServiceSpec> {
    let mut spec = old.editable_spec();
    let mut changed = plan.changes.iter().map(|change| &*change.spec);
    let Some(successor) = changed.find(|new| is_renamed_to(&old.spec, new)) else { return spec };
    let constraints = successor.task_template.constraints();
    if constraints == spec.task_template.constraints() {
        return spec;
    }
    let request = RoomRequest { services: vec![old.spec.clone()], ..RoomRequest::default() };
    if refusal_of(session, plan, &request).await.is_some() {
        spec.task_template.placement.get_or_insert_default().constraints = constraints.to_vec();
        session.notify(format!(
            "WARNING: service {} gets the constraints of {}, because no node that meets its own can take it",
            spec.name, successor.name
        ));
    }
    spec
}

/// Fails if one of the new `specs` takes over the data or an address of a running service in `removed`, and would then
/// have no node. `present` has the next specs of the services that stay.
///
/// # Errors
/// Also if the daemon returns one.
pub async fn require_room_for_renames(
    session: &dyn Session,
    stack: &str,
    specs: &[&ServiceSpec],
    removed: &[&Lossless<Service>],
    present: &[&ServiceSpec],
) -> Result {
    let is_successor =
        |spec: &&&ServiceSpec| removed.iter().any(|old| is_running(old) && is_renamed_to(&old.spec, spec));
    let services =
        Vec::from_iter(specs.iter().filter(is_successor).filter(|it| wants_tasks(it)).map(|it| (*it).clone()));
    if services.is_empty() {
        return Ok(());
    }
    let names = removed.iter().map(|old| &old.spec).chain(present.iter().copied()).map(|spec| spec.name.clone());
    let competing = present.iter().filter(|spec| !spec.mode.is_job()).map(|spec| (*spec).clone()).collect();
    ask_about(session, stack, &RoomRequest { services, competing, vacating: names.collect() }).await
}

async fn ask(session: &dyn Session, plan: &Plan, request: &RoomRequest) -> Result {
    ask_about(session, &plan.stack, request).await
}

async fn ask_about(session: &dyn Session, stack: &str, request: &RoomRequest) -> Result {
    match session.post(&format!("{}/room", stack_path(stack)), request).await {
        // A manager before 0.5 lacks the route, and forbids unknown ones to an identity.
        Err(error) if matches!(error.status, Some(403 | 404)) => Ok(()),
        response => response.map(drop),
    }
}

/// Lists the services that take the place of running tasks, and those that give up their room at once.
pub(super) fn describe_needs(plan: &Plan) -> RoomRequest {
    describe_needs_of(plan, &plan.changes)
}

/// While a service waits for others, neither it nor a later one frees room for them. Returns each such service's name, and
/// the needs of the others at that time.
fn describe_interim_needs(plan: &Plan) -> Vec<(&str, RoomRequest)> {
    let mut needs = Vec::new();
    for (index, change) in plan.changes.iter().enumerate() {
        let mut request = describe_needs_of(plan, &plan.changes[..index]);
        request.services.retain(|spec| change.dependencies.iter().any(|wait| wait.needed == spec.name));
        needs.extend((!request.services.is_empty()).then_some((change.spec.name.as_str(), request)));
    }
    needs
}

fn describe_needs_of(plan: &Plan, changes: &[Change]) -> RoomRequest {
    let mut request = RoomRequest::default();
    for spec in changes.iter().map(|change| &*change.spec).filter(|spec| !spec.mode.is_job()) {
        let old = plan.before.get(&spec.name);
        let removed = plan.removals.iter().filter_map(|name| plan.before.get(name));
        let predecessors = Vec::from_iter(removed.filter(|it| is_predecessor(&it.spec, spec, old.is_none())));
        let replaces_tasks = match old {
            Some(old) => stops_running_tasks(old, spec),
            None => !can_run_beside_old_task(spec) && predecessors.iter().any(|old| is_running(old)),
        };
        let needs_other_room = old.is_none_or(|old| !are_equal(old.spec_in_force(), spec, room_of));
        // A stopped service is tied to the node of its directories too.
        let may_lose_its_node = old.is_some_and(|old| has_other_constraints_for_bind_mounts(spec, &old.spec));
        if (replaces_tasks || may_lose_its_node) && wants_tasks(spec) {
            request.services.push(spec.clone());
        } else if needs_other_room {
            request.competing.push(spec.clone());
        }
        if replaces_tasks || may_lose_its_node || needs_other_room {
            request.vacating.push(spec.name.clone());
        }
        request.vacating.extend(predecessors.iter().map(|old| old.spec.name.clone()));
    }
    request
}

fn stops_running_tasks(service: &Lossless<Service>, next: &ServiceSpec) -> bool {
    is_running(service) && !starts_first(next) && !are_equal(service.spec_in_force(), next, task_of)
}

fn has_other_constraints_for_bind_mounts(spec: &ServiceSpec, old: &ServiceSpec) -> bool {
    spec.labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value == STAY)
        && spec.task_template.constraints() != old.task_template.constraints()
}

fn wants_tasks(spec: &ServiceSpec) -> bool {
    !spec.mode.is_job() && spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas != Some(0))
}

fn is_running(service: &Lossless<Service>) -> bool {
    service.status.as_ref().is_some_and(|status| status.running_tasks > 0)
}

/// The managers never run two writers of a volume. A global service would keep its old version without an error.
fn starts_first(spec: &ServiceSpec) -> bool {
    spec.update_config.as_ref().is_some_and(|update| update.order == "start-first")
        && spec.mode.replicated.is_some()
        && single_writer_volumes(spec).next().is_none()
}

fn are_equal(old: &ServiceSpec, new: &ServiceSpec, part: fn(&ServiceSpec) -> Value) -> bool {
    specs_are_equal(&part(old), &part(new))
}

/// Leaves out the IDs, which a spec gets only when it is deployed.
fn task_of(spec: &ServiceSpec) -> Value {
    let mut spec = spec.clone();
    spec.task_template.networks.clear();
    let container = spec.container_mut();
    container.secrets.iter_mut().for_each(|secret| secret.secret_id.clear());
    container.configs.iter_mut().for_each(|config| config.config_id.clear());
    json!({"TaskTemplate": spec.task_template, "EndpointSpec": spec.endpoint_spec})
}

fn room_of(spec: &ServiceSpec) -> Value {
    let task = &spec.task_template;
    let task = json!({"Resources": task.resources, "Placement": {"Constraints": task.constraints()}});
    json!({"Mode": spec.mode, "TaskTemplate": task, "EndpointSpec": spec.endpoint_spec})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;

    fn spec(name: &str, order: &str, variable: &str, memory_bytes: u64) -> Value {
        let container = json!({"Env": [variable], "Secrets": [{"SecretName": "key"}]});
        let task = json!({"ContainerSpec": container, "Resources": {"Reservations": {"MemoryBytes": memory_bytes}}});
        let mode = json!({"Replicated": {"Replicas": 1}});
        json!({"Name": name, "Mode": mode, "UpdateConfig": {"Order": order}, "TaskTemplate": task})
    }

    #[test]
    fn only_a_service_that_is_stopped_needs_a_node_at_once() {
        for (order, variable, memory_bytes, running, needs_node, vacates) in [
            ("stop-first", "A=2", 10, 1, true, true),
            ("stop-first", "A=1", 10, 1, false, false),
            ("stop-first", "A=2", 10, 0, false, false),
            ("start-first", "A=2", 10, 1, false, false),
            ("start-first", "A=1", 5, 1, false, true),
        ] {
            let mut old = json!({"Spec": spec("db", order, "A=1", 10), "ServiceStatus": {"RunningTasks": running}});
            old["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"] = "id".into();
            let change =
                Change { spec: decode_test_json(spec("db", order, variable, memory_bytes)), ..Change::default() };
            let plan = Plan {
                changes: vec![change],
                before: [("db".into(), decode_test_json(old))].into(),
                ..Plan::default()
            };
            let request = describe_needs(&plan);
            let found = (!request.services.is_empty(), !request.vacating.is_empty());
            assert_eq!(!request.competing.is_empty(), vacates && !needs_node);
            assert_eq!(found, (needs_node, vacates), "{order} {variable} {memory_bytes} {running}");
        }
    }
}
