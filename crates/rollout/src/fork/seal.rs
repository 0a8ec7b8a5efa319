//! Turns the spec of a service into that of a sealed fork. Does no I/O. The managers check the result.

use super::{names, routes};
use crate::specs::path_names::{SAME_NODE_TARGET, name_after_path};
use crate::specs::stopping::is_autoscaled;
use crate::{Error, Result};
use skep_api_types::Lossless;
use skep_api_types::fork::Fork;
use skep_api_types::mount::{Driver, Mount};
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::service::{Mode, NetworkAttachment, ServiceSpec};
use skep_model::fork::{FORK_VOLUME_LABEL, LOCAL_LOG_DRIVERS, MountReplacement, Replacements, is_place_of_sockets};
use skep_model::host_privileges::{is_default_capability, is_restricting_option};
use skep_model::project_paths::{path_label, volume_of_replica};
use skep_settings::stack_names::name_in_stack;
use skep_settings::{self as settings, FORK_ORDER, FORK_REPLACE, FORK_SKIP, PREFIX, STACK_LABEL};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The settings that a fork inherits, besides those of routes. A new setting stays out of forks until it is listed.
const KEPT_SETTINGS: [&str; 9] = [
    settings::CPUSET,
    settings::CPU_SHARES,
    settings::DOMAINNAME,
    settings::FORK_REPLACE,
    settings::NETWORK_MODE,
    settings::SECURITY_OPT,
    settings::SESSION_AFFINITY,
    settings::SHM_SIZE,
    settings::STOPPED_REPLICAS,
];
/// With these labels, production's proxies, schedulers and backups would take a fork's container for one of theirs.
const LABELS_OF_OTHER_TOOLS: [&str; 5] = ["traefik.", "caddy", "swarm.cronjob.", "ofelia.", "docker-volume-backup."];
/// Directories of the node that hold settings and programs, and no sockets.
const STATIC_DIRECTORIES: [&str; 3] = ["/etc", "/lib", "/usr"];

pub struct Seal<'a> {
    fork: &'a Fork,
    main_host: String,
}

/// Whether a fork has no such service: it is skipped, or runs on a schedule.
pub fn is_left_out(spec: &ServiceSpec) -> bool {
    is_skipped(spec) || is_on(spec, "swarm.cronjob.enable") || !label(spec, settings::SCHEDULE).is_empty()
}

pub(super) fn is_skipped(spec: &ServiceSpec) -> bool {
    is_on(spec, FORK_SKIP)
}

/// Numbers services so that each comes after those that it needs. They are given by key, in dependency order.
pub fn wake_orders<'a>(services: impl Iterator<Item = (&'a str, Vec<&'a str>)>) -> BTreeMap<String, u32> {
    let mut orders = BTreeMap::<String, u32>::new();
    for (key, needs) in services {
        let order = needs.iter().filter_map(|needed| orders.get(*needed)).max().map_or(1, |last| last + 1);
        orders.insert(key.to_owned(), order);
    }
    orders
}

