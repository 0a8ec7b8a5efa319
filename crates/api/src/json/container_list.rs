//! Filtering and response types for `GET /containers/json`.

use super::container::{format_links, health_status_name, list_endpoints, list_mounts};
use super::host_config::published_port_host_ips;
use super::wrapper;
use crate::filters::Filters;
use skep_api_types::container::{ContainerSummary, HealthSummary, PortSummary, SummaryHostConfig, SummaryNetworks};
use skep_model::container::{ContainerInfo, ContainerStatus, HealthStatus};
use skep_model::image::ImageInfo;
use skep_model::network::{PortAndProtocol, PortBinding};
use skep_model::{Error, Result, Timestamp};
use skep_units::duration;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The filter keys that the container list supports.
pub(crate) const FILTERS: [&str; 15] = [
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];

const STATUSES: [&str; 7] = ["created", "running", "paused", "restarting", "removing", "exited", "dead"];
/// The label that marks containers of swarm tasks.
const TASK_LABEL: &str = "com.docker.swarm.task";

wrapper!(Summary(ContainerSummary));

impl Summary {
    pub(crate) fn from_model(info: &ContainerInfo, size: Option<(u64, u64)>, now: Timestamp) -> Self {
        let (size_rw, size_root_fs) = size.unwrap_or_default();
        let mode = &info.host.network_mode;
        Self(ContainerSummary {
            id: info.id.to_string(),
            names: vec![format!("/{}", info.name)],
            image: info.config.image.clone(),
            image_id: info.image_id.clone(),
            command: format_command(info),
            created: info.created.as_secs(),
            ports: list_ports(info),
            size_rw: i64::try_from(size_rw).unwrap_or(i64::MAX),
            size_root_fs: i64::try_from(size_root_fs).unwrap_or(i64::MAX),
            labels: info.config.labels.clone(),
            state: info.state.status.as_str().into(),
            status: format_status_column(info, now),
            host_config: SummaryHostConfig {
                network_mode: if mode.is_empty() { "default".into() } else { mode.clone() },
                annotations: info.host.annotations.clone(),
            },
            health: None,
            network_settings: SummaryNetworks { networks: list_endpoints(info) },
            mounts: list_mounts(info),
        })
    }
}

pub(crate) fn summarise_health(info: &ContainerInfo) -> HealthSummary {
    let health = info.state.health.as_ref();
    HealthSummary {
        status: health_status_name(health.map_or(HealthStatus::None, |health| health.status)).into(),
        failing_streak: health.map_or(0, |health| health.failing_streak),
    }
}

/// Returns the names of the form `/app/db` that links give a container, by the container's own name.
pub(crate) fn list_link_names(containers: &[Arc<ContainerInfo>]) -> BTreeMap<String, Vec<String>> {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for link in containers.iter().filter_map(|info| format_links(info)).flatten() {
        if let Some((linked, name)) = link.trim_start_matches('/').split_once(':') {
            names.entry(linked.to_owned()).or_default().push(name.to_owned());
        }
    }
    names
}

/// Formats the container's command line, quoting arguments that contain spaces.
fn format_command(info: &ContainerInfo) -> String {
    let quoted = info.args.iter().map(|arg| if arg.contains(' ') { format!("'{arg}'") } else { arg.clone() });
    std::iter::once(info.path.clone()).chain(quoted).collect::<Vec<_>>().join(" ")
}

fn list_ports(info: &ContainerInfo) -> Vec<PortSummary> {
    if !info.state.status.is_running() {
        return vec![];
    }
    let exposed = |key: &PortAndProtocol| PortSummary {
        ip: String::new(),
        private_port: key.port,
        public_port: 0,
        kind: key.protocol.as_str().into(),
    };
    let bound = |key: PortAndProtocol, binding: &PortBinding| {
        let public_port = binding.host_port;
        published_port_host_ips(binding).map(move |ip| PortSummary { ip: ip.to_string(), public_port, ..exposed(&key) })
    };
    let only_exposed = info.config.exposed_ports.iter().filter(|key| !info.ports.contains_key(key)).map(exposed);
    let published = info.ports.iter().flat_map(|(key, list)| list.iter().flat_map(|binding| bound(*key, binding)));
    let mut all: Vec<PortSummary> = only_exposed.chain(published).collect();
    all.sort();
    all
}

