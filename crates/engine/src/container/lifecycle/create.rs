//! Container creation. Everything is validated before the first side effect, and a later failure is rolled back.

use super::ContainerLifecycle;
use crate::container::image_mounts::resolve_image_mount;
use crate::container::index::Container;
use crate::container::mounts::{self, MountRequest};
use crate::container::spec::confinement::parse_security_options;
use crate::container::spec::{capabilities, devices, resources};
use crate::container::userns::validate_userns_options;
use crate::container::volume_subpaths::VolumeMountSource;
use crate::container::{
    AppArmorStatus, apparmor, config_merge, memory_storage, mount_sources, name_generator, shim_client, state_file,
    sysctls,
};
use crate::dir_cleanup::remove_dir_best_effort;
use crate::id::generate_id;
use crate::network::endpoint_config::{network_mode_has_endpoints, requested_endpoints};
use crate::network::endpoints::check_host_ports_free;
use crate::network::{check_linked_containers_exist, has_legacy_links};
use crate::volume::driver::FindOrCreateVolumeRequest;
use crate::volume::local_driver_mount::is_read_only_bind;
use skep_fs::detached_mounts::{RootfsHandle, proc_fd_path};
use skep_model::container::{
    BindRecursion, ContainerConfig, ContainerInfo, ContainerSpec, ContainerState, HostConfig, MountKind, MountPoint,
    RestartMode,
};
use skep_model::id::ContainerId;
use skep_model::image::{ImageInfo, ImageReference};
use skep_model::project_paths::PathKind;
use skep_model::{Error, ErrorKind, Result, name_validation};
use skep_os::disk_reserve::{self, Claimant};
use skep_os::now;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum attempts to generate an unused container name.
const NAME_ATTEMPTS_MAX: u32 = 20;

/// Adds `:latest` to an untagged image name in a "No such image" error, because clients look for the tagged name to
/// decide whether to pull the image.
fn add_latest_tag_to_image_error(error: Error, name: &str) -> Error {
    match ImageReference::parse(name) {
        Ok(reference) if error.kind == ErrorKind::NotFound => {
            Error::not_found(format!("No such image: {}", reference.with_default_tag().to_familiar_string()))
        }
        _ => error,
    }
}

impl ContainerLifecycle {
    pub(crate) async fn create(self: &Arc<Self>, spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)> {
        let id = ContainerId(generate_id());
        if !spec.name.is_empty() {
            name_validation::validate_object_name("container", spec.name.trim_start_matches('/'))?;
        }
        let wanted = spec.image_id.as_ref().unwrap_or(&spec.config.image);
        let image = self.images.resolve(wanted).map_err(|error| add_latest_tag_to_image_error(error, wanted))?;
        // Clients interpret "not found" as a missing image and pull it, so use another error kind.
        Box::pin(self.create_from_image(id, image, spec)).await.map_err(|error| match error.kind {
            ErrorKind::NotFound => Error::invalid(error.message),
            _ => error,
        })
    }

    /// Makes those checks of a container's creation and start whose result depends on the host.
    pub(crate) async fn check_host_requirements(&self, spec: ContainerSpec) -> Result<()> {
        let ContainerSpec { config, mut host, .. } = spec;
        self.config.defaults.apply_to_host_config(&mut host);
        let host = self.apply_host_config_defaults(host)?;
        self.validate_config(&config, &host)?;
        apparmor::choose_profile(&host, &self.kernel)?;
        let mut mount_requests = mounts::collect_mount_requests(&config, &host)?;
        mount_requests.retain(|request| self.substitute_docker_path(&request.source).is_none());
        mount_sources::check_required_bind_sources(mount_requests).await?;
        check_host_ports_free(&host)
    }

