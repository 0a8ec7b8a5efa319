//! Whether two versions of a service can run at once.

use super::data_protection::data_directories;
use skep_api_types::mount::Mount;
use skep_api_types::service::ServiceSpec;

/// Whether a new task can run while the task that it replaces still does.
pub fn can_run_beside_old_task(spec: &ServiceSpec) -> bool {
    let task = &spec.task_template;
    let needs_single_writer = single_writer_mounts(spec).next().is_some();
    let mut ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let has_host_ports =
        ports.any(|port| port.is_host_mode()) || task.networks.iter().any(|network| network.target == "host");
    let has_devices =
        [skep_settings::DEVICES, skep_settings::GPUS].iter().any(|label| spec.labels.contains_key(*label));
    // The new task would wait for ever if every node has its share.
    let is_limited_per_node = task.placement.as_ref().is_some_and(|placement| placement.max_replicas > 0);
    !(needs_single_writer || has_host_ports || has_devices || is_limited_per_node)
}

/// Returns the names of the volumes that only one task of the service may write to.
pub fn single_writer_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    single_writer_mounts(spec).filter(|mount| mount.kind == "volume").map(|mount| mount.source.as_str())
}

fn single_writer_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let is_shared = spec.labels.get(skep_settings::VOLUMES).is_some_and(|value| value.contains("shared"));
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts);
    mounts.filter(move |mount| {
        !is_shared && matches!(mount.kind.as_str(), "volume" | "bind") && !mount.source.is_empty() && !mount.read_only
    })
}

/// Whether both write to one volume that allows a single writer, as a service and its renamed successor do.
pub fn share_single_writer_volume(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    single_writer_volumes(one).any(|name| single_writer_volumes(other).any(|it| it == name))
}

/// Whether both mount one directory of their node, and at least one of them writes to it.
pub fn share_written_directory(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    data_directories(one).shared_with(&data_directories(other)).next().is_some()
}
