//! Turns the last round of a mirror into volumes, at the end of a failover or a move. Each step can be repeated.

use super::Engine;
use super::volume_restore_and_move::{MOVE_LABEL, REPLACED_LABEL, block_on, is_dir_empty};
use crate::volume::driver::check_volume_name;
use crate::volume::locks::VolumeLockPurpose;
use crate::volume::mirror::{StoredMirror, VolumeHeader};
use crate::volume::snapshot::listing::Listing;
use skep_fs::dedicated_thread;
use skep_model::volume::VolumeInfo;
use skep_model::volume_mirror::{PromotionNames, PromotionRequest, PromotionResponse, VolumeCopies};
use skep_model::{Error, ErrorKind, Result, Timestamp};
use std::collections::BTreeMap;
use std::path::Path;

impl Engine {
    /// Creates the volumes of the mirror `id`. If this node has a volume of the same name, its content is kept in a
    /// new volume.
    pub async fn promote_mirror(&self, id: &str, request: PromotionRequest) -> Result<PromotionResponse> {
        request.volumes.keys().try_for_each(|name| check_volume_name(name))?;
        let lock = self.volumes.mirrors.lock(id).await?;
        let engine = self.clone();
        dedicated_thread::spawn_and_wait("mirror", move || {
            let promoted = engine.promote_stored_mirror(&mut StoredMirror::open(&lock.directory)?, &request);
            drop(lock);
            promoted
        })
        .await
    }

    /// Makes volumes of the mirror `id` at a user's request, and returns their names. Replaces no volume.
    pub async fn extract_mirror(&self, id: &str, names: PromotionNames) -> Result<Vec<String>> {
        let content = self.describe_mirror(id).await?.content.unwrap_or_default();
        if !content.is_complete || content.is_promoted {
            return Err(Error::not_found(format!(
                "this node has no complete standby {id}: see skep volume standby ls"
            )));
        }
        let is_taken = |name: &&String| names == PromotionNames::Own && self.find_volume_on_this_host(name).is_some();
        if let Some(name) = content.volumes.keys().find(is_taken) {
            return Err(Error::conflict(format!(
                "this node has a volume {name} already: remove it, or leave out --original-names"
            )));
        }
        let suffix = if names == PromotionNames::Own { "extracted" } else { "aside" };
        let request = PromotionRequest { id: format!("{id}-{suffix}"), volumes: content.volumes, names };
        let promoted = self.promote_mirror(id, request).await?;
        self.remove_mirror(id, "a user has made it into volumes").await?;
        Ok(promoted.volumes.into_keys().collect())
    }

    fn promote_stored_mirror(
        &self,
        mirror: &mut StoredMirror,
        request: &PromotionRequest,
    ) -> Result<PromotionResponse> {
        let status = mirror.status();
        let is_of_another = !status.promotion.is_empty() && status.promotion != request.id;
        // What another promotion has left unfinished can still be kept aside.
        if request.id.is_empty() || (is_of_another && (mirror.is_promoted() || request.names == PromotionNames::Own)) {
            return Err(Error::conflict("the copy has been made a volume already: see skep volume ls --swarm"));
        }
        let new_name = |name: &str| match request.names {
            PromotionNames::Own => name.to_owned(),
            PromotionNames::Dated => format!("{name}-standby-{}", status.taken_at.to_chrono().format("%Y%m%dT%H%M%SZ")),
        };
        let mut wanted = request.volumes.clone();
        // A volume that exists shares its files with the mirror, and must not share them with a second volume.
        wanted.retain(|name, _| !is_of_another || !self.is_installed(name, &status.promotion));
        let new_names: Vec<String> = wanted.keys().map(|name| new_name(name)).collect();
        if !mirror.is_promoted() {
            let mut volumes = mirror.read_volumes().map_err(|error| Error::conflict(error.to_string()))?;
            volumes.retain(|(header, _)| wanted.get(&header.name) == Some(&header.created));
            if let Some(name) = wanted.keys().find(|name| volumes.iter().all(|(header, _)| header.name != **name)) {
                return Err(Error::conflict(format!("this node has no complete copy of volume {name}")));
            }
            // A refusal at this point leaves the mirror usable.
            new_names.iter().try_for_each(|name| self.find_replaceable_volume(name).map(drop))?;
            mirror.begin_promotion(&request.id)?;
            for (header, listing) in &mut volumes {
                if request.names == PromotionNames::Dated {
                    header.labels = [(REPLACED_LABEL.to_owned(), header.name.clone())].into();
                    header.name = new_name(&header.name);
                }
                let install = || self.install_volume(mirror, header, listing, &request.id);
                let installed = self.volumes.copies.with_volume_transfer_lock(&header.name, install);
                installed.map_err(|error| error.context(format!("volume {}", header.name)))?;
            }
        }
        mirror.finish_promotion()?;
        let mut volumes = VolumeCopies::new();
        for name in &new_names {
            let volume = self.find_volume_on_this_host(name).filter(|volume| is_from_promotion(volume, &request.id));
            let volume = volume.ok_or_else(|| Error::conflict(format!("the new volume {name} was removed")))?;
            block_on(self.notify_volume_watcher(&volume));
            volumes.insert(volume.name, volume.created);
        }
        Ok(PromotionResponse { volumes, taken_at: status.taken_at })
    }