    async fn create_from_image(
        self: &Arc<Self>,
        id: ContainerId,
        image: ImageInfo,
        spec: ContainerSpec,
    ) -> Result<(ContainerId, Vec<String>)> {
        let ContainerSpec {
            name,
            config,
            mut host,
            networks,
            plugin,
            without_image_volumes,
            keeps_submounts_writable,
            files,
            is_replaceable,
            image_id: _,
        } = spec;
        // Most containers are started right after creation.
        shim_client::warm_up_cgroup_migration_lock();
        let own_volumes = without_image_volumes.then(|| config.volumes.clone());
        let mut config = config_merge::merge_with_image_config(config, &image.config);
        config.volumes = own_volumes.unwrap_or(config.volumes);
        // An image's volume would hide the project's files at the same path.
        for archive in files.iter().filter(|file| file.archive_kind == Some(PathKind::Files)) {
            config.volumes.retain(|target| Path::new(target) != Path::new(&archive.target));
        }
        let (path, args) = config_merge::executable_and_args(&config)?;
        if plugin.is_empty() {
            self.config.defaults.apply_to_host_config(&mut host);
        }
        if config.network_disabled && (host.network_mode == "host" || host.network_mode.starts_with("container:")) {
            host.network_mode = "none".into();
        }
        let host = self.apply_host_config_defaults(host)?;
        let config = self.assign_hostname(config, &host, &id)?;
        let mut warnings = self.validate_config(&config, &host)?;
        let apparmor_profile =
            if plugin.is_empty() { apparmor::choose_profile(&host, &self.kernel)? } else { String::new() };
        let mut mount_requests = mounts::collect_mount_requests(&config, &host)?;
        for bind in mount_requests.iter_mut().filter(|request| request.kind == MountKind::Bind) {
            if let Some(source) = self.substitute_docker_path(&bind.source) {
                bind.source = source;
            }
            if keeps_submounts_writable && !bind.rw && bind.reach == BindRecursion::Whole {
                bind.reach = BindRecursion::WritableBelow;
            }
        }
        let endpoints = requested_endpoints(&self.networks, &host.network_mode, networks, &config.mac_address)?;
        check_linked_containers_exist(&|name| self.registry.find_container_info(name), &endpoints)?;
        if has_legacy_links(&endpoints) && !self.config.defaults.bridge.inter_container {
            warnings
                .push("With --icc=false, a link opens no port. Put both containers on a network of their own.".into());
        }
        let mode = &host.network_mode;
        if !network_mode_has_endpoints(mode) {
            let others = endpoints.keys().filter(|name| *name != mode && *name != "bridge");
            warnings
                .extend(others.map(|name| format!("Network {name} is ignored, because the network mode is {mode}.")));
        }
        let inherited = self.inherit_mounts(&host, &mut mount_requests)?;
        let reservation = self.reserve_name(&name, &id)?;
        // Do this last, so that a rejected request creates no directories on the host.
        mount_sources::ensure_bind_sources_exist(&mount_requests).await?;
        let layers = self.images.layer_dirs(&image.id)?;
        let mut info = ContainerInfo {
            id: id.clone(),
            plugin,
            name: reservation.1.clone(),
            created: now(),
            path,
            args,
            state: ContainerState::default(),
            image_id: image.id.clone(),
            endpoints,
            config,
            host,
            apparmor_profile,
            ..ContainerInfo::default()
        };
        if is_replaceable && disk_reserve::lacks_room_for(0) {
            self.store_in_memory(&info, &mount_requests)?;
        }
        self.set_storage_paths(&mut info, &layers);
        let made = self.create_volumes_and_files(&mut info, mount_requests, inherited, layers).await;
        if let Err(error) = made {
            self.roll_back_create(&info).await;
            return Err(error);
        }
        reservation.0.keep_name_reserved();
        self.registry.insert(Container::new(info.clone(), files));
        self.events.emit_container_event(&info, "create", &[]);
        Ok((id, warnings))
    }

    fn store_in_memory(&self, info: &ContainerInfo, mounts: &[MountRequest]) -> Result<()> {
        tracing::warn!(container = info.name, "the disk is full: keeping a new container's own files in memory");
        // Volumes are always on the disk.
        if mounts.iter().any(|mount| mount.kind == MountKind::Volume) {
            disk_reserve::make_room(&self.config.data_root, Claimant::Other);
        }
        memory_storage::create(&self.paths.memory_root(&info.id))
    }

