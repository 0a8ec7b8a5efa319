//! Checks each write of a service, so that no client can open a way out of a fork, or into one.

use super::services_of;
use crate::labels::lookup::non_empty_label;
use crate::labels::references::{find_referenced, name_and_labels, written_names};
use crate::store::Store;
use crate::store_command::Object;
use skep_model::container::{Mount, MountKind};
use skep_model::fork::{
    FORK_VOLUME_LABEL, Fork, ForkPhase, LOCAL_LOG_DRIVERS, fork_in_name, is_place_of_sockets, password_secret_name,
};
use skep_model::host_privileges::{is_default_capability, is_restricting_option};
use skep_model::https_routing::HttpsRoute;
use skep_model::job_schedule::SENT_AS_SERVICE;
use skep_model::service::{Service, ServiceMode, ServiceSpec, TaskSpec};
use skep_settings::{
    AUTOSCALE_MAX, AUTOSCALE_MIN, BACKUP, HTTPS_BASIC_AUTH, HTTPS_FORWARD_AUTH, HTTPS_OPEN_PREFLIGHT, HTTPS_RECORDS,
    SCHEDULE, STANDBY, without_place,
};

/// These reach beyond the fork, or would keep it from sleeping.
const REFUSED_SETTINGS: [&str; 8] =
    [AUTOSCALE_MAX, AUTOSCALE_MIN, BACKUP, HTTPS_FORWARD_AUTH, HTTPS_OPEN_PREFLIGHT, HTTPS_RECORDS, SCHEDULE, STANDBY];

/// `before` is the service's spec until now.
pub(crate) fn require_seal_intact(
    store: &Store,
    service: &Service,
    before: Option<&ServiceSpec>,
) -> Result<(), String> {
    let spec = &service.spec;
    let own = store.fork_of(&spec.labels);
    let own_name = own.map(|(name, _)| name);
    if before.is_some_and(|before| store.fork_of(&before.labels).map(|(name, _)| name) != own_name) {
        return Err(format!("service {} cannot move into or out of a fork: keep the label of its stack", spec.name));
    }
    if let Some((object, other)) = objects_of_forks(store, service).into_iter().find(|(_, it)| Some(&**it) != own_name)
    {
        return Err(format!("service {} cannot have the {object}, which belongs to fork {other}", spec.name));
    }
    let Some((name, fork)) = own else { return Ok(()) };
    if fork.phase == ForkPhase::Removing {
        return Err(format!("fork {name} is being removed"));
    }
    match find_way_out(store, spec, name, fork) {
        None => Ok(()),
        Some(way) => Err(format!(
            "service {} cannot have {way}, because fork {name} is sealed: skep deploy -p {name} seals a compose file, \
             and skep forward reaches a port",
            spec.name
        )),
    }
}

/// Lists what `service` uses of forks, each with the fork's name.
fn objects_of_forks(store: &Store, service: &Service) -> Vec<(String, String)> {
    let task = &service.spec.task;
    let mut objects: Vec<Object> =
        written_names(&service.spec.labels).filter_map(|name| find_referenced(store, service, name)).collect();
    objects.extend(task.networks.iter().filter_map(|it| store.network(&it.target)).cloned().map(Object::Network));
    let secrets = task.container.secrets.iter().filter_map(|it| store.secret(it.secret_id.as_str()));
    let configs = task.container.configs.iter().filter_map(|it| store.config(it.config_id.as_str()));
    objects.extend(secrets.cloned().map(Object::Secret).chain(configs.cloned().map(Object::Config)));
    let mut found = Vec::new();
    for object in &objects {
        if let Some((name, labels)) = name_and_labels(object)
            && let Some((fork, _)) = store.fork_of(labels)
        {
            found.push((format!("{} {name}", object.key().kind.name()), fork.to_owned()));
        }
    }
    for mount in &task.container.mounts {
        if let Some(fork) = fork_in_name(&mount.source).filter(|fork| store.fork(fork).is_some()) {
            found.push((format!("volume {}", mount.source), fork.to_owned()));
        }
    }
    found
}

