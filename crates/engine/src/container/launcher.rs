//! Prepares the run directory of a shim (OCI bundle, configuration, network files) and spawns it.

use crate::config::EngineConfig;
use crate::container::registry::Container;
use crate::container::spec::{self, BindFile, Namespace, Namespaces, confinement};
use crate::container::subpaths::Subpaths;
use crate::container::{AppArmor, Overlays, Registry, files, image_mounts, log_driver, shim, sysctls};
use crate::network::endpoints::NetworkPlan;
use crate::network::link_variables;
use crate::paths::Paths;
use crate::root_dirs;
use crate::shared::Shared;
use crate::sys::kernel::Kernel;
use crate::sys::process::ShimBinary;
use skep_model::container::ContainerInfo;
use skep_model::shim::{SeccompProfile, ShimConfig, ShimLog, ShimTarget, ShimUsers, Started};
use skep_model::{Error, Result};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file in a container's run directory that stores the addresses and ports reserved for its current run.
const PLAN: &str = "network.json";
/// The subdirectory of the exec root where a shim mounts a container's files under `userns-remap`, so that the remapped
/// users can reach them. It looks empty outside that shim's mount namespace.
const USERS_DIR: &str = "users";

/// Launches the shims of containers and execs.
pub(crate) struct Launcher {
    program: ShimBinary,
    apparmor: Arc<AppArmor>,
    registry: Arc<Registry>,
    overlays: Arc<Overlays>,
    config: Arc<EngineConfig>,
    kernel: Arc<Kernel>,
    paths: Arc<Paths>,
}

impl Launcher {
    pub(crate) fn new(shared: &Shared, registry: Arc<Registry>, overlays: Arc<Overlays>) -> Self {
        Self {
            program: ShimBinary::open(&shared.config.program, shared.config.monitor),
            apparmor: Arc::new(AppArmor::open()),
            registry,
            overlays,
            config: shared.config.clone(),
            kernel: shared.kernel.clone(),
            paths: shared.paths.clone(),
        }
    }

    pub(crate) fn apparmor(&self) -> &Arc<AppArmor> {
        &self.apparmor
    }

    /// Returns the loaded AppArmor profile for a container's processes, if they get one.
    pub(super) async fn apparmor_profile(&self, info: &ContainerInfo) -> Result<Option<String>> {
        let apparmor = self.apparmor.clone();
        let profile = info.apparmor_profile.clone();
        let prepared = tokio::task::spawn_blocking(move || apparmor.prepare(&profile)).await;
        prepared.map_err(|error| Error::internal(error.to_string()))?
    }

    pub(super) async fn spawn(&self, run_dir: &Path, config: &ShimConfig) -> Result<shim::ReadyShim> {
        shim::spawn(&self.program, run_dir, config).await
    }

    /// Writes the files needed to start a container, such as its OCI bundle, to the container's run directory. Returns
    /// the configuration for its shim.
    pub(super) async fn prepare(
        &self,
        container: &Container,
        info: &ContainerInfo,
        plan: &NetworkPlan,
        subpaths: &Subpaths,
    ) -> Result<ShimConfig> {
        // Read these before their PIDs go into the spec, so that the shim notices an exit in between.
        let joined = self.joined_processes(info)?;
        let run_dir = self.paths.run_dir(&info.id);
        self.prepare_run_dir(container, info, plan, subpaths, &run_dir)?;
        Ok(ShimConfig { subpaths: subpaths.prepare(&run_dir)?, joined, ..self.shim_config(info, plan).await? })
    }

    /// Returns the main processes of the other containers whose namespaces this container joins, as with `--pid
    /// container:NAME`.
    fn joined_processes(&self, info: &ContainerInfo) -> Result<Vec<Started>> {
        let mut joined = Vec::new();
        for name in joined_containers(info) {
            let other = self.registry.info(name)?;
            // `namespaces_of` rejects a stopped container, with Docker's message.
            if other.state.pid != 0 {
                joined.push(shim::running_process(&self.paths.run_dir(&other.id), &other)?);
            }
        }
        Ok(joined)
    }

