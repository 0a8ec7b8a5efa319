//! Removes from a response what a limited identity may not see.
//!
//! The swarm's objects are missing from it already. What is left are the engine's objects, and the values that the
//! role `view` does not get.

use super::route_table::MatchedRoute;
use crate::backend::ApiBackend;
use crate::node_forwarding::TASK_ID_LABEL;
use axum::body::{Body, to_bytes};
use axum::response::Response;
use http::header::CONTENT_LENGTH;
use serde_json::{Value, json};
use skep_api_types::redaction::redact_secrets;
use skep_manager::ControlApi;
use skep_model::access::{AccessRole, Grant};
use skep_model::{Error, Result};
use std::collections::HashSet;

/// Enough for the task list of a large swarm.
const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// The endings of the routes whose responses are not one JSON value. None of them has settings in it.
const STREAMS: [&str; 5] = ["/logs", "/access-log", "/stats", "/skep/changes", "/_ping"];

type Filter = fn(&ControlApi, &Grant, &mut Value);

pub(super) async fn filter_response(
    backend: &ApiBackend,
    grant: &Grant,
    route: &MatchedRoute,
    response: Response,
) -> Result<Response> {
    let filter = filter_for(route.pattern);
    let is_stream = route.pattern == "/events" || STREAMS.iter().any(|ending| route.pattern.ends_with(ending));
    let redacts = grant.role == AccessRole::View && !is_stream;
    if !response.status().is_success() || (filter.is_none() && !redacts) {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let unreadable = || Error::internal("the response cannot be filtered");
    let bytes = to_bytes(body, RESPONSE_BYTES_MAX).await.map_err(|_| unreadable())?;
    let mut value: Value = serde_json::from_slice(&bytes).map_err(|_| unreadable())?;
    if let Some(filter) = filter {
        filter(&backend.swarm.manager_handle()?, grant, &mut value);
    }
    if redacts {
        redact_secrets(&mut value);
    }
    head.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(head, Body::from(format!("{value}\n"))))
}

fn filter_for(pattern: &str) -> Option<Filter> {
    Some(match pattern {
        "/info" => filter_info,
        "/skep/load" => filter_load,
        "/networks" | "/networks/" => |control, _, list| retain(list, |it| control.network(text(&it["Id"])).is_ok()),
        "/containers/json" => |control, _, list| {
            let tasks = task_ids(control);
            retain(list, |container| tasks.contains(text(&container["Labels"][TASK_ID_LABEL])));
        },
        "/volumes" => |control, grant, volumes| filter_volumes(control, grant, &mut volumes["Volumes"]),
        "/skep/volumes" => filter_volumes,
        "/images/json" => |control, grant, list| filter_images(control, grant, list, "RepoTags"),
        "/skep/images" => |control, grant, list| filter_images(control, grant, list, "Names"),
        _ => return None,
    })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn retain(list: &mut Value, keeps: impl Fn(&Value) -> bool) {
    list.as_array_mut().into_iter().for_each(|items| items.retain(&keeps));
}

fn task_ids(control: &ControlApi) -> HashSet<String> {
    control.tasks().iter().map(|task| task.id.to_string()).collect()
}

/// The addresses of proxies and mirrors may hold passwords, and the swarm's settings name its backups.
fn filter_info(_: &ControlApi, grant: &Grant, info: &mut Value) {
    info["SkepLimitedRole"] = grant.role.as_str().into();
    for field in ["HttpProxy", "HttpsProxy", "NoProxy"] {
        info[field] = "".into();
    }
    info["RegistryConfig"]["Mirrors"] = json!([]);
    if let Some(spec) = info.pointer_mut("/Swarm/Cluster/Spec") {
        spec["Labels"] = json!({});
        spec["CAConfig"] = json!({});
    }
}

fn filter_load(control: &ControlApi, _: &Grant, load: &mut Value) {
    let tasks = task_ids(control);
    let services: HashSet<String> = control.services().iter().map(|service| service.spec.name.clone()).collect();
    for node in load["Nodes"].as_array_mut().into_iter().flatten().filter(|node| node.get("Error").is_none()) {
        retain(&mut node["Containers"], |container| tasks.contains(text(&container["TaskID"])));
        node["Requests"].as_object_mut().into_iter().for_each(|all| all.retain(|name, _| services.contains(name)));
    }
}

fn filter_volumes(control: &ControlApi, grant: &Grant, list: &mut Value) {
    retain(list, |volume| grant.sees(&control.volume_owner(text(&volume["Name"]))));
}

/// Keeps the names that the identity's stacks own, and the images that have such a name.
fn filter_images(control: &ControlApi, grant: &Grant, list: &mut Value, names: &str) {
    if grant.stacks.is_empty() {
        return;
    }
    for image in list.as_array_mut().into_iter().flatten() {
        retain(&mut image[names], |name| grant.sees(&control.image_owner(text(name))));
    }
    retain(list, |image| image[names].as_array().is_some_and(|names| !names.is_empty()));
}
