//! Prepares the run directory of a shim (OCI bundle, configuration, network files) and spawns it.

use super::project_files::{self, Owner};
use crate::config::EngineConfig;
use crate::container::index::Container;
use crate::container::memory_storage;
use crate::container::mount_diagnosis::{MOUNT_FAILURE, explain_mount_failure};
use crate::container::spec::{self, ContainerNamespaces, HostBindMount, NamespaceSource, confinement};
use crate::container::volume_subpaths::VolumeSubpathMounts;
use crate::container::{
    AppArmorProfiles, ContainerIndex, ContainerRootfsProvider, image_mounts, injected_files, log_driver, shim_client,
    sysctls,
};
use crate::data_dir_permissions;
use crate::network::endpoints::ContainerNetworkSetup;
use crate::network::env_for_all_links;
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use crate::sys::kernel_features::KernelFeatures;
use crate::sys::process::ShimBinary;
use skep_fs::dedicated_thread;
use skep_model::container::ContainerInfo;
use skep_model::shim_protocol::{
    ProcessStartRecord, SeccompProfile, ShimConfig, ShimLogConfig, ShimProcessKind, UserNamespaceConfig,
};
use skep_model::{Error, Result};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The name of the file in a container's run directory that stores the addresses and ports reserved for it until it
/// exits.
const PLAN: &str = "network.json";
/// With `userns-remap`, a container's shim process mounts the container's files in this subdirectory of the exec root,
/// so that the remapped UIDs can reach them. The mounts are visible only in that shim's mount namespace.
const USERS_DIR: &str = "users";
/// How long to look for the cause of a failed mount, whose source may be on an unresponsive server.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);

/// Launches shims: the helper processes that each start and supervise one container or exec.
pub(crate) struct ShimLauncher {
    program: ShimBinary,
    apparmor: Arc<AppArmorProfiles>,
    registry: Arc<ContainerIndex>,
    overlays: Arc<ContainerRootfsProvider>,
    config: Arc<EngineConfig>,
    kernel: Arc<KernelFeatures>,
    paths: Arc<EnginePaths>,
}

