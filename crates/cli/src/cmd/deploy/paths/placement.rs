//! Keeps together what is on one host under Compose and depends on that. Does no I/O.

use super::Deployed;
use anyhow::{Result, bail};
use skep_api_types::mount::{Mount, VolumeOptions};
use skep_api_types::service::ServiceSpec;
use skep_compose::{NAMESPACE_LABEL, Stack, StackService};
use skep_model::project_paths::{PathKind, path_label};
use skep_rollout::specs::data_protection::has_volumes_anywhere;
use skep_rollout::specs::path_names::SAME_NODE_TARGET;
use skep_rollout::specs::stopping::is_autoscaled;
use std::collections::BTreeSet;

const PROXY_IMAGES: [&str; 4] = ["traefik", "nginx-proxy", "docker-gen", "caddy"];

/// Returns the lines that tell the user.
///
/// # Errors
/// Services that share a volume may have no node in common.
pub(super) fn keep_sharers_together(name: &str, stack: &mut Stack, deployed: &Deployed) -> Result<Vec<String>> {
    let mut lines = Vec::from_iter(join_proxy_and_its_services(name, stack));
    require_common_constraints(stack)?;
    for service in stack.services.iter_mut().filter(|service| follows_volumes(&service.spec)) {
        let volume = node_local_volumes(&service.spec).next().map(|mount| mount.source.clone());
        let old = deployed.get(&service.name).map(|old| &old.spec);
        if let Some(volume) = volume.filter(|_| should_replicas_share(&service.spec, old)) {
            service.spec.labels.insert(skep_settings::VOLUMES.into(), "shared".into());
            lines.push(format!("The replicas of service {} run on one node, to share volume {volume}", service.name));
        }
    }
    Ok(lines)
}

/// Lets the readers of the API socket look up the port that their node has chosen for them, as a broker does to
/// advertise it. Returns warnings for those that seem to name another container.
pub(super) fn prepare_socket_readers(stack: &mut Stack) -> Vec<String> {
    for reader in stack.services.iter_mut().filter(|service| reads_api_socket(service)) {
        let ports = reader.spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports);
        for port in
            ports.filter(|port| port.published_port == 0 && matches!(port.publish_mode.as_str(), "" | "ingress"))
        {
            port.publish_mode = "host".into();
        }
    }
    let mut warnings = Vec::new();
    for reader in stack.services.iter().filter(|service| reads_api_socket(service)) {
        let container = reader.spec.task_template.container_spec.iter();
        let texts = container.flat_map(|it| it.command.iter().chain(&it.args).chain(&it.env).chain(it.labels.values()));
        let words: BTreeSet<&str> = texts.flat_map(|text| text.split([' ', '=', ',', ';'])).collect();
        for other in stack.services.iter().filter(|other| other.name != reader.name) {
            let mut aliases = other.spec.task_template.networks.iter().flat_map(|network| &network.aliases);
            if let Some(alias) = aliases.find(|alias| words.contains(alias.as_str())) {
                warnings.push(format!(
                    "Service {} mentions {alias}, which works as a host name, but names no container on the API socket. \
                     There, use the label com.docker.swarm.service.name={}",
                    reader.name, other.name
                ));
            }
        }
    }
    warnings
}

/// Services without a common node would each get a copy of their volume.
fn require_common_constraints(stack: &Stack) -> Result<()> {
    let constraints = |service: &StackService| -> BTreeSet<String> {
        service.spec.task_template.constraints().iter().map(|text| text.replace(' ', "").to_lowercase()).collect()
    };
    let placed: Vec<_> = stack.services.iter().filter(|service| follows_volumes(&service.spec)).collect();
    for (index, one) in placed.iter().enumerate() {
        for other in &placed[..index] {
            let is_shared = |mount: &&Mount| node_local_volumes(&other.spec).any(|it| it.source == mount.source);
            let Some(shared) = node_local_volumes(&one.spec).find(is_shared) else { continue };
            if !constraints(one).is_subset(&constraints(other)) && !constraints(other).is_subset(&constraints(one)) {
                bail!(
                    "services {} and {} share volume {}, so they must run on one node: give both the same constraints, or \
                     each its own volume",
                    other.name,
                    one.name,
                    shared.source
                );
            }
        }
    }
    Ok(())
}

pub(super) fn has_several_replicas(spec: &ServiceSpec) -> bool {
    spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas > Some(1)) || is_autoscaled(spec)
}

fn should_replicas_share(spec: &ServiceSpec, old: Option<&ServiceSpec>) -> bool {
    let task = &spec.task_template;
    let is_spread = task.placement.as_ref().is_some_and(|it| it.max_replicas > 0 || !it.preferences.is_empty());
    let is_merged = |mount: &Mount| {
        let kind = task.container_spec.as_ref().and_then(|container| container.labels.get(&path_label(&mount.target)));
        kind.is_some_and(|kind| kind == PathKind::Merged.name())
    };
    // A second writer can corrupt a database that has had one so far, so the user must ask for that.
    let gains_writers = old
        .is_some_and(|old| !has_several_replicas(old) && !old.labels.contains_key(skep_settings::VOLUMES))
        && node_local_volumes(spec).any(|mount| !mount.read_only && !is_merged(mount));
    has_several_replicas(spec) && !spec.labels.contains_key(skep_settings::VOLUMES) && !is_spread && !gains_writers
}

