//! Does the work of a job on a node. Everything here blocks, and runs on a dedicated thread.

use super::{JobReport, RepositoryAction, RepositoryJob, RestoreRequest};
use crate::backup::NodeBackupRequest;
use skep_engine::{Engine, HeldVolumes};
use skep_restic::{BackupSource, Connection, NewBackup, Repository, RepositoryError, RetentionPolicy};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::unix::pipe;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How long a job waits for others to open their repositories. After that it goes on, since their storage may hang.
const OPENING_WAIT_MAX: Duration = Duration::from_secs(60);
const PIPE_BUFFER_BYTES: usize = 64 << 10;

type Result<T> = std::result::Result<T, RepositoryError>;

struct VolumesToRead {
    volumes: HeldVolumes,
    /// The repository's directory, if it has one on this node.
    destination: Option<File>,
}

pub(super) fn run(engine: &Engine, connection: Connection, job: RepositoryJob) -> Result<JobReport> {
    let repository = open(connection, &job)?;
    let listing = || {
        let list = repository.list()?;
        Ok(JobReport { warnings: list.warnings(), backups: list.backups, ..JobReport::default() })
    };
    match job.action {
        RepositoryAction::BackUp { backup, replica, swarm, retention } => {
            back_up(engine, &repository, job.directory.as_deref(), &backup, (replica, swarm), &retention)
        }
        RepositoryAction::List => listing(),
        RepositoryAction::Check => repository.check().and_then(|()| listing()),
        RepositoryAction::Restore(request) => restore(engine, &repository, request),
    }
}

fn open(connection: Connection, job: &RepositoryJob) -> Result<Repository> {
    // Deriving a key takes 128 MiB, and the backups of many services begin in the same second.
    static OPENING: Semaphore = Semaphore::const_new(1);
    let _turn = Handle::current().block_on(async { tokio::time::timeout(OPENING_WAIT_MAX, OPENING.acquire()).await });
    if !matches!(job.action, RepositoryAction::BackUp { .. }) {
        return Repository::open(connection, &job.password);
    }
    if let Some(parent) = job.directory.as_deref().and_then(Path::parent) {
        let missing = |error| format!("{}: {error}: create or mount it on that node", parent.display());
        parent.metadata().map_err(|error| RepositoryError::Failed(missing(error)))?;
    }
    Repository::open_or_create(connection, &job.password)
}

fn back_up(
    engine: &Engine,
    repository: &Repository,
    directory: Option<&Path>,
    request: &NodeBackupRequest,
    (replica, swarm): (String, String),
    retention: &RetentionPolicy,
) -> Result<JobReport> {
    let writer = repository.begin_backup()?;
    let destination = directory.map(File::open).transpose()?;
    let held = Handle::current().block_on(Box::pin(engine.hold_volumes_for_backup(request.to_engine_request())));
    // This reference keeps the library's threads from being the last, so the snapshot is gone before the report.
    let source = Arc::new(VolumesToRead { volumes: held.map_err(engine_error)?, destination });
    // It is read after the snapshot, so that content restored meanwhile cannot join the earlier series.
    let since = request.series_since_restore(engine).iter().map(|series| series.since).max().unwrap_or_default();
    let backup = NewBackup { time: request.at, replica, series: since.to_rfc3339(), swarm };
    let written = writer.write(Arc::clone(&source) as Arc<dyn BackupSource>, &backup)?;
    drop(source);
    let rotation_error =
        repository.remove_expired(retention, &written).err().map(|error| format!("the repository: {error}"));
    Ok(JobReport { backups: vec![written], rotation_error, ..JobReport::default() })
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

/// Pipes a volume of a backup into the engine's restore, which changes nothing unless the tar is complete.
fn restore(engine: &Engine, repository: &Repository, request: RestoreRequest) -> Result<JobReport> {
    let RestoreRequest { backup, replica, source_volume, volume, force } = request;
    let backups = repository.list()?;
    let backup = backups.select(&backup.parse()?, &source_volume, &replica)?;
    // The engine gives up on a stream that is idle for a minute, and reading the index can take longer.
    let reader = repository.begin_reading()?;
    let (sender, receiver) = pipe::pipe()?;
    let mut tar = PipeToEngine { pipe: sender.into_blocking_fd()?.into(), is_closed: false };
    let engine = engine.clone();
    let restoring = tokio::spawn(async move { engine.volume_restore(&volume, force, receiver).await });
    let exported = reader.export_volume(backup, &source_volume, BufWriter::with_capacity(PIPE_BUFFER_BYTES, &mut tar));
    let engine_ended_first = tar.is_closed;
    drop(tar);
    match (Handle::current().block_on(restoring).map_err(io::Error::other)?, exported) {
        (Ok(replaced_volume), _) => {
            Ok(JobReport { backups: vec![backup.clone()], replaced_volume, ..JobReport::default() })
        }
        (Err(_truncated), Err(cause)) if !engine_ended_first => Err(cause),
        (Err(error), _) => Err(engine_error(error)),
    }
}

/// Notes whether the engine has stopped reading, in which case its error is the cause of the export's.
struct PipeToEngine {
    pipe: File,
    is_closed: bool,
}

impl io::Write for PipeToEngine {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.pipe.write(data).inspect_err(|error| self.is_closed |= error.kind() == io::ErrorKind::BrokenPipe)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

fn engine_error(error: skep_model::Error) -> RepositoryError {
    RepositoryError::Volume(error.message)
}
