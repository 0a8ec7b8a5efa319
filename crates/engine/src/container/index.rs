//! The in-memory index of this host's containers, by ID and by name.

use crate::container::attach_channels::PendingStdioClient;
use crate::volume::VolumeUsageLookup;
use skep_model::container::{ContainerInfo, InjectedFile, MountKind};
use skep_model::id::ContainerId;
use skep_model::shim_protocol::ProcessStartRecord;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use skep_recurring::Backoff;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

/// A container's state, readable without its lock.
#[derive(Debug, Clone)]
pub(crate) struct ContainerStateSnapshot {
    pub(crate) info: Arc<ContainerInfo>,
    /// How many times the process has exited since the engine started.
    pub(crate) exits: u64,
    pub(crate) removed: bool,
}

/// The engine's in-memory handle to one container. An operation that changes the container must hold
/// [`Container::lock`]. Reading its state with [`Container::info`] needs no lock.
#[derive(Debug)]
pub(crate) struct Container {
    snapshot: watch::Sender<ContainerStateSnapshot>,
    operations: Arc<tokio::sync::Mutex<LockedContainerState>>,
    /// Clients that attached before the process started.
    pub(crate) pending: Mutex<Vec<PendingStdioClient>>,
    files: Mutex<InjectedFilesAvailability>,
    /// The token that aborts a scheduled automatic restart. After it is cancelled, a fresh token takes its place.
    restart: Mutex<CancellationToken>,
    /// Whether an `oom` event was emitted since the container last started.
    oom_reported: AtomicBool,
    /// Held by the task that ships this container's log to a log service.
    pub(crate) shipping: Arc<tokio::sync::Mutex<()>>,
}

/// The state of a container's injected files, such as secrets, which are mounted into it from memory. They are never
/// written to disk, so they are lost when the engine exits.
#[derive(Debug)]
enum InjectedFilesAvailability {
    Here(Vec<InjectedFile>),
    /// The injected files, such as secrets, were dropped from memory when the container exited. Secrets must not
    /// outlive the process that they were provided for.
    Forgotten,
}

/// State guarded by the container's lock.
#[derive(Debug, Default)]
pub(crate) struct LockedContainerState {
    /// The running process and its shim, if any.
    pub(crate) running: Option<ProcessStartRecord>,
    /// Cancelled when the container's process exits, which stops its health probes.
    pub(crate) run_ended: CancellationToken,
    pub(crate) backoff: Option<Backoff>,
    /// The PID and start time of the container's most recent shim process, which keeps the root file system mounted
    /// until it exits.
    pub(crate) last_shim: Option<(u32, u64)>,
}

impl Container {
    pub(crate) fn new(info: ContainerInfo, files: Vec<InjectedFile>) -> Arc<Self> {
        let snapshot = ContainerStateSnapshot { info: Arc::new(info), exits: 0, removed: false };
        Arc::new(Self {
            snapshot: watch::Sender::new(snapshot),
            operations: Arc::default(),
            pending: Mutex::default(),
            files: Mutex::new(InjectedFilesAvailability::Here(files)),
            restart: Mutex::default(),
            oom_reported: AtomicBool::default(),
            shipping: Arc::default(),
        })
    }

    /// Returns the files, such as secrets, to inject into the container.
    ///
    /// # Errors
    /// The files are no longer in memory, because the container has exited since they were provided.
    pub(crate) fn injected_files(&self) -> Result<Vec<InjectedFile>> {
        match &*lock_ignoring_poison(&self.files) {
            InjectedFilesAvailability::Here(files) => Ok(files.clone()),
            InjectedFilesAvailability::Forgotten => Err(Error::conflict(
                "the secrets and configs that this container was given for its one run are gone with it",
            )),
        }
    }

