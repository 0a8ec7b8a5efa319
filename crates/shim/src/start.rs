//! The shim's start sequence, from reading the engine's configuration to the running process.

use crate::error::{LaunchError, ShimError};
use crate::process_start_time::start_time_ticks;
use crate::secret_env::with_secret_values;
use crate::user_namespace::UserNamespace;
use crate::{device_cgroup_bpf, exec, inherited_process_state, launch, rootfs, syscalls, workdir};
use libcontainer::oci_spec::runtime::{Process, Spec};
use nix::sched::CloneFlags;
use nix::unistd::Pid;
use skep_cgroup::CgroupDirs;
use skep_model::shim_protocol::{
    EngineToShimStartupMessage, ExitRecord, ProcessStartRecord, ShimConfig, ShimProcessKind, ShimToEngineStartupMessage,
};
use skep_monitor::{
    ContainerResourcesToCleanUp, LogFile, LogForwarder, ProcessMonitor, ShimEventLoop, ShimStdioFds, read_json,
    reap_all_children, write_json_atomically,
};
use skep_os::now;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

const START_COMMAND_LENGTH_MAX: usize = 4096;

/// The description of the container or exec process that the shim must start, as read from its run directory.
enum ProcessToStart {
    Init { spec: Box<Spec> },
    Exec { container_root: PathBuf, process: Box<Process> },
}

