//! Brings one volume from a repository to the engine. Everything here blocks.

use super::{JobReport, RestoreRequest};
use skep_engine::{Engine, VolumeDownload};
use skep_restic::{Backup, BackupReader, ExportProgress, Repository, RepositoryError};
use std::io::{self, BufReader, BufWriter};

const PIPE_BUFFER_BYTES: usize = 64 << 10;

type Result<T> = std::result::Result<T, RepositoryError>;

/// Names the content of one volume in the backup with this full ID.
#[must_use]
pub fn download_source(backup_id: &str, source_volume: &str) -> String {
    format!("{backup_id}/{source_volume}")
}

pub(super) fn restore(engine: &Engine, repository: &Repository, request: &RestoreRequest) -> Result<JobReport> {
    let RestoreRequest { volume, source_volume, force, .. } = request;
    let backup = select_backup(repository, request)?;
    engine.check_volume_can_switch(volume, *force).map_err(engine_error)?;
    download_backup(engine, repository, &backup, request)?;
    let switched = engine.switch_volume_to_download(volume, &download_source(&backup.id, source_volume), *force);
    if let Err(error) = engine.discard_volume_download(volume) {
        tracing::warn!(%error, "cannot remove the download of a restore");
    }
    Ok(JobReport { backups: vec![backup], replaced_volume: switched.map_err(engine_error)?, ..JobReport::default() })
}

pub(super) fn download(engine: &Engine, repository: &Repository, request: &RestoreRequest) -> Result<JobReport> {
    download_backup(engine, repository, &select_backup(repository, request)?, request)?;
    Ok(JobReport::default())
}

fn select_backup(repository: &Repository, request: &RestoreRequest) -> Result<Backup> {
    repository.list()?.select(&request.backup.parse()?, &request.source_volume, &request.replica).cloned()
}

fn download_backup(engine: &Engine, repository: &Repository, backup: &Backup, request: &RestoreRequest) -> Result<()> {
    let source = download_source(&backup.id, &request.source_volume);
    let downloaded = engine.download_volume(&request.volume, &source, |download| {
        fill(download, &repository.begin_reading()?, backup, request)
    });
    downloaded.map_err(engine_error)?
}

fn fill(download: &VolumeDownload<'_>, reader: &BackupReader, backup: &Backup, request: &RestoreRequest) -> Result<()> {
    let unwritable =
        |reason: String| RepositoryError::Volume(format!("cannot write volume {}: {reason}", request.volume));
    let progress = Progress(download);
    let (receiver, pipe) = io::pipe()?;
    let (mut filler, large_files) = std::thread::scope(|scope| {
        let unpack = || download.unpack(BufReader::with_capacity(PIPE_BUFFER_BYTES, receiver));
        let unpacking = std::thread::Builder::new().name("volume".into()).spawn_scoped(scope, unpack)?;
        let mut tar = BufWriter::with_capacity(PIPE_BUFFER_BYTES, PipeToEngine { pipe, is_closed: false });
        let exported = reader.export_volume(backup, &request.source_volume, &mut tar, &progress);
        let engine_ended_first = tar.get_ref().is_closed;
        drop(tar);
        match (unpacking.join().map_err(|_| unwritable("a thread has crashed".into()))?, exported) {
            (Ok(filler), exported) => Ok((filler, exported?)),
            (Err(_truncated), Err(cause)) if !engine_ended_first => Err(cause),
            (Err(error), _) => Err(unwritable(error.message)),
        }
    })?;
    let mut write_error = None;
    let exported = reader.export_large_files(large_files, &mut |path, offset, content| {
        progress.advance(0, content.len() as u64);
        filler.write_at(path, offset, content).inspect_err(|error| write_error = Some(format!("{path:?}: {error}")))
    });
    write_error.map_or(exported, |reason| Err(unwritable(reason)))
}

struct Progress<'a>(&'a VolumeDownload<'a>);

impl ExportProgress for Progress<'_> {
    fn set_total(&self, files: u64, bytes: u64) {
        let mut state = self.0.state();
        state.total_files = files;
        state.total_bytes = bytes;
    }

    fn advance(&self, files: u64, bytes: u64) {
        let mut state = self.0.state();
        state.files += files;
        state.bytes += bytes;
    }
}

/// Notes whether the engine has stopped reading, in which case its error is the cause of the export's.
struct PipeToEngine {
    pipe: io::PipeWriter,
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

pub(super) fn engine_error(error: skep_model::Error) -> RepositoryError {
    RepositoryError::Volume(error.message)
}