    /// Creates the container's volumes, directories and record, and fills new volumes from the image.
    async fn create_volumes_and_files(
        self: &Arc<Self>,
        info: &mut ContainerInfo,
        mount_requests: Vec<MountRequest>,
        inherited: Vec<MountPoint>,
        layers: Vec<PathBuf>,
    ) -> Result<()> {
        let mut fresh = Vec::new();
        for request in mount_requests {
            let no_copy = request.no_copy;
            let point = self.resolve_mount_request(&info.id, request).await?;
            let copies =
                point.kind == MountKind::Volume && !no_copy && image_has_directory(&point.destination, &layers);
            info.mounts.push(point.clone());
            if copies {
                self.volumes.mount_for_container(&point.name, &info.id).await?;
                let source = VolumeMountSource::from_mount_point(&self.volumes, info, &point)?;
                fresh.extend(source.open_if_present(&point.name).await?.map(|volume| (volume, point.destination)));
            }
        }
        info.mounts.extend(inherited);
        let overlay = self.paths.overlay_dir(&info.id);
        let dir = self.paths.container_dir(&info.id);
        let record = info.clone();
        let work = move || {
            make_overlay_dirs(&overlay)?;
            std::fs::create_dir_all(&dir)?;
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o710))?;
            for (volume, target) in &fresh {
                populate_volume(volume, target, &layers)?;
            }
            state_file::save_container_record(&dir, &record, true)
        };
        let done = tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()))?;
        self.volumes.release_container_volumes(info).await;
        done
    }

    async fn roll_back_create(self: &Arc<Self>, info: &ContainerInfo) {
        self.volumes.release_container_volumes(info).await;
        remove_dir_best_effort(&self.paths.container_dir(&info.id));
        remove_dir_best_effort(&self.paths.overlay_dir(&info.id));
        memory_storage::remove(&self.paths.memory_root(&info.id));
        for name in mounts::volumes_not_named_by_user(info) {
            self.volumes.remove_if_anonymous(&name, &*self.registry).await;
        }
    }

    fn apply_host_config_defaults(&self, mut host: HostConfig) -> Result<HostConfig> {
        if matches!(host.network_mode.as_str(), "" | "default") {
            host.network_mode = if self.config.defaults.bridge.is_wanted { "bridge" } else { "none" }.into();
        }
        if host.log_config.driver.is_empty() {
            host.log_config.driver = "json-file".into();
        }
        if let Some(other) = host.network_mode.strip_prefix("container:") {
            // Store the ID, because names can change.
            host.network_mode = format!("container:{}", self.registry.find_container_info(other)?.id);
        }
        for mode in [&mut host.pid_mode, &mut host.ipc_mode] {
            if let Some(other) = mode.strip_prefix("container:") {
                *mode = format!("container:{}", self.registry.find_container_info(other)?.id);
            }
        }
        if host.cgroupns_mode.is_empty() {
            host.cgroupns_mode = if self.kernel.cgroup_v2 { "private" } else { "host" }.into();
        }
        if host.ipc_mode.is_empty() {
            host.ipc_mode = "private".into();
        }
        if host.shm_size == 0 {
            host.shm_size = 64 * 1024 * 1024;
        }
        Ok(host)
    }

    /// Sets and validates the hostname according to the network and UTS modes.
    fn assign_hostname(
        &self,
        mut config: ContainerConfig,
        host: &HostConfig,
        id: &ContainerId,
    ) -> Result<ContainerConfig> {
        let conflict = |with: &str| Err(Error::invalid(format!("conflicting options: hostname and the {with} mode")));
        let own = || std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
        if let Some(other) = host.network_mode.strip_prefix("container:") {
            if !config.hostname.is_empty() {
                return conflict("network");
            }
            // Both containers share one `/etc/hosts`.
            let other = self.registry.find_container_info(other)?;
            config.hostname.clone_from(&other.config.hostname);
            config.domainname.clone_from(&other.config.domainname);
        } else if host.uts_mode == "host" && !config.hostname.is_empty() {
            return conflict("UTS");
        } else if config.hostname.is_empty() {
            config.hostname = if host.network_mode == "host" { own() } else { id.short_id().to_owned() };
        }
        Ok(config)
    }

    fn validate_config(&self, config: &ContainerConfig, host: &HostConfig) -> Result<Vec<String>> {
        resources::validate_resource_limits(&host.resources, &self.kernel)?;
        capabilities::effective_capabilities(host, &self.kernel.capabilities)?;
        let (_, device_rules) = devices::oci_devices_and_cgroup_rules(host)?;
        validate_userns_options(&self.config.defaults, host)?;
        sysctls::validate_sysctls(host)?;
        crate::container::cdi::collect_container_edits(host, &self.config.defaults.cdi_spec_directories)?;
        let security = parse_security_options(&host.security_opt)?;
        let mut warnings = security.warnings;
        if let Some(profile) = security.apparmor_profile.filter(|profile| profile != apparmor::UNCONFINED) {
            match self.launcher.apparmor().status() {
                AppArmorStatus::Disabled => {
                    warnings.push(format!("AppArmor is not enabled on this host: profile {profile} is not applied"));
                }
                AppArmorStatus::Unavailable(reason) if profile == apparmor::DEFAULT => {
                    warnings.push(format!("AppArmor profile {profile} is not applied: {reason}"));
                }
                AppArmorStatus::Unavailable(_) | AppArmorStatus::Ready => {}
            }
        }
        warnings.extend(resources::oci_resource_limits(host, device_rules, &self.kernel).1);
        warnings.extend(resources::oci_rlimits(&host.ulimits, &self.kernel)?.1);
        warnings.extend(resources::clamp_oom_score_adj(host.oom_score_adj, &self.kernel).1);
        if host.auto_remove && host.restart_policy.mode != RestartMode::No {
            return Err(Error::invalid("can't create 'AutoRemove' container with restart policy"));
        }
        if host.restart_policy.maximum_retry_count > 0 && host.restart_policy.mode != RestartMode::OnFailure {
            return Err(Error::invalid(
                "maximum retry count cannot be used with restart policy other than 'on-failure'",
            ));
        }
        if !config.working_dir.is_empty() && !config.working_dir.starts_with('/') {
            return Err(Error::invalid(format!(
                "the working directory '{}' is invalid, it needs to be an absolute path",
                config.working_dir
            )));
        }
        crate::container::log_driver::validate_log_config(&host.log_config)?;
        if !config.stop_signal.is_empty() {
            super::stop::parse_signal(&config.stop_signal)?;
        }
        if !matches!(host.userns_mode.as_str(), "" | "host") {
            return Err(Error::invalid(format!("invalid USER mode: {}", host.userns_mode)));
        }
        if !matches!(host.runtime.as_str(), "" | "runc" | "skep" | "io.containerd.runc.v2") {
            return Err(Error::invalid(format!("unknown or invalid runtime name: {}", host.runtime)));
        }
        Ok(warnings)
    }

    /// Returns the mounts inherited through `--volumes-from`, and removes the `own` ones that they replace. Of two with
    /// the same target, the later one applies.
    fn inherit_mounts(&self, host: &HostConfig, own: &mut Vec<MountRequest>) -> Result<Vec<MountPoint>> {
        let mut out: Vec<MountPoint> = Vec::new();
        for other in &host.volumes_from {
            let (name, is_writable) = mounts::parse_volumes_from(other)?;
            for point in &self.registry.find_container_info(name)?.mounts {
                own.retain(|own| !own.is_fallback || own.target != point.destination);
                if own.iter().all(|own| own.target != point.destination)
                    && !mounts::has_tmpfs_at(host, &point.destination)
                {
                    out.retain(|earlier| earlier.destination != point.destination);
                    out.push(MountPoint { rw: point.rw && is_writable, mode: String::new(), ..point.clone() });
                }
            }
        }
        Ok(out)
    }

    pub(super) async fn resolve_mount_request(
        self: &Arc<Self>,
        id: &ContainerId,
        request: MountRequest,
    ) -> Result<MountPoint> {
        if request.kind == MountKind::Bind {
            return Ok(MountPoint {
                kind: MountKind::Bind,
                source: request.source,
                destination: request.target,
                mode: request.mode,
                rw: request.rw,
                propagation: if request.propagation.is_empty() { "rprivate".into() } else { request.propagation },
                reach: request.reach,
                ..MountPoint::default()
            });
        }
        if request.kind == MountKind::Image {
            return resolve_image_mount(&self.images, request);
        }
        let mode = if request.mode.is_empty() && !request.source.is_empty() { "z".into() } else { request.mode };
        let wanted = FindOrCreateVolumeRequest {
            name: request.source,
            driver: request.driver,
            options: request.options,
            labels: request.labels,
        };
        let (volume, _) = self.volumes.find_or_create(wanted, Some(id)).await?;
        let mut source = self.volumes.host_path_for_bind_mount(&volume);
        if !request.subpath.is_empty() {
            self.volumes.mount_for_container(&volume.name, id).await?;
            let found = resolve_volume_subpath(&volume.name, &source, &request.subpath).await;
            self.volumes.release_container_mount(&volume.name, &id.0).await;
            source = found?;
        }
        let rw = request.rw && !(volume.driver == "local" && is_read_only_bind(&volume.options));
        Ok(MountPoint {
            kind: MountKind::Volume,
            name: volume.name,
            source,
            destination: request.target,
            driver: volume.driver,
            mode,
            rw,
            ..MountPoint::default()
        })
    }

    fn reserve_name(
        &self,
        name: &str,
        id: &ContainerId,
    ) -> Result<(crate::container::index::NameReservation<'_>, String)> {
        if !name.is_empty() {
            let name = name.trim_start_matches('/').to_owned();
            return Ok((self.registry.reserve_name(&name, id)?, name));
        }
        for attempt in 0..NAME_ATTEMPTS_MAX {
            let name = name_generator::generate_name(rand::random(), attempt);
            if let Ok(reservation) = self.registry.reserve_name(&name, id) {
                return Ok((reservation, name));
            }
        }
        let name = id.short_id().to_owned();
        Ok((self.registry.reserve_name(&name, id)?, name))
    }
}

