//! Keeps the logs of removed task containers, compressed, and within an age and a share of the disk.
//!
//! A removal only links the container's log files into `SERVICE-ID/new/`, which takes no time and hardly any space. A
//! background round then compresses each into pieces in `SERVICE-ID/`, and removes it. Readers take either form, so a
//! crash or a full disk between the two steps hides nothing.
//!
//! Logs are found by the service's id, because a later service of the same name may belong to another team.

mod files;
mod pieces;
mod search;
#[cfg(test)]
mod tests;
mod upkeep;

use crate::container::LogOptions;
use crate::container::log_file::{LINES_MAX, rotated_files};
use crate::data_dir_permissions::create_private_dir;
use crate::task_spawner::AsyncTaskSpawner;
pub use files::LogOrigin;
use files::{NEW_DIRECTORY, is_id, list_names, unless_removed};
pub use search::KeptLine;
use skep_fs::dedicated_thread;
use skep_model::container::ContainerInfo;
use skep_model::id::ContainerId;
use skep_model::{Error, Result};
use skep_os::{lock_ignoring_poison, remove_directory_in_use};
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};
use upkeep::{Disk, Upkeep};

/// How soon the history gives way when something else fills the disk.
const ROUND_INTERVAL: Duration = Duration::from_secs(20);
/// Lets one round serve many removals.
const ROUND_DELAY: Duration = Duration::from_secs(1);
/// Compression must not slow down the tasks that replace the removed ones.
const ROUND_NICENESS: i32 = 10;

pub(crate) struct LogHistory {
    directory: PathBuf,
    /// Zero keeps nothing.
    age_max: Duration,
    /// The remaining containers of forgotten services. The lock orders a removal and the forgetting of its service.
    unwanted: Mutex<BTreeSet<ContainerId>>,
    has_new_files: Notify,
}

impl LogHistory {
    pub(crate) fn new(data_root: &Path, age_max: Duration) -> Self {
        let directory = data_root.join("log-history");
        Self { directory, age_max, unwanted: Mutex::default(), has_new_files: Notify::new() }
    }

    pub(crate) fn start_upkeep(self: &Arc<Self>, tasks: &AsyncTaskSpawner) {
        let history = Arc::clone(self);
        let upkeep = Arc::new(Mutex::new(Upkeep::new(self.directory.clone(), self.age_max)));
        tasks.spawn_background(async move {
            let failures = LogLimiter::default();
            loop {
                let upkeep = Arc::clone(&upkeep);
                let round = move || run_round(&mut lock_ignoring_poison(&upkeep));
                if history.directory.exists()
                    && let Err(error) = dedicated_thread::spawn_and_wait("log-history", round).await
                    && failures.record_failure(&error, Instant::now()).is_some()
                {
                    tracing::warn!(%error, "cannot compress or expire the logs of ended tasks");
                }
                let _timed_out = tokio::time::timeout(ROUND_INTERVAL, history.has_new_files.notified()).await;
                tokio::time::sleep(ROUND_DELAY).await;
            }
        });
    }

    /// Takes over the log at `path` if the container, which is about to be removed, belongs to a task. Blocks briefly.
    pub(crate) fn keep(&self, info: &ContainerInfo, path: &Path) -> Result<()> {
        let Some(origin) = LogOrigin::of_container(info) else { return Ok(()) };
        let mut unwanted = lock_ignoring_poison(&self.unwanted);
        if unwanted.remove(&info.id) || self.age_max.is_zero() {
            return Ok(());
        }
        let directory = self.directory.join(&origin.service).join(NEW_DIRECTORY);
        for (part, file) in rotated_files(path).into_iter().chain([path.to_owned()]).enumerate() {
            if !file.metadata().is_ok_and(|file| file.len() > 0) {
                continue;
            }
            create_private_dir(&directory)?;
            match std::fs::hard_link(&file, directory.join(origin.part_name(part))) {
                // An interrupted removal has linked it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                linked => linked.map_err(|error| failure(&directory, &error))?,
            }
            self.has_new_files.notify_one();
        }
        Ok(())
    }

    /// Streams the lines of `services`, or only of their `task`, in time order. An error comes last.
    pub(crate) fn read(
        &self,
        services: Vec<String>,
        task: Option<String>,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Result<KeptLine>>> {
        let (sender, receiver) = mpsc::channel(LINES_MAX);
        let directory = self.directory.clone();
        let work = move || {
            let search = search::Search { directory: &directory, services: &services, task: task.as_deref() };
            let is_wanted = || !sender.is_closed();
            let sent = search.run(&options, &is_wanted, |line| sender.blocking_send(Ok(line)).is_ok());
            if let Err(error) = sent {
                let _client_left = sender.blocking_send(Err(error));
            }
        };
        dedicated_thread::spawn("log-history", work)?;
        Ok(receiver)
    }

    /// Lists the ids of the services that have a history, or will have one when the `containers` are removed.
    pub(crate) fn list_services(&self, containers: &[Arc<ContainerInfo>]) -> Result<BTreeSet<String>> {
        let kept = list_names(&self.directory).map_err(|error| failure(&self.directory, &error))?;
        let running = containers.iter().filter_map(|info| LogOrigin::of_container(info)).map(|origin| origin.service);
        Ok(kept.into_iter().filter(|name| is_id(name)).chain(running).collect())
    }

    /// Removes a service's history, and keeps none of its remaining `containers`. Blocks.
    pub(crate) fn forget(&self, service: &str, containers: &[Arc<ContainerInfo>]) -> Result<()> {
        if !is_id(service) {
            return Err(Error::invalid(format!("{service:?} is not the id of a service")));
        }
        let is_own = |info: &&Arc<ContainerInfo>| LogOrigin::of_container(info).is_some_and(|it| it.service == service);
        lock_ignoring_poison(&self.unwanted).extend(containers.iter().filter(is_own).map(|info| info.id.clone()));
        let directory = self.directory.join(service);
        // A round may be compressing the service's logs. It gives up once their directory is gone.
        unless_removed(remove_directory_in_use(&directory)).map(drop).map_err(|error| failure(&directory, &error))
    }
}

fn run_round(upkeep: &mut Upkeep) -> Result<()> {
    // On Linux this concerns only the calling thread.
    if let Err(error) = rustix::process::setpriority_process(None, ROUND_NICENESS) {
        tracing::debug!(%error, "logs are compressed at the daemon's priority");
    }
    upkeep.run_round(skep_os::now(), &Disk::measure)
}

fn failure(path: &Path, error: &io::Error) -> Error {
    Error::internal(format!("{}: {error}", path.display()))
}
