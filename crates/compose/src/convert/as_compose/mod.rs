//! Converts a project to a stack that behaves as the project does under Compose. Each service is converted as for any
//! stack, and then gets what `docker stack deploy` leaves out.

mod host_access;
mod names;
mod networks;

use super::local::host_config::parse_microseconds;
use super::secrets_and_configs::{SecretOrConfigKind, check_contents, convert_secrets_or_configs};
use super::{Stack, StackNamespace, StackService, service, variables};
use crate::dependency_order::services_in_start_order;
use crate::error::{Error, Result};
use crate::file_reader::FileReader;
use crate::literal_braces::escape_literal_braces;
use crate::project::Project;
use crate::reading::Reading;
use crate::refusals::Refusals;
use crate::units;
use crate::yaml_tree::Node;
use skep_api_types::service::{Platform, ServiceSpec};
use skep_settings::{COMPOSE_READING_LABEL, CPU_SHARES, CPUSET, DOMAINNAME, SHM_SIZE};

/// The kernel's default for `cpu_period`.
const CPU_PERIOD_MICROS: i64 = 100_000;

pub(super) fn convert_stack(
    project: &Project,
    namespace: &StackNamespace<'_>,
    files: &dyn FileReader,
) -> (Stack, Refusals) {
    let mut refusals = project.refusals.clone();
    let mut stack = Stack::default();
    for key in refusals.keep(services_in_start_order(project)).unwrap_or_default() {
        stack.services.extend(convert_service(project, &key, namespace, &mut refusals));
    }
    networks::convert_networks(project, namespace, &mut stack, &mut refusals);
    names::add_aliases(project, namespace, &mut stack.services, &mut refusals);
    names::make_names_valid(project, &mut stack, &mut refusals);
    for (kind, objects) in
        [(SecretOrConfigKind::Secret, &mut stack.secrets), (SecretOrConfigKind::Config, &mut stack.configs)]
    {
        if check_contents(project, kind, files, &mut refusals) {
            *objects = refusals.keep(convert_secrets_or_configs(project, kind, namespace, files)).unwrap_or_default();
        }
    }
    refusals.keep(project.services_to_build());
    refusals.keep(variables::pin_variables(project, namespace.0, &mut stack.services, &stack.secrets));
    for service in &mut stack.services {
        escape_literal_braces(&mut service.spec);
    }
    for (at, messages) in &project.missing_values {
        refusals.forget_at(at);
        messages.iter().for_each(|message| refusals.add_error(Error::at_position(at, message)));
    }
    (stack, refusals)
}

fn convert_service(
    project: &Project,
    key: &str,
    namespace: &StackNamespace<'_>,
    refusals: &mut Refusals,
) -> Option<StackService> {
    let node = project.find_definition("services", key)?;
    let converted = refusals.keep(service::convert_service(project, key, namespace));
    let is_valid = converted.is_some();
    // The other keys of an invalid service may have refusals too.
    let mut service = converted.unwrap_or_default();
    if !is_valid {
        service::refuse_each_part(project, key, node, namespace, refusals);
    }
    service.always_pulls = refusals.keep(always_pulls(project, node)).unwrap_or(false);
    let spec = &mut *service.spec;
    spec.labels.insert(COMPOSE_READING_LABEL.into(), Reading::Compose.to_string());
    if node.get("entrypoint").is_some() && node.items_at("entrypoint").is_empty() {
        // The API does not tell an empty list from none.
        spec.container_mut().command = vec![String::new()];
    }
    for (key, label) in
        [("cpu_shares", CPU_SHARES), ("cpuset", CPUSET), ("domainname", DOMAINNAME), ("shm_size", SHM_SIZE)]
    {
        set_label(spec, label, node.get_string_or_empty(key));
    }
    apply_platform(node, spec);
    refusals.keep(apply_cpu_quota(node, spec));
    refusals.keep(apply_swap(node, spec));
    host_access::apply_host_access(node, spec, refusals);
    networks::apply_network_mode(project, key, node, spec, refusals);
    is_valid.then_some(service)
}

/// Sets a `skep.*` label, unless the value is empty or `x-skep` has set it.
fn set_label(spec: &mut ServiceSpec, label: &str, value: String) {
    if !value.is_empty() {
        spec.labels.entry(label.into()).or_insert(value);
    }
}

fn always_pulls(project: &Project, service: &Node) -> Result<bool> {
    let Some(node) = service.get("pull_policy") else { return Ok(false) };
    let mut builders = project.section_entries("services").filter(|(_, other)| other.get("build").is_some());
    let is_built = builders.any(|(_, other)| other.get("image") == service.get("image"));
    match node.as_text().unwrap_or_default().as_str() {
        "never" if !is_built => Err(node.error_at_node(
            "pull_policy: never is refused, because the nodes do not have the images of this machine: add build, or \
             push the image and remove the key",
        )),
        "" | "never" | "missing" | "if_not_present" | "build" => Ok(false),
        "always" | "refresh" | "daily" | "weekly" => Ok(true),
        period if period.starts_with("every_") => Ok(true),
        _ => Err(node.error_at_node("this pull_policy is not known: write always, missing, build or never")),
    }
}

/// A build decides the platform of its service itself.
fn apply_platform(node: &Node, spec: &mut ServiceSpec) {
    let text = node.get_string_or_empty("platform").to_lowercase();
    let (os, rest) = text.split_once('/').unwrap_or(("linux", &text));
    let architecture = rest.split('/').next().unwrap_or_default();
    // Nodes name the variants of 32-bit ARM in other ways.
    if !matches!(architecture, "" | "linux" | "arm") && node.get("build").is_none() {
        spec.placement_mut().platforms = vec![Platform { architecture: architecture.into(), os: os.into() }];
    }
}

fn apply_cpu_quota(node: &Node, spec: &mut ServiceSpec) -> Result<()> {
    let quota = node.get("cpu_quota").map_or(Ok(0), parse_microseconds)?;
    let period = node.get("cpu_period").map_or(Ok(0), parse_microseconds)?;
    if quota <= 0 {
        return Ok(());
    }
    let limits = spec.task_template.resources.get_or_insert_default().limits.get_or_insert_default();
    if limits.nano_cpus != 0 {
        return Err(node.error_at_node("cpus and cpu_quota set the same limit: remove one of them"));
    }
    limits.nano_cpus = quota.saturating_mul(1_000_000_000) / if period > 0 { period } else { CPU_PERIOD_MICROS };
    Ok(())
}

fn apply_swap(node: &Node, spec: &mut ServiceSpec) -> Result<()> {
    let memory = super::deploy::convert_resources(node)?.limits.map_or(0, |limits| limits.memory_bytes);
    let resources = spec.task_template.resources.get_or_insert_default();
    resources.memory_swappiness = node.get("mem_swappiness").map(Node::as_int).transpose()?.filter(|value| *value > 0);
    let Some(limit) = node.get("memswap_limit") else { return Ok(()) };
    resources.swap_bytes = match limit.as_int().or_else(|_| units::parse_byte_size(limit))? {
        0 => None,
        ..0 => (memory > 0).then_some(-1),
        total if (1..=total).contains(&memory) => Some(total - memory),
        _ => return Err(limit.error_at_node("memswap_limit includes the memory: set a mem_limit that is not larger")),
    };
    Ok(())
}