    /// Drops the files injected into the container from memory, because they may be secrets. Called when the container
    /// has exited and will not be restarted.
    pub(crate) fn drop_injected_files(&self) {
        let mut files = lock_ignoring_poison(&self.files);
        if matches!(&*files, InjectedFilesAvailability::Here(files) if !files.is_empty()) {
            *files = InjectedFilesAvailability::Forgotten;
        }
    }

    /// Returns the container's current state.
    pub(crate) fn info(&self) -> Arc<ContainerInfo> {
        self.snapshot.borrow().info.clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<ContainerStateSnapshot> {
        self.snapshot.subscribe()
    }

    /// Acquires the lock that serializes operations on this container.
    pub(crate) async fn lock(&self) -> OwnedMutexGuard<LockedContainerState> {
        self.operations.clone().lock_owned().await
    }

    /// Modifies the container's in-memory state, notifies subscribers and returns the new state.
    pub(crate) fn update_info(&self, edit: impl FnOnce(&mut ContainerInfo)) -> Arc<ContainerInfo> {
        let mut edit = Some(edit);
        self.snapshot.send_modify(|snapshot| {
            if let Some(edit) = edit.take() {
                edit(Arc::make_mut(&mut snapshot.info));
            }
        });
        self.info()
    }

    /// Applies `edit` to the container's state like [`Container::update_info`], and also increments the number of times
    /// that its process has exited.
    pub(crate) fn update_info_and_count_exit(&self, edit: impl FnOnce(&mut ContainerInfo)) -> Arc<ContainerInfo> {
        let mut edit = Some(edit);
        self.snapshot.send_modify(|snapshot| {
            snapshot.exits += 1;
            if let Some(edit) = edit.take() {
                edit(Arc::make_mut(&mut snapshot.info));
            }
        });
        self.info()
    }

    /// Clears the flag that an `oom` event was emitted, so that an OOM kill after the container's next start is
    /// reported again.
    pub(crate) fn reset_oom_reported(&self) {
        self.oom_reported.store(false, Ordering::Relaxed);
    }

    /// Records that an `oom` event was emitted since the container last started. Returns `true` if that had been
    /// recorded already.
    pub(crate) fn mark_oom_reported(&self) -> bool {
        self.oom_reported.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.snapshot.borrow().removed
    }

    pub(crate) fn mark_removed(&self) {
        self.snapshot.send_modify(|snapshot| snapshot.removed = true);
    }

    /// Cancels a pending automatic restart.
    pub(crate) fn cancel_restart(&self) {
        let mut token = lock_ignoring_poison(&self.restart);
        token.cancel();
        *token = CancellationToken::new();
    }

    pub(crate) fn restart_cancellation_token(&self) -> CancellationToken {
        lock_ignoring_poison(&self.restart).clone()
    }

    /// Removes and returns the clients that attached to this container's stdio before its process started.
    pub(crate) fn take_pending_stdio_clients(&self) -> Vec<PendingStdioClient> {
        std::mem::take(&mut *lock_ignoring_poison(&self.pending))
    }
}

#[derive(Debug, Default)]
struct ContainersByIdAndName {
    by_id: BTreeMap<String, Arc<Container>>,
    /// Container IDs by name, including names reserved for containers being created.
    names: BTreeMap<String, String>,
}

/// The index of all containers. Its lock is never held across an await.
#[derive(Debug, Default)]
pub(crate) struct ContainerIndex {
    index: RwLock<ContainersByIdAndName>,
}

/// A name reserved for a container that is being created. Released on drop.
pub(crate) struct NameReservation<'a> {
    registry: &'a ContainerIndex,
    name: String,
    kept: bool,
}

impl ContainerIndex {
    fn read_lock(&self) -> std::sync::RwLockReadGuard<'_, ContainersByIdAndName> {
        self.index.read().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn write_lock(&self) -> std::sync::RwLockWriteGuard<'_, ContainersByIdAndName> {
        self.index.write().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Finds a container by ID, name or ID prefix in order to operate on it.
    ///
    /// # Errors
    /// The container does not exist, or its record cannot be read.
    pub(crate) fn find(&self, name: &str) -> Result<Arc<Container>> {
        let container = self.find_container_including_unreadable(name)?;
        match unreadable_state_file_error(&container.info()) {
            Some(unreadable_state_file_error) => Err(unreadable_state_file_error),
            None => Ok(container),
        }
    }

