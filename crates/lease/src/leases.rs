//! The leases of this node, the containers that they apply to, and the two files in which they are kept.

use crate::confinement::{Confinement, now};
use crate::control::TaskContainer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::lease::{HeldLease, LeaseTerms, OutdatedTerms, WitnessTerms, WitnessedLease};
use skep_model::{Error, Result};
use skep_os::{AtomicFile, Durability};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How many removed leases are remembered, so that a deposed leader's late request cannot bring one back.
const REMOVED_MAX: usize = 100;
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// What this node has promised. It is durable before the promise is acknowledged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Promises {
    held: BTreeMap<String, LeaseTerms>,
    witnessed: BTreeMap<String, WitnessTerms>,
    /// The id and the last epoch of each removed lease, oldest first.
    removed: VecDeque<(String, u64)>,
}

/// What the next lease process of this boot needs to continue without freezing a task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct RunState {
    boot_id: String,
    valid_until: BTreeMap<String, Duration>,
    containers: BTreeMap<String, Confinement>,
    unconfirmed: BTreeSet<String>,
}

pub(crate) struct Leases {
    pub(crate) held: BTreeMap<String, HeldLease>,
    pub(crate) witnessed: BTreeMap<String, WitnessedLease>,
    /// The witnessed leases whose terms no leader has sent since the boot. They are not renewed, because this disk may be
    /// a snapshot from before a fence, or a clone that no fence reaches.
    unconfirmed: BTreeSet<String>,
    removed: VecDeque<(String, u64)>,
    containers: BTreeMap<String, Confinement>,
    promises_file: PathBuf,
    saved_promises: Promises,
    run_file: PathBuf,
    saved_run_state: RunState,
    boot_id: String,
}

/// Reads a file that may be missing. A damaged one is ignored, and the leader then sets the leases up again.
fn read_json<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_else(|error| {
            tracing::error!(file = %path.display(), %error, "a file of the lease process is damaged, and is ignored");
            T::default()
        })),
    }
}

fn outdated_error(_: OutdatedTerms) -> Error {
    Error::conflict("the node has newer terms for the lease")
}

impl Leases {
    pub(crate) fn load(promises_file: &Path, run_dir: &Path) -> io::Result<Self> {
        let promises: Promises = read_json(promises_file)?;
        let run_file = run_dir.join("state.json");
        let boot_id = std::fs::read_to_string(BOOT_ID_FILE)?;
        let run_state = Some(read_json::<RunState>(&run_file)?).filter(|state| state.boot_id == boot_id);
        let unconfirmed = promises.witnessed.keys().cloned().collect();
        let run_state = run_state.unwrap_or_else(|| RunState { boot_id, unconfirmed, ..RunState::default() });
        let held = |(id, terms): (&String, &LeaseTerms)| {
            let valid_until = run_state.valid_until.get(id).copied().unwrap_or_default();
            (id.clone(), HeldLease { terms: terms.clone(), valid_until })
        };
        let witnessed = |(id, terms): (&String, &WitnessTerms)| (id.clone(), WitnessedLease::new(terms.clone(), now()));
        Ok(Self {
            held: promises.held.iter().map(held).collect(),
            witnessed: promises.witnessed.iter().map(witnessed).collect(),
            unconfirmed: run_state.unconfirmed.clone(),
            removed: promises.removed.clone(),
            containers: run_state.containers.clone(),
            promises_file: promises_file.to_owned(),
            saved_promises: promises,
            run_file,
            // Differs from every real state, so that this boot's is written even if it is empty.
            saved_run_state: RunState::default(),
            boot_id: run_state.boot_id,
        })
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        self.held.keys().chain(self.witnessed.keys()).cloned().collect()
    }

    pub(crate) fn frozen_containers(&self) -> BTreeSet<String> {
        let frozen = self.containers.values().filter(|confinement| confinement.has_frozen);
        frozen.map(|confinement| confinement.container.name.clone()).collect()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.witnessed.is_empty() && self.containers.is_empty()
    }

    pub(crate) fn hold(&mut self, id: &str, terms: LeaseTerms, containers: Vec<TaskContainer>) -> Result<()> {
        self.require_not_removed(id, terms.epoch)?;
        let before = self.held.get(id).cloned().unwrap_or_default();
        let mut lease = before.clone();
        lease.update_terms(terms).map_err(outdated_error)?;
        if before.permits_running(now()) && !lease.permits_running(now()) {
            return Err(Error::unavailable("the lease has not been renewed"));
        }
        if lease.terms.is_enforced {
            containers.into_iter().try_for_each(|container| self.confine(container))?;
        }
        self.held.insert(id.to_owned(), lease);
        self.save_promises()?;
        self.enforce()
    }

