//! The engine's volume backup operations. All volumes of one backup are captured at the same point in time: by a
//! snapshot if possible, and otherwise, if that is allowed, by keeping their containers paused until it is written.

mod fork_copies;
mod held_volumes;
mod restore_check;
mod staged_files;

pub use fork_copies::ForkCopy;
pub use held_volumes::HeldVolumes;
pub use staged_files::StagedFiles;

use super::Engine;
use crate::container::{BackupPauseHandle, WatchdogStatus};
use crate::volume::archive;
use crate::volume::backup_stream_framing::FrameWriter;
use crate::volume::locks::{VolumeLock, VolumeLockPurpose};
use crate::volume::snapshot::{Snapshot, SnapshotBuilder};
use skep_fs::dedicated_thread;
use skep_fs::disk_space::{DiskSpace, FreeSpaceGuard};
use skep_fs::timeout_stream::IDLE_TIMEOUT;
use skep_image::archive_stream::{self, ArchiveStream};
use skep_image::{ImageError, ImageResult};
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The timeout for a backup command. Dumping a large database is slow, but a hung command must not block all later
/// backups.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const COMMAND_OUTPUT_MAX: usize = 1024;
/// A backup without a snapshot is buffered in a temporary file before it is sent, if the free disk space is at least
/// this multiple of the size of its volumes. With less space, it is streamed directly.
const SPOOL_ROOM_FACTOR: u64 = 2;

/// Specifies which volumes to back up, and how to keep their data consistent while they are read.
#[derive(Debug, Clone, Default)]
pub struct BackupRequest {
    pub volumes: Vec<String>,
    /// A shell command, such as a database dump, to run before the backup. It runs with `sh -c` in one container that
    /// uses the volumes.
    ///
    /// The command is trusted to leave consistent data, so no container is paused. If the command is empty or no such
    /// container is running, writes to the volumes are blocked during the backup instead.
    pub command: String,
    /// The pre-backup `command` runs only in a container whose name starts with this prefix.
    pub container_prefix: String,
    /// Whether the backup fails if no snapshot can be made, instead of keeping containers paused until it is written.
    pub refuses_long_pause: bool,
    /// Whether a snapshot must leave room for the backup itself, because that is written to the volumes' disk.
    pub needs_room_for_output: bool,
}

/// A backup in progress. Dropping it resumes its containers and unlocks its volumes.
struct RunningBackup {
    sources: Vec<VolumeToBackUp>,
    /// Signalled on each write to the archive, so that the task that watches the backup can detect a stall.
    progress: watch::Sender<()>,
    /// Cancellation tokens for the events that could change the volumes during the backup and so make it inconsistent.
    /// Each is paired with the error message to report if it is cancelled.
    hazards: Vec<(CancellationToken, String)>,
    /// Those of the paused containers.
    watchdogs: Vec<WatchdogStatus>,
    /// If this is set, `sources` lie in it, and the volumes themselves are neither locked nor read.
    snapshot: Option<Snapshot>,
}

struct VolumeToBackUp {
    name: String,
    directory: PathBuf,
    device: u64,
    inode: u64,
}

impl VolumeToBackUp {
    fn new(name: String, directory: PathBuf) -> Result<Self> {
        let metadata = directory.metadata().map_err(ImageError::wrap_file_error("reading", &directory))?;
        Ok(Self { name, directory, device: metadata.dev(), inode: metadata.ino() })
    }
}

impl Engine {
    /// Streams a backup of the volume `name` as a zstd-compressed tar. The volumes of `request` are ignored. Without a
    /// snapshot, the containers resume when the stream ends, or when it is not read for a minute.
    pub async fn volume_backup(&self, name: &str, request: BackupRequest) -> Result<ArchiveStream> {
        let backup = self.begin_backup(BackupRequest { volumes: vec![name.to_owned()], ..request }).await?;
        archive_stream::stream_archive_from_thread(move |out| backup.write_volume_archive(&backup.sources[0], out))
    }

    /// Writes each volume's archive to the corresponding file and syncs it to disk.
    pub async fn back_up_volumes_to_files(&self, request: BackupRequest, files: Vec<File>) -> Result<()> {
        let backup = self.begin_backup(request).await?;
        dedicated_thread::spawn_and_wait("volume", move || backup.write_archives_to_files(&files)).await
    }