impl ShimLauncher {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        overlays: Arc<ContainerRootfsProvider>,
    ) -> Self {
        Self {
            program: ShimBinary::open(&shared.config.program, shared.config.monitor),
            apparmor: Arc::new(AppArmorProfiles::load()),
            registry,
            overlays,
            config: shared.config.clone(),
            kernel: shared.kernel.clone(),
            paths: shared.paths.clone(),
        }
    }

    /// Returns a path to the binary that this daemon runs, also after the file has been replaced by an upgrade.
    pub(super) fn program_path(&self) -> PathBuf {
        self.program.executable_path()
    }

    pub(crate) fn apparmor(&self) -> &Arc<AppArmorProfiles> {
        &self.apparmor
    }

    /// Returns the loaded AppArmor profile for a container's processes, if they get one.
    pub(super) async fn apparmor_profile(&self, info: &ContainerInfo) -> Result<Option<String>> {
        let apparmor = self.apparmor.clone();
        let profile = info.apparmor_profile.clone();
        let prepared = tokio::task::spawn_blocking(move || apparmor.resolve_profile(&profile)).await;
        prepared.map_err(|error| Error::internal(error.to_string()))?
    }

    pub(super) async fn spawn(&self, run_dir: &Path, config: &ShimConfig) -> Result<shim_client::ShimAwaitingStart> {
        shim_client::spawn_shim(&self.program, run_dir, config).await
    }

    /// Returns a shim's `error`, with the cause filled in if it is about a mount.
    pub(super) async fn explain_start_failure(&self, info: &ContainerInfo, error: String) -> String {
        let Some((context, _)) = error.split_once(MOUNT_FAILURE) else { return error };
        let overlays = self.overlays.clone();
        let info = info.clone();
        let explain = move || overlays.open_readonly(&info).map(|rootfs| explain_mount_failure(&info, &rootfs));
        match dedicated_thread::run_with_timeout(DIAGNOSIS_TIMEOUT, "mount", explain).await.and_then(|cause| cause) {
            Ok(Some(cause)) => format!("{context}{cause}"),
            Ok(None) => error,
            Err(reason) => {
                tracing::debug!(%reason, "cannot find the cause of a failed mount");
                error
            }
        }
    }

    /// Writes the files needed to start a container, such as its OCI bundle, to the container's run directory. Returns
    /// the configuration for its shim.
    pub(super) async fn prepare_container_start(
        &self,
        container: &Container,
        info: &ContainerInfo,
        plan: &ContainerNetworkSetup,
        subpaths: &VolumeSubpathMounts,
    ) -> Result<ShimConfig> {
        // Read these before their PIDs go into the spec, so that the shim notices an exit in between.
        let joined = self.namespace_owner_processes(info)?;
        let run_dir = self.paths.container_run_dir(&info.id);
        self.prepare_run_dir(container, info, plan, subpaths, &run_dir)?;
        Ok(ShimConfig { subpaths: subpaths.prepare_for_shim(&run_dir)?, joined, ..self.shim_config(info, plan).await? })
    }

    /// Returns the main processes of the other containers whose namespaces this container joins, as with `--pid
    /// container:NAME`.
    fn namespace_owner_processes(&self, info: &ContainerInfo) -> Result<Vec<ProcessStartRecord>> {
        let mut joined = Vec::new();
        for name in namespace_owner_container_ids(info) {
            let other = self.registry.find_container_info(name)?;
            // `resolve_namespaces` rejects a stopped container, with Docker's message.
            if other.state.pid != 0 {
                joined
                    .push(shim_client::read_main_pid_and_start_time(&self.paths.container_run_dir(&other.id), &other)?);
            }
        }
        Ok(joined)
    }

    /// Returns the user and group as which a container's process runs.
    pub(super) fn resolve_owner(&self, info: &ContainerInfo) -> Result<Owner> {
        let user = self.overlays.resolve_container_user(info)?;
        Ok(Owner { uid: user.uid, gid: user.gid })
    }

    /// Writes the OCI bundle, the injected files and the container's network files.
    fn prepare_run_dir(
        &self,
        container: &Container,
        info: &ContainerInfo,
        plan: &ContainerNetworkSetup,
        subpaths: &VolumeSubpathMounts,
        run_dir: &Path,
    ) -> Result<()> {
        std::fs::create_dir_all(run_dir.join("rootfs"))?;
        std::fs::set_permissions(run_dir, std::fs::Permissions::from_mode(0o700))?;
        std::fs::create_dir_all(self.paths.libcontainer_state_dir())?;
        let mut shown = self.write_network_files(info, plan)?;
        let (variables, mut given): (Vec<_>, Vec<_>) =
            container.injected_files()?.into_iter().partition(|file| file.variable.is_some());
        let secret_env = injected_files::build_secret_env(&info.config.env, &variables)?;
        let user = self.overlays.resolve_container_user(info)?;
        given.retain(|file| project_files::is_kept_in_memory(info, file));
        let owner = Owner { uid: user.uid, gid: user.gid };
        shown.extend(injected_files::write_injected_files(run_dir, &given, &secret_env, owner)?);
        let mut variables: Vec<String> = secret_env.into_keys().collect();
        variables.extend(env_for_all_links(&|name| self.registry.find_container_info(name), info));
        let namespaces = self.resolve_namespaces(info)?;
        let shared_memory = self.prepare_shared_shm_dir(info, run_dir)?;
        let covered_modes = self.overlays.tmpfs_mount_point_modes(info)?;
        let hostname = &info.config.hostname;
        let (spec, _) = spec::build_oci_spec(&spec::OciSpecInput {
            info: &subpaths.rewrite_mount_sources(image_mounts::image_mounts_to_binds(info, run_dir)),
            user: &user,
            kernel: &self.kernel,
            namespaces: &namespaces,
            files: &shown,
            variables: &variables,
            covered_modes: &covered_modes,
            shared_memory: shared_memory.as_deref(),
            cgroup_path: &self.paths.cgroup_path(info),
            hostname,
            cdi_spec_directories: &self.config.defaults.cdi_spec_directories,
        })?;
        shim_client::write_json_atomically(&run_dir.join(PLAN), plan)?;
        shim_client::write_json_atomically(&run_dir.join("config.json"), &spec)
    }

    async fn shim_config(&self, info: &ContainerInfo, plan: &ContainerNetworkSetup) -> Result<ShimConfig> {
        let log = if info.host.log_config.driver == "none" {
            None
        } else {
            let (max_size_bytes, max_files) = if self.paths.is_in_memory(&info.id) {
                memory_storage::LOG_ROTATION
            } else {
                log_driver::effective_rotation_limits(&info.host.log_config, self.config.defaults.limits_logs)?
            };
            let forward = log_driver::resolve_log_forward_target(info).await?;
            let details = log_driver::log_line_attributes(info);
            Some(ShimLogConfig { path: self.paths.log_path(info), max_size_bytes, max_files, details, forward })
        };
        let confinement = confinement::container_caps_and_seccomp(&info.host, &self.kernel)?;
        Ok(ShimConfig {
            container_id: info.id.0.clone(),
            target: ShimProcessKind::Init,
            runtime_root: self.paths.libcontainer_state_dir(),
            terminal: info.config.tty,
            console_size: info.host.console_size,
            open_stdin: info.config.open_stdin,
            stdin_once: info.config.stdin_once,
            log,
            rootfs: Some(self.overlays.overlay_dirs(info)?),
            images: self.overlays.prepare_image_mounts(info)?,
            subpaths: Vec::new(),
            joined: Vec::new(),
            users: self.userns_config(info)?,
            new_network_namespace: plan.new_namespace,
            init: info.host.init.unwrap_or(false),
            shared_process_namespace: !info.host.pid_mode.is_empty() && info.host.pid_mode != "private",
            shared_mounts: crate::sys::mount_propagation::shared_bind_mount_sources(&info.mounts)?,
            network_sysctls: sysctls::sysctls_for_new_netns(info, plan.new_namespace),
            capabilities: confinement.capabilities,
            seccomp: self.store_seccomp_profile(confinement.seccomp.as_ref())?,
            apparmor_profile: self.apparmor_profile(info).await?,
        })
    }

    /// Stores a seccomp profile where the shim can read it.
    pub(super) fn store_seccomp_profile(&self, profile: Option<&serde_json::Value>) -> Result<Option<SeccompProfile>> {
        let directory = self.config.exec_root.join("seccomp");
        profile.map(|profile| confinement::store_seccomp_profile(&directory, profile)).transpose()
    }

    /// Returns the user namespace that the shim sets up under `userns-remap`.
    pub(super) fn userns_config(&self, info: &ContainerInfo) -> Result<Option<UserNamespaceConfig>> {
        let Some(range) = self.config.defaults.userns_remap_id_range(&info.host).filter(|_| info.plugin.is_empty())
        else {
            return Ok(None);
        };
        let place = self.config.exec_root.join(USERS_DIR);
        data_dir_permissions::create_private_dir(&place)?;
        // Joining another container's namespaces requires being in the user namespace that owns them.
        let other = namespace_owner_container_ids(info).next();
        let other = other.map(|other| self.registry.find(other).map(|other| other.info().state.pid)).transpose()?;
        let namespace = other.filter(|pid| *pid != 0).map(|pid| format!("/proc/{pid}/ns/user").into());
        Ok(Some(UserNamespaceConfig { range, namespace, place, own_files: self.config.data_root.clone() }))
    }

    fn resolve_namespaces(&self, info: &ContainerInfo) -> Result<ContainerNamespaces> {
        let of_other = |mode: &str, kind: &str| -> Result<NamespaceSource> {
            let Some(other) = mode.strip_prefix("container:") else {
                return Ok(if mode == "host" { NamespaceSource::Inherited } else { NamespaceSource::Own });
            };
            let other = self.registry.find_container_info(other)?;
            if other.state.pid == 0 {
                // Docker's words, on which programs match.
                let kind = if kind == "net" { "network".to_owned() } else { kind.to_uppercase() };
                return Err(Error::conflict(format!("cannot join {kind} of a non running container: {}", other.id)));
            }
            Ok(NamespaceSource::Of(format!("/proc/{}/ns/{kind}", other.state.pid)))
        };
        let network = match of_other(&info.host.network_mode, "net")? {
            // The shim has already created the network namespace.
            NamespaceSource::Own => NamespaceSource::Inherited,
            other => other,
        };
        Ok(ContainerNamespaces {
            network,
            pid: of_other(&info.host.pid_mode, "pid")?,
            ipc: {
                self.require_shareable_ipc(&info.host.ipc_mode)?;
                of_other(&info.host.ipc_mode, "ipc")?
            },
            uts: of_other(&info.host.uts_mode, "uts")?,
            cgroup: of_other(&info.host.cgroupns_mode, "cgroup")?,
        })
    }

    /// Returns the host directory to mount at `/dev/shm` if the container uses `--ipc shareable` or joins another
    /// container's IPC namespace.
    fn prepare_shared_shm_dir(&self, info: &ContainerInfo, run_dir: &Path) -> Result<Option<PathBuf>> {
        if let Some(other) = info.host.ipc_mode.strip_prefix("container:") {
            let mut owner = self.registry.find_container_info(other)?;
            // That container may have joined a third. Renames could make a cycle of them.
            let mut visited = std::collections::BTreeSet::new();
            while let Some(next) = owner.host.ipc_mode.strip_prefix("container:")
                && visited.insert(owner.id.clone())
                && let Ok(next) = self.registry.find_container_info(next)
            {
                owner = next;
            }
            let shared = self.paths.container_run_dir(&owner.id).join(injected_files::SHARED_MEMORY);
            return Ok(shared.is_dir().then_some(shared));
        }
        let offers = info.host.ipc_mode == "shareable";
        offers.then(|| injected_files::mount_shared_memory(run_dir, info.host.shm_size)).transpose()
    }

    /// Rejects `--ipc container:NAME` unless that container's IPC namespace is shareable.
    fn require_shareable_ipc(&self, mode: &str) -> Result<()> {
        let Some(other) = mode.strip_prefix("container:") else { return Ok(()) };
        let other = self.registry.find_container_info(other)?;
        if matches!(other.host.ipc_mode.as_str(), "private" | "none") {
            let hint = "non-shareable IPC (hint: use IpcMode:shareable for the donor container)";
            return Err(Error::conflict(format!("cannot join IPC of container {}: {hint}", other.id)));
        }
        Ok(())
    }

    /// Writes `hostname`, `hosts` and `resolv.conf` and returns their bind mounts.
    fn write_network_files(&self, info: &ContainerInfo, plan: &ContainerNetworkSetup) -> Result<Vec<HostBindMount>> {
        let readonly = info.host.readonly_rootfs;
        let hostname = format!("{}\n", info.config.hostname);
        let files = [
            (&info.resolv_conf_path, "/etc/resolv.conf", &plan.resolv_conf),
            (&info.hostname_path, "/etc/hostname", &hostname),
            (&info.hosts_path, "/etc/hosts", &plan.hosts),
        ];
        let mut out = Vec::new();
        for (path, target, text) in files {
            std::fs::write(path, text)?;
            out.push(HostBindMount { source: path.clone(), target: target.into(), readonly });
        }
        Ok(out)
    }
}

/// Returns the ids of the containers whose namespaces a container joins.
pub(crate) fn namespace_owner_container_ids(info: &ContainerInfo) -> impl Iterator<Item = &str> {
    let modes = [&info.host.network_mode, &info.host.pid_mode, &info.host.ipc_mode];
    modes.into_iter().filter_map(|mode| mode.strip_prefix("container:"))
}

/// Unmounts and removes a run directory.
pub(crate) fn remove_run_dir(run_dir: &Path) {
    injected_files::unmount_run_dir_mounts(run_dir);
    if let Err(error) = std::fs::remove_dir_all(run_dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %run_dir.display(), %error, "cannot remove run directory");
    }
}

pub(crate) fn read_saved_network_setup(run_dir: &Path) -> Result<ContainerNetworkSetup> {
    let bytes = std::fs::read(run_dir.join(PLAN))?;
    serde_json::from_slice(&bytes).map_err(|error| Error::internal(format!("{PLAN}: {error}")))
}