    /// Returns how much longer the holder may rely on this node's renewals.
    pub(crate) fn witness(&mut self, id: &str, terms: WitnessTerms) -> Result<Duration> {
        if !terms.is_fenced {
            self.require_not_removed(id, terms.epoch)?;
        }
        let lease = self.witnessed.entry(id.to_owned()).or_insert_with(|| WitnessedLease::new(terms.clone(), now()));
        lease.update_terms(terms).map_err(outdated_error)?;
        let remaining = lease.remaining(now());
        self.save_promises()?;
        self.unconfirmed.remove(id);
        Ok(remaining)
    }

    /// Whether this node should renew a lease as its witness.
    pub(crate) fn may_renew(&self, id: &str) -> bool {
        self.witnessed.get(id).is_some_and(|lease| !lease.terms.is_fenced) && !self.unconfirmed.contains(id)
    }

    pub(crate) fn admit(&mut self, container: TaskContainer) -> Result<()> {
        let Some(valid_until) = self.valid_until(&container.volumes) else { return Ok(()) };
        if valid_until <= now() {
            return Err(Error::unavailable(
                "the lease of the task's volumes has expired, so their standby may have replaced them: see skep \
                 service why",
            ));
        }
        self.confine(container)?;
        self.enforce()
    }

    pub(crate) fn remove(&mut self, id: &str, epoch_max: u64) -> Result<()> {
        let held_epoch = self.held.get(id).map(|lease| lease.terms.epoch);
        let epoch = held_epoch.max(self.witnessed.get(id).map(|lease| lease.terms.epoch));
        if let Some(epoch) = epoch.filter(|epoch| *epoch <= epoch_max) {
            self.kill_containers_of_lease(id)?;
            self.held.remove(id);
            self.witnessed.remove(id);
            self.removed.push_back((id.to_owned(), epoch));
            self.removed.drain(..self.removed.len().saturating_sub(REMOVED_MAX));
        }
        self.save_promises()
    }

    fn kill_containers_of_lease(&mut self, id: &str) -> Result<()> {
        let Some(lease) = self.held.get(id).filter(|lease| lease.terms.is_enforced) else { return Ok(()) };
        let is_affected = |confinement: &Confinement| !confinement.container.volumes.is_disjoint(&lease.terms.volumes);
        for confinement in self.containers.values().filter(|confinement| is_affected(confinement)) {
            confinement.namespace()?.iter().try_for_each(|namespace| confinement.kill(namespace))?;
        }
        // Their gates stay closed.
        self.containers.retain(|_, confinement| !is_affected(confinement));
        Ok(())
    }

    fn require_not_removed(&self, id: &str, epoch: u64) -> Result<()> {
        let was_removed = self.removed.iter().any(|(removed, last)| removed == id && epoch <= *last);
        if was_removed { Err(outdated_error(OutdatedTerms)) } else { Ok(()) }
    }

    fn confine(&mut self, container: TaskContainer) -> Result<()> {
        if let Some(known) = self.containers.get(&container.id)
            && known.namespace()?.is_some()
        {
            return Ok(());
        }
        let what = format!("cannot put container {} under its lease", container.name);
        let confinement = Confinement::new(container).map_err(|error| Error::internal(format!("{what}: {error}")))?;
        self.containers.insert(confinement.container.id.clone(), confinement);
        Ok(())
    }

    /// Returns when the first of the enforced leases on `volumes` expires, or `None` if there is none.
    fn valid_until(&self, volumes: &BTreeSet<String>) -> Option<Duration> {
        let applies = |lease: &&HeldLease| lease.terms.is_enforced && !lease.terms.volumes.is_disjoint(volumes);
        self.held.values().filter(applies).map(|lease| lease.valid_until).min()
    }

    /// Brings every container in line with its leases. A failure with one does not affect the others.
    pub(crate) fn enforce(&mut self) -> Result<()> {
        let mut outcome = Ok(());
        for (id, mut confinement) in std::mem::take(&mut self.containers) {
            let is_kept = self.enforce_on(&mut confinement).unwrap_or_else(|error| {
                outcome = Err(Error::from(error).context(format!("container {}", confinement.container.name)));
                true
            });
            self.containers.extend(is_kept.then_some((id, confinement)));
        }
        let saved = self.save_run_state();
        outcome.and(saved)
    }

    /// Returns whether the container is still confined.
    fn enforce_on(&self, confinement: &mut Confinement) -> io::Result<bool> {
        let Some(namespace) = confinement.namespace()? else { return Ok(false) };
        match self.valid_until(&confinement.container.volumes) {
            Some(valid_until) => confinement.enforce(&namespace, valid_until).map(|()| true),
            None => confinement.release(&namespace).map(|is_released| !is_released),
        }
    }