    /// Backs up several volumes into one stream of frames, which [`crate::volume::backup_stream_framing::read_frame`]
    /// decodes. Also returns the volumes' size on disk.
    pub async fn stream_volume_backups(&self, request: BackupRequest) -> Result<(u64, ArchiveStream)> {
        // Measure before pausing to keep the pause short, and again after a command to include its dump.
        let names = request.volumes.clone();
        let has_command = !request.command.is_empty();
        let mut bytes = self.total_volume_size(&names).await?;
        let backup = self.begin_backup(request).await?;
        if has_command {
            bytes = self.total_volume_size(&names).await?;
        }
        if backup.snapshot.is_some() {
            return Ok((bytes, archive_stream::stream_archive_from_thread(move |out| backup.stream_archives(out))?));
        }
        let spool = tempfile::tempfile_in(&self.shared.config.data_root)
            .and_then(|file| Ok(DiskSpace::measure(&file)?.has_room_for(bytes * SPOOL_ROOM_FACTOR).then_some(file)))
            .inspect_err(|error| tracing::warn!(%error, "a backup is sent without a temporary file"));
        let stream: ArchiveStream = match spool {
            // Spooling makes the pause independent of the upload speed.
            Ok(Some(file)) => Box::new(tokio::fs::File::from_std(
                dedicated_thread::spawn_and_wait("volume", move || backup.spool_archives_to_file(file)).await?,
            )),
            Ok(None) | Err(_) => archive_stream::stream_archive_from_thread(move |out| backup.stream_archives(out))?,
        };
        Ok((bytes, stream))
    }

    async fn total_volume_size(&self, names: &[String]) -> Result<u64> {
        let mut bytes = 0;
        for name in names {
            bytes += self.volume_size_on_disk(name).await?;
        }
        Ok(bytes)
    }

    async fn begin_backup(&self, request: BackupRequest) -> Result<RunningBackup> {
        let abandoned = CancellationToken::new();
        let _abandon_on_drop = abandoned.clone().drop_guard();
        let engine = self.clone();
        self.shared.tasks.run_to_completion(async move { engine.prepare_backup(&request, abandoned).await }).await
    }

    /// `abandoned` is cancelled if the caller stops waiting.
    async fn prepare_backup(&self, request: &BackupRequest, abandoned: CancellationToken) -> Result<RunningBackup> {
        let names: BTreeSet<String> = request.volumes.iter().cloned().collect();
        if let Some(lock) = self.lock_and_run_pre_backup_command(request, &names).await? {
            return self.hold_volumes(&request.volumes, lock, BTreeSet::new()).await;
        }
        let reason = match self.back_up_from_snapshot(request, abandoned.clone()).await? {
            Ok(backup) => return Ok(backup),
            Err(reason) if abandoned.is_cancelled() => return Err(reason),
            Err(reason) => reason,
        };
        let lock = self.volumes.locks.acquire(VolumeLockPurpose::Snapshot, names.clone()).await;
        if let Some(user) = self.running_containers_with_volumes(&names).first() {
            if request.refuses_long_pause {
                return Err(Error::conflict(format!(
                    "container {} would stay paused until the backup is written ({reason}): make room, give a backup \
                     command, or allow that with --backup-pause long, or for skep volume backup with --pause long",
                    user.name.trim_start_matches('/')
                )));
            }
            tracing::warn!(volumes = ?names, %reason, "no snapshot: containers stay paused until the backup is written");
        }
        self.hold_volumes(&request.volumes, lock, names).await
    }

    /// The inner error is a failure of the snapshot, after which the backup can still be made without one.
    async fn back_up_from_snapshot(
        &self,
        request: &BackupRequest,
        abandoned: CancellationToken,
    ) -> Result<Result<RunningBackup>> {
        let volumes = &request.volumes;
        let room_factor = if request.needs_room_for_output { 2 } else { 1 };
        let directories = directories_of(&self.resolve_volumes_to_back_up(volumes).await?);
        let parent = self.volumes.copies.staging_dir().to_owned();
        let copy = move || Ok(SnapshotBuilder::copy_while_running(&parent, &directories, room_factor, abandoned)?);
        let builder = match dedicated_thread::spawn_and_wait("snapshot", copy).await {
            Ok(builder) => builder,
            Err(reason) => return Ok(Err(reason)),
        };
        let paused = self.pause_for_backup(volumes).await?;
        dedicated_thread::spawn_and_wait("snapshot", move || paused.switch_to_snapshot(builder)).await
    }

    async fn pause_for_backup(&self, volumes: &[String]) -> Result<RunningBackup> {
        let names: BTreeSet<String> = volumes.iter().cloned().collect();
        let lock = self.volumes.locks.acquire(VolumeLockPurpose::Snapshot, names.clone()).await;
        self.hold_volumes(volumes, lock, names).await
    }