/// Formats a container's status, such as `Up 2 minutes (healthy)` or `Exited (0) 3 hours ago`.
pub(crate) fn format_status_column(info: &ContainerInfo, now: Timestamp) -> String {
    let text = format_human_readable_status(info, now);
    if info.unreadable.is_some() { format!("{text} (its record cannot be read)") } else { text }
}

fn format_human_readable_status(info: &ContainerInfo, now: Timestamp) -> String {
    let state = &info.state;
    let since = |at: Timestamp| duration::format_human_readable(now.duration_since(at));
    match state.status {
        ContainerStatus::Created => "Created".into(),
        ContainerStatus::Running => {
            let health = match state.health.as_ref().map(|health| health.status) {
                None | Some(HealthStatus::None) => String::new(),
                Some(HealthStatus::Starting) => " (health: starting)".into(),
                Some(other) => format!(" ({})", health_status_name(other)),
            };
            format!("Up {}{health}", since(state.started_at))
        }
        ContainerStatus::Paused => format!("Up {} (Paused)", since(state.started_at)),
        ContainerStatus::Restarting => format!("Restarting ({}) {} ago", state.exit_code, since(state.finished_at)),
        ContainerStatus::Removing => "Removal In Progress".into(),
        ContainerStatus::Dead => "Dead".into(),
        ContainerStatus::Exited if !state.finished_at.is_set() => "Created".into(),
        ContainerStatus::Exited => format!("Exited ({}) {} ago", state.exit_code, since(state.finished_at)),
    }
}

/// The parameters of a container listing.
#[derive(Debug, Default)]
pub(crate) struct ContainerListRequest {
    pub(crate) all: bool,
    pub(crate) limit: Option<usize>,
    pub(crate) filters: Filters,
}

/// Selects the matching `containers`, newest first. `image_of` resolves image names for the `ancestor` filter.
///
/// # Errors
/// A filter value is invalid or names a container that does not exist.
pub(crate) fn filter_containers(
    containers: &[Arc<ContainerInfo>],
    request: &ContainerListRequest,
    image_of: impl Fn(&str) -> Option<ImageInfo>,
) -> Result<Vec<Arc<ContainerInfo>>> {
    let filters = &request.filters;
    check_filter_values(filters)?;
    let bound = |key: &str| filters.values(key).next().map(|name| find_container(containers, name)).transpose();
    let before = bound("before")?;
    let since = bound("since")?;
    let ancestors: Vec<String> =
        filters.values("ancestor").filter_map(|name| image_of(name).map(|image| image.id)).collect();
    let is_task = filters.parse_bool("is-task")?;
    let all =
        request.all || request.limit.is_some() || ["status", "exited"].iter().any(|key| filters.contains_key(key));
    let has_ancestor = |info: &ContainerInfo| {
        let parent = |image: &ImageInfo| image_of(&image.parent).filter(|_| !image.parent.is_empty());
        ancestors.contains(&info.image_id)
            || std::iter::successors(image_of(&info.image_id), parent).any(|image| ancestors.contains(&image.id))
    };
    let chosen = containers.iter().filter(|info| {
        (all || info.state.status.is_running())
            && before.as_ref().is_none_or(|other| info.created < other.created)
            && since.as_ref().is_none_or(|other| info.created > other.created)
            && (!filters.contains_key("ancestor") || has_ancestor(info))
            && is_task.is_none_or(|wanted| info.config.labels.contains_key(TASK_LABEL) == wanted)
            && matches_filters(info, filters)
    });
    Ok(chosen.take(request.limit.unwrap_or(usize::MAX)).cloned().collect())
}