    /// Writes the OCI bundle, the injected files and the container's network files.
    fn prepare_run_dir(
        &self,
        container: &Container,
        info: &ContainerInfo,
        plan: &NetworkPlan,
        subpaths: &Subpaths,
        run_dir: &Path,
    ) -> Result<()> {
        std::fs::create_dir_all(run_dir.join("rootfs"))?;
        std::fs::set_permissions(run_dir, std::fs::Permissions::from_mode(0o700))?;
        std::fs::create_dir_all(self.paths.runtime_root())?;
        let mut shown = self.write_network_files(info, plan)?;
        let (variables, given): (Vec<_>, Vec<_>) =
            container.files()?.into_iter().partition(|file| file.variable.is_some());
        shown.extend(files::inject(run_dir, &given)?);
        let mut variables = variables.iter().map(files::format_env_variable).collect::<Result<Vec<_>>>()?;
        variables.extend(link_variables(&|name| self.registry.info(name), info));
        let user = self.overlays.user_of(info)?;
        let namespaces = self.namespaces_of(info)?;
        let shared_memory = self.shared_memory(info, run_dir)?;
        let covered_modes = self.overlays.covered_modes(info)?;
        let hostname = &info.config.hostname;
        let (spec, _) = spec::build(&spec::SpecInput {
            info: &subpaths.apply(image_mounts::with_bind_mounts(info, run_dir)),
            user: &user,
            kernel: &self.kernel,
            namespaces: &namespaces,
            files: &shown,
            variables: &variables,
            covered_modes: &covered_modes,
            shared_memory: shared_memory.as_deref(),
            cgroup_path: &self.paths.cgroup_path(info),
            hostname,
            device_folders: &self.config.defaults.device_folders,
        })?;
        shim::write_json(&run_dir.join(PLAN), plan)?;
        shim::write_json(&run_dir.join("config.json"), &spec)
    }

    async fn shim_config(&self, info: &ContainerInfo, plan: &NetworkPlan) -> Result<ShimConfig> {
        let log = if info.host.log_config.driver == "none" {
            None
        } else {
            let (max_size_bytes, max_files) = log_driver::rotation_limits(&info.host.log_config)?;
            let forward = log_driver::forwarding_config(info).await?;
            let details = log_driver::log_details(info);
            Some(ShimLog { path: self.paths.log_path(info), max_size_bytes, max_files, details, forward })
        };
        let confinement = confinement::of_container(&info.host, &self.kernel)?;
        Ok(ShimConfig {
            container_id: info.id.0.clone(),
            target: ShimTarget::Init,
            runtime_root: self.paths.runtime_root(),
            terminal: info.config.tty,
            console_size: info.host.console_size,
            open_stdin: info.config.open_stdin,
            stdin_once: info.config.stdin_once,
            log,
            rootfs: Some(self.overlays.overlay_of(info)?),
            images: self.overlays.image_mounts(info)?,
            subpaths: Vec::new(),
            joined: Vec::new(),
            users: self.shim_users(info)?,
            new_network_namespace: plan.new_namespace,
            init: info.host.init.unwrap_or(false),
            shared_process_namespace: !info.host.pid_mode.is_empty() && info.host.pid_mode != "private",
            shared_mounts: crate::sys::propagation::shared_sources(&info.mounts)?,
            network_sysctls: sysctls::for_new_network_namespace(info, plan.new_namespace),
            capabilities: confinement.capabilities,
            seccomp: self.seccomp_profile(confinement.seccomp.as_ref())?,
            apparmor_profile: self.apparmor_profile(info).await?,
        })
    }

    /// Stores a seccomp profile where the shim can read it.
    pub(super) fn seccomp_profile(&self, profile: Option<&serde_json::Value>) -> Result<Option<SeccompProfile>> {
        let directory = self.config.exec_root.join("seccomp");
        profile.map(|profile| confinement::store_profile(&directory, profile)).transpose()
    }