    /// Runs the blocking function `capture` while the containers that use `volumes` are paused. Returns its result and
    /// the time of the pause. `capture` must signal its progress.
    pub(super) async fn capture_while_paused<T: Send + 'static>(
        &self,
        volumes: &[String],
        capture: impl FnOnce(watch::Sender<()>) -> T + Send + 'static,
    ) -> Result<(T, Range<Instant>)> {
        let names: BTreeSet<String> = volumes.iter().cloned().collect();
        let lock = self.volumes.locks.acquire(VolumeLockPurpose::Mirror, names.clone()).await;
        let began = Instant::now();
        let paused = self.hold_volumes(volumes, lock, names).await?;
        dedicated_thread::spawn_and_wait("snapshot", move || {
            let captured = capture(paused.progress.clone());
            paused.ensure_volumes_unchanged()?;
            Ok((captured, began..Instant::now()))
        })
        .await
    }

    /// Returns a backup that reads `volumes` themselves. Until it is dropped, it holds `lock`, and the containers that
    /// use the volumes `to_pause` are paused.
    async fn hold_volumes(
        &self,
        volumes: &[String],
        lock: VolumeLock,
        to_pause: BTreeSet<String>,
    ) -> Result<RunningBackup> {
        let stalled = CancellationToken::new();
        let hazards = vec![(stalled.clone(), "the backup was not read for a minute".to_owned())];
        let (progress, written) = watch::channel(());
        let sources = self.resolve_volumes_to_back_up(volumes).await?;
        let mut backup = RunningBackup { sources, progress, hazards, watchdogs: Vec::new(), snapshot: None };
        let mut pauses = Vec::new();
        let paused = self.pause_containers_using_volumes(&to_pause, &mut backup, &mut pauses).await;
        tokio::spawn(self.clone().unpause_and_unlock_after_backup(lock, pauses, written, stalled));
        paused.map(|()| backup)
    }

    /// Runs the request's pre-backup command, such as a database dump, and returns the lock that it took on the volumes
    /// `names`. Returns `None` if there is no command, or no container can run it.
    async fn lock_and_run_pre_backup_command(
        &self,
        request: &BackupRequest,
        names: &BTreeSet<String>,
    ) -> Result<Option<VolumeLock>> {
        if request.command.is_empty() {
            return Ok(None);
        }
        let lock = self.volumes.locks.acquire(VolumeLockPurpose::Dump, names.clone()).await;
        for user in self.running_containers_with_volumes(names) {
            if !user.name.trim_start_matches('/').starts_with(&request.container_prefix) {
                continue;
            }
            if self.wait_for_backup_pause_to_end(&user).await {
                self.exec_pre_backup_command(&user, &request.command).await?;
                return Ok(Some(lock));
            }
        }
        Ok(None)
    }

    /// Waits until `user`, a container that uses the volumes, is no longer paused by another backup. Returns whether
    /// the container is running afterwards.
    pub(super) async fn wait_for_backup_pause_to_end(&self, user: &ContainerInfo) -> bool {
        let Ok(container) = self.registry.find(user.id.as_str()) else { return false };
        let mut changes = container.subscribe();
        loop {
            let owned = container.lock().await;
            let status = changes.borrow_and_update().info.state.status;
            if status != ContainerStatus::Paused || !self.containers.is_paused_for_backup(&user.id) {
                return status == ContainerStatus::Running;
            }
            drop(owned);
            // The status does not change when the user takes the pause over.
            if let Ok(Err(_closed)) = tokio::time::timeout(IDLE_TIMEOUT, changes.changed()).await {
                return false;
            }
        }
    }

    async fn exec_pre_backup_command(&self, user: &ContainerInfo, command: &str) -> Result<()> {
        let container = self.registry.find(user.id.as_str())?;
        let name = user.name.trim_start_matches('/');
        let output = Mutex::default();
        let words = ["sh", "-c", command].map(str::to_owned).into();
        let run = self.execs.run_probe_command(&container, words, &output, COMMAND_OUTPUT_MAX);
        let what = format!("the backup command in container {name}");
        match tokio::time::timeout(COMMAND_TIMEOUT, run).await {
            Err(_) => Err(Error::internal(format!("{what} did not end within 6 hours"))),
            Ok(Err(error)) => Err(error.context(what)),
            Ok(Ok(0)) => Ok(()),
            Ok(Ok(code)) => {
                let output = String::from_utf8_lossy(&skep_os::lock_ignoring_poison(&output)).trim().to_owned();
                let output = if output.is_empty() { "it printed nothing" } else { &output };
                Err(Error::conflict(format!("{what} ended with exit code {code}: {output}")))
            }
        }
    }

    async fn resolve_volumes_to_back_up(&self, names: &[String]) -> Result<Vec<VolumeToBackUp>> {
        let mut sources = Vec::new();
        for name in names {
            let directory = PathBuf::from(self.require_local_volume(name).await?.mountpoint);
            sources.push(VolumeToBackUp::new(name.clone(), directory)?);
        }
        Ok(sources)
    }

    /// Pauses the containers that use the volumes `names`. Each pause is appended to `pauses`, so that the caller can
    /// resume the containers even if this fails partway.
    async fn pause_containers_using_volumes(
        &self,
        names: &BTreeSet<String>,
        backup: &mut RunningBackup,
        pauses: &mut Vec<BackupPauseHandle>,
    ) -> Result<()> {
        for user in self.running_containers_with_volumes(names) {
            let name = user.name.trim_start_matches('/');
            // A container that was removed meanwhile cannot write.
            let Ok(container) = self.registry.find(user.id.as_str()) else { continue };
            let pause = self.containers.begin_backup_pause(container).await;
            if let Some(pause) = pause.map_err(|error| error.context(format!("cannot pause container {name}")))? {
                let description = format!("container {name} was unpaused or stopped during the backup");
                backup.hazards.push((pause.interrupted.clone(), description));
                backup.watchdogs.push(pause.watchdog.clone());
                pauses.push(pause);
            }
        }
        Ok(())
    }

    /// Waits for a volume backup to end, then resumes the paused containers and unlocks the volumes.
    ///
    /// If the backup stops writing while containers are paused or other operations wait for the volumes, this aborts it
    /// by cancelling the token `stalled`.
    async fn unpause_and_unlock_after_backup(
        self,
        lock: VolumeLock,
        pauses: Vec<BackupPauseHandle>,
        mut written: watch::Receiver<()>,
        stalled: CancellationToken,
    ) {
        loop {
            match tokio::time::timeout(IDLE_TIMEOUT, written.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_dropped)) => break,
                Err(_) if pauses.is_empty() && !lock.has_waiters() => {}
                Err(_) => {
                    stalled.cancel();
                    break;
                }
            }
        }
        for pause in pauses {
            self.containers.end_backup_pause(pause).await;
        }
    }

    pub(super) async fn require_local_volume(&self, name: &str) -> Result<VolumeInfo> {
        let volume = self.volume_inspect(name).await?;
        if volume.is_stored_in_data_root() {
            return Ok(volume);
        }
        Err(Error::invalid(format!(
            "volume {name} is not on this machine's disk: copy it with the tools of its storage"
        )))
    }

    /// Lists the containers that mount one of the volumes and are not stopped.
    pub(super) fn running_containers_with_volumes(&self, volumes: &BTreeSet<String>) -> Vec<Arc<ContainerInfo>> {
        let uses = |info: &Arc<ContainerInfo>| {
            info.state.status.is_running() && info.mounts.iter().any(|mount| volumes.contains(&mount.name))
        };
        self.list_containers().into_iter().filter(uses).collect()
    }
}