    fn save_promises(&mut self) -> Result<()> {
        let promises = Promises {
            held: self.held.iter().map(|(id, lease)| (id.clone(), lease.terms.clone())).collect(),
            witnessed: self.witnessed.iter().map(|(id, lease)| (id.clone(), lease.terms.clone())).collect(),
            removed: self.removed.clone(),
        };
        save_if_changed(&self.promises_file, Durability::Durable, promises, &mut self.saved_promises)
    }

    fn save_run_state(&mut self) -> Result<()> {
        let state = RunState {
            boot_id: self.boot_id.clone(),
            valid_until: self.held.iter().map(|(id, lease)| (id.clone(), lease.valid_until)).collect(),
            containers: self.containers.clone(),
            unconfirmed: self.unconfirmed.clone(),
        };
        save_if_changed(&self.run_file, Durability::Volatile, state, &mut self.saved_run_state)
    }
}

fn save_if_changed<T: Serialize + PartialEq>(
    path: &Path,
    durability: Durability,
    value: T,
    saved: &mut T,
) -> Result<()> {
    if value != *saved {
        let write = || AtomicFile::new(path).durability(durability).write(&serde_json::to_vec(&value)?);
        write().map_err(|error| Error::from(error).context(format!("cannot write {}", path.display())))?;
        *saved = value;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::ErrorKind;

    fn terms(epoch: u64, is_enforced: bool) -> LeaseTerms {
        LeaseTerms { epoch, volumes: ["data".to_owned()].into(), witness: "two".into(), is_enforced }
    }

    fn admit(leases: &mut Leases, volume: &str) -> Result<()> {
        leases.admit(TaskContainer { volumes: [volume.to_owned()].into(), ..TaskContainer::default() })
    }

    #[test]
    fn a_lease_is_enforced_only_once_renewed_and_has_expired_after_a_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let load = || Leases::load(&directory.path().join("leases.json"), directory.path()).unwrap();
        let mut leases = load();
        leases.hold("a", terms(2, false), Vec::new()).unwrap();
        assert_eq!(leases.hold("a", terms(2, true), Vec::new()).unwrap_err().kind, ErrorKind::Unavailable);
        assert!(!leases.held.get_mut("a").unwrap().accept_renewal(&"three".into(), false, now()));
        assert!(leases.held.get_mut("a").unwrap().accept_renewal(&"two".into(), false, now()));
        leases.hold("a", terms(2, true), Vec::new()).unwrap();
        assert_eq!(leases.hold("a", terms(1, false), Vec::new()).unwrap_err().kind, ErrorKind::Conflict);
        assert!(load().held["a"].permits_running(now()), "a restart of the process must freeze nothing");

        std::fs::remove_file(directory.path().join("state.json")).unwrap();
        assert!(admit(&mut load(), "data").unwrap_err().message.contains("has expired"));
        admit(&mut load(), "other").unwrap();
    }

    #[test]
    fn after_a_reboot_a_witness_renews_only_what_the_leader_confirms() {
        let directory = tempfile::tempdir().unwrap();
        let load = || Leases::load(&directory.path().join("leases.json"), directory.path()).unwrap();
        let confirm = || {
            let mut leases = load();
            leases.witness("a", WitnessTerms::default()).unwrap();
            leases.enforce().unwrap();
        };
        confirm();
        assert!(load().may_renew("a"), "a restart of the process is no reboot");
        std::fs::remove_file(directory.path().join("state.json")).unwrap();
        load().enforce().unwrap();
        assert!(!load().may_renew("a"));
        confirm();
        assert!(load().may_renew("a"));
    }

    #[test]
    fn a_fence_survives_a_restart_and_the_removal_of_its_lease() {
        let directory = tempfile::tempdir().unwrap();
        let load = || Leases::load(&directory.path().join("leases.json"), directory.path()).unwrap();
        let terms = |epoch, is_fenced| WitnessTerms { epoch, is_fenced, ..WitnessTerms::default() };
        load().witness("a", terms(3, true)).unwrap();
        let mut leases = load();
        leases.witness("a", terms(3, false)).unwrap();
        assert!(!leases.witnessed.get_mut("a").unwrap().try_grant(now()));
        leases.remove("a", 2).unwrap();
        assert_eq!(leases.ids().len(), 1);
        leases.remove("a", u64::MAX).unwrap();
        assert!(load().witness("a", terms(3, false)).is_err());
        load().witness("a", terms(4, false)).unwrap();
    }
}