    fn is_installed(&self, name: &str, promotion: &str) -> bool {
        let volume = self.find_volume_on_this_host(name).filter(|volume| is_from_promotion(volume, promotion));
        volume.is_some_and(|volume| !is_dir_empty(Path::new(&volume.mountpoint)))
    }

    /// Returns this node's volume `name`, if there is one. Fails if its content cannot be replaced.
    fn find_replaceable_volume(&self, name: &str) -> Result<Option<VolumeInfo>> {
        self.check_volume_not_in_use(name)?;
        match block_on(self.require_local_volume(name)) {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn install_volume(
        &self,
        mirror: &StoredMirror,
        header: &VolumeHeader,
        listing: &Listing,
        promotion: &str,
    ) -> Result<()> {
        let name = &header.name;
        let copies = &self.volumes.copies;
        copies.discard_staged_content(name);
        mirror.build_volume(listing, &copies.staging_dir().join(name))?;
        let mut labels = header.labels.clone();
        labels.insert(MOVE_LABEL.to_owned(), promotion.to_owned());
        let _lock = block_on(self.volumes.locks.acquire(VolumeLockPurpose::Replace, [name.clone()].into()));
        let volume = match self.find_replaceable_volume(name)? {
            None => block_on(self.volume_create(name, "local", BTreeMap::new(), labels))?,
            Some(volume) if is_from_promotion(&volume, promotion) => volume,
            Some(stale) => {
                self.set_content_aside(&stale)?;
                // The record is reused, because stopped containers may still refer to the volume.
                self.volumes.update_record(name, stale.created, |volume| {
                    volume.created = skep_os::now();
                    volume.labels = labels;
                    volume.stale_since = Timestamp::NEVER;
                    volume.restored_at = Timestamp::NEVER;
                })?
            }
        };
        Ok(copies.swap_in_staged_content(name, Path::new(&volume.mountpoint))?)
    }

    /// Moves a volume's content into a new volume named `NAME-stale-TIME`.
    fn set_content_aside(&self, volume: &VolumeInfo) -> Result<()> {
        let data = Path::new(&volume.mountpoint);
        if is_dir_empty(data) {
            return Ok(());
        }
        let kept = self.generate_name_for_kept_content(&volume.name, "stale");
        let _lock = block_on(self.volumes.locks.acquire(VolumeLockPurpose::Replace, [kept.clone()].into()));
        let labels = [(REPLACED_LABEL.to_owned(), volume.name.clone())].into();
        let created = block_on(self.volume_create(&kept, "local", BTreeMap::new(), labels))?;
        self.volumes.copies.exchange_directories(Path::new(&created.mountpoint), data)?;
        tracing::warn!(volume = volume.name, kept_as = kept, "the stale copy of a volume is kept under another name");
        Ok(())
    }
}

fn is_from_promotion(volume: &VolumeInfo, promotion: &str) -> bool {
    volume.labels.get(MOVE_LABEL).is_some_and(|id| id == promotion)
}
