//! `/services` and `/tasks`.

use super::data_loss_warnings::collect_data_loss_warnings;
use super::kept_bind_mount_tie::{describe_directory_left_behind, describe_return_to_data, keep_bind_mount_tie};
use super::removed_labels_warning::removed_skep_labels_warning;
use super::service_backups;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, ok_json, ok_json_list};
use crate::extractors::{JsonBody, NameParam, QueryParams, parse_registry_auth_header};
use crate::filters::Filters;
use crate::json::container::ignored_option_warnings;
use crate::json::none_if_empty_list;
use crate::json::service::{Service, ServiceSpec, ServiceStatus};
use crate::json::task::{FILTERS as TASK_FILTERS, Task, TaskFilters};
use axum::extract::State;
use axum::response::IntoResponse;
use http::{HeaderMap, StatusCode};
use serde_json::json;
use skep_certificates::validation;
use skep_image::RegistryAuth;
use skep_manager::ControlApi;
use skep_manager::control::autoscaling::ignored_count_warning;
use skep_manager::control::{is_undone_already, missing_backup_labels};
use skep_model::container::MountKind;
use skep_model::node_images_and_volumes::{ImagesByNode, normalise_image_name};
use skep_model::rollback::{CONSTRAINTS, describe_kept_settings};
use skep_model::service::{ClusterNetwork, PullCredentials, Service as Model, ServiceMode, ServiceSpec as ModelSpec};
use skep_model::stored::UnknownFields;
use skep_model::task::Task as TaskModel;
use skep_model::{Error, Result};
use skep_swarm_images::node_built::{
    ImageLookupReason, NodeBuiltImageLookupResult, is_build_newer_than_tasks, resolve_built_image_with_inventory,
    resolve_node_built_image,
};
use std::collections::HashMap;
use std::sync::Arc;

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

pub(crate) async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    validate_mode_filter(&filters)?;
    let control = backend.swarm.manager_handle()?;
    let status = |service: &Model| query.get_bool("status").then(|| ServiceStatus::of_service(&control, service));
    let services = control.services();
    let chosen = services.iter().filter(|service| matches_filters(service, &filters));
    let defaults = query.get_bool("insertDefaults");
    ok_json_list(chosen.map(|service| {
        Service::from_model(service, defaults, status(service)).with_bind_mount_nodes(&control, service)
    }))
}

fn validate_mode_filter(filters: &Filters) -> Result<()> {
    match filters.values("mode").find(|mode| !MODES.contains(mode)) {
        Some(mode) => Err(Error::invalid(format!("invalid filter 'mode={mode}'"))),
        None => Ok(()),
    }
}

const MODES: [&str; 4] = ["replicated", "global", "replicated-job", "global-job"];

fn matches_filters(service: &Model, filters: &Filters) -> bool {
    let mode = match service.spec.mode {
        ServiceMode::Replicated { .. } => "replicated",
        ServiceMode::Global => "global",
        ServiceMode::ReplicatedJob { .. } => "replicated-job",
        ServiceMode::GlobalJob => "global-job",
    };
    filters.matches_prefix("id", service.id.as_str())
        && filters.matches_prefix("name", &service.spec.name)
        && filters.matches_all_labels("label", &service.spec.labels)
        && filters.matches_exactly("mode", mode)
        && filters.matches_exactly("runtime", "container")
}

pub(crate) async fn inspect(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    ok_json(
        &Service::from_model(&service, query.get_bool("insertDefaults"), None)
            .with_bind_mount_nodes(&control, &service),
    )
}