impl<'a> Seal<'a> {
    /// The shortest host name of the unsealed `specs` becomes the fork's plain one.
    pub fn new<'s>(fork: &'a Fork, specs: impl Iterator<Item = &'s ServiceSpec>) -> Self {
        Self { fork, main_host: routes::main_host(specs.filter(|spec| !is_left_out(spec))) }
    }

    /// Seals all but the mounts of the service `key`, whose networks must be given by name. Call it once for each spec.
    ///
    /// # Errors
    /// The service has a way out, and no replacement for it.
    pub fn seal_service(&self, spec: &mut ServiceSpec, key: &str, wake_order: u32) -> Result {
        let replacements = replacements_of(spec)?;
        let mut refusals = Vec::new();
        if remove_privileges(spec) && !replacements.drops_privileges {
            refusals.push(refusal(key, "added privileges, devices or the host's namespaces", "privileges=none"));
        }
        match spec.task_template.log_driver.as_ref().map_or("", |driver| &driver.name) {
            name if LOCAL_LOG_DRIVERS.contains(&name) => {}
            // The node's default may be a remote driver.
            name if name.is_empty() || name == "journald" || replacements.logs_locally => {
                spec.task_template.log_driver = Some(Driver::named("local"));
            }
            name => refusals.push(refusal(key, &format!("the log driver {name}"), "logging=local")),
        }
        let is_idle = is_autoscaled(spec) && !spec.labels.contains_key(settings::STOPPED_REPLICAS);
        let runs = is_idle || spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas != Some(0));
        spec.name = name_in_stack(&self.fork.name, key);
        self.seal_labels(spec);
        self.seal_networks(spec, key);
        if spec.mode.global_job.is_some() {
            spec.mode = Mode::replicated_job(None, None);
        } else if runs && !spec.mode.is_job() {
            spec.mode = Mode::replicated(Some(1));
            spec.labels.insert(FORK_ORDER.into(), wake_order.to_string());
        }
        if let Some(endpoint) = &mut spec.endpoint_spec {
            let tcp = endpoint.ports.drain(..).filter(|port| matches!(port.protocol.as_str(), "" | "tcp"));
            let ports = Vec::from_iter(tcp.map(|port| port.target_port.to_string())).join(",");
            spec.labels.extend((!ports.is_empty()).then(|| (settings::FORK_PORTS.into(), ports)));
        }
        // A fork must not keep production's tasks from being placed.
        if let Some(resources) = &mut spec.task_template.resources {
            resources.reservations = None;
        }
        into_result(&refusals)
    }

    fn seal_labels(&self, spec: &mut ServiceSpec) {
        let mut added = routes::route_labels(self.fork, &self.main_host, &spec.labels);
        // With `anywhere`, the task could start away from its copy.
        if label(spec, settings::VOLUMES).contains("shared") {
            added.insert(settings::VOLUMES.into(), "shared".into());
        }
        spec.labels.retain(|key, _| !key.starts_with(PREFIX) || KEPT_SETTINGS.contains(&key.as_str()));
        spec.labels.append(&mut added);
        let container = spec.task_template.container_spec.get_or_insert_default();
        for labels in [&mut spec.labels, &mut container.labels] {
            labels.retain(|key, _| !LABELS_OF_OTHER_TOOLS.iter().any(|prefix| key.starts_with(prefix)));
            labels.insert(STACK_LABEL.into(), self.fork.name.clone());
            labels.entry("com.docker.compose.project".into()).and_modify(|name| name.clone_from(&self.fork.name));
        }
    }

    fn seal_networks(&self, spec: &mut ServiceSpec, key: &str) {
        let has_no_network = label(spec, settings::NETWORK_MODE) == "none";
        let networks = &mut spec.task_template.networks;
        if networks.is_empty() && !has_no_network {
            let target = name_in_stack(&self.fork.name, "default");
            networks.push(NetworkAttachment { target, aliases: vec![key.into()], ..NetworkAttachment::default() });
        }
        // Settings and stored data may name the service as production does, also by Compose's name of its container.
        let mut added = vec![name_in_stack(&self.fork.source, key)];
        if spec.labels.contains_key(settings::COMPOSE_READING_LABEL) {
            added.extend([&self.fork.source, &self.fork.name].map(|stack| format!("{stack}-{key}-1")));
        }
        for network in networks {
            network.target = names::network_name(self.fork, &network.target);
            network.driver_opts.clear();
            network.aliases.retain(|alias| !added.contains(alias));
            network.aliases.extend_from_slice(&added);
        }
    }

    /// Returns the networks of the sealed `specs`. `originals` are those that they had before, as far as they are known.
    pub fn networks<'s>(
        &self,
        specs: impl Iterator<Item = &'s ServiceSpec>,
        originals: &[(String, Lossless<NetworkCreateRequest>)],
    ) -> Vec<(String, Lossless<NetworkCreateRequest>)> {
        let used: BTreeSet<&String> =
            specs.flat_map(|spec| &spec.task_template.networks).map(|it| &it.target).collect();
        let mut networks = Vec::new();
        for name in used {
            let labels = [(STACK_LABEL.to_owned(), self.fork.name.clone())].into();
            let mut network = NetworkCreateRequest {
                driver: "overlay".into(),
                internal: true,
                labels,
                ..NetworkCreateRequest::default()
            };
            if let Some((_, original)) = originals.iter().find(|(old, _)| names::network_name(self.fork, old) == *name)
            {
                network.enable_ipv6 = original.enable_ipv6.filter(|is_on| *is_on);
                network.options.extend(original.options.clone().remove_entry("encrypted"));
            }
            networks.push((name.clone(), network.into()));
        }
        networks
    }

    /// Gives the fork its own volumes in place of those that are on a node's disk. It can be repeated.
    pub fn rename_volumes(&self, spec: &mut ServiceSpec) {
        let named = spec.container_mut().mounts.iter_mut().filter(|mount| !mount.source.is_empty());
        named.filter(|mount| is_plain_volume(mount)).for_each(|mount| self.take_volume(mount));
    }

    fn take_volume(&self, mount: &mut Mount) {
        mount.source = names::own_name(self.fork, &volume_of_replica(&mount.source, 1));
        let labels = &mut mount.volume_options.get_or_insert_default().labels;
        labels.insert(STACK_LABEL.into(), self.fork.name.clone());
        labels.insert(FORK_VOLUME_LABEL.into(), self.fork.id.clone());
    }

    /// Seals all mounts of the service `key`. It can be repeated.
    ///
    /// # Errors
    /// A mount leads out of the fork, and has no replacement.
    pub fn seal_mounts(&self, spec: &mut ServiceSpec, key: &str) -> Result {
        let replacements = replacements_of(spec)?;
        let mut refusals = Vec::new();
        let container = spec.container_mut();
        for mut mount in std::mem::take(&mut container.mounts) {
            let leads_out = mount.kind == "bind" || (mount.kind == "volume" && !is_plain_volume(&mount));
            let may_be_read = mount.kind == "bind" && !is_place_of_sockets(&mount.source);
            let is_static = STATIC_DIRECTORIES.iter().any(|directory| Path::new(&mount.source).starts_with(directory));
            match replacements.of_mount(&mount.target) {
                _ if mount.target == SAME_NODE_TARGET => continue,
                Some(MountReplacement::Nothing) => {
                    container.labels.remove(&path_label(&mount.target));
                    continue;
                }
                Some(MountReplacement::EmptyVolume) if leads_out => {
                    container.labels.remove(&path_label(&mount.target));
                    let origin = format!("empty {}", mount.source.replace(&self.fork.name, &self.fork.source));
                    mount = Mount::new("volume", &name_after_path(&self.fork.name, &origin), &mount.target);
                }
                Some(MountReplacement::ReadOnly) if may_be_read || !leads_out => mount.read_only = true,
                _ if !leads_out || (may_be_read && is_static && mount.read_only) => {}
                _ => refusals.push(refuse_mount(key, &mount, may_be_read)),
            }
            container.mounts.push(mount);
        }
        self.rename_volumes(spec);
        into_result(&refusals)
    }

    /// Returns the name that a secret or config has in the fork.
    pub fn file_name(&self, name: &str) -> String {
        names::file_name(self.fork, name)
    }
}

