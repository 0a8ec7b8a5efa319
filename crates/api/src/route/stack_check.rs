//! `POST /skep/stacks/NAME/check` and `room`: say what the managers would refuse in a stack, or could not schedule.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam};
use crate::json::IntoModel;
use crate::json::network::CreateBody;
use axum::extract::State;
use skep_api_types::release::{RoomRequest, StackCheckRequest, StackCheckResponse};
use skep_manager::control::stack_check::StackDraft;
use skep_model::Error;
use skep_model::network::NetworkScope;
use std::slice;

/// Maximum number of services and networks in one request. Each is compared with all others.
const OBJECTS_MAX: usize = 2000;

pub(crate) async fn check_stack(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(request): JsonBody<StackCheckRequest>,
) -> HandlerResult {
    require_few_objects(&name, request.networks.len() + request.services.len())?;
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    let mut response = StackCheckResponse::default();
    let mut draft = StackDraft { name, requires_room: request.requires_room, ..StackDraft::default() };
    for network in request.networks {
        let name = network.name.clone();
        match CreateBody::new(network).into_model() {
            Ok((spec, NetworkScope::Swarm)) => draft.networks.push(spec),
            Ok(_) => response.networks.extend([(name, "services need an overlay network: remove the driver".into())]),
            Err(error) => response.networks.extend([describe((name, error))]),
        }
    }
    for service in request.services {
        let name = service.name.clone();
        match service.into_model() {
            Ok(spec) => draft.services.push(spec),
            Err(error) => response.services.extend([describe((name, error))]),
        }
    }
    let recorded = draft.services.iter().map(|spec| (spec.name.clone(), control.bind_mount_nodes(spec)));
    response.bind_mount_nodes = recorded.collect();
    let problems = control.check_stack(draft, skep_os::now());
    // A limited identity must learn nothing of a service that it may not have.
    response.bind_mount_nodes.retain(|name, nodes| !nodes.is_empty() && !problems.services.contains_key(name));
    response.networks.extend(problems.networks.into_iter().map(describe));
    response.services.extend(problems.services.into_iter().map(describe));
    ok_json(&response)
}

pub(crate) async fn check_room(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(request): JsonBody<RoomRequest>,
) -> HandlerResult {
    require_few_objects(&name, (request.services.len() + request.competing.len()).max(request.vacating.len()))?;
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    let specs = request.services.into_iter().map(IntoModel::into_model).collect::<Result<Vec<_>, _>>()?;
    let competing = request.competing.into_iter().map(IntoModel::into_model).collect::<Result<Vec<_>, _>>()?;
    control.require_nodes_for_release(&name, &specs, &competing, &request.vacating)?;
    for spec in specs.iter().filter(|spec| !spec.task.container.mounts.is_empty()) {
        // A service that does not exist yet takes the place of one that makes way.
        let replaced =
            if control.service(&spec.name).is_ok() { slice::from_ref(&spec.name) } else { &request.vacating };
        for present in replaced {
            skep_replication::check_kept_bind_mounts(&control, present, spec, false).await?;
        }
    }
    no_content_response()
}

fn require_few_objects(name: &str, count: usize) -> Result<(), Error> {
    if count > OBJECTS_MAX {
        return Err(Error::invalid(format!(
            "stack {name} has more than {OBJECTS_MAX} services and networks: split it"
        )));
    }
    Ok(())
}

/// Leaves out the gRPC code that Docker's clients expect.
fn describe((name, error): (String, Error)) -> (String, String) {
    let without_code = error.message.strip_prefix("rpc error: ").and_then(|rest| rest.split_once(" desc = "));
    (name, without_code.map_or(error.message.as_str(), |(_, text)| text).to_owned())
}
