//! Handlers for `/_ping`, `/version`, `/info` and `/auth`.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::JsonBody;
use crate::json::swarm::ClusterInfo;
use crate::json::system::{
    AuthBody, HostInfo, Info, InfoResponseInputs, ObjectCounts, SwarmInfoInputs, Version, swarm_header_for_ping,
};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header;
use skep_engine::container::AppArmorStatus;
use skep_image::RegistryAuth;
use skep_model::container::ContainerStatus;
use skep_model::service::PullCredentials;

pub(crate) async fn ping(State(backend): State<ApiBackend>) -> Response {
    let swarm = swarm_header_for_ping(&backend.swarm.status());
    let headers = [
        ("Builder-Version", "1"),
        ("Swarm", swarm),
        (header::CACHE_CONTROL.as_str(), "no-cache, no-store, must-revalidate"),
        (header::PRAGMA.as_str(), "no-cache"),
        (header::CONTENT_TYPE.as_str(), "text/plain; charset=utf-8"),
    ];
    (headers, "OK").into_response()
}

pub(crate) async fn get_version() -> HandlerResult {
    ok_json(&Version::from_host_info(&HostInfo::read()))
}

const LEADERLESS_WARNING: &str = "WARNING: The swarm does not have a leader. What this node knows of the swarm may be \
                                  stale, and it cannot be changed";
/// Docker's two-manager warning, with identical wording and line breaks.
const TWO_MANAGERS_WARNING: &str = "WARNING: Running Swarm in a two-manager configuration. This configuration provides
         no fault tolerance, and poses a high risk to lose control over the cluster.
         Refer to https://docs.docker.com/engine/swarm/admin_guide/ to configure the
         Swarm for fault-tolerance.";

pub(crate) async fn get_system_info(State(backend): State<ApiBackend>) -> HandlerResult {
    backend.swarm.wait_until_resumed().await;
    let machine = HostInfo::read();
    let mut warnings = Vec::new();
    let balancer = match backend.network.netd_status().await {
        Ok(status) => {
            warnings.extend(status.failing.iter().map(|what| format!("WARNING: network: {what}")));
            status.balancer
        }
        Err(error) => {
            warnings.push(format!("WARNING: the network service does not respond: {error}"));
            "unknown".into()
        }
    };
    if !machine.ipv4_forwarding {
        warnings.push("WARNING: IPv4 forwarding is disabled".into());
    }
    if !machine.swap_accounting {
        warnings.push("WARNING: No swap limit support".into());
    }
    let apparmor = backend.engine.apparmor_status();
    if let AppArmorStatus::Unavailable(reason) = &apparmor {
        warnings.push(format!("WARNING: AppArmor: the default profile cannot be loaded: {reason}"));
    }
    let swarm = collect_swarm_info(&backend);
    warnings.extend(swarm_warnings(&backend, swarm.managers).map(str::to_owned));
    warnings.extend(swarm.status.warning.iter().map(|text| format!("WARNING: {text}")));
    let facts = InfoResponseInputs {
        system: &backend.system.borrow(),
        machine: &machine,
        counts: count_objects(&backend),
        swarm,
        balancer,
        apparmor: apparmor == AppArmorStatus::Ready,
        warnings,
        now: skep_os::now(),
    };
    ok_json(&Info::from_inputs(facts))
}

fn count_objects(backend: &ApiBackend) -> ObjectCounts {
    let mut counts = ObjectCounts {
        images: backend.engine.images().list().len(),
        event_listeners: backend.engine.events().subscriber_count(),
        ..ObjectCounts::default()
    };
    for container in backend.engine.list_containers() {
        match container.state.status {
            ContainerStatus::Paused => counts.paused += 1,
            status if status.is_running() => counts.running += 1,
            _ => counts.stopped += 1,
        }
    }
    counts
}

/// Returns the swarm-related warnings for `GET /info`: that the swarm has no leader, and that it has exactly two
/// managers.
fn swarm_warnings(backend: &ApiBackend, managers: usize) -> impl Iterator<Item = &'static str> {
    let leaderless = backend.swarm.manager_handle().is_ok_and(|control| control.require_swarm_has_leader().is_err());
    let stale = leaderless.then_some(LEADERLESS_WARNING);
    stale.into_iter().chain((managers == 2).then_some(TWO_MANAGERS_WARNING))
}

fn collect_swarm_info(backend: &ApiBackend) -> SwarmInfoInputs {
    let status = backend.swarm.status();
    let mut section = SwarmInfoInputs { status, ..SwarmInfoInputs::default() };
    if !section.status.control_available {
        return section;
    }
    let Ok(control) = backend.swarm.manager_handle() else { return section };
    let nodes = control.nodes();
    section.feature_level = Some(control.feature_level().to_string());
    section.nodes = nodes.len();
    section.managers = nodes.iter().filter(|node| node.manager_status.is_some()).count();
    let cluster = control.redacted_cluster().and_then(|cluster| Ok((cluster, control.expected_node_tls_info()?)));
    section.cluster = cluster.ok().map(|(cluster, trust)| ClusterInfo::from_model(&cluster, &trust, false));
    section
}

/// Verifies registry credentials for `docker login`. On a manager, also updates the stored credentials of services that
/// use the same account. The engine itself does not store them, because clients send them with each pull.
pub(crate) async fn registry_login(
    State(backend): State<ApiBackend>,
    JsonBody(body): JsonBody<AuthBody>,
) -> HandlerResult {
    let auth = RegistryAuth {
        username: body.username.unwrap_or_default(),
        password: body.password.unwrap_or_default(),
        identity_token: body.identitytoken.unwrap_or_default(),
    };
    let server = body.serveraddress.unwrap_or_default();
    backend.engine.images().verify_registry_login(&server, &auth).await?;
    if let Ok(control) = backend.swarm.manager_handle() {
        let RegistryAuth { username, password, identity_token } = auth;
        let login = PullCredentials { username, password, identity_token, ..PullCredentials::default() };
        // Do not fail here: the login itself succeeded, and manual pulls must work without a leader.
        match control.update_registry_credentials(server_to_registry_host(&server), &login).await {
            Ok(services) if services.is_empty() => {}
            Ok(services) => tracing::info!(?services, "updated the registry credentials of services"),
            Err(error) => tracing::warn!(%error, "services keep their previous registry credentials"),
        }
    }
    ok_json(&serde_json::json!({ "IdentityToken": "", "Status": "Login Succeeded" }))
}

/// Converts a login's server address to the registry host used in image names.
fn server_to_registry_host(server: &str) -> &str {
    let place = server.split_once("://").map_or(server, |(_, place)| place);
    match place.split('/').next().unwrap_or_default() {
        "" | "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    }
}