pub(crate) async fn create(
    State(backend): State<ApiBackend>,
    headers: HeaderMap,
    JsonBody(body): JsonBody<ServiceSpec>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut spec = body.into_model()?;
    if spec.name.is_empty() {
        spec.name = skep_engine::container::random_name();
    }
    spec.task.container.pull_auth = pull_auth_from_headers(&headers).unwrap_or_default();
    let mut warnings = resolve_image_and_collect_warnings(&backend, &control, &mut spec, None, true).await?;
    let constraints = spec.task.placement.constraints.clone();
    let id = control.create_service(spec).await?;
    if let Ok(created) = control.service(id.as_str()) {
        warnings.extend(describe_return_to_data(None, &constraints, &created.spec));
    }
    warnings.extend(service_backups::backup_destination_warning(&backend, id.as_str(), None).await);
    let response = if warnings.is_empty() { json!({ "ID": id }) } else { json!({ "ID": id, "Warnings": warnings }) };
    Ok(json_reply(StatusCode::CREATED, &response))
}

/// Prepares the `spec` of a service that is being created or updated, and returns all warnings about it for the API
/// response. If the image was built on a swarm node rather than pulled from a registry, the exact image to run is
/// recorded in `spec`. `present` is the service being updated, if any.
async fn resolve_image_and_collect_warnings(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &mut ModelSpec,
    present: Option<&Model>,
    should_resolve: bool,
) -> Result<Vec<String>> {
    let before = present.map(|present| &present.spec);
    let has_home = !control.bind_mount_nodes(spec).is_empty();
    let tie_warning = keep_bind_mount_tie(spec, before, has_home);
    let certificate_warnings = Box::pin(validation::check_service(control, spec, before)).await?;
    spec.followed_nodes = control.resolve_follow_tag_node_ids(spec, before)?;
    let container = &spec.task.container;
    let same = present.filter(|present| {
        normalise_image_name(&present.spec.task.container.image) == normalise_image_name(&container.image)
    });
    let (pinned, listed) = resolve_service_image_id(backend, control, spec, same, should_resolve).await;
    let mut all = ineffective_setting_warnings(spec, &control.networks());
    all.extend(pinned.warning_for_user(&container.image));
    all.extend(image_mount_warnings(backend, control, spec, before).await);
    all.extend(certificate_warnings);
    all.extend(tie_warning);
    all.extend(control.volume_warnings(spec));
    all.extend(before.and_then(|before| removed_skep_labels_warning(spec, before)));
    all.extend(present.and_then(|present| ignored_count_warning(spec, present)));
    all.extend(control.cronjob_warnings(spec, present));
    spec.task.container.image_pin =
        pinned.into_pinned_image_ref(same.and_then(|same| same.spec.task.container.image_pin.as_ref()));
    all.extend(Box::pin(collect_data_loss_warnings(backend, control, spec, before, listed)).await);
    Ok(all)
}

/// Looks up the image that a service should run among the images built on swarm nodes. The second result lists each
/// node's images of that name, if that list was fetched from the leader.
///
/// `same` is the existing service, if this is an update that keeps the image name. In that case the lookup is done only
/// for a forced update or a redeploy (`should_resolve`), so that scaling and other edits never roll out a different
/// image.
async fn resolve_service_image_id(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &ModelSpec,
    same: Option<&Model>,
    should_resolve: bool,
) -> (NodeBuiltImageLookupResult, Option<ImagesByNode>) {
    let unforced = same.map(|same| &same.spec).filter(|same| same.task.force_update == spec.task.force_update);
    if unforced.is_some() && !should_resolve {
        return (NodeBuiltImageLookupResult::Nowhere, None);
    }
    match resolve_built_image_with_inventory(&backend.engine, control, spec, same, ImageLookupReason::Request).await {
        // Tasks without a pin find a manager's build by themselves. If they already run it, a pin would only restart
        // them.
        (NodeBuiltImageLookupResult::To { worker: None, pin }, listed)
            if unforced.is_some_and(|same| same.task.container.image_pin.is_none())
                && same.is_some_and(|same| !is_build_newer_than_tasks(&pin, &control.tasks_of_service(&same.id))) =>
        {
            (NodeBuiltImageLookupResult::Nowhere, listed)
        }
        pinned => pinned,
    }
}

