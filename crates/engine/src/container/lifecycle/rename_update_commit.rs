//! Container changes that start no process, such as `rename`, `update` and `commit`.

use super::ContainerLifecycle;
use crate::container::spec::resources;
use crate::container::{freezer, mounts, state_file};
use crate::network::dns_names;
use crate::rootfs::mount_points;
use skep_image::NewImage;
use skep_model::container::{ContainerInfo, ContainerSpec, ContainerStatus, Resources, RestartMode, RestartPolicy};
use skep_model::id::ContainerId;
use skep_model::{Error, Result, name_validation};
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl ContainerLifecycle {
    pub(crate) async fn rename(self: &Arc<Self>, name: &str, new_name: &str) -> Result<()> {
        let new_name = new_name.trim_start_matches('/');
        if new_name.is_empty() {
            return Err(Error::invalid("New name cannot be empty"));
        }
        name_validation::validate_object_name("container", new_name)?;
        let container = self.registry.find(name)?;
        let owned = container.lock().await;
        let before = container.info();
        if before.name == new_name {
            return Err(Error::invalid("Renaming a container with the same name as its current name"));
        }
        let reservation = self.registry.reserve_name(new_name, &before.id)?;
        let mut after = (*before).clone();
        set_name(&mut after, new_name);
        state_file::save_container_record(&self.paths.container_dir(&before.id), &after, true)?;
        reservation.keep_name_reserved();
        self.registry.release_name(&before.name);
        let info = container.update_info(|info| set_name(info, new_name));
        self.networks.update_endpoint_dns_names(&info).await;
        self.events.emit_container_event(&info, "rename", &[("oldName", &format!("/{}", before.name))]);
        drop(owned);
        self.rename_link_target(&before.name, new_name).await
    }

    pub(crate) async fn update(
        self: &Arc<Self>,
        name: &str,
        resources: Resources,
        restart: Option<RestartPolicy>,
    ) -> Result<Vec<String>> {
        let container = self.registry.find(name)?;
        let _owned = container.lock().await;
        let info = container.info();
        if matches!(info.state.status, ContainerStatus::Removing | ContainerStatus::Dead) {
            return Err(Error::conflict(format!(
                "Cannot update container {}: Container is marked for removal and cannot be \"update\".",
                info.id
            )));
        }
        let merged = merge_resources(&info.host.resources, &resources);
        resources::validate_resource_limits(&merged, &self.kernel)?;
        if let Some(policy) = &restart
            && info.host.auto_remove
            && policy.mode != RestartMode::No
        {
            return Err(Error::conflict(
                "Restart policy cannot be updated because AutoRemove is enabled for the container",
            ));
        }
        let mut after = (*info).clone();
        after.host.resources = merged;
        if let Some(policy) = restart {
            after.host.restart_policy = policy;
        }
        let warnings = if info.state.status.is_running() && info.state.pid != 0 {
            self.apply_cgroup_limits(&info, &after)
                .map_err(|error| error.context(format!("Cannot update container {}", info.id)))?
        } else {
            Vec::new()
        };
        state_file::save_container_record(&self.paths.container_dir(&info.id), &after, true)?;
        let info = container.update_info(|info| {
            info.host.resources = after.host.resources;
            info.host.restart_policy = after.host.restart_policy;
        });
        self.events.emit_container_event(&info, "update", &[]);
        Ok(warnings)
    }

    /// Writes changed resource limits to the running container's cgroups. Returns warnings.
    fn apply_cgroup_limits(&self, before: &ContainerInfo, after: &ContainerInfo) -> Result<Vec<String>> {
        let path = self.paths.cgroup_path(after);
        let mut warnings = Vec::new();
        let before = &before.host.resources;
        let after = &after.host.resources;
        let mut files = plan_cgroup_limit_writes(before, after, self.kernel.cgroup_v2);
        if after.blkio_weight != before.blkio_weight {
            match resources::io_weight_cgroup_values(after.blkio_weight, || self.kernel.io_weight_files()) {
                writes if writes.is_empty() => warnings.push(resources::NO_IO_WEIGHT.into()),
                writes => files.push((if self.kernel.cgroup_v2 { "io" } else { "blkio" }, writes)),
            }
        }
        for (controller, writes) in files {
            if !self.kernel.controllers.contains(controller) {
                warnings
                    .push(format!("Your kernel does not support the {controller} controller. Limitation discarded."));
                continue;
            }
            let dir = self.kernel.cgroup_dir(controller, &path);
            for (file, value) in writes {
                write_cgroup_limit(&dir, file, &value)?;
            }
        }
        Ok(warnings)
    }

    /// Replaces a container's arguments, environment, mounts and devices with those of the spec that `spec_of` returns.
    /// The changes take effect at its next start, and its file system is kept.
    pub(crate) async fn reconfigure(
        self: &Arc<Self>,
        id: &ContainerId,
        spec_of: impl FnOnce(&ContainerInfo) -> Result<ContainerSpec>,
    ) -> Result<()> {
        let container = self.registry.find(id.as_str())?;
        let _owned = container.lock().await;
        let before = container.info();
        let spec = spec_of(&before)?;
        let mut points = Vec::new();
        for request in mounts::collect_mount_requests(&spec.config, &spec.host)? {
            points.push(self.resolve_mount_request(&before.id, request).await?);
        }
        let info = container.update_info(|info| {
            info.args = spec
                .config
                .entrypoint
                .iter()
                .flatten()
                .skip(1)
                .chain(spec.config.cmd.iter().flatten())
                .cloned()
                .collect();
            info.config.env = spec.config.env;
            info.config.cmd = spec.config.cmd;
            info.host.mounts = spec.host.mounts;
            info.host.devices = spec.host.devices;
            info.mounts = points;
        });
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, true)
    }

    pub(crate) async fn commit(
        self: &Arc<Self>,
        name: &str,
        mut image: NewImage,
        reference: Option<&str>,
        pause: bool,
    ) -> Result<String> {
        let container = self.registry.find(name)?;
        let _owned = container.lock().await;
        let info = container.info();
        if matches!(info.state.status, ContainerStatus::Removing | ContainerStatus::Dead) {
            return Err(Error::conflict(format!(
                "You cannot commit container {} which is {}",
                info.id,
                info.state.status.as_str()
            )));
        }
        let path = self.paths.cgroup_path(&info);
        // The container may exit at any moment, in which case nothing is frozen.
        let frozen = pause
            && info.state.status == ContainerStatus::Running
            && freezer::set_frozen(&self.kernel, &path, true).await?;
        let stored = self.commit_writable_layer(&info, &mut image).await;
        if frozen {
            freezer::set_frozen(&self.kernel, &path, false).await?;
        }
        stored?;
        let comment = image.comment.clone();
        let id = self.images.commit_image(image).await?;
        let labels = self.images.resolve(&id)?.config.labels;
        self.events.emit_image_event("create", &id, &id, &labels);
        if let Some(reference) = reference {
            self.images.tag(&id, reference)?;
            self.events.emit_image_event("tag", &id, reference, &labels);
        }
        let attributes = [("comment", &*comment), ("imageID", &id), ("imageRef", reference.unwrap_or_default())];
        self.events.emit_container_event(&info, "commit", &attributes);
        Ok(id)
    }

    async fn commit_writable_layer(&self, info: &ContainerInfo, image: &mut NewImage) -> Result<()> {
        let upper = self.paths.overlay_dir(&info.id).join("diff");
        let looked = upper.clone();
        let layers = self.images.layer_dirs(&info.image_id)?;
        let looking =
            tokio::task::spawn_blocking(move || mount_points::find_runtime_created_mount_points(&looked, &layers, &[]));
        let made = looking.await.map_err(|e| Error::internal(e.to_string()))?;
        image.parent = Some(info.image_id.clone());
        image.layer = Some(self.images.commit_upper_dir_excluding_paths(Some(&info.image_id), &upper, made).await?);
        Ok(())
    }

    pub(crate) async fn disk_usage(&self, name: &str) -> Result<(u64, u64)> {
        let info = self.registry.find_container_info(name)?;
        let upper = self.paths.overlay_dir(&info.id).join("diff");
        let written = tokio::task::spawn_blocking(move || directory_size(&upper))
            .await
            .map_err(|e| Error::internal(e.to_string()))?;
        let image = self.images.resolve(&info.image_id).map_or(0, |image| image.size);
        Ok((written, written + image))
    }
}