fn check_filter_values(filters: &Filters) -> Result<()> {
    for status in filters.values("status") {
        if !STATUSES.contains(&status) {
            return Err(Error::invalid(format!(
                "invalid filter 'status={status}': must be one of {}",
                STATUSES.join(", ")
            )));
        }
    }
    for health in filters.values("health") {
        if !matches!(health, "none" | "starting" | "healthy" | "unhealthy") {
            return Err(Error::invalid(format!(
                "invalid filter 'health={health}': must be one of none, starting, unhealthy, healthy"
            )));
        }
    }
    for code in filters.values("exited") {
        code.parse::<i32>().map_err(|_| Error::invalid(format!("invalid filter 'exited={code}'")))?;
    }
    for key in ["publish", "expose"] {
        for value in filters.values(key) {
            parse_port_range(value)?;
        }
    }
    Ok(())
}

fn find_container<'a>(containers: &'a [Arc<ContainerInfo>], name: &str) -> Result<&'a Arc<ContainerInfo>> {
    let bare = name.strip_prefix('/').unwrap_or(name);
    let by_name = containers.iter().find(|info| info.name == bare || info.id.as_str() == bare);
    by_name
        .or_else(|| containers.iter().find(|info| !bare.is_empty() && info.id.as_str().starts_with(bare)))
        .ok_or_else(|| Error::not_found(format!("No such container: {name}")))
}

fn matches_filters(info: &ContainerInfo, filters: &Filters) -> bool {
    let health = info.state.health.as_ref().map_or(HealthStatus::None, |health| health.status);
    let exited = info.state.status == ContainerStatus::Exited && info.state.finished_at.is_set();
    filters.matches_any("name", |wanted| {
        let one = Filters::from_key_value("name", wanted);
        one.matches_regex("name", &format!("/{}", info.name)) || one.matches_regex("name", &info.name)
    }) && filters.matches_any("id", |prefix| !prefix.is_empty() && info.id.as_str().starts_with(prefix))
        && filters.matches_all_labels("label", &info.config.labels)
        && filters.matches_exactly("status", info.state.status.as_str())
        && filters.matches_exactly("health", health_status_name(health))
        && filters.matches_any("exited", |code| exited && code.parse() == Ok(info.state.exit_code))
        && filters.matches_any("network", |wanted| {
            info.endpoints
                .iter()
                .any(|(name, endpoint)| name == wanted || endpoint.network_id.as_str().starts_with(wanted))
        })
        && filters.matches_any("volume", |wanted| {
            let mut names = info.mounts.iter().flat_map(|mount| [&mount.name, &mount.destination, &mount.source]);
            !wanted.is_empty() && names.any(|name| name == wanted)
        })
        && matches_port_filters(info, filters)
}

/// `publish` and `expose` count as one filter, and look at the ports that the list shows.
fn matches_port_filters(info: &ContainerInfo, filters: &Filters) -> bool {
    let has =
        |key: &str, number: u16, kind: &str| filters.values(key).any(|range| is_port_in_range(range, number, kind));
    let matches = |port: &PortSummary| {
        has("publish", port.public_port, &port.kind) || has("expose", port.private_port, &port.kind)
    };
    !(filters.contains_key("publish") || filters.contains_key("expose")) || list_ports(info).iter().any(matches)
}

/// Parses `80`, `80-90` or `80/udp` into first port, last port and protocol.
fn parse_port_range(text: &str) -> Result<(u16, u16, &str)> {
    let bad = || Error::invalid(format!("invalid port specification: \"{text}\""));
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = first.parse().map_err(|_| bad())?;
    let last = last.parse().map_err(|_| bad())?;
    if first > last { Err(bad()) } else { Ok((first, last, protocol)) }
}

fn is_port_in_range(wanted: &str, port: u16, protocol: &str) -> bool {
    parse_port_range(wanted).is_ok_and(|(first, last, p)| p == protocol && (first..=last).contains(&port))
}

#[cfg(test)]
#[path = "container_list_tests.rs"]
mod tests;