/// Returns a warning for each newly added `type=image` mount whose image exists only on a worker node. Other nodes
/// cannot fetch such an image: they would need its exact ID, and the spec records that only for the service's main
/// image.
async fn image_mount_warnings(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &ModelSpec,
    before: Option<&ModelSpec>,
) -> Vec<String> {
    let known = before.map_or(&[][..], |before| &before.task.container.mounts);
    let mut warnings = Vec::new();
    for mount in &spec.task.container.mounts {
        if mount.kind != MountKind::Image || known.contains(mount) {
            continue;
        }
        let mut mounted = ModelSpec::default();
        let image = &mount.source;
        mounted.task.container.image.clone_from(image);
        let pinned =
            resolve_node_built_image(&backend.engine, control, &mounted, None, ImageLookupReason::Request).await;
        let of_worker = |worker| {
            format!(
                "image {image} was built on worker {worker}, and other nodes cannot mount it: build it on a manager, or push it."
            )
        };
        warnings.extend(
            pinned.hostname_of_worker_that_built_image().map(of_worker).or_else(|| pinned.warning_for_user(image)),
        );
    }
    warnings
}

/// Warns of settings that have no effect.
fn ineffective_setting_warnings(spec: &ModelSpec, networks: &[Arc<ClusterNetwork>]) -> Vec<String> {
    let task = &spec.task;
    // Clients refer to networks by ID, but warnings should show names.
    let name = |target: &str| {
        let network = networks.iter().find(|network| network.id.as_str() == target);
        network.map_or(target, |network| network.spec.name.as_str()).to_owned()
    };
    let named: Vec<_> = task.networks.iter().map(|wanted| (name(&wanted.target), &wanted.driver_opts)).collect();
    let log_options = task.log_driver.as_ref().map(|(_, options)| options.clone()).unwrap_or_default();
    let mut warnings =
        ignored_option_warnings(&log_options, named.iter().map(|(name, options)| (name.as_str(), *options)));
    if named.iter().any(|(name, _)| name == "host") && !spec.endpoint.ports.is_empty() {
        warnings.push("Published ports are discarded when using host network mode.".into());
    }
    warnings.extend(skep_manager::labels_without_effect(spec));
    warnings
}

pub(super) fn pull_auth_from_headers(headers: &HeaderMap) -> Option<PullCredentials> {
    let RegistryAuth { username, password, identity_token } = parse_registry_auth_header(headers)?;
    Some(PullCredentials { username, password, identity_token, unknown: UnknownFields::NONE })
}