/// Returns whether the service had any.
fn remove_privileges(spec: &mut ServiceSpec) -> bool {
    let before = spec.clone();
    spec.task_template.networks.retain(|network| network.target != "host");
    let options = label(&before, settings::SECURITY_OPT);
    if !options.split(',').all(|option| option.is_empty() || is_restricting_option(option)) {
        spec.labels.remove(settings::SECURITY_OPT);
    }
    let container = spec.container_mut();
    container.capability_add.retain(|name| is_default_capability(name));
    if let Some(privileges) = &mut container.privileges {
        privileges.seccomp.take_if(|seccomp| seccomp.mode != "default");
        privileges.app_armor.take_if(|profile| profile.mode != "default");
        privileges.selinux_context = None;
    }
    let reserved = before.task_template.resources.as_ref().and_then(|resources| resources.reservations.as_ref());
    // The labels go with all other settings that a fork does not keep.
    *spec != before
        || reserved.is_some_and(|reserved| !reserved.generic_resources.is_empty())
        || is_on(spec, settings::PRIVILEGED)
        || label(spec, settings::IPC) == "host"
        || [settings::DEVICES, settings::GPUS, settings::PID].iter().any(|key| !label(spec, key).is_empty())
}

fn refuse_mount(key: &str, Mount { kind, source, target, .. }: &Mount, may_be_read: bool) -> String {
    let what = match kind.as_str() {
        "bind" => format!("{source} of its node at {target}"),
        _ => format!("a volume with a driver or options at {target}"),
    };
    let read_only = if may_be_read { format!(", {target}=read-only if it holds no socket,") } else { String::new() };
    refusal(key, &what, &format!("{target}=empty{read_only} or {target}=none"))
}

fn refusal(key: &str, what: &str, replacement: &str) -> String {
    format!(
        "service {key} has {what}, which would lead out of a fork: give it the setting fork-replace with {replacement}, \
         or leave it out with fork-skip"
    )
}

fn into_result(refusals: &[String]) -> Result {
    if refusals.is_empty() { Ok(()) } else { Err(Error::new(refusals.join("\n"))) }
}

/// # Errors
/// The service's `fork-replace` is malformed.
pub fn replacements_of(spec: &ServiceSpec) -> Result<Replacements> {
    Replacements::parse(label(spec, FORK_REPLACE))
        .map_err(|reason| Error::new(format!("service {}: {reason}", spec.name)))
}

/// Whether the volume is a directory in the data root of a node.
pub(super) fn is_plain_volume(mount: &Mount) -> bool {
    let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
    mount.kind == "volume" && driver.is_none_or(|it| matches!(it.name.as_str(), "" | "local") && it.options.is_empty())
}

pub(super) fn label<'a>(spec: &'a ServiceSpec, key: &str) -> &'a str {
    spec.labels.get(key).map_or("", |value| value.trim())
}

fn is_on(spec: &ServiceSpec, key: &str) -> bool {
    label(spec, key).eq_ignore_ascii_case("true")
}
