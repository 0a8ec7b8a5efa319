//! Verbs that copy a volume's content: backup, restore, and both ends of a move.

use super::Engine;
use crate::image::archive_stream::{self, ArchiveStream};
use crate::own_thread;
use crate::patient::{Patient, SILENCE_MAX};
use crate::volume::archive::{self, Preamble};
use crate::volume::driver::check_volume_name;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Folder below the exec root with an empty file for each container that a backup has paused.
const PAUSED: &str = "paused-for-backup";
/// Label of a volume with the id of the move that brought it, which may be repeated.
const MOVE_LABEL: &str = "skep.moved-by";
/// A dump of a large database takes long, but a command that hangs must not hold up all later backups.
const COMMAND_MAX: Duration = Duration::from_secs(6 * 3600);
const COMMAND_OUTPUT_MAX: usize = 1024;

impl Engine {
    /// Streams a volume as a tar compressed by zstd. `command` runs first, by `sh -c` in one container that uses the
    /// volume; if it is empty, all of them are paused until the stream ends, or its reader stalls for a minute.
    pub async fn volume_backup(&self, name: &str, command: &str) -> Result<ArchiveStream> {
        let (engine, name, command) = (self.clone(), name.to_owned(), command.to_owned());
        self.shared.tasks.run(async move { engine.begin_backup(&name, &command).await }).await
    }