/// The names in DNS are stored with the container, and a restarted daemon serves those.
fn set_name(info: &mut ContainerInfo, name: &str) {
    name.clone_into(&mut info.name);
    let mut endpoints = info.endpoints.clone();
    for endpoint in endpoints.values_mut().filter(|endpoint| !endpoint.dns_names.is_empty()) {
        endpoint.dns_names = dns_names(info, &endpoint.config);
    }
    info.endpoints = endpoints;
}

/// Merges an update into the current resource limits. Zero or empty values leave a limit unchanged.
fn merge_resources(before: &Resources, wanted: &Resources) -> Resources {
    let number = |wanted: i64, before: i64| if wanted == 0 { before } else { wanted };
    let text = |wanted: &String, before: &String| if wanted.is_empty() { before.clone() } else { wanted.clone() };
    let mut out = Resources {
        memory_bytes: number(wanted.memory_bytes, before.memory_bytes),
        memory_swap_bytes: number(wanted.memory_swap_bytes, before.memory_swap_bytes),
        memory_reservation_bytes: number(wanted.memory_reservation_bytes, before.memory_reservation_bytes),
        nano_cpus: number(wanted.nano_cpus, before.nano_cpus),
        cpu_shares: number(wanted.cpu_shares, before.cpu_shares),
        cpu_period_us: number(wanted.cpu_period_us, before.cpu_period_us),
        cpu_quota_us: number(wanted.cpu_quota_us, before.cpu_quota_us),
        cpuset_cpus: text(&wanted.cpuset_cpus, &before.cpuset_cpus),
        cpuset_mems: text(&wanted.cpuset_mems, &before.cpuset_mems),
        pids_limit: number(wanted.pids_limit, before.pids_limit),
        oom_kill_disable: before.oom_kill_disable,
        blkio_weight: if wanted.blkio_weight == 0 { before.blkio_weight } else { wanted.blkio_weight },
        device_rates: before.device_rates.clone(),
        memory_swappiness: before.memory_swappiness,
        unknown: before.unknown.clone(),
    };
    // `nano_cpus` and quota/period express the same limit; the one in the update wins.
    if wanted.nano_cpus != 0 {
        out.cpu_period_us = 0;
        out.cpu_quota_us = 0;
    } else if wanted.cpu_quota_us != 0 || wanted.cpu_period_us != 0 {
        out.nano_cpus = 0;
    }
    out
}