/// Runs a shim from start to exit.
pub(crate) fn run_shim(run_dir: &Path) -> Result<(), ShimError> {
    syscalls::close_inherited_fds();
    let channel = UnixStream::from(
        syscalls::take_file_passed_as_stdio(syscalls::STDIN)
            .map_err(ShimError::for_failed_step("take start channel"))?,
    );
    let monitor_program = syscalls::take_file_passed_as_stdio(syscalls::STDOUT)
        .map_err(ShimError::for_failed_step("take the monitor's program"))?;
    inherited_process_state::reset_inherited_state()?;
    // Fails only for a process group leader, which a freshly spawned process is not.
    let _ = nix::unistd::setsid();
    skep_monitor::set_process_name();
    std::env::set_current_dir("/").map_err(ShimError::for_failed_step("change to /"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(ShimError::for_failed_step("become subreaper"))?;
    let config: ShimConfig = read_json(&run_dir.join("shim.json"))?;
    let work = read_process_to_start(&config, run_dir)?;
    // Open the forwarder's socket now, while still in the host's network namespace.
    let forwarder = config.log.as_ref().and_then(|log| log.forward.as_ref()).map(LogForwarder::open).transpose()?;
    let users = prepare_namespaces(&config, run_dir)?;
    let listener =
        UnixListener::bind(run_dir.join("shim.sock")).map_err(ShimError::for_failed_step("listen on shim.sock"))?;
    let log = config.log.as_ref().map(|log| LogFile::open(log, forwarder)).transpose()?;
    let mut server = ShimEventLoop::new(listener, log, config.terminal, config.stdin_once)?;
    send_start_report(&channel, &ShimToEngineStartupMessage::Ready { pid: std::process::id() })?;
    wait_for_start_command(&mut server, &channel)?;
    match start_container_or_exec(&config, run_dir, &work, users.as_ref()) {
        Ok((pid, ends)) => {
            server.on_process_started(pid, ends);
            let started = process_start_record(pid);
            if let Err(error) = write_json_atomically(run_dir, "started.json", &started) {
                // The engine was killed and its successor removed the run directory, so it does not know about this
                // start.
                kill_started_process(pid, &work);
                return Err(error);
            }
            // If the engine has died meanwhile, it finds the file after its restart.
            let _ = send_start_report(&channel, &ShimToEngineStartupMessage::Started(started));
        }
        Err(failure) => {
            let record = launch_error_to_exit_record(failure);
            write_json_atomically(run_dir, "exit.json", &record)?;
            if let ProcessToStart::Init { spec } = &work {
                cgroup_dirs_from_spec(spec).remove();
            }
            // Fails if the engine is gone, which then finds the failure in `exit.json`.
            let _ = send_start_report(&channel, &ShimToEngineStartupMessage::Failed(record));
            return Ok(());
        }
    }
    drop(channel);
    // From here on, the container's processes keep the namespaces alive.
    drop(users);
    let monitor =
        ProcessMonitor { run_dir: run_dir.to_owned(), server, clean_up: resources_to_clean_up(&config, work) };
    // An exec does not hand over to the monitor binary: most exit within milliseconds, and have not used libcontainer.
    if config.target == ShimProcessKind::Init {
        monitor.exec_monitor_binary(monitor_program);
    }
    monitor.run_until_exit()
}

/// Kills the started process. For a container, also kills and removes its cgroups.
fn kill_started_process(pid: Pid, work: &ProcessToStart) {
    // Fails only with ESRCH, if the process has already exited.
    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
    if let ProcessToStart::Init { spec } = work {
        let groups = cgroup_dirs_from_spec(spec);
        groups.kill_all_processes(reap_all_children);
        groups.remove();
    }
}

fn read_process_to_start(config: &ShimConfig, run_dir: &Path) -> Result<ProcessToStart, ShimError> {
    Ok(match &config.target {
        ShimProcessKind::Init => ProcessToStart::Init { spec: read_json(&run_dir.join("config.json"))? },
        ShimProcessKind::Exec { container_root } => {
            let mut process: Box<Process> = read_json(&run_dir.join("process.json"))?;
            let env = with_secret_values(process.env().as_deref().unwrap_or_default(), container_root)?;
            process.set_env(Some(env));
            ProcessToStart::Exec { process, container_root: container_root.clone() }
        }
    })
}

fn prepare_namespaces(config: &ShimConfig, run_dir: &Path) -> Result<Option<UserNamespace>, ShimError> {
    if config.target != ShimProcessKind::Init {
        return Ok(None);
    }
    let shared = rootfs::clone_shared_mounts(&config.shared_mounts)?;
    rootfs::enter_mount_namespace()?;
    rootfs::attach_shared_mounts(&shared)?;
    config.subpaths.iter().try_for_each(rootfs::mount_volume_subpath)?;
    if let Some(settings) = &config.users {
        let users = UserNamespace::create(settings, &config.subpaths, config.new_network_namespace)?;
        if let Some(overlay) = &config.rootfs {
            rootfs::mount_overlay(&users.idmap_overlay_layers(overlay)?, &users.rootfs_mount_point())?;
        }
        config.images.iter().try_for_each(|image| rootfs::mount_image(&users.idmap_image_mount(image)?))?;
        if config.new_network_namespace {
            syscalls::bring_loopback_up().map_err(ShimError::for_failed_step("bring loopback up"))?;
        }
        return Ok(Some(users));
    }
    if let Some(overlay) = &config.rootfs {
        rootfs::mount_overlay(overlay, &run_dir.join("rootfs"))?;
    }
    config.images.iter().try_for_each(rootfs::mount_image)?;
    if config.new_network_namespace {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET)
            .map_err(ShimError::for_failed_step("unshare network namespace"))?;
        syscalls::bring_loopback_up().map_err(ShimError::for_failed_step("bring loopback up"))?;
    }
    Ok(None)
}

fn send_start_report(mut channel: &UnixStream, report: &ShimToEngineStartupMessage) -> Result<(), ShimError> {
    let mut line = serde_json::to_vec(report).map_err(|source| ShimError::Json { path: PathBuf::new(), source })?;
    line.push(b'\n');
    channel.write_all(&line).map_err(ShimError::for_failed_step("report to the engine"))
}

/// Serves clients until the engine sends the start command, so that they can attach without missing any output.
fn wait_for_start_command(server: &mut ShimEventLoop, mut channel: &UnixStream) -> Result<(), ShimError> {
    let mut line = Vec::new();
    loop {
        server.serve_clients_until_fd_readable(channel.as_fd())?;
        let mut buffer = [0; 256];
        let count = channel.read(&mut buffer).map_err(ShimError::for_failed_step("read start command"))?;
        if count == 0 || line.len() > START_COMMAND_LENGTH_MAX {
            return Err(ShimError::Abandoned);
        }
        line.extend_from_slice(&buffer[..count]);
        if line.ends_with(b"\n") {
            return match serde_json::from_slice(&line) {
                Ok(EngineToShimStartupMessage::Go) => Ok(()),
                Err(source) => Err(ShimError::Json { path: "start command".into(), source }),
            };
        }
    }
}

fn start_container_or_exec(
    config: &ShimConfig,
    run_dir: &Path,
    work: &ProcessToStart,
    users: Option<&UserNamespace>,
) -> Result<(Pid, ShimStdioFds), LaunchError> {
    inherited_process_state::join_container_keyring(&config.container_id)?;
    match work {
        ProcessToStart::Init { spec } => {
            set_network_sysctls(config)?;
            if config.rootfs.is_some() {
                let rootfs = users.map_or_else(|| run_dir.join("rootfs"), UserNamespace::rootfs_mount_point);
                workdir::ensure_working_dir(&rootfs, spec, config.container_uid_to_host(0))?;
            }
            let created = launch::create_container(config, run_dir, spec, users)?;
            if config.joined.iter().any(|other| start_time_ticks(other.pid) != Some(other.pid_start_ticks)) {
                created.kill_before_start();
                return Err(LaunchError::runtime_failure("the container whose namespaces this one joins has stopped"));
            }
            if let Some(group) = cgroup_dirs_from_spec(spec).cgroup_v2_dir()
                && let Err(error) = device_cgroup_bpf::restrict_device_access(group, spec)
            {
                created.kill_before_start();
                return Err(LaunchError::runtime_failure(format!("restrict devices: {error}")));
            }
            created.start()
        }
        ProcessToStart::Exec { container_root, process } => exec::start_exec_process(config, container_root, process)
            .map_err(|failure| LaunchError {
                text: failure
                    .text
                    .replace("OCI runtime create failed: runc create failed:", "OCI runtime exec failed: exec failed:")
                    .replace("OCI runtime create failed:", "OCI runtime exec failed: exec failed:"),
                ..failure
            }),
    }
}

/// Sets the container's network sysctls. The shim can write them to its own `/proc/sys/net`, because it is already in
/// the container's network namespace.
fn set_network_sysctls(config: &ShimConfig) -> Result<(), LaunchError> {
    for (name, value) in &config.network_sysctls {
        let path = Path::new("/proc/sys").join(name.replace('.', "/"));
        let inside = path.starts_with("/proc/sys/net") && !name.contains("..");
        let written = if inside { std::fs::write(&path, value) } else { Err(std::io::ErrorKind::InvalidInput.into()) };
        written.map_err(|error| LaunchError::runtime_failure(format!("set sysctl {name}: {error}")))?;
    }
    Ok(())
}

fn process_start_record(pid: Pid) -> ProcessStartRecord {
    let pid = pid.as_raw().unsigned_abs();
    ProcessStartRecord {
        shim_pid: std::process::id(),
        shim_start_ticks: start_time_ticks(std::process::id()).unwrap_or(0),
        pid,
        // A process that has already exited has no `/proc` entry. With 0, no other process can be mistaken for it.
        pid_start_ticks: start_time_ticks(pid).unwrap_or(0),
        at: now(),
    }
}

fn launch_error_to_exit_record(failure: LaunchError) -> ExitRecord {
    ExitRecord { exit_code: failure.exit_code, at: now(), oom_killed: false, error: failure.text, started: false }
}

fn cgroup_dirs_from_spec(spec: &Spec) -> CgroupDirs {
    CgroupDirs::from_cgroup_path(&cgroup_path(spec))
}

fn cgroup_path(spec: &Spec) -> PathBuf {
    spec.linux().as_ref().and_then(|linux| linux.cgroups_path().clone()).unwrap_or_default()
}

/// Extracts from a container's OCI spec what is needed to clean up after it exits, such as its cgroup path. Returns
/// `None` for an exec.
fn resources_to_clean_up(config: &ShimConfig, work: ProcessToStart) -> Option<ContainerResourcesToCleanUp> {
    let ProcessToStart::Init { spec } = work else { return None };
    Some(ContainerResourcesToCleanUp {
        groups: cgroup_path(&spec),
        state_dir: config.runtime_root.join(&config.container_id),
        kill_rest: config.shared_process_namespace,
    })
}