pub(crate) async fn update(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    headers: HeaderMap,
    JsonBody(body): JsonBody<ServiceSpec>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let rollback = match query.get("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => return Err(Error::invalid(format!("unrecognized rollback option {other}")).into()),
    };
    // Specs returned by the API always include the runtime. Specs built from a file never do.
    let should_resolve = body.task_template.runtime.is_empty() || query.get_bool("resolveImage");
    let mut spec = body.into_model()?;
    // The client may have read the service from a manager that is ahead of this one.
    if let Ok(version) = query.swarm_object_version()
        && !control.service(&name).is_ok_and(|service| service.meta.version >= version)
    {
        control.catch_up_for_read().await;
    }
    let stored = control.service(&name).ok();
    let before = stored.as_ref().map(|stored| stored.as_requested());
    let is_login_refused = parse_registry_auth_header(&headers)
        .zip(before.as_ref())
        .is_some_and(|(login, present)| super::failed_lookups::is_login_refused(&login, &spec, &present.spec));
    spec.task.container.pull_auth = match pull_auth_from_headers(&headers).filter(|_| !is_login_refused) {
        Some(auth) => auth,
        None => stored_pull_auth(&control.service(&name)?.as_requested(), query.get("registryAuthFrom"))?,
    };
    let kept =
        before.as_ref().filter(|_| backend.limits.is_some() && !rollback).and_then(|it| keep_backups(&mut spec, it));
    let mut warnings = match &before {
        Some(present) if !rollback => {
            let mut warnings = Vec::from_iter(Box::pin(keep_digest(&backend, &control, &mut spec, present)).await);
            warnings.extend(
                resolve_image_and_collect_warnings(&backend, &control, &mut spec, Some(present), should_resolve)
                    .await?,
            );
            warnings
        }
        Some(_) if stored.as_deref().is_some_and(is_undone_already) => {
            Vec::from_iter(stored.as_deref().map(describe_needless_rollback))
        }
        // A rollback takes the previous spec with its pin, and the update itself reports a missing service.
        Some(present) => {
            let kept = control.settings_kept_by_rollback(present);
            // A service that stays on its new node keeps the directories that it has there.
            let left_behind = describe_directory_left_behind(present).filter(|_| !kept.contains(&CONSTRAINTS));
            describe_kept_settings(&present.spec.name, &kept).into_iter().chain(left_behind).collect()
        }
        None => Vec::new(),
    };
    warnings.extend(kept);
    if is_login_refused {
        warnings.push(format!("service {} keeps its registry login, because the new one is refused", spec.name));
    }
    let previous = stored.as_deref().filter(|it| !is_undone_already(it)).and_then(|it| it.previous_spec.as_deref());
    if let Some(next) = if rollback { previous } else { Some(&spec) } {
        Box::pin(skep_replication::check_kept_bind_mounts(&control, &next.name, next, rollback)).await?;
    }
    // The client's object version also guards against changes since the reads above.
    let version = query.swarm_object_version()?;
    let constraints = spec.task.placement.constraints.clone();
    if query.get_bool("watchRequests") && !rollback {
        control.update_service_and_watch_requests(&name, version, spec).await?;
    } else {
        control.update_service(&name, version, spec, rollback).await?;
    }
    if let Some((before, updated)) = before.as_ref().filter(|_| !rollback).zip(control.service(&name).ok()) {
        warnings.extend(describe_return_to_data(Some(&before.spec), &constraints, &updated.as_requested().spec));
    }
    warnings.extend(before.iter().flat_map(|before| control.lost_reach_warnings(before)));
    warnings.extend(
        service_backups::backup_destination_warning(&backend, &name, before.as_ref().map(|before| &before.spec)).await,
    );
    ok_json(&json!({ "Warnings": none_if_empty_list(warnings) }))
}

fn describe_needless_rollback(service: &Model) -> String {
    let next = service.previous_spec.as_ref().map(|previous| {
        format!(" Another rollback restores its previous spec, with the image {}.", previous.task.container.image)
    });
    let name = &service.spec.name;
    format!("service {name} stays as it is, because its failed update has changed nothing.{}", next.unwrap_or_default())
}

/// Puts back the digest that a client has dropped after a failed look-up, unless a node has built an image of that name.
/// Returns a warning.
async fn keep_digest(
    backend: &ApiBackend,
    control: &ControlApi,
    spec: &mut ModelSpec,
    present: &Model,
) -> Option<String> {
    let reason = super::failed_lookups::reason_for_lost_digest(spec, &present.spec)?;
    let built = resolve_node_built_image(&backend.engine, control, spec, None, ImageLookupReason::Request).await;
    if matches!(built, NodeBuiltImageLookupResult::To { .. }) {
        return None;
    }
    spec.task.container.image.clone_from(&present.spec.task.container.image);
    spec.task.placement.platforms.clone_from(&present.spec.task.placement.platforms);
    Some(format!("service {} keeps the digest of its image: {reason}", spec.name))
}

/// Adds the backup settings that a limited identity has left out of `spec`, and returns a warning if there are any.
fn keep_backups(spec: &mut ModelSpec, present: &Model) -> Option<String> {
    let missing: Vec<_> = missing_backup_labels(spec, &present.spec).collect();
    let warning = format!("service {} keeps its backup settings, which only an administrator may remove.", spec.name);
    let warning = (!missing.is_empty()).then_some(warning);
    spec.labels.extend(missing);
    warning
}

/// Returns the registry credentials stored with a service, for an update request that includes none. `from` selects the
/// current or the previous spec.
fn stored_pull_auth(service: &Model, from: &str) -> Result<PullCredentials> {
    let spec = match from {
        "" | "spec" => &service.spec,
        "previous-spec" => {
            let previous = service.previous_spec.as_deref();
            previous.ok_or_else(|| Error::invalid("previous service spec is not available"))?
        }
        other => return Err(Error::invalid(format!("unsupported registryAuthFrom value: {other}"))),
    };
    Ok(spec.task.container.pull_auth.clone())
}