    /// Returns the user namespace that the shim sets up under `userns-remap`.
    pub(super) fn shim_users(&self, info: &ContainerInfo) -> Result<Option<ShimUsers>> {
        let Some(range) = self.config.defaults.user_range(&info.host).filter(|_| info.plugin.is_empty()) else {
            return Ok(None);
        };
        let place = self.config.exec_root.join(USERS_DIR);
        root_dirs::make(&place)?;
        // Joining another container's namespaces requires being in the user namespace that owns them.
        let other = joined_containers(info).next();
        let other = other.map(|other| self.registry.find(other).map(|other| other.info().state.pid)).transpose()?;
        let namespace = other.filter(|pid| *pid != 0).map(|pid| format!("/proc/{pid}/ns/user").into());
        Ok(Some(ShimUsers { range, namespace, place, own_files: self.config.data_root.clone() }))
    }

    fn namespaces_of(&self, info: &ContainerInfo) -> Result<Namespaces> {
        let of_other = |mode: &str, kind: &str| -> Result<Namespace> {
            let Some(other) = mode.strip_prefix("container:") else {
                return Ok(if mode == "host" { Namespace::Inherited } else { Namespace::Own });
            };
            let other = self.registry.info(other)?;
            if other.state.pid == 0 {
                return Err(Error::conflict(format!("cannot join {kind} of a non running container: {}", other.id)));
            }
            Ok(Namespace::Of(format!("/proc/{}/ns/{kind}", other.state.pid)))
        };
        let network = match of_other(&info.host.network_mode, "net")? {
            // The shim has already created the network namespace.
            Namespace::Own => Namespace::Inherited,
            other => other,
        };
        Ok(Namespaces {
            network,
            pid: of_other(&info.host.pid_mode, "pid")?,
            ipc: {
                self.check_shareable(&info.host.ipc_mode)?;
                of_other(&info.host.ipc_mode, "ipc")?
            },
            uts: of_other(&info.host.uts_mode, "uts")?,
            cgroup: of_other(&info.host.cgroupns_mode, "cgroup")?,
        })
    }

    /// Returns the host directory to mount at `/dev/shm` if the container uses `--ipc shareable` or joins another
    /// container's IPC namespace.
    fn shared_memory(&self, info: &ContainerInfo, run_dir: &Path) -> Result<Option<PathBuf>> {
        if let Some(other) = info.host.ipc_mode.strip_prefix("container:") {
            let shared = self.paths.run_dir(&self.registry.info(other)?.id).join(files::SHARED_MEMORY);
            return Ok(shared.is_dir().then_some(shared));
        }
        let offers = info.host.ipc_mode == "shareable";
        offers.then(|| files::mount_shared_memory(run_dir, info.host.shm_size)).transpose()
    }

    /// Rejects `--ipc container:NAME` unless that container's IPC namespace is shareable.
    fn check_shareable(&self, mode: &str) -> Result<()> {
        let Some(other) = mode.strip_prefix("container:") else { return Ok(()) };
        let other = self.registry.info(other)?;
        if matches!(other.host.ipc_mode.as_str(), "private" | "none") {
            let hint = "non-shareable IPC (hint: use IpcMode:shareable for the donor container)";
            return Err(Error::conflict(format!("cannot join IPC of container {}: {hint}", other.id)));
        }
        Ok(())
    }

    /// Writes `hostname`, `hosts` and `resolv.conf` and returns their bind mounts.
    fn write_network_files(&self, info: &ContainerInfo, plan: &NetworkPlan) -> Result<Vec<BindFile>> {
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
            out.push(BindFile { source: path.clone(), target: target.into(), readonly });
        }
        Ok(out)
    }
}

/// Returns the ids of the containers whose namespaces a container joins.
pub(crate) fn joined_containers(info: &ContainerInfo) -> impl Iterator<Item = &str> {
    let modes = [&info.host.network_mode, &info.host.pid_mode, &info.host.ipc_mode];
    modes.into_iter().filter_map(|mode| mode.strip_prefix("container:"))
}

/// Unmounts and removes a run directory.
pub(crate) fn clear_run_dir(run_dir: &Path) {
    files::unmount(run_dir);
    if let Err(error) = std::fs::remove_dir_all(run_dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %run_dir.display(), %error, "cannot remove run directory");
    }
}

pub(crate) fn read_plan(run_dir: &Path) -> Result<NetworkPlan> {
    let bytes = std::fs::read(run_dir.join(PLAN))?;
    serde_json::from_slice(&bytes).map_err(|error| Error::internal(format!("{PLAN}: {error}")))
}
