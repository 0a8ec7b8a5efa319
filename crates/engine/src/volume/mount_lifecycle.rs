//! Mounts and unmounts the volumes that are not plain directories. Each is mounted once, for as long as any container
//! uses it.
//!
//! `<exec root>/volumes/<name>` holds the mount point `fs`, and a directory `users` with an empty marker file for each
//! container that uses the volume. The marker is created before mounting, so a crash in between leaves only an outdated
//! marker. The next startup removes such markers and unmounts the volumes that have none left.

use super::VolumeManager;
use super::driver::VolumeDriver;
use super::records::VolumeRecordStore;
use crate::plugin::volume_driver;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};
use skep_fs::dedicated_thread;
use skep_model::container::ContainerInfo;
use skep_model::id::ContainerId;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// The timeout for a mount, during which the kernel may contact a remote server.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for inspecting or unmounting a mount point, including writeback.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
enum VolumeMountHealth {
    Free,
    Mounted,
    /// The FUSE process or remote server behind the mount is gone.
    Dead,
}

impl VolumeManager {
    /// Mounts those of a container's volumes that are not plain host directories, such as NFS or plugin volumes.
    ///
    /// # Errors
    /// A volume cannot be mounted. The container's other volumes are then released.
    pub(crate) async fn mount_container_volumes(&self, info: &ContainerInfo) -> Result<()> {
        // A volume with a damaged record is still usable if the container's record points into its data directory.
        let is_here = |name: &str| {
            let of_volume = |source: &str| Path::new(source).starts_with(self.records.data_dir(name));
            info.mounts.iter().any(|point| point.name == name && of_volume(&point.source))
        };
        for name in volume_names(info).into_iter().filter(|name| !is_here(name)) {
            if let Err(error) = self.mount_for_container(name, &info.id).await {
                self.release_container_volumes(info).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records that a stopped container no longer uses its volumes, and unmounts those that no other container uses.
    pub(crate) async fn release_container_volumes(&self, info: &ContainerInfo) {
        for name in volume_names(info) {
            self.release_container_mount(name, &info.id.0).await;
        }
    }

    /// Registers a container as a volume's user and mounts the volume if necessary.
    pub(crate) async fn mount_for_container(&self, name: &str, user: &ContainerId) -> Result<()> {
        let Some(volume) = self.records.find(name).filter(VolumeRecordStore::needs_mount) else { return Ok(()) };
        let turn = self.records.mount_dirs.lock_volume(name).await;
        self.records.mount_dirs.register_container(name, user)?;
        let mounted = self.mount_volume(&volume).await;
        drop(turn);
        if mounted.is_err() {
            self.release_container_mount(name, &user.0).await;
        }
        mounted.map_err(|error| error.context(format!("error while mounting volume '{name}'")))
    }

    /// Records that the container `user` no longer uses a volume, and unmounts the volume if no other container does.
    pub(crate) async fn release_container_mount(&self, name: &str, user: &str) {
        if !self.records.find(name).is_none_or(|volume| VolumeRecordStore::needs_mount(&volume)) {
            return;
        }
        let turn = self.records.mount_dirs.lock_volume(name).await;
        if self.records.mount_dirs.unregister_container(name, user) {
            self.unmount_volume(name, turn).await;
        }
    }

    /// At engine startup, releases the volumes held by containers that are not `running`, and unmounts those that no
    /// container uses any more.
    pub(crate) async fn release_stale_mounts(&self, running: &BTreeSet<String>) {
        for name in self.records.mount_dirs.volume_names() {
            let turn = self.records.mount_dirs.lock_volume(&name).await;
            for user in self
                .records
                .mount_dirs
                .containers_using_volume(&name)
                .iter()
                .flatten()
                .filter(|user| !running.contains(*user))
            {
                self.records.mount_dirs.unregister_container(&name, user);
            }
            if self.records.mount_dirs.is_volume_unused(&name) {
                self.unmount_volume(&name, turn).await;
            }
        }
    }

    /// Unmounts a volume; `turn` is the volume's lock. A failure is only logged, because the container has already
    /// exited, and the unmount is retried at the volume's next use or the next daemon start.
    async fn unmount_volume(&self, name: &str, turn: OwnedMutexGuard<()>) {
        if let Err(error) = unmount_all(&self.records.mount_dirs.mount_point(name)).await {
            tracing::warn!(volume = name, %error, "a volume stays mounted");
            return;
        }
        self.records.mount_dirs.remove_dirs_if_empty(name);
        let Some(volume) = self.records.find(name) else { return };
        if let Ok(VolumeDriver::Plugin(plugin)) = self.driver_for_volume(&volume) {
            // Call the plugin in the background, so that only this volume's next user waits for it.
            self.tasks.spawn_task_delaying_shutdown(async move {
                if let Err(error) =
                    volume_driver::unmount_volume(&plugin, &volume.name, &plugin_mount_id(&volume)).await
                {
                    tracing::warn!(volume = volume.name, %error, "a plugin did not unmount a volume");
                }
                drop(turn);
            });
        }
    }

    async fn mount_volume(&self, volume: &VolumeInfo) -> Result<()> {
        let at = self.records.mount_dirs.mount_point(&volume.name);
        match probe_mount_state(&at).await? {
            VolumeMountHealth::Mounted => return Ok(()),
            VolumeMountHealth::Dead => unmount_all(&at).await?,
            VolumeMountHealth::Free => {}
        }
        match self.driver_for_volume(volume)? {
            VolumeDriver::Local => {
                let options = self.records.options_including_passwords(&volume.name)?;
                let Some(system) = super::local_driver_mount::parse_options(&options)? else { return Ok(()) };
                let system = system.resolve_server_hostname().await?;
                dedicated_thread::run_with_timeout(MOUNT_TIMEOUT, "mount", move || system.mount(&at)).await?
            }
            VolumeDriver::Sshfs => {
                let options = self.records.options_including_passwords(&volume.name)?;
                super::sshfs::mount(&options, &at, &self.records.record_dir(&volume.name)).await
            }
            VolumeDriver::Plugin(plugin) => {
                let from = volume_driver::mount_volume(&plugin, &volume.name, &plugin_mount_id(volume)).await?;
                let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(&from), &at, None::<&str>, flags, None::<&str>)
                    .map_err(|errno| Error::internal(format!("{}: {}", from.display(), errno.desc())))
            }
        }
    }

    /// Unmounts a volume before its removal, which would otherwise delete the mounted content too.
    pub(crate) async fn unmount_before_removal(&self, name: &str) -> Result<()> {
        unmount_all(&self.records.mount_dirs.mount_point(name)).await?;
        self.records.mount_dirs.remove_dirs_if_empty(name);
        Ok(())
    }
}

/// Returns the mount ID to send in a volume plugin's `Mount` and `Unmount` calls. It stays the same across daemon
/// restarts, so the plugin does not count a mount twice if it is repeated after a crash.
fn plugin_mount_id(volume: &VolumeInfo) -> String {
    use sha2::{Digest, Sha256};
    hex::encode(Sha256::digest(format!("{}/{}", volume.name, volume.created.0)))
}

fn volume_names(info: &ContainerInfo) -> BTreeSet<&str> {
    info.mounts.iter().map(|point| point.name.as_str()).filter(|name| !name.is_empty()).collect()
}

async fn probe_mount_state(at: &Path) -> Result<VolumeMountHealth> {
    let path = at.to_owned();
    let looked = dedicated_thread::run_with_timeout(UNMOUNT_TIMEOUT, "mount", move || {
        rustix::fs::statx(rustix::fs::CWD, &path, AtFlags::empty(), StatxFlags::TYPE)
    });
    match looked.await? {
        Ok(found) if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) => Ok(VolumeMountHealth::Mounted),
        Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(VolumeMountHealth::Free),
        Err(_) => Ok(VolumeMountHealth::Dead),
    }
}

/// Unmounts everything at `at`. A busy or hung mount is detached lazily.
async fn unmount_all(at: &Path) -> Result<()> {
    loop {
        let path = at.to_owned();
        let plain = dedicated_thread::run_with_timeout(UNMOUNT_TIMEOUT, "mount", move || {
            umount2(&path, MntFlags::UMOUNT_NOFOLLOW)
        })
        .await;
        let outcome = match plain {
            Ok(Err(Errno::EINVAL | Errno::ENOENT)) => return Ok(()),
            Ok(Ok(())) => Ok(()),
            _ => umount2(at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW),
        };
        // Loop, because several mounts may be stacked.
        outcome.map_err(|errno| Error::internal(format!("unmount {}: {}", at.display(), errno.desc())))?;
    }
}