pub(crate) async fn remove(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    backend.swarm.manager_handle()?.remove_service(&name).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn list_tasks(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let wanted = resolve_task_filters(&control, query.parse_filters(&TASK_FILTERS)?)?;
    let networks = control.networks();
    let all = control.tasks();
    let chosen = all.iter().filter(|task| wanted.matches(task, || control.is_task_up_to_date(task)));
    let services = control.services();
    let by_id: HashMap<_, _> = services.iter().map(|service| (&service.id, &**service)).collect();
    let nodes = control.nodes();
    let nodes: HashMap<_, _> = nodes.iter().map(|node| (&node.id, &**node)).collect();
    let shown = |task: &Arc<TaskModel>| {
        Task::from_model(task, by_id.get(&task.service_id).copied(), nodes.get(&task.node_id).copied(), &networks)
    };
    ok_json_list(chosen.map(shown))
}

/// Builds the task filters, resolving service and node names to IDs.
fn resolve_task_filters(control: &ControlApi, filters: Filters) -> Result<TaskFilters> {
    let ids = |key: &str, find: &dyn Fn(&str) -> Result<String>| -> Result<Option<Vec<String>>> {
        if !filters.contains_key(key) {
            return Ok(None);
        }
        filters.values(key).map(find).collect::<Result<_>>().map(Some)
    };
    let services = ids("service", &|name| control.service(name).map(|service| service.id.to_string()))?;
    let nodes = ids("node", &|name| control.node(name).map(|node| node.id.to_string()))?;
    let wanted = TaskFilters { filters, services, nodes };
    wanted.validate()?;
    Ok(wanted)
}

pub(crate) async fn inspect_task(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let task = control.task(&name)?;
    let service = control.service(task.service_id.as_str()).ok();
    let node = control.node(task.node_id.as_str()).ok();
    ok_json(&Task::from_model(&task, service.as_deref(), node.as_deref(), &control.networks()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::service::{NetworkAttachmentConfig, PortConfig};

    #[test]
    fn what_is_asked_for_in_vain_is_said() {
        let mut network = ClusterNetwork { id: "n1".into(), ..ClusterNetwork::default() };
        network.spec.name = "host".into();
        let networks = [Arc::new(network)];
        let mut spec = ModelSpec::default();
        spec.task.log_driver = Some((String::new(), [("max-size".to_owned(), "10m".to_owned())].into()));
        spec.task.networks.push(NetworkAttachmentConfig { target: "n1".into(), ..Default::default() });
        assert_eq!(ineffective_setting_warnings(&spec, &networks), [""; 0]);
        spec.task.log_driver = Some((String::new(), [("compress".to_owned(), "true".to_owned())].into()));
        spec.task.networks[0].driver_opts = [("mtu".to_owned(), "9000".to_owned())].into();
        spec.endpoint.ports.push(PortConfig::default());
        let expected = [
            "Rotated log files are not compressed: the log option compress has no effect.",
            "Driver options of network host have no effect: mtu.",
            "Published ports are discarded when using host network mode.",
        ];
        assert_eq!(ineffective_setting_warnings(&spec, &networks), expected);
    }

    #[test]
    fn filters_choose() {
        let mut service = Model { id: "vm69".into(), ..Model::default() };
        service.spec.name = "web".into();
        let check = |text: &str| {
            let filters = Filters::parse(text).unwrap();
            filters.reject_unknown_keys(&FILTERS).unwrap();
            matches_filters(&service, &filters)
        };
        assert!(check(r#"{"name":["we"],"id":["vm"],"mode":["replicated"]}"#));
        assert!(!check(r#"{"mode":["global"]}"#) && !check(r#"{"label":["a"]}"#));
        assert!(validate_mode_filter(&Filters::parse(r#"{"mode":["x"]}"#).unwrap()).is_err());
    }
}