/// Resolves a volume subpath to its current host path, for `inspect` and `--volumes-from`. It need not exist
/// before the start, since another container may create it meanwhile.
async fn resolve_volume_subpath(volume: &str, root: &str, wanted: &str) -> Result<String> {
    let source = VolumeMountSource { root: root.into(), subpath: wanted.into() };
    let path = match source.open_if_present(volume).await? {
        Some(opened) => std::fs::read_link(proc_fd_path(&opened))?,
        None => source.root.join(wanted.trim_start_matches('/')),
    };
    Ok(path.to_string_lossy().into_owned())
}

/// Creates a container's overlayfs directories. The upper directory gets mode 0755, which becomes the mode of the
/// container's `/`. The mode of `/` in the image is ignored, because it is often just that of the temporary directory
/// from which the image was packed.
fn make_overlay_dirs(overlay: &Path) -> Result<()> {
    let upper = overlay.join("diff");
    for dir in [&upper, &overlay.join("work"), &overlay.join("merged")] {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::set_permissions(overlay, std::fs::Permissions::from_mode(0o710))?;
    Ok(std::fs::set_permissions(&upper, std::fs::Permissions::from_mode(0o755))?)
}

fn image_has_directory(directory: &str, layers: &[PathBuf]) -> bool {
    let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::DIRECTORY;
    RootfsHandle::mount_layers(layers).is_ok_and(|tree| tree.open_in_root(directory, flags).is_ok())
}

/// Copies the image's content at `target` into the volume, if the volume is empty.
fn populate_volume(volume: &OwnedFd, target: &str, layers: &[PathBuf]) -> Result<()> {
    let volume = proc_fd_path(volume);
    if std::fs::read_dir(&volume)?.next().is_some() {
        return Ok(());
    }
    let Ok(tree) = RootfsHandle::mount_layers(layers) else { return Ok(()) };
    let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
    match tree.open_in_root(target, flags) {
        Ok(directory) => Ok(skep_fs::copy_dir_tree::copy_tree(&proc_fd_path(&directory), &volume)?),
        // The image has no directory at that path.
        Err(_) => Ok(()),
    }
}
