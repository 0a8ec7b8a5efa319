//! Volumes whose content must be mounted first: each at one place of ours, for as long as
//! containers use it.
//!
//! Below `<exec root>/volumes/<name>` are `fs`, the place, and `users`, with an empty file for
//! each container. The file is made before the mount, so whoever is killed in between leaves a
//! user that does not run; the next start takes it off, and the mount with the last one.

use super::Volumes;
use super::driver::Driver;
use super::records::Records;
use crate::own_thread;
use crate::plugin::volume_driver;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};
use skep_model::container::ContainerInfo;
use skep_model::id::ContainerId;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// For the kernel to reach another machine, or to give up.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// To look at a place, and to write back what is not written yet.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
enum MountState {
    Free,
    Mounted,
    /// The program or machine behind it is gone.
    Dead,
}

impl Volumes {
    /// Mounts what a container needs of its volumes.
    ///
    /// # Errors
    /// The first that cannot be mounted; nothing of this container stays mounted then.
    pub(crate) async fn acquire_all(&self, info: &ContainerInfo) -> Result<()> {
        // Of a volume whose record is damaged, those who have it may know the place.
        let is_here = |name: &str| {
            let of_volume = |source: &str| Path::new(source).starts_with(self.records.data(name));
            info.mounts.iter().any(|point| point.name == name && of_volume(&point.source))
        };
        for name in names_of(info).into_iter().filter(|name| !is_here(name)) {
            if let Err(error) = self.acquire(name, &info.id).await {
                self.release_all(info).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// A container does not run any more.
    pub(crate) async fn release_all(&self, info: &ContainerInfo) {
        for name in names_of(info) {
            self.release(name, &info.id.0).await;
        }
    }

    /// Mounts a volume for a container, unless it needs none or is mounted.
    pub(crate) async fn acquire(&self, name: &str, user: &ContainerId) -> Result<()> {
        let Some(volume) = self.records.find(name).filter(Records::needs_mount) else { return Ok(()) };
        let turn = self.records.mount_dirs.turn(name).await;
        self.records.mount_dirs.add(name, user)?;
        let mounted = self.mount_volume(&volume).await;
        drop(turn);
        if mounted.is_err() {
            self.release(name, &user.0).await;
        }
        mounted.map_err(|error| error.context(format!("error while mounting volume '{name}'")))
    }

    /// The last one out unmounts.
    pub(crate) async fn release(&self, name: &str, user: &str) {
        if !self.records.find(name).is_none_or(|volume| Records::needs_mount(&volume)) {
            return;
        }
        let turn = self.records.mount_dirs.turn(name).await;
        if self.records.mount_dirs.take_off(name, user) {
            self.unmount_volume(name, turn).await;
        }
    }

    /// After a start: users that do not run are taken off, and what has none is unmounted.
    pub(crate) async fn release_stray(&self, running: &BTreeSet<String>) {
        for name in self.records.mount_dirs.names() {
            let turn = self.records.mount_dirs.turn(&name).await;
            for user in self.records.mount_dirs.users(&name).iter().flatten().filter(|user| !running.contains(*user)) {
                self.records.mount_dirs.take_off(&name, user);
            }
            if self.records.mount_dirs.is_unused(&name) {
                self.unmount_volume(&name, turn).await;
            }
        }
    }

    /// Unmounts a volume and only logs failures: the container has ended anyway, and the next use or start
    /// tries again.
    async fn unmount_volume(&self, name: &str, turn: OwnedMutexGuard<()>) {
        if let Err(error) = clear(&self.records.mount_dirs.of(name)).await {
            tracing::warn!(volume = name, %error, "a volume stays mounted");
            return;
        }
        self.records.mount_dirs.forget(name);
        let Some(volume) = self.records.find(name) else { return };
        if let Ok(Driver::Plugin(plugin)) = self.driver_of(&volume) {
            // Nobody but the next user of this volume has to wait for the plugin.
            self.tasks.finish(async move {
                if let Err(error) = volume_driver::unmount(&plugin, &volume.name, &mount_id(&volume)).await {
                    tracing::warn!(volume = volume.name, %error, "a plugin did not unmount a volume");
                }
                drop(turn);
            });
        }
    }

    async fn mount_volume(&self, volume: &VolumeInfo) -> Result<()> {
        let at = self.records.mount_dirs.of(&volume.name);
        match look(&at).await? {
            MountState::Mounted => return Ok(()),
            MountState::Dead => clear(&at).await?,
            MountState::Free => {}
        }
        match self.driver_of(volume)? {
            Driver::Local => {
                let options = self.records.secret_options(&volume.name)?;
                let Some(system) = super::filesystem::read(&options)? else { return Ok(()) };
                let system = system.resolve().await?;
                own_thread::within(MOUNT_TIMEOUT, "mount", move || system.mount(&at)).await?
            }
            Driver::Sshfs => {
                let options = self.records.secret_options(&volume.name)?;
                super::sshfs::mount(&options, &at, &self.records.folder(&volume.name)).await
            }
            Driver::Plugin(plugin) => {
                let from = volume_driver::mount(&plugin, &volume.name, &mount_id(volume)).await?;
                let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(&from), &at, None::<&str>, flags, None::<&str>)
                    .map_err(|errno| Error::internal(format!("{}: {}", from.display(), errno.desc())))
            }
        }
    }

    /// Before a volume is removed: nothing may be mounted, or its content would go too.
    pub(crate) async fn clear_mount(&self, name: &str) -> Result<()> {
        clear(&self.records.mount_dirs.of(name)).await?;
        self.records.mount_dirs.forget(name);
        Ok(())
    }
}

/// By which a plugin tells our mount from those of others. The same after a crash, so that
/// mounting twice counts once.
fn mount_id(volume: &VolumeInfo) -> String {
    use sha2::{Digest, Sha256};
    hex::encode(Sha256::digest(format!("{}/{}", volume.name, volume.created.0)))
}

fn names_of(info: &ContainerInfo) -> BTreeSet<&str> {
    info.mounts.iter().map(|point| point.name.as_str()).filter(|name| !name.is_empty()).collect()
}

async fn look(at: &Path) -> Result<MountState> {
    let path = at.to_owned();
    let looked = own_thread::within(UNMOUNT_TIMEOUT, "mount", move || {
        rustix::fs::statx(rustix::fs::CWD, &path, AtFlags::empty(), StatxFlags::TYPE)
    });
    match looked.await? {
        Ok(found) if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) => Ok(MountState::Mounted),
        Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(MountState::Free),
        Err(_) => Ok(MountState::Dead),
    }
}

/// Unmounts whatever is there. What is busy or hangs vanishes from sight now and goes when its
/// last user does.
async fn clear(at: &Path) -> Result<()> {
    loop {
        let path = at.to_owned();
        let plain =
            own_thread::within(UNMOUNT_TIMEOUT, "mount", move || umount2(&path, MntFlags::UMOUNT_NOFOLLOW)).await;
        let outcome = match plain {
            Ok(Err(Errno::EINVAL | Errno::ENOENT)) => return Ok(()),
            Ok(Ok(())) => Ok(()),
            _ => umount2(at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW),
        };
        // Once more: somebody may have mounted on top of a mount.
        outcome.map_err(|errno| Error::internal(format!("unmount {}: {}", at.display(), errno.desc())))?;
    }
}