    /// Finds a container by ID, name (with or without a slash) or unique ID prefix, in that order. Also finds
    /// containers whose state file cannot be read.
    pub(crate) fn find_container_including_unreadable(&self, name: &str) -> Result<Arc<Container>> {
        let index = self.read_lock();
        let wanted = name.strip_prefix('/').unwrap_or(name);
        if let Some(container) = index.by_id.get(wanted) {
            return Ok(container.clone());
        }
        if let Some(container) = index.names.get(wanted).and_then(|id| index.by_id.get(id)) {
            return Ok(container.clone());
        }
        let is_prefix = !wanted.is_empty() && wanted.chars().all(|c| c.is_ascii_hexdigit());
        let mut found = index.by_id.range(wanted.to_owned()..).take_while(|(id, _)| id.starts_with(wanted));
        match (found.next().filter(|_| is_prefix), found.next()) {
            (Some((_, container)), None) => Ok(container.clone()),
            (Some(_), Some(_)) => Err(Error::invalid(format!("Multiple IDs found with provided prefix: {wanted}"))),
            _ => Err(Error::not_found(format!("No such container: {name}"))),
        }
    }

    /// Returns all containers, newest first.
    pub(crate) fn list_all(&self) -> Vec<Arc<Container>> {
        let mut all: Vec<_> = self.read_lock().by_id.values().cloned().collect();
        all.sort_by_key(|container| std::cmp::Reverse(container.info().created));
        all
    }

    /// Finds a container by ID, name or ID prefix like [`ContainerIndex::find`], and returns its current state.
    pub(crate) fn find_container_info(&self, name: &str) -> Result<Arc<ContainerInfo>> {
        Ok(self.find(name)?.info())
    }

    /// Returns the current state of all containers, newest first.
    pub(crate) fn list_container_infos(&self) -> Vec<Arc<ContainerInfo>> {
        self.list_all().iter().map(|container| container.info()).collect()
    }

    /// Returns the current state of all containers, newest first, except the containers that run plugins.
    pub(crate) fn list_excluding_plugins(&self) -> Vec<Arc<ContainerInfo>> {
        self.list_container_infos().into_iter().filter(|info| info.plugin.is_empty()).collect()
    }

    /// Reserves a container name.
    ///
    /// # Errors
    /// The name is in use (409, with Docker's message).
    pub(crate) fn reserve_name(&self, name: &str, id: &ContainerId) -> Result<NameReservation<'_>> {
        let mut index = self.write_lock();
        if let Some(holder) = index.names.get(name) {
            return Err(Error::conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{holder}\". You have to remove (or rename) that container to be able to reuse that name."
            )));
        }
        index.names.insert(name.to_owned(), id.0.clone());
        Ok(NameReservation { registry: self, name: name.to_owned(), kept: false })
    }

    pub(crate) fn insert(&self, container: Arc<Container>) {
        let info = container.info();
        let mut index = self.write_lock();
        index.names.insert(info.name.clone(), info.id.0.clone());
        index.by_id.insert(info.id.0.clone(), container);
    }

    pub(crate) fn remove(&self, id: &ContainerId) {
        let mut index = self.write_lock();
        index.by_id.remove(&id.0);
        index.names.retain(|_, holder| *holder != id.0);
    }

    /// Releases a name that a container no longer uses.
    pub(crate) fn release_name(&self, name: &str) {
        self.write_lock().names.remove(name);
    }
}

impl NameReservation<'_> {
    /// Keeps the container name reserved, instead of releasing it when this guard is dropped.
    pub(crate) fn keep_name_reserved(mut self) {
        self.kept = true;
    }
}