    async fn begin_backup(&self, name: &str, command: &str) -> Result<ArchiveStream> {
        let data = PathBuf::from(self.volume_on_disk(name).await?.mountpoint);
        let mut users = self.running_users(name);
        if let Some(first) = users.first().filter(|_| !command.is_empty()) {
            self.run_before_backup(first, command).await.map_err(|error| error.context(format!("backup of {name}")))?;
            users.clear();
        }
        let (mut paused, mut pausing) = (Vec::new(), Ok(()));
        for user in users.iter().filter(|user| user.state.status == ContainerStatus::Running) {
            paused.push(user.id.0.clone());
            pausing = self.pause_for_backup(user.id.as_str()).await;
            if pausing.is_err() {
                break;
            }
        }
        let ((progress, mut written), stalled) = (watch::channel(()), CancellationToken::new());
        let (engine, has_stalled) = (self.clone(), stalled.clone());
        tokio::spawn(async move {
            while !paused.is_empty() {
                match tokio::time::timeout(SILENCE_MAX, written.changed()).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(_)) => {}
                    Err(_) => has_stalled.cancel(),
                }
                for id in paused.drain(..) {
                    engine.unpause_after_backup(&id).await;
                }
            }
        });
        pausing?;
        archive_stream::stream(move |out| {
            archive::write(&data, |_, _| false, Watched { out, progress, stalled }).map(|done| done.out)
        })
    }

    async fn run_before_backup(&self, container: &ContainerInfo, command: &str) -> Result<()> {
        let (container, said) = (self.registry.find(container.id.as_str())?, Mutex::default());
        let words = ["sh", "-c", command].map(str::to_owned).into();
        let run =
            tokio::time::timeout(COMMAND_MAX, self.execs.exec_probe(&container, words, &said, COMMAND_OUTPUT_MAX))
                .await;
        match run.map_err(|_| Error::internal("its command did not end within 6 hours"))?? {
            0 => Ok(()),
            code => {
                let said = String::from_utf8_lossy(&crate::mutex::lock(&said)).trim().to_owned();
                Err(Error::conflict(format!("its command ended with exit code {code}: {said}")))
            }
        }
    }

    /// Leaves a mark first, by which the next daemon unpauses the container if this one is killed.
    async fn pause_for_backup(&self, id: &str) -> Result<()> {
        let folder = self.shared.config.exec_root.join(PAUSED);
        std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(folder.join(id), ""))?;
        self.pause(id).await
    }

    async fn unpause_after_backup(&self, id: &str) {
        if self.inspect(id).is_ok_and(|info| info.state.status == ContainerStatus::Paused)
            && let Err(error) = self.unpause(id).await
        {
            return tracing::error!(container = id, %error, "a container stays paused after a backup");
        }
        // A mark that stays costs one more look at the next start.
        let _ = std::fs::remove_file(self.shared.config.exec_root.join(PAUSED).join(id));
    }

    /// Undoes what copies left when the last daemon ended.
    pub(super) async fn end_copies(&self) {
        for mark in std::fs::read_dir(self.shared.config.exec_root.join(PAUSED)).into_iter().flatten().flatten() {
            self.unpause_after_backup(&mark.file_name().to_string_lossy()).await;
        }
        self.volumes.copies.discard("");
    }

    /// Makes a tar the content of a volume, which is created if need be: all of it, or nothing changes.
    /// Only with `force` it replaces content.
    pub async fn volume_restore(
        &self,
        name: &str,
        force: bool,
        tar: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<()> {
        let is_empty =
            |volume: &VolumeInfo| std::fs::read_dir(&volume.mountpoint).is_ok_and(|mut files| files.next().is_none());
        let tar = Patient::new(tar);
        self.fill(
            name,
            move |volume| force || is_empty(volume),
            "is not empty: give --force to replace its content",
            |engine, name| {
                engine.volumes.copies.unpack(name, &BTreeSet::new(), tar)?;
                Ok(Some(BTreeMap::new()))
            },
        )
        .await
    }

    /// Streams a pass of the move `id`. The last one needs the volume at rest.
    pub async fn volume_send(&self, name: &str, id: &str, is_last: bool) -> Result<ArchiveStream> {
        let VolumeInfo { name, mountpoint, labels, .. } = self.volume_on_disk(name).await?;
        if is_last {
            self.check_at_rest(&name)?;
        }
        let (volumes, id) = (self.volumes.clone(), id.to_owned());
        archive_stream::stream(move |out| {
            volumes.copies.send((&name, Path::new(&mountpoint)), &Preamble { labels }, (&id, is_last), out)
        })
    }

    /// Takes a pass of [`Engine::volume_send`]. After the last one the volume is here.
    pub async fn volume_receive(
        &self,
        name: &str,
        id: &str,
        is_last: bool,
        pass: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<()> {
        let (id, own, pass) = (id.to_owned(), id.to_owned(), Patient::new(pass));
        let is_of_this_move = move |volume: &VolumeInfo| volume.labels.get(MOVE_LABEL) == Some(&own);
        self.fill(name, is_of_this_move, "is on this node already: remove it first", move |engine, name| {
            let mut labels = engine.volumes.copies.receive(name, pass)?.labels;
            labels.insert(MOVE_LABEL.to_owned(), id);
            Ok(is_last.then_some(labels))
        })
        .await
    }

    /// Removes all that the failed move `id` has brought of a volume.
    pub async fn volume_give_up(&self, name: &str, id: &str) -> Result<()> {
        check_volume_name(name)?;
        let (volumes, own) = (self.volumes.clone(), name.to_owned());
        let discard = move || {
            volumes.copies.alone(&own, || {
                volumes.copies.discard(&own);
                Ok(())
            })
        };
        own_thread::start("volume", discard)?.await.map_err(|_| Error::internal("the removal was broken off"))??;
        match self.volume_on_disk(name).await {
            Ok(volume) if volume.labels.get(MOVE_LABEL).is_some_and(|by| by == id) => {
                self.volume_remove(name, false).await
            }
            _ => Ok(()),
        }
    }

    /// Lets `unpack` put content beside a volume. If it returns labels, the volume is created with them, unless it
    /// is there, and gets that content. `may_replace` is asked of an existing one before and after.
    async fn fill(
        &self,
        name: &str,
        may_replace: impl Fn(&VolumeInfo) -> bool + Send + 'static,
        refusal: &'static str,
        unpack: impl FnOnce(&Self, &str) -> Result<Option<BTreeMap<String, String>>> + Send + 'static,
    ) -> Result<()> {
        check_volume_name(name)?;
        let (engine, name, runtime) = (self.clone(), name.to_owned(), Handle::current());
        let work = move || {
            let copies = &engine.volumes.copies;
            let check = || match runtime.block_on(engine.volume_on_disk(&name)) {
                Ok(volume) if may_replace(&volume) => engine.check_at_rest(&name),
                Ok(_) => Err(Error::conflict(format!("volume {name} {refusal}"))),
                Err(error) if error.kind == skep_model::ErrorKind::NotFound => Ok(()),
                Err(error) => Err(error),
            };
            copies.alone(&name, || {
                check()?;
                let Some(labels) = unpack(&engine, &name)? else { return Ok(()) };
                let created = check()
                    .and_then(|()| runtime.block_on(engine.volume_create(&name, "local", BTreeMap::new(), labels)));
                let filled = created.and_then(|volume| Ok(copies.swap_in(&name, Path::new(&volume.mountpoint))?));
                filled.inspect_err(|_| copies.discard(&name))
            })
        };
        own_thread::start("volume", work)?.await.map_err(|_| Error::internal("the copy was broken off"))?
    }

    async fn volume_on_disk(&self, name: &str) -> Result<VolumeInfo> {
        let volume = self.volume_inspect(name).await?;
        if volume.is_on_this_disk() {
            return Ok(volume);
        }
        Err(Error::invalid(format!(
            "volume {name} is not on this machine's disk: copy it with the tools of its storage"
        )))
    }

    fn running_users(&self, volume: &str) -> Vec<Arc<ContainerInfo>> {
        let uses = |info: &Arc<ContainerInfo>| {
            info.state.status.is_running() && info.mounts.iter().any(|mount| mount.name == volume)
        };
        self.list().into_iter().filter(uses).collect()
    }

    fn check_at_rest(&self, volume: &str) -> Result<()> {
        match self.running_users(volume).first() {
            None => Ok(()),
            Some(user) => {
                let name = user.name.trim_start_matches('/');
                Err(Error::conflict(format!(
                    "volume {volume} is in use by container {name}: stop it or its service first"
                )))
            }
        }
    }
}

/// Tells of each write, and fails once the containers go on because none came.
struct Watched<W> {
    out: W,
    progress: watch::Sender<()>,
    stalled: CancellationToken,
}

impl<W: Write> Write for Watched<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.stalled.is_cancelled() {
            return Err(io::Error::other("the backup stalled for a minute, and its containers were not kept paused"));
        }
        self.progress.send_replace(());
        self.out.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
