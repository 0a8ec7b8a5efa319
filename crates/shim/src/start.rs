//! The shim's start sequence, from reading the engine's configuration to the running process.

use crate::error::{LaunchError, ShimError};
use crate::start_time::start_ticks;
use crate::users::UserNamespace;
use crate::{devices, exec, inherited_state, launch, rootfs, sys, workdir};
use libcontainer::oci_spec::runtime::{Process, Spec};
use nix::sched::CloneFlags;
use nix::unistd::Pid;
use skep_cgroup::CgroupDirs;
use skep_model::shim::{ExitRecord, ShimConfig, ShimTarget, StartCommand, StartReport, Started};
use skep_monitor::{CleanUp, Forwarder, LogFile, Monitor, Server, ShimEnds, read_json, reap_all, write_json};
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
pub(crate) fn run(run_dir: &Path) -> Result<(), ShimError> {
    sys::close_inherited();
    let channel = UnixStream::from(sys::take_standard_fd(sys::STDIN).map_err(ShimError::at("take start channel"))?);
    let monitor_program = sys::take_standard_fd(sys::STDOUT).map_err(ShimError::at("take the monitor's program"))?;
    inherited_state::reset()?;
    // Fails only for a process group leader, which a freshly spawned process is not.
    let _ = nix::unistd::setsid();
    skep_monitor::set_name();
    std::env::set_current_dir("/").map_err(ShimError::at("change to /"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(ShimError::at("become subreaper"))?;
    let config: ShimConfig = read_json(&run_dir.join("shim.json"))?;
    let work = read_process_to_start(&config, run_dir)?;
    // Open the forwarder's socket now, while still in the host's network namespace.
    let forwarder = config.log.as_ref().and_then(|log| log.forward.as_ref()).map(Forwarder::open).transpose()?;
    let users = prepare_namespaces(&config, run_dir)?;
    let listener = UnixListener::bind(run_dir.join("shim.sock")).map_err(ShimError::at("listen on shim.sock"))?;
    let log = config.log.as_ref().map(|log| LogFile::open(log, forwarder)).transpose()?;
    let mut server = Server::new(listener, log, config.terminal, config.stdin_once)?;
    report(&channel, &StartReport::Ready { pid: std::process::id() })?;
    wait_for_start_command(&mut server, &channel)?;
    match start(&config, run_dir, &work, users.as_ref()) {
        Ok((pid, ends)) => {
            server.started(pid, ends);
            let started = start_record(pid);
            if let Err(error) = write_json(run_dir, "started.json", &started) {
                // The engine was killed and its successor removed the run directory, so it does not know about this
                // start.
                kill_started_process(pid, &work);
                return Err(error);
            }
            // If the engine has died meanwhile, it finds the file after its restart.
            let _ = report(&channel, &StartReport::Started(started));
        }
        Err(failure) => {
            let record = failure_exit_record(failure);
            write_json(run_dir, "exit.json", &record)?;
            if let ProcessToStart::Init { spec } = &work {
                cgroups_of(spec).remove();
            }
            // Fails if the engine is gone, which then finds the failure in `exit.json`.
            let _ = report(&channel, &StartReport::Failed(record));
            return Ok(());
        }
    }
    drop(channel);
    // From here on, the container's processes keep the namespaces alive.
    drop(users);
    let monitor = Monitor { run_dir: run_dir.to_owned(), server, clean_up: clean_up(&config, work) };
    // An exec does not hand over to the monitor binary: most exit within milliseconds, and have not used libcontainer.
    if config.target == ShimTarget::Init {
        monitor.exec_monitor(monitor_program);
    }
    monitor.run()
}

/// Kills the started process. For a container, also kills and removes its cgroups.
fn kill_started_process(pid: Pid, work: &ProcessToStart) {
    // Fails only with ESRCH, if the process has already exited.
    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
    if let ProcessToStart::Init { spec } = work {
        let groups = cgroups_of(spec);
        groups.kill_all(reap_all);
        groups.remove();
    }
}

fn read_process_to_start(config: &ShimConfig, run_dir: &Path) -> Result<ProcessToStart, ShimError> {
    Ok(match &config.target {
        ShimTarget::Init => ProcessToStart::Init { spec: read_json(&run_dir.join("config.json"))? },
        ShimTarget::Exec { container_root } => ProcessToStart::Exec {
            process: read_json(&run_dir.join("process.json"))?,
            container_root: container_root.clone(),
        },
    })
}

fn prepare_namespaces(config: &ShimConfig, run_dir: &Path) -> Result<Option<UserNamespace>, ShimError> {
    if config.target != ShimTarget::Init {
        return Ok(None);
    }
    let shared = rootfs::clone_shared_mounts(&config.shared_mounts)?;
    rootfs::enter_mount_namespace()?;
    rootfs::attach_shared_mounts(&shared)?;
    config.subpaths.iter().try_for_each(rootfs::mount_subpath)?;
    if let Some(settings) = &config.users {
        let users = UserNamespace::prepare(settings, &config.subpaths, config.new_network_namespace)?;
        if let Some(overlay) = &config.rootfs {
            rootfs::mount_overlay(&users.layers(overlay)?, &users.rootfs())?;
        }
        config.images.iter().try_for_each(|image| rootfs::mount_image(&users.image(image)?))?;
        if config.new_network_namespace {
            sys::bring_loopback_up().map_err(ShimError::at("bring loopback up"))?;
        }
        return Ok(Some(users));
    }
    if let Some(overlay) = &config.rootfs {
        rootfs::mount_overlay(overlay, &run_dir.join("rootfs"))?;
    }
    config.images.iter().try_for_each(rootfs::mount_image)?;
    if config.new_network_namespace {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).map_err(ShimError::at("unshare network namespace"))?;
        sys::bring_loopback_up().map_err(ShimError::at("bring loopback up"))?;
    }
    Ok(None)
}

fn report(mut channel: &UnixStream, report: &StartReport) -> Result<(), ShimError> {
    let mut line = serde_json::to_vec(report).map_err(|source| ShimError::Json { path: PathBuf::new(), source })?;
    line.push(b'\n');
    channel.write_all(&line).map_err(ShimError::at("report to the engine"))
}

/// Serves clients until the engine sends the start command, so that they can attach without missing any output.
fn wait_for_start_command(server: &mut Server, mut channel: &UnixStream) -> Result<(), ShimError> {
    let mut line = Vec::new();
    loop {
        server.serve_until_readable(channel.as_fd())?;
        let mut buffer = [0; 256];
        let count = channel.read(&mut buffer).map_err(ShimError::at("read start command"))?;
        if count == 0 || line.len() > START_COMMAND_LENGTH_MAX {
            return Err(ShimError::Abandoned);
        }
        line.extend_from_slice(&buffer[..count]);
        if line.ends_with(b"\n") {
            return match serde_json::from_slice(&line) {
                Ok(StartCommand::Go) => Ok(()),
                Err(source) => Err(ShimError::Json { path: "start command".into(), source }),
            };
        }
    }
}

fn start(
    config: &ShimConfig,
    run_dir: &Path,
    work: &ProcessToStart,
    users: Option<&UserNamespace>,
) -> Result<(Pid, ShimEnds), LaunchError> {
    inherited_state::enter_keyring(&config.container_id)?;
    match work {
        ProcessToStart::Init { spec } => {
            set_network_sysctls(config)?;
            if config.rootfs.is_some() {
                let rootfs = users.map_or_else(|| run_dir.join("rootfs"), UserNamespace::rootfs);
                workdir::ensure(&rootfs, spec, config.outside(0))?;
            }
            let created = launch::create(config, run_dir, spec, users)?;
            if config.joined.iter().any(|other| start_ticks(other.pid) != Some(other.pid_start_ticks)) {
                created.abandon();
                return Err(LaunchError::runtime("the container whose namespaces this one joins has stopped"));
            }
            if let Some(group) = cgroups_of(spec).unified()
                && let Err(error) = devices::restrict(group, spec)
            {
                created.abandon();
                return Err(LaunchError::runtime(format!("restrict devices: {error}")));
            }
            created.start()
        }
        ProcessToStart::Exec { container_root, process } => {
            exec::start(config, container_root, process).map_err(|failure| LaunchError {
                text: failure
                    .text
                    .replace("OCI runtime create failed: runc create failed:", "OCI runtime exec failed: exec failed:")
                    .replace("OCI runtime create failed:", "OCI runtime exec failed: exec failed:"),
                ..failure
            })
        }
    }
}

/// Sets the container's network sysctls. The shim can write them to its own `/proc/sys/net`, because it is already in
/// the container's network namespace.
fn set_network_sysctls(config: &ShimConfig) -> Result<(), LaunchError> {
    for (name, value) in &config.network_sysctls {
        let path = Path::new("/proc/sys").join(name.replace('.', "/"));
        let inside = path.starts_with("/proc/sys/net") && !name.contains("..");
        let written = if inside { std::fs::write(&path, value) } else { Err(std::io::ErrorKind::InvalidInput.into()) };
        written.map_err(|error| LaunchError::runtime(format!("set sysctl {name}: {error}")))?;
    }
    Ok(())
}

fn start_record(pid: Pid) -> Started {
    let pid = pid.as_raw().unsigned_abs();
    Started {
        shim_pid: std::process::id(),
        shim_start_ticks: start_ticks(std::process::id()).unwrap_or(0),
        pid,
        // A process that has already exited has no `/proc` entry. With 0, no other process can be mistaken for it.
        pid_start_ticks: start_ticks(pid).unwrap_or(0),
        at: now(),
    }
}

fn failure_exit_record(failure: LaunchError) -> ExitRecord {
    ExitRecord { exit_code: failure.exit_code, at: now(), oom_killed: false, error: failure.text, started: false }
}

fn cgroups_of(spec: &Spec) -> CgroupDirs {
    CgroupDirs::of_path(&cgroup_path(spec))
}

fn cgroup_path(spec: &Spec) -> PathBuf {
    spec.linux().as_ref().and_then(|linux| linux.cgroups_path().clone()).unwrap_or_default()
}

/// Extracts the parts of the spec that are needed to clean up after the container exits.
fn clean_up(config: &ShimConfig, work: ProcessToStart) -> Option<CleanUp> {
    let ProcessToStart::Init { spec } = work else { return None };
    Some(CleanUp {
        groups: cgroup_path(&spec),
        state_dir: config.runtime_root.join(&config.container_id),
        kill_rest: config.shared_process_namespace,
    })
}
