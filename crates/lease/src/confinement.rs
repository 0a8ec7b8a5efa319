//! Applies a lease to one container: its traffic passes and its processes run only while the lease is valid.

use crate::control::TaskContainer;
use serde::{Deserialize, Serialize};
use skep_cgroup::Freezer;
use skep_netd::kernel::netns::{ContainerNamespace, NetworkNamespace};
use skep_netd::kernel::traffic_gate::{open_gate_for, remove_gate};
use std::io;
use std::time::Duration;

/// If the gate took longer than this to open, it would close too late, so it is set again.
const GATE_DELAY_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Confinement {
    pub(crate) container: TaskContainer,
    /// Recognises the namespace of a container that was admitted without its start time, by a version before 0.5.
    namespace_inode: u64,
    /// When the gate closes; `None` until it is installed.
    gate_until: Option<Duration>,
    /// Whether the lease is the reason for the container being frozen. A user's pause is not ended by a renewal.
    pub(crate) has_frozen: bool,
}

/// Returns the time since the boot, including the time that the machine was suspended.
pub(crate) fn now() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("every supported kernel has this clock").into()
}

fn open_namespace(container: &TaskContainer) -> io::Result<Option<NetworkNamespace>> {
    let path = format!("/proc/{}/ns/net", container.pid).into();
    ContainerNamespace { path, start_ticks: container.start_ticks }.open()
}

/// The container's cgroup does not exist before its start and after its end.
fn ignore_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}

impl Confinement {
    pub(crate) fn new(container: TaskContainer) -> io::Result<Self> {
        let namespace = open_namespace(&container)?;
        let namespace = namespace.ok_or_else(|| io::Error::other("it has ended, or uses the host's network"))?;
        Ok(Self { container, namespace_inode: namespace.inode()?, gate_until: None, has_frozen: false })
    }

    /// Returns the container's network namespace, or `None` if the container has ended.
    pub(crate) fn namespace(&self) -> io::Result<Option<NetworkNamespace>> {
        let Some(namespace) = open_namespace(&self.container)? else { return Ok(None) };
        Ok((namespace.inode()? == self.namespace_inode).then_some(namespace))
    }

    /// Makes the container stop at `valid_until`. This must be repeated until then and after, because the engine thaws
    /// a container at the end of a snapshot.
    pub(crate) fn enforce(&mut self, namespace: &NetworkNamespace, valid_until: Duration) -> io::Result<()> {
        // Each of the two fences is applied even if the other fails.
        let frozen = if now() < valid_until { self.thaw() } else { self.freeze() };
        while self.gate_until != Some(valid_until) {
            let began = now();
            open_gate_for(namespace, valid_until.saturating_sub(began))?;
            if began >= valid_until || now() - began < GATE_DELAY_MAX {
                self.gate_until = Some(valid_until);
            }
        }
        frozen
    }

    /// Lets the container run without a lease. Returns `false` if it must stay frozen for now.
    pub(crate) fn release(&mut self, namespace: &NetworkNamespace) -> io::Result<bool> {
        remove_gate(namespace)?;
        self.gate_until = None;
        self.thaw()?;
        Ok(!self.has_frozen)
    }

    /// Kills the container's processes without letting them run again.
    pub(crate) fn kill(&self, namespace: &NetworkNamespace) -> io::Result<()> {
        open_gate_for(namespace, Duration::ZERO)?;
        ignore_missing(self.freezer().set_frozen(true).and_then(|()| self.freezer().kill_frozen_processes()))?;
        tracing::warn!(
            container = self.container.name,
            "killed a task whose volumes have been replaced by their standby"
        );
        Ok(())
    }

    fn freeze(&mut self) -> io::Result<()> {
        if ignore_missing(self.freezer().is_frozen().map(Some))? != Some(false) {
            return Ok(());
        }
        if !self.has_frozen {
            tracing::warn!(
                container = self.container.name,
                "freezing a task, because neither the leader nor its standby's node renews its lease"
            );
        }
        self.has_frozen = true;
        ignore_missing(self.freezer().set_frozen(true))
    }

    fn thaw(&mut self) -> io::Result<()> {
        if self.has_frozen && !self.is_paused_for_snapshot() {
            ignore_missing(self.freezer().set_frozen(false))?;
            self.has_frozen = false;
            tracing::info!(container = self.container.name, "a task that was frozen without its lease runs again");
        }
        Ok(())
    }

    fn is_paused_for_snapshot(&self) -> bool {
        self.container.snapshot_marker.metadata().is_ok_and(|marker| marker.len() == 0)
    }

    fn freezer(&self) -> Freezer<'_> {
        Freezer(&self.container.freezer_dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_delays_the_thaw_only_until_its_watchdog_has_ended_it() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("marker");
        let mut confinement = Confinement::default();
        confinement.container.freezer_dir = directory.path().into();
        confinement.container.snapshot_marker.clone_from(&marker);
        confinement.freezer().set_frozen(false).unwrap();
        confinement.freeze().unwrap();
        for (content, stays_frozen) in [("", true), ("ended\n", false)] {
            std::fs::write(&marker, content).unwrap();
            confinement.thaw().unwrap();
            assert_eq!(confinement.freezer().is_frozen().unwrap(), stays_frozen);
        }
    }
}