impl Drop for NameReservation<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.registry.release_name(&self.name);
        }
    }
}

impl VolumeUsageLookup for ContainerIndex {
    fn containers_using_volume(&self, name: &str) -> Vec<String> {
        let all = self.list_all();
        let using = all.iter().map(|container| container.info()).filter(|info| {
            info.unreadable.as_ref().is_some_and(|unreadable| !unreadable.knows_mounts)
                || info.mounts.iter().any(|point| point.kind == MountKind::Volume && point.name == name)
        });
        using.map(|info| info.id.0.clone()).collect()
    }
}

/// Returns the error with which operations on this container must fail if its state file cannot be read, or `None` if
/// the file was readable.
pub(crate) fn unreadable_state_file_error(info: &ContainerInfo) -> Option<Error> {
    let unreadable = info.unreadable.as_ref()?;
    Some(Error::conflict(format!(
        "container {}: {}. It is kept as it is, with its data. Restore the record and start the daemon again, or remove the container with `rm --force`",
        info.name, unreadable.reason
    )))
}

/// Returns the containers that were created from an image or that mount it, each as (container ID, is running).
pub(crate) fn containers_using_image(containers: &[Arc<ContainerInfo>], image_id: &str) -> Vec<(String, bool)> {
    let mounts = |info: &ContainerInfo| {
        info.mounts.iter().filter_map(|point| point.image.as_ref()).any(|image| image.id == image_id)
    };
    containers
        .iter()
        // A container whose record is lost may be using any image.
        .filter(|info| info.image_id == image_id || info.image_id.is_empty() || mounts(info))
        .map(|info| (info.id.0.clone(), info.state.status.is_running()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registry(ids: &[(&str, &str)]) -> ContainerIndex {
        let registry = ContainerIndex::default();
        for (id, name) in ids {
            let info = ContainerInfo { id: (*id).into(), name: (*name).into(), ..Default::default() };
            registry.insert(Container::new(info, Vec::new()));
        }
        registry
    }

    #[test]
    fn names_and_unique_prefixes_find_a_container() {
        let registry = registry(&[("abc1", "web"), ("abc2", "db"), ("def", "abc")]);
        let id = |name: &str| registry.find(name).unwrap().info().id.0.clone();
        assert_eq!(
            (id("web"), id("/db"), id("abc"), id("abc1"), id("de")),
            ("abc1".into(), "abc2".into(), "def".into(), "abc1".into(), "def".into())
        );
        assert_eq!(registry.find("ab").unwrap_err().message, "Multiple IDs found with provided prefix: ab");
        assert_eq!(registry.find("nosuch").unwrap_err().message, "No such container: nosuch");
        assert!(registry.find("").is_err());
    }

    #[test]
    fn one_whose_record_is_unreadable_is_found_but_not_used() {
        let registry = registry(&[("abc1", "web")]);
        let unreadable = skep_model::container::UnreadableContainerRecord {
            reason: "its record is empty".into(),
            knows_mounts: false,
        };
        registry.find("web").unwrap().update_info(|info| info.unreadable = Some(unreadable));
        let error = registry.find("abc").unwrap_err();
        assert!(error.message.starts_with("container web: its record is empty. It is kept"), "{error}");
        assert_eq!(registry.find_container_including_unreadable("web").unwrap().info().id.0, "abc1");
        assert!(registry.reserve_name("web", &"x".into()).is_err());
    }

    #[test]
    fn a_name_is_taken_once_and_given_back() {
        let registry = registry(&[("abc1", "web")]);
        let error = registry.reserve_name("web", &"x".into()).err().unwrap();
        assert!(
            error.message.starts_with("Conflict. The container name \"/web\" is already in use by container \"abc1\".")
        );
        drop(registry.reserve_name("new", &"x".into()).unwrap());
        assert!(registry.reserve_name("new", &"y".into()).is_ok());
    }
}