type CgroupFileValues = Vec<(&'static str, String)>;

/// Returns the cgroup files and values to write to change a container's limits from `before` to `after`. They are
/// grouped by controller, in an order that the kernel accepts.
fn plan_cgroup_limit_writes(before: &Resources, after: &Resources, v2: bool) -> Vec<(&'static str, CgroupFileValues)> {
    let mut out = Vec::new();
    if (after.memory_bytes, after.memory_swap_bytes) != (before.memory_bytes, before.memory_swap_bytes) {
        out.push(("memory", plan_memory_limit_writes(before, after, v2)));
    }
    if after.memory_reservation_bytes != before.memory_reservation_bytes {
        let file = if v2 { "memory.low" } else { "memory.soft_limit_in_bytes" };
        out.push(("memory", vec![(file, after.memory_reservation_bytes.to_string())]));
    }
    if let Some((quota, period)) = resources::cpu_quota(after)
        && resources::cpu_quota(before) != Some((quota, period))
    {
        let limit = if quota < 0 { "max".to_owned() } else { quota.to_string() };
        let writes: CgroupFileValues = if v2 {
            vec![("cpu.max", format!("{limit} {period}"))]
        } else {
            vec![("cpu.cfs_period_us", period.to_string()), ("cpu.cfs_quota_us", quota.to_string())]
        };
        out.push(("cpu", writes));
    }
    if after.cpu_shares != before.cpu_shares {
        let writes: CgroupFileValues = if v2 {
            vec![("cpu.weight", cpu_shares_to_weight(after.cpu_shares).to_string())]
        } else {
            vec![("cpu.shares", after.cpu_shares.to_string())]
        };
        out.push(("cpu", writes));
    }
    for (file, new, old) in [
        ("cpuset.cpus", &after.cpuset_cpus, &before.cpuset_cpus),
        ("cpuset.mems", &after.cpuset_mems, &before.cpuset_mems),
    ] {
        if new != old {
            out.push(("cpuset", vec![(file, new.clone())]));
        }
    }
    if after.pids_limit != before.pids_limit {
        let limit = if after.pids_limit > 0 { after.pids_limit.to_string() } else { "max".to_owned() };
        out.push(("pids", vec![("pids.max", limit)]));
    }
    out
}

fn plan_memory_limit_writes(before: &Resources, after: &Resources, v2: bool) -> CgroupFileValues {
    let swap = resources::memory_swap_limit(after);
    if v2 {
        let swap = if swap < 0 { "max".to_owned() } else { (swap - after.memory_bytes).max(0).to_string() };
        return vec![("memory.max", after.memory_bytes.to_string()), ("memory.swap.max", swap)];
    }
    let memory = ("memory.limit_in_bytes", after.memory_bytes.to_string());
    let swap = ("memory.memsw.limit_in_bytes", swap.to_string());
    // The memory limit must never exceed the memory+swap limit. "Unlimited" counts as the largest value.
    let grows = before.memory_bytes > 0 && after.memory_bytes > before.memory_bytes;
    if grows { vec![swap, memory] } else { vec![memory, swap] }
}

/// Converts cgroup v1 CPU shares to a cgroup v2 weight. The default of 1024 shares maps to the default weight of 100.
/// The formula is that of the OCI runtimes, which libcontainer also uses when it starts a container.
fn cpu_shares_to_weight(shares: i64) -> i64 {
    const SHARES_MIN: i64 = 2;
    const SHARES_MAX: i64 = 262_144;
    const WEIGHT_MAX: i64 = 10_000;
    if shares <= SHARES_MIN {
        return 1;
    }
    // The conversion to `f64` is exact for an 18-bit number.
    let logarithm = (shares.min(SHARES_MAX) as f64).log2();
    let exponent = (logarithm * logarithm + 125.0 * logarithm) / 612.0 - 7.0 / 34.0;
    (10_f64.powf(exponent).ceil() as i64).clamp(1, WEIGHT_MAX)
}

fn write_cgroup_limit(dir: &Path, file: &str, value: &str) -> Result<()> {
    let path: PathBuf = dir.join(file);
    match std::fs::write(&path, value) {
        // A kernel that does not account for swap has no such file.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && file.contains("sw") => Ok(()),
        Err(error) => Err(Error::internal(format!("failed to write {value} to {}: {error}", path.display()))),
        Ok(()) => Ok(()),
    }
}

fn directory_size(dir: &Path) -> u64 {
    let entries = skep_fs::walk_tree(dir).into_iter().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).filter(walkdir::Metadata::is_file).map(|m| m.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_changes_only_what_is_named() {
        let before = Resources { memory_bytes: 100, nano_cpus: 5, ..Default::default() };
        let after = merge_resources(&before, &Resources { cpu_quota_us: 5000, ..Default::default() });
        assert_eq!((after.memory_bytes, after.nano_cpus, after.cpu_quota_us), (100, 0, 5000));
        assert!(plan_cgroup_limit_writes(&before, &before, false).is_empty());
    }

    #[test]
    fn memory_grows_from_the_outside_in() {
        let small = Resources { memory_bytes: 100, ..Default::default() };
        let large = Resources { memory_bytes: 200, ..Default::default() };
        assert_eq!(plan_memory_limit_writes(&small, &large, false)[0].0, "memory.memsw.limit_in_bytes");
        assert_eq!(plan_memory_limit_writes(&large, &small, false)[0].0, "memory.limit_in_bytes");
        assert_eq!(plan_memory_limit_writes(&Resources::default(), &small, false)[0].0, "memory.limit_in_bytes");
        assert_eq!(
            (cpu_shares_to_weight(2), cpu_shares_to_weight(1024), cpu_shares_to_weight(262_144)),
            (1, 100, 10_000)
        );
    }
}
