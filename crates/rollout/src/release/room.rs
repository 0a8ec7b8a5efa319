//! Keeps a release from stopping a service whose next version would wait for a node until the timeout.

use super::Plan;
use crate::specs::comparison::specs_are_equal;
use crate::specs::overlap::{can_run_beside_old_task, single_writer_volumes};
use crate::specs::renames::{find_shared_address, is_predecessor};
use crate::{Result, Session};
use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::paths::stack_path;
use skep_api_types::release::RoomRequest;
use skep_api_types::service::{Service, ServiceSpec};

pub(super) async fn require_room(session: &dyn Session, plan: &Plan) -> Result {
    let request = describe_needs(plan);
    if request.services.is_empty() {
        return Ok(());
    }
    ask(session, plan, &request).await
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
    let has_its_volume =
        |new| single_writer_volumes(new).any(|name| single_writer_volumes(&old.spec).any(|it| it == name));
    let Some(successor) = changed.find(|new| has_its_volume(new) || find_shared_address(&old.spec, new).is_some())
    else {
        return spec;
    };
    let constraints = successor.task_template.constraints();
    if constraints == spec.task_template.constraints() {
        return spec;
    }
    let request = RoomRequest { services: vec![old.spec.clone()], ..RoomRequest::default() };
    if ask(session, plan, &request).await.is_err_and(|error| error.status == Some(409)) {
        spec.task_template.placement.get_or_insert_default().constraints = constraints.to_vec();
        session.notify(format!(
            "WARNING: service {} gets the constraints of {}, because no node that meets its own can take it",
            spec.name, successor.name
        ));
    }
    spec
}

async fn ask(session: &dyn Session, plan: &Plan, request: &RoomRequest) -> Result {
    match session.post(&format!("{}/room", stack_path(&plan.stack)), request).await {
        // A manager before 0.5 lacks the route, and forbids unknown ones to an identity.
        Err(error) if matches!(error.status, Some(403 | 404)) => Ok(()),
        response => response.map(drop),
    }
}

/// Lists the services that take the place of running tasks, and those that give up their room at once.
pub(super) fn describe_needs(plan: &Plan) -> RoomRequest {
    let mut request = RoomRequest::default();
    for spec in plan.changes.iter().map(|change| &*change.spec).filter(|spec| !spec.mode.is_job()) {
        let old = plan.before.get(&spec.name);
        let removed = plan.removals.iter().filter_map(|name| plan.before.get(name));
        let predecessors = Vec::from_iter(removed.filter(|it| is_predecessor(&it.spec, spec, old.is_none())));
        let replaces_tasks = match old {
            Some(old) => is_running(old) && !starts_first(spec) && !are_equal(old.spec_in_force(), spec, task_of),
            None => !can_run_beside_old_task(spec) && predecessors.iter().any(|old| is_running(old)),
        };
        let needs_other_room = old.is_none_or(|old| !are_equal(old.spec_in_force(), spec, room_of));
        if replaces_tasks && spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas != Some(0)) {
            request.services.push(spec.clone());
        } else if needs_other_room {
            request.competing.push(spec.clone());
        }
        if replaces_tasks || needs_other_room {
            request.vacating.push(spec.name.clone());
        }
        request.vacating.extend(predecessors.iter().map(|old| old.spec.name.clone()));
    }
    request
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
    use crate::release::Change;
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
