//! Does the work of a job on a node. Everything here blocks, and runs on a dedicated thread.

use super::node_restore::{download, engine_error, restore};
use super::{JobReport, RepositoryAction, RepositoryJob};
use crate::NodeBackupRequest;
use skep_engine::sys::allocator::{limit_malloc_thresholds, release_free_memory};
use skep_engine::{Engine, HeldVolumes};
use skep_model::Timestamp;
use skep_restic::{
    BackupSource, Connection, IDENTITY_SERIES_SUFFIX, NewBackup, Repository, RepositoryError, RetentionPolicy,
    select_whole_backup,
};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How long a job waits for others to open their repositories. After that it goes on, since their storage may hang.
const OPENING_WAIT_MAX: Duration = Duration::from_secs(60);

type Result<T> = std::result::Result<T, RepositoryError>;

struct VolumesToRead {
    volumes: HeldVolumes,
    /// The repository's directory, if it has one on this node.
    destination: Option<File>,
}

pub(super) fn run(engine: &Engine, connection: Connection, job: RepositoryJob) -> Result<JobReport> {
    let received_at = skep_os::now();
    let repository = open(connection, &job)?;
    let listing = || {
        let list = repository.list()?;
        Ok(JobReport { warnings: list.warnings(), backups: list.backups, ..JobReport::default() })
    };
    let removal = |removed_count| JobReport { removed_count, ..JobReport::default() };
    let report = match job.action {
        RepositoryAction::BackUp { backup, replica, swarm, retention } => {
            let new = NewBackup { time: backup.at, replica, series: String::new(), swarm };
            back_up(engine, &repository, job.directory.as_deref(), (&backup, received_at), new, &retention)
        }
        RepositoryAction::List => listing(),
        RepositoryAction::Check => repository.check().and_then(|()| listing()),
        RepositoryAction::Restore(request) => restore(engine, &repository, &request),
        RepositoryAction::Download(request) => download(engine, &repository, &request),
        RepositoryAction::PrepareRestore { backup, container_prefix } => {
            prepare_restore(engine, &repository, &backup, &container_prefix)
        }
        RepositoryAction::Unlock => repository.unlock().map(removal),
        RepositoryAction::FreeSpace { swarm, retention, removes_all_unused } => {
            repository.free_space(&retention, &swarm, removes_all_unused).map(removal)
        }
    };
    Ok(JobReport { repository_id: repository.id(), ..report? })
}

fn open(connection: Connection, job: &RepositoryJob) -> Result<Repository> {
    // Deriving a key takes 128 MiB, and the backups of many services begin in the same second.
    static OPENING: Semaphore = Semaphore::const_new(1);
    let _turn = Handle::current().block_on(async { tokio::time::timeout(OPENING_WAIT_MAX, OPENING.acquire()).await });
    limit_malloc_thresholds();
    release_free_memory();
    if let Some(id) = &job.expected_id {
        return Repository::open_known(connection, &job.password, id);
    }
    if !matches!(job.action, RepositoryAction::BackUp { .. }) {
        return Repository::open(connection, &job.password);
    }
    if let Some(parent) = job.directory.as_deref().and_then(Path::parent) {
        let missing = |error| format!("{}: {error}: create or mount it on that node", parent.display());
        parent.metadata().map_err(|error| RepositoryError::Failed(missing(error)))?;
    }
    Repository::open_or_create(connection, &job.password)
}

/// Fills in the series and the exact time of `backup`, and writes it.
fn back_up(
    engine: &Engine,
    repository: &Repository,
    directory: Option<&Path>,
    (request, received_at): (&NodeBackupRequest, Timestamp),
    mut backup: NewBackup,
    retention: &RetentionPolicy,
) -> Result<JobReport> {
    let was_empty = repository.list()?.backups.is_empty();
    let writer = repository.begin_backup()?;
    let destination = directory.map(File::open).transpose()?;
    let held = Handle::current().block_on(Box::pin(engine.hold_volumes_for_backup(request.to_engine_request(engine))));
    // This reference keeps the library's threads from being the last, so the snapshot is gone before the report.
    let source = Arc::new(VolumesToRead { volumes: held.map_err(engine_error)?, destination });
    // A restore by time must bring back nothing from after that time. This node's clock may differ from the leader's.
    backup.time = backup.time.saturating_add(skep_os::now().duration_since(received_at));
    // It is read after the snapshot, so that content restored meanwhile cannot join the earlier series.
    let since = request.series_since_restore(engine).iter().map(|series| series.since).max().unwrap_or_default();
    backup.series = since.to_rfc3339() + if request.is_of_identity { IDENTITY_SERIES_SUFFIX } else { "" };
    ensure_not_restored_since(engine, request, received_at)?;
    let written = writer.write(Arc::clone(&source) as Arc<dyn BackupSource>, &backup)?;
    drop(source);
    let rotation_error = repository.try_remove_expired(retention, &written)?.map(|error| match error {
        RepositoryError::Locked(_) => {
            let service = request.container_prefix.split('.').next().unwrap_or_default();
            format!("the repository: {error}; if you know that it has, run skep service backup --unlock {service}")
        }
        _ => format!("the repository: {error}"),
    });
    Ok(JobReport { backups: vec![written], rotation_error, was_empty, ..JobReport::default() })
}

/// The manager sends no backup during a restore, but one may begin while the job waits for the repository.
fn ensure_not_restored_since(engine: &Engine, request: &NodeBackupRequest, since: Timestamp) -> Result<()> {
    let now = skep_os::now();
    let mut volumes = request.series.iter().filter_map(|series| engine.find_volume_on_this_host(&series.volume));
    match volumes.find(|volume| (since..=now).contains(&volume.restored_at)) {
        Some(volume) => Err(RepositoryError::Volume(format!("volume {} was restored during the backup", volume.name))),
        None => Ok(()),
    }
}

fn prepare_restore(engine: &Engine, repository: &Repository, id: &str, container_prefix: &str) -> Result<JobReport> {
    let list = repository.list()?;
    let backup = select_whole_backup(&list.backups, &id.parse()?)?;
    let reader = repository.begin_reading()?;
    let bytes = reader.verify_presence(backup)?;
    let checked = engine.check_restore_is_possible(&backup.volumes, bytes, container_prefix);
    Handle::current().block_on(checked).map_err(engine_error)?;
    let describe =
        |lock| format!("the repository is locked {lock}; if that process still prunes, the restore may fail");
    Ok(JobReport { warnings: reader.ignored_lock().map(describe).into_iter().collect(), ..JobReport::default() })
}

impl BackupSource for VolumesToRead {
    fn volumes(&self) -> BTreeMap<String, PathBuf> {
        self.volumes.directories()
    }

    fn confirm_read(&self) -> io::Result<()> {
        self.volumes.confirm_unchanged()?;
        self.destination.as_ref().map_or(Ok(()), |destination| self.volumes.confirm_room(destination))
    }
}