fn find_way_out(store: &Store, spec: &ServiceSpec, name: &str, fork: &Fork) -> Option<String> {
    let task = &spec.task;
    for network in task.networks.iter().filter_map(|it| store.network(&it.target)).map(|network| &network.spec) {
        if store.fork_of(&network.labels).is_none() || !network.internal || network.driver != "overlay" {
            return Some(format!("the network {}", network.name));
        }
    }
    if let Some(mount) = task.container.mounts.iter().find(|mount| !is_sealed_mount(mount, name, fork)) {
        return Some(format!("its mount at {}", mount.target));
    }
    for key in spec.labels.keys().filter(|key| non_empty_label(&spec.labels, key).is_some()) {
        let setting = without_place(key);
        if REFUSED_SETTINGS.contains(&setting) || (setting == HTTPS_BASIC_AUTH && key != setting) {
            return Some(format!("the label {key}"));
        }
    }
    let routes = HttpsRoute::from_labels(&spec.labels).unwrap_or_default();
    if let Some(route) = routes.iter().find(|route| !is_own_host(&route.host, name, fork)) {
        return Some(format!("the host name {}", route.host));
    }
    let has_password = spec.labels.get(HTTPS_BASIC_AUTH) == Some(&password_secret_name(name));
    let logs_locally = task.log_driver.as_ref().is_some_and(|(driver, _)| LOCAL_LOG_DRIVERS.contains(&driver.as_str()));
    let ways = [
        (!routes.is_empty() && !has_password, "a route without the fork's password"),
        (task.networks.is_empty() && !task.container.host_access.has_no_network, "the default network"),
        (matches!(spec.mode, ServiceMode::Global | ServiceMode::Replicated { replicas: 2.. }), "several replicas"),
        (!spec.endpoint.ports.is_empty(), "a published port"),
        (spec.left_out.contains(SENT_AS_SERVICE), "a schedule"),
        (!logs_locally, "a log driver other than local, json-file and none"),
        (has_privileges(task), "added privileges, devices or the host's namespaces"),
    ];
    ways.iter().find(|(is_open, _)| *is_open).map(|(_, way)| (*way).to_owned())
}

fn is_sealed_mount(mount: &Mount, name: &str, fork: &Fork) -> bool {
    match mount.kind {
        MountKind::Volume => {
            let is_own = fork_in_name(&mount.source) == Some(name)
                && mount.volume_labels.get(FORK_VOLUME_LABEL) == Some(&fork.id);
            let is_plain = matches!(mount.volume_driver.as_str(), "" | "local") && mount.volume_options.is_empty();
            is_plain && (is_own || mount.source.is_empty())
        }
        MountKind::Bind => mount.readonly && !is_place_of_sockets(&mount.source) && !mount.source.contains("{{"),
        MountKind::Tmpfs | MountKind::Image => true,
    }
}

fn is_own_host(host: &str, name: &str, fork: &Fork) -> bool {
    host.split_once('.').is_some_and(|(first, domain)| domain == fork.domain && first.split("--").next() == Some(name))
}

fn has_privileges(task: &TaskSpec) -> bool {
    let container = &task.container;
    let access = &container.host_access;
    access.privileged
        || !access.devices.is_empty()
        || access.gpus != 0
        || access.ipc_mode == "host"
        || !access.pid_mode.is_empty()
        || !task.resources.reserve_generic.is_empty()
        || !container.capability_add.iter().all(|name| is_default_capability(name))
        || !container.security_opt.iter().chain(&access.security_opt).all(|option| is_restricting_option(option))
}

/// Gives a service of a new fork what the API does not show of the source's image: its registry login, and the build
/// that its name has meant.
pub(crate) fn inherit_image(store: &Store, spec: &mut ServiceSpec) {
    let Some((_, fork)) = store.fork_of(&spec.labels).filter(|(_, fork)| fork.phase == ForkPhase::Preparing) else {
        return;
    };
    let own = &mut spec.task.container;
    let mut sources = services_of(store, &fork.source).map(|source| &source.spec.task.container);
    if let Some(source) = sources.find(|source| source.image == own.image) {
        own.pull_auth = source.pull_auth.clone();
        own.image_pin.clone_from(&source.image_pin);
    }
}
