//! Container creation. Everything is validated before the first side effect, and a later failure is rolled back.

use super::Containers;
use crate::container::image_mounts::resolve_image_mount;
use crate::container::mounts::{self, MountRequest};
use crate::container::registry::Container;
use crate::container::spec::confinement::security_options;
use crate::container::spec::{capabilities, devices, resources};
use crate::container::subpaths::VolumeSource;
use crate::container::userns::check_users;
use crate::container::{AppArmorStatus, apparmor, merge, mount_sources, names, record, shim, sysctls};
use crate::directories::remove_leftovers;
use crate::id::new_id;
use crate::network::check_links;
use crate::network::endpoint_config::requested_endpoints;
use crate::sys::mounts::{Tree, fd_path};
use crate::volume::driver::VolumeRequest;
use skep_model::container::{
    ContainerConfig, ContainerInfo, ContainerSpec, ContainerState, HostConfig, MountKind, MountPoint, RestartMode,
};
use skep_model::id::ContainerId;
use skep_model::image::{ImageInfo, Reference};
use skep_model::{Error, ErrorKind, Result, validate};
use skep_os::now;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum attempts to generate an unused container name.
const NAME_ATTEMPTS_MAX: u32 = 20;

/// Adds `:latest` to an untagged image name in a "No such image" error, because clients look for the tagged name to
/// decide whether to pull the image.
fn with_tag(error: Error, name: &str) -> Error {
    match Reference::parse(name) {
        Ok(reference) if error.kind == ErrorKind::NotFound => {
            Error::not_found(format!("No such image: {}", reference.with_default_tag().familiar()))
        }
        _ => error,
    }
}

impl Containers {
    pub(crate) async fn create(self: &Arc<Self>, spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)> {
        let id = ContainerId(new_id());
        if !spec.name.is_empty() {
            validate::object_name("container", spec.name.trim_start_matches('/'))?;
        }
        let wanted = spec.image_id.as_ref().unwrap_or(&spec.config.image);
        let image = self.images.resolve(wanted).map_err(|error| with_tag(error, wanted))?;
        // Clients interpret "not found" as a missing image and pull it, so use another error kind.
        Box::pin(self.create_from(id, image, spec)).await.map_err(|error| match error.kind {
            ErrorKind::NotFound => Error::invalid(error.message),
            _ => error,
        })
    }

    async fn create_from(
        self: &Arc<Self>,
        id: ContainerId,
        image: ImageInfo,
        spec: ContainerSpec,
    ) -> Result<(ContainerId, Vec<String>)> {
        let ContainerSpec { name, config, mut host, networks, plugin, without_image_volumes, files, image_id: _ } =
            spec;
        // Most containers are started right after creation.
        shim::warm_up_cgroup_lock();
        let own_volumes = without_image_volumes.then(|| config.volumes.clone());
        let mut config = merge::with_image(config, &image.config);
        config.volumes = own_volumes.unwrap_or(config.volumes);
        let (path, args) = merge::command(&config)?;
        if plugin.is_empty() {
            self.config.defaults.complete(&mut host);
        }
        let host = self.apply_host_defaults(host)?;
        let config = self.with_hostname(config, &host, &id)?;
        let warnings = self.check(&config, &host)?;
        let apparmor_profile =
            if plugin.is_empty() { apparmor::choose_profile(&host, &self.kernel)? } else { String::new() };
        let mount_requests = mounts::mount_requests(&config, &host)?;
        let endpoints = requested_endpoints(&self.networks, &host.network_mode, networks, &config.mac_address)?;
        check_links(&|name| self.registry.info(name), &endpoints)?;
        self.check_volumes_from(&host)?;
        let reservation = self.reserve_name(&name, &id)?;
        // Do this last, so that a rejected request creates no directories on the host.
        mount_sources::prepare(&mount_requests).await?;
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
        self.set_paths(&mut info, &layers);
        let made = self.create_resources(&mut info, mount_requests, layers).await;
        if let Err(error) = made {
            self.roll_back_create(&info).await;
            return Err(error);
        }
        reservation.0.keep();
        self.registry.insert(Container::new(info.clone(), files));
        self.events.emit_container(&info, "create", &[]);
        Ok((id, warnings))
    }