fn directories_of(sources: &[VolumeToBackUp]) -> Vec<PathBuf> {
    sources.iter().map(|source| source.directory.clone()).collect()
}

impl RunningBackup {
    /// Completes a snapshot of the paused volumes, resumes their containers, and returns a backup that reads the
    /// snapshot. The inner error is a failure of the snapshot itself. Blocking.
    fn switch_to_snapshot(self, mut builder: SnapshotBuilder) -> Result<Result<Self>> {
        let captured = builder.capture(&directories_of(&self.sources), self.progress.clone());
        self.ensure_volumes_unchanged()?;
        let names: Vec<String> = self.sources.iter().map(|source| source.name.clone()).collect();
        drop(self);
        let snapshot = match captured.and_then(|()| builder.finish()) {
            Ok(snapshot) => snapshot,
            Err(reason) => return Ok(Err(reason.into())),
        };
        let source = |(number, name)| VolumeToBackUp::new(name, snapshot.volume_dir(number));
        let sources = names.into_iter().enumerate().map(source).collect::<Result<_>>()?;
        Ok(Ok(Self {
            sources,
            progress: watch::Sender::default(),
            hazards: Vec::new(),
            watchdogs: Vec::new(),
            snapshot: Some(snapshot),
        }))
    }

    fn ensure_volumes_unchanged(&self) -> Result<()> {
        self.sources.iter().try_for_each(|source| {
            let changed = |error: io::Error| Error::conflict(format!("volume {}: {error}", source.name));
            self.ensure_volume_unchanged(source).map_err(changed)
        })
    }

