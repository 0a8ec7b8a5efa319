//! Makes a container's mounts on kernels before 5.12, which lack mount_setattr(2).
//!
//! Libcontainer needs that call for every mount. On such kernels it therefore gets a spec without mounts, whose first
//! OCI hook is the shim's own binary. Hooks run when the container's namespaces exist and before `pivot_root`, so
//! libcontainer still masks paths and makes the root read-only afterwards. If the hook fails, nothing is started.
//!
//! Libcontainer fills `/dev` before it runs hooks. The shim mounts that one in advance, and the hook moves it to its
//! place in the order of mounts.

mod single_mount;

use crate::error::{LaunchError, ShimError};
use crate::syscalls;
use libcontainer::oci_spec::runtime::{HookBuilder, Mount, Spec};
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::ForkResult;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use skep_monitor::{log_error_and_return_exit_code, read_json, write_json_atomically};
use std::io;
use std::path::{Path, PathBuf};

/// The environment variable that makes `skep shim` act as the hook.
pub(crate) const HOOK_VARIABLE: &str = "SKEP_SHIM_MOUNT_HOOK";
/// The file in the run directory that holds the [`MountPlan`].
const PLAN_FILE: &str = "mounts.json";
/// The file in the run directory in which the hook says why it failed. Libcontainer reports only its exit status.
const ERROR_FILE: &str = "mounts.error";

/// The mounts that the hook must make, in order.
#[derive(Serialize, Deserialize)]
struct MountPlan {
    rootfs: PathBuf,
    mounts: Vec<Mount>,
}

impl MountPlan {
    /// Returns the index of the topmost mount at `/dev`, which receives the device nodes.
    fn dev_index(&self) -> Option<usize> {
        self.mounts.iter().rposition(single_mount::is_at_dev)
    }
}

/// The part of the OCI state on a hook's standard input that identifies the container's init process.
#[derive(Deserialize)]
struct ContainerState {
    pid: i32,
}

/// Replaces the mounts of `spec` with the hook, and mounts the container's `/dev` in the caller's mount namespace.
pub(crate) fn replace_mounts_with_hook(spec: &mut Spec, run_dir: &Path) -> Result<(), LaunchError> {
    let root = spec.root().as_ref().ok_or_else(|| LaunchError::runtime_failure("the spec has no root"))?;
    let rootfs = run_dir.join(root.path());
    let plan = MountPlan { rootfs, mounts: spec.mounts_mut().replace(Vec::new()).unwrap_or_default() };
    if let Some(index) = plan.dev_index() {
        single_mount::mount(&plan.rootfs, &plan.mounts[index])
            .map_err(|error| LaunchError::runtime_failure(format!("mount /dev: {error}")))?;
    }
    write_json_atomically(run_dir, PLAN_FILE, &plan).map_err(LaunchError::runtime_failure)?;
    let hook = HookBuilder::default()
        .path("/proc/self/exe")
        .args(["skep".to_owned(), "shim".to_owned(), run_dir.display().to_string()])
        .env([format!("{HOOK_VARIABLE}=1")])
        .build()
        .map_err(LaunchError::runtime_failure)?;
    // The hooks of CDI devices expect the mounts, and `prestart` is the earliest kind.
    spec.hooks_mut().get_or_insert_default().prestart_mut().get_or_insert_default().insert(0, hook);
    Ok(())
}

/// Returns why the hook could not make the mounts, if it ran and failed.
pub(crate) fn take_hook_error(run_dir: &Path) -> Option<LaunchError> {
    let path = run_dir.join(ERROR_FILE);
    let text = std::fs::read_to_string(&path).ok()?;
    // A file that stays is removed with the run directory.
    let _ = std::fs::remove_file(path);
    Some(LaunchError::runtime_failure(text))
}

/// Runs the hook: joins the container's namespaces, and makes its mounts.
pub(crate) fn run_hook(run_dir: &Path) -> Result<(), ShimError> {
    let plan: MountPlan = read_json(&run_dir.join(PLAN_FILE))?;
    join_container_namespaces().map_err(ShimError::for_failed_step("join the container's namespaces"))?;
    // A procfs shows the PID namespace of the process that mounts it, and only a child can enter that namespace.
    match syscalls::fork_single_threaded().map_err(ShimError::for_failed_step("fork"))? {
        ForkResult::Child => {
            let outcome = mount_all(&plan).map_err(ShimError::for_failed_step("mount"));
            if let Err(error) = &outcome {
                // Without the file, the exit status still fails the start.
                let _ = std::fs::write(run_dir.join(ERROR_FILE), error.to_string());
            }
            syscalls::exit_without_cleanup(log_error_and_return_exit_code(outcome).into())
        }
        ForkResult::Parent { child } => match waitpid(child, None) {
            Ok(WaitStatus::Exited(_, 0)) => Ok(()),
            other => Err(ShimError::System { step: "mount", source: io::Error::other(format!("{other:?}")) }),
        },
    }
}

/// Joins the mount namespace, and those that decide what procfs, sysfs, mqueue and cgroup2 show. The container has no
/// user namespace, because its ID-mapped layers would need mount_setattr(2).
fn join_container_namespaces() -> io::Result<()> {
    let state: ContainerState =
        serde_json::Deserializer::from_reader(io::stdin()).into_iter().next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let init = pidfd_open(Pid::from_raw(state.pid).ok_or(io::ErrorKind::InvalidInput)?, PidfdFlags::empty())?;
    // Other containers may share the PID namespace, and must not reach the host's files through this process.
    nix::sys::prctl::set_dumpable(false)?;
    let namespaces = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWNET
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWCGROUP;
    Ok(setns(init, namespaces)?)
}

fn mount_all(plan: &MountPlan) -> io::Result<()> {
    let Some(index) = plan.dev_index() else { return mount_each(&plan.rootfs, &plan.mounts) };
    let destination = plan.mounts[index].destination();
    let dev = single_mount::detach(&plan.rootfs, destination)?;
    mount_each(&plan.rootfs, &plan.mounts[..index])?;
    single_mount::attach(&dev, &plan.rootfs, destination)?;
    mount_each(&plan.rootfs, &plan.mounts[index + 1..])
}

fn mount_each(rootfs: &Path, mounts: &[Mount]) -> io::Result<()> {
    for mount in mounts {
        single_mount::mount(rootfs, mount)
            .map_err(|error| io::Error::other(format!("{}: {error}", mount.destination().display())))?;
    }
    Ok(())
}