fn follows_volumes(spec: &ServiceSpec) -> bool {
    spec.mode.global.is_none() && spec.mode.global_job.is_none() && !has_volumes_anywhere(spec)
}

fn node_local_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task_template.mounts().iter().filter(|mount| {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let is_plain = driver.is_none_or(|it| matches!(it.name.as_str(), "" | "local") && it.options.is_empty());
        mount.kind == "volume" && !mount.source.is_empty() && !mount.source.contains("{{") && is_plain
    })
}

/// The API socket lists only the containers of its own node.
fn join_proxy_and_its_services(name: &str, stack: &mut Stack) -> Option<String> {
    let has_reader = stack.services.iter().any(reads_api_socket);
    let Some(proxy) = stack.services.iter().find(|service| has_reader && is_proxy(service)) else {
        return join_reader_and_plain_services(name, stack);
    };
    let proxy = proxy.name.clone();
    let has_marked = stack.services.iter().any(|service| service.name != proxy && is_marked_for_proxy(service));
    let has_service_labels = |service: &StackService| service.spec.labels.keys().any(|key| is_proxy_label(key));
    // A proxy that is set up for a swarm reads the labels of services, and finds tasks on every node.
    if !has_marked && stack.services.iter().any(has_service_labels) {
        return None;
    }
    for service in stack.services.iter_mut().filter(|service| follows_volumes(&service.spec)) {
        if !has_marked || service.name == proxy || reads_api_socket(service) || is_marked_for_proxy(service) {
            service.spec.container_mut().mounts.push(same_node_mount(name));
        }
    }
    Some(format!(
        "Service {proxy} sees only its own node through the API socket, so the services behind it run there too. The \
         built-in proxy reaches every node: write ports: [\"HOST:PORT/https\"], as docs/start/from-traefik.md shows"
    ))
}

/// A log collector or a dashboard expects to see its whole project. What the file itself places stays where it is.
fn join_reader_and_plain_services(name: &str, stack: &mut Stack) -> Option<String> {
    let reader = stack.services.iter().find(|service| reads_api_socket(service) && is_for_one_host(&service.spec));
    let reader = reader.filter(|_| stack.services.len() > 1)?.name.clone();
    for service in stack.services.iter_mut().filter(|service| is_for_one_host(&service.spec)) {
        service.spec.container_mut().mounts.push(same_node_mount(name));
    }
    Some(format!(
        "Service {reader} sees only its own node through the API socket, so the other services run there too, unless \
         they have replicas, constraints or a standby"
    ))
}

fn is_for_one_host(spec: &ServiceSpec) -> bool {
    follows_volumes(spec)
        && !has_several_replicas(spec)
        && spec.task_template.constraints().is_empty()
        && !spec.labels.contains_key(skep_settings::STANDBY)
}

fn same_node_mount(name: &str) -> Mount {
    let labels = [(NAMESPACE_LABEL.into(), name.into())].into();
    Mount {
        read_only: true,
        volume_options: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
        ..Mount::new("volume", &format!("{name}_same-node"), SAME_NODE_TARGET)
    }
}

fn reads_api_socket(service: &StackService) -> bool {
    let mut sources = service.spec.task_template.mounts().iter().map(|mount| &mount.source);
    sources.any(|source| {
        source.ends_with("/docker.sock") || source.ends_with("/skep.sock") || source.trim_end_matches('/') == "/var/run"
    })
}

fn is_proxy(service: &StackService) -> bool {
    let spec = &service.spec;
    let words = || spec.task_template.container_spec.iter().flat_map(|it| it.args.iter().chain(&it.env));
    let mentions = |text: &str| words().any(|word| word.to_lowercase().replace('_', ".").contains(text));
    let mut ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let serves_web = PROXY_IMAGES.iter().any(|image| service.image.contains(image))
        || ports.any(|port| matches!(port.target_port, 80 | 443));
    follows_volumes(spec)
        && serves_web
        && (reads_api_socket(service) || mentions("providers.docker") || mentions("docker.host="))
        && !(mentions("providers.swarm") || mentions("swarmmode"))
}

fn is_marked_for_proxy(service: &StackService) -> bool {
    service.spec.task_template.container_spec.as_ref().is_some_and(|container| {
        container.labels.iter().any(|(key, value)| is_proxy_label(key) && value != "false")
            || container.env.iter().any(|entry| entry.starts_with("VIRTUAL_HOST"))
    })
}

fn is_proxy_label(key: &str) -> bool {
    key.starts_with("traefik.") || key.starts_with("caddy")
}