    fn ensure_volume_unchanged(&self, source: &VolumeToBackUp) -> io::Result<()> {
        if let Some((_, description)) = self.hazards.iter().find(|(event, _)| event.is_cancelled()) {
            return Err(io::Error::other(format!("{description}: run the backup again")));
        }
        if self.watchdogs.iter().any(WatchdogStatus::has_given_up) {
            return Err(io::Error::other("its containers were resumed while the daemon hung: run the backup again"));
        }
        // A removal renames the directory before it deletes any file.
        match source.directory.metadata() {
            Ok(metadata) if metadata.ino() == source.inode => Ok(()),
            _ => Err(io::Error::other("it was removed during the backup")),
        }
    }

    fn write_volume_archive<W: Write>(&self, source: &VolumeToBackUp, out: W) -> ImageResult<W> {
        let mut watched = FailOnVolumeChangeWriter { out, backup: self, source, failure: None };
        let written =
            archive::write_volume_archive(&source.directory, archive::VolumePackOptions::default(), &mut watched)
                .map(|_| ());
        // Prefer the writer's failure; the packer's error would blame the file being written.
        let error = match (watched.failure, written) {
            (None, Ok(())) => return Ok(watched.out),
            (Some(reason), _) => Error::conflict(reason),
            (None, Err(error)) => error.into(),
        };
        Err(error.context(format!("volume {}", source.name)).into())
    }

    fn write_archives_to_files(self, files: &[File]) -> Result<()> {
        for (source, file) in self.sources.iter().zip(files) {
            // Keep free space in reserve only on the volume's own disk; a dedicated backup disk may be filled.
            let reserve = (file.metadata()?.dev() == source.device).then(FreeSpaceGuard::default);
            self.write_volume_archive(source, FreeSpaceCheckingWriter { file, reserve })?;
        }
        // Resume the containers before syncing to disk.
        drop(self);
        Ok(files.iter().try_for_each(File::sync_all)?)
    }

    fn write_archives_as_frames<W: Write>(&self, frames: &mut FrameWriter<W>) -> ImageResult<()> {
        for source in &self.sources {
            self.write_volume_archive(source, &mut *frames)?
                .end_archive()
                .map_err(ImageError::wrap_io_error("writing the backup"))?;
        }
        Ok(())
    }

    fn spool_archives_to_file(self, file: File) -> Result<File> {
        let guarded = FreeSpaceCheckingWriter { file: &file, reserve: Some(FreeSpaceGuard::default()) };
        let mut frames = FrameWriter(BufWriter::new(guarded));
        self.write_archives_as_frames(&mut frames)?;
        frames.flush()?;
        drop(frames);
        (&file).rewind()?;
        Ok(file)
    }

    fn stream_archives<W: Write>(self, out: W) -> ImageResult<W> {
        let mut frames = FrameWriter(out);
        if let Err(error) = self.write_archives_as_frames(&mut frames) {
            frames.write_failure(&error.to_string()).map_err(ImageError::wrap_io_error("reporting a failed backup"))?;
        }
        Ok(frames.0)
    }
}

/// A writer for a volume's backup archive that reports progress, and fails as soon as the volume could have changed. An
/// archive that completes is therefore consistent, because its last write comes after the last read of the volume.
struct FailOnVolumeChangeWriter<'a, W> {
    out: W,
    backup: &'a RunningBackup,
    source: &'a VolumeToBackUp,
    failure: Option<String>,
}

impl<W: Write> Write for FailOnVolumeChangeWriter<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.backup.progress.send_replace(());
        let written = self.backup.ensure_volume_unchanged(self.source).and_then(|()| self.out.write_all(data));
        if let Err(error) = &written {
            self.failure.get_or_insert_with(|| error.to_string());
        }
        written.map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A file writer that returns an error rather than let the disk's free space fall below a safety margin.
struct FreeSpaceCheckingWriter<'a> {
    file: &'a File,
    reserve: Option<FreeSpaceGuard>,
}

impl Write for FreeSpaceCheckingWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if let Some(reserve) = &mut self.reserve {
            reserve.check_space_for_write(self.file, data.len())?;
        }
        self.file.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
