//! Starts processes in the namespaces of a machine.
//!
//! A thread enters the namespaces and spawns the process from there, so the returned handle refers to the process
//! itself and not to a helper.

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command};
use std::thread::JoinHandle;

/// The namespaces of a running machine. The mount namespace is entered last, because it changes how the other
/// namespaces' paths resolve.
const KINDS: [(&str, CloneFlags); 6] = [
    ("net", CloneFlags::CLONE_NEWNET),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("pid", CloneFlags::CLONE_NEWPID),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// Starts `command` as process 1 of a new machine on the network namespace `netns`.
pub(crate) fn spawn_first(netns: &str, command: Command) -> Result<Child> {
    let network = open_network(netns)?;
    on_a_thread(command, move || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        unshare(
            CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWPID,
        )
    })
}

/// Starts `command` on the machine whose process 1 is `first`.
pub(crate) fn spawn(first: u32, command: Command) -> Result<Child> {
    let mut namespaces = Vec::new();
    for (name, flag) in KINDS {
        let path = format!("/proc/{first}/ns/{name}");
        namespaces.push((File::open(&path).with_context(|| format!("the machine is off: {path}"))?, flag));
    }
    on_a_thread(command, move || {
        // A thread that shares its root and working directory may not change the mount namespace.
        unshare(CloneFlags::CLONE_FS)?;
        namespaces.into_iter().try_for_each(|(file, flag)| setns(file, flag))
    })
}

/// Starts `command` in a named network namespace, without entering the machine's other namespaces.
pub(crate) fn spawn_in_network(netns: &str, command: Command) -> Result<Child> {
    let network = open_network(netns)?;
    on_a_thread(command, move || setns(network, CloneFlags::CLONE_NEWNET))
}

/// Runs `work` on a thread in a named network namespace.
pub(crate) fn thread_in_network<T, F>(netns: &str, work: F) -> Result<JoinHandle<Result<T>>>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T> + Send + 'static,
{
    Ok(thread_in_open_network(open_network(netns)?, work))
}

/// Runs `work` on a thread in the network namespace that the descriptor refers to.
pub(crate) fn thread_in_open_network<T, F>(network: impl AsFd + Send + 'static, work: F) -> JoinHandle<Result<T>>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T> + Send + 'static,
{
    std::thread::spawn(move || {
        setns(network, CloneFlags::CLONE_NEWNET).context("cannot enter the network")?;
        work()
    })
}

/// Opens a named network namespace.
pub(crate) fn open_network(netns: &str) -> Result<File> {
    File::open(Path::new("/run/netns").join(netns)).with_context(|| netns.to_owned())
}

fn on_a_thread(mut command: Command, enter: impl FnOnce() -> nix::Result<()> + Send + 'static) -> Result<Child> {
    let thread = std::thread::spawn(move || -> Result<Child> {
        enter().context("cannot enter the namespaces")?;
        command.spawn().with_context(|| format!("{command:?}"))
    });
    thread.join().map_err(|_| anyhow!("the starting thread died"))?
}