    /// Creates the container's volumes, directories and record, and fills new volumes from the image.
    async fn create_resources(
        self: &Arc<Self>,
        info: &mut ContainerInfo,
        mount_requests: Vec<MountRequest>,
        layers: Vec<PathBuf>,
    ) -> Result<()> {
        let mut fresh = Vec::new();
        for request in mount_requests {
            let no_copy = request.no_copy;
            let point = self.mount_point(&info.id, request).await?;
            let copies =
                point.kind == MountKind::Volume && !no_copy && image_has_directory(&point.destination, &layers);
            info.mounts.push(point.clone());
            if copies {
                self.volumes.acquire(&point.name, &info.id).await?;
                let volume = VolumeSource::of(&self.volumes, info, &point)?.open(&point.name).await?;
                fresh.push((volume, point.destination));
            }
        }
        let inherited = self.volumes_from_mounts(info)?;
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
            record::save(&dir, &record, true)
        };
        let done = tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()))?;
        self.volumes.release_all(info).await;
        done
    }

    async fn roll_back_create(self: &Arc<Self>, info: &ContainerInfo) {
        self.volumes.release_all(info).await;
        remove_leftovers(&self.paths.container_dir(&info.id));
        remove_leftovers(&self.paths.overlay_dir(&info.id));
        for point in info.mounts.iter().filter(|point| point.kind == MountKind::Volume) {
            self.volumes.remove_if_anonymous(&point.name, &*self.registry).await;
        }
    }

    fn apply_host_defaults(&self, mut host: HostConfig) -> Result<HostConfig> {
        if matches!(host.network_mode.as_str(), "" | "default") {
            host.network_mode = "bridge".into();
        }
        if host.log_config.driver.is_empty() {
            host.log_config.driver = "json-file".into();
        }
        if let Some(other) = host.network_mode.strip_prefix("container:") {
            // Store the ID, because names can change.
            host.network_mode = format!("container:{}", self.registry.info(other)?.id);
        }
        for mode in [&mut host.pid_mode, &mut host.ipc_mode] {
            if let Some(other) = mode.strip_prefix("container:") {
                *mode = format!("container:{}", self.registry.info(other)?.id);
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
    fn with_hostname(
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
            let other = self.registry.info(other)?;
            config.hostname.clone_from(&other.config.hostname);
            config.domainname.clone_from(&other.config.domainname);
        } else if host.uts_mode == "host" && !config.hostname.is_empty() {
            return conflict("UTS");
        } else if config.hostname.is_empty() {
            config.hostname = if host.network_mode == "host" { own() } else { id.short().to_owned() };
        }
        Ok(config)
    }

    fn check(&self, config: &ContainerConfig, host: &HostConfig) -> Result<Vec<String>> {
        resources::validate(&host.resources, &self.kernel)?;
        capabilities::effective_capabilities(host, &self.kernel.capabilities)?;
        let (_, device_rules) = devices::oci(host)?;
        check_users(&self.config.defaults, host)?;
        sysctls::check(host)?;
        crate::container::cdi::collect_edits(host, &self.config.defaults.device_folders)?;
        let security = security_options(&host.security_opt)?;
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
        warnings.extend(resources::oci(host, device_rules, &self.kernel).1);
        warnings.extend(resources::rlimits(&host.ulimits, &self.kernel)?.1);
        warnings.extend(resources::oom_score_adj(host.oom_score_adj, &self.kernel).1);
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
        crate::container::log_driver::check(&host.log_config)?;
        if !config.stop_signal.is_empty() {
            super::stop::signal_number(&config.stop_signal)?;
        }
        if !matches!(host.userns_mode.as_str(), "" | "host") {
            return Err(Error::invalid(format!("invalid USER mode: {}", host.userns_mode)));
        }
        if !matches!(host.runtime.as_str(), "" | "runc" | "skep" | "io.containerd.runc.v2") {
            return Err(Error::invalid(format!("unknown or invalid runtime name: {}", host.runtime)));
        }
        Ok(warnings)
    }

    fn check_volumes_from(&self, host: &HostConfig) -> Result<()> {
        for other in &host.volumes_from {
            self.registry.find(other.split(':').next().unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns the mounts inherited through `--volumes-from`, except those whose target is already used.
    fn volumes_from_mounts(&self, info: &ContainerInfo) -> Result<Vec<MountPoint>> {
        let mut out: Vec<MountPoint> = Vec::new();
        for other in &info.host.volumes_from {
            let (name, mode) = other.split_once(':').unwrap_or((other, ""));
            for point in &self.registry.info(name)?.mounts {
                let taken = info.mounts.iter().chain(&out).any(|own| own.destination == point.destination);
                if !taken {
                    out.push(MountPoint { rw: point.rw && mode != "ro", ..point.clone() });
                }
            }
        }
        Ok(out)
    }

    pub(super) async fn mount_point(self: &Arc<Self>, id: &ContainerId, request: MountRequest) -> Result<MountPoint> {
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
        let wanted = VolumeRequest {
            name: request.source,
            driver: request.driver,
            options: request.options,
            labels: request.labels,
        };
        let (volume, _) = self.volumes.ensure(wanted, Some(id)).await?;
        let mut source = self.volumes.mount_source(&volume);
        if !request.subpath.is_empty() {
            self.volumes.acquire(&volume.name, id).await?;
            let found = resolve_subpath(&volume.name, &source, &request.subpath).await;
            self.volumes.release(&volume.name, &id.0).await;
            source = found?;
        }
        Ok(MountPoint {
            kind: MountKind::Volume,
            name: volume.name,
            source,
            destination: request.target,
            driver: volume.driver,
            mode: if request.mode.is_empty() { "z".into() } else { request.mode },
            rw: request.rw,
            ..MountPoint::default()
        })
    }

    fn reserve_name(
        &self,
        name: &str,
        id: &ContainerId,
    ) -> Result<(crate::container::registry::NameReservation<'_>, String)> {
        if !name.is_empty() {
            let name = name.trim_start_matches('/').to_owned();
            return Ok((self.registry.reserve(&name, id)?, name));
        }
        for attempt in 0..NAME_ATTEMPTS_MAX {
            let name = names::generate(rand::random(), attempt);
            if let Ok(reservation) = self.registry.reserve(&name, id) {
                return Ok((reservation, name));
            }
        }
        let name = id.short().to_owned();
        Ok((self.registry.reserve(&name, id)?, name))
    }
}

/// Resolves a volume subpath to its current host path, for `inspect` and `--volumes-from`.
async fn resolve_subpath(volume: &str, root: &str, wanted: &str) -> Result<String> {
    let opened = VolumeSource { root: root.into(), subpath: wanted.into() }.open(volume).await?;
    Ok(std::fs::read_link(fd_path(&opened))?.to_string_lossy().into_owned())
}

/// Creates a container's overlay directories. The upper directory determines the mode of the container's `/`. That mode
/// is always 0755 rather than the image's, because the root of an image's archive often has the mode of a temporary
/// directory.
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
    Tree::of_layers(layers).is_ok_and(|tree| tree.open(directory, flags).is_ok())
}

/// Copies the image's content at `target` into the volume, if the volume is empty.
fn populate_volume(volume: &OwnedFd, target: &str, layers: &[PathBuf]) -> Result<()> {
    let volume = fd_path(volume);
    if std::fs::read_dir(&volume)?.next().is_some() {
        return Ok(());
    }
    let Ok(tree) = Tree::of_layers(layers) else { return Ok(()) };
    let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
    match tree.open(target, flags) {
        Ok(directory) => Ok(crate::volume::copy::copy_tree(&fd_path(&directory), &volume)?),
        // The image has no directory at that path.
        Err(_) => Ok(()),
    }
}
