//! The on-disk records and data directories of volumes.

mod load;

use super::local_driver_mount;
use super::mount_dirs::VolumeMountPoints;
use super::password_options::{self, DriverOptions, OptionsEncryptionKey};
use crate::dir_cleanup::{REMOVING_SUFFIX, remove_dir_tree};
use serde::{Deserialize, Serialize};
use skep_fs::dedicated_thread;
use skep_fs::state_file;
use skep_model::id::ContainerId;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp};
use skep_os::Durability;
use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const RECORD: &str = "volume.json";
pub(super) const DATA: &str = "_data";

/// Who a new volume belongs to, which decides whether it is removed automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeLifetime<'a> {
    Named,
    /// A volume that a user created without a name.
    Anonymous,
    /// An anonymous volume created for this container. Crash recovery removes the volume if the container does not
    /// exist.
    Container(&'a ContainerId),
}

/// Stores the metadata of all volumes on this host.
#[derive(Debug)]
pub(crate) struct VolumeRecordStore {
    root: PathBuf,
    table: Mutex<BTreeMap<String, StoredVolume>>,
    pub(super) mount_dirs: VolumeMountPoints,
    key: OptionsEncryptionKey,
}

/// A volume's record as stored on disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredVolume {
    /// The volume's metadata, with passwords masked.
    #[serde(flatten)]
    info: VolumeInfo,
    /// An encrypted copy of the volume's driver options, including passwords. It is set only if some options in `info`
    /// had to be masked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    sealed_options: String,
}

/// The label by which Docker's tools recognise anonymous volumes.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

impl VolumeRecordStore {
    /// Loads the volume records. Volumes that need mounting are mounted below `mount_dirs`.
    pub(crate) fn open(root: &Path, mount_dirs: PathBuf) -> Result<Self> {
        crate::data_dir_permissions::create_private_dir(root)?;
        let table = load::load_volume_records(root);
        let key = OptionsEncryptionKey::from_path(root.with_extension("key"));
        Ok(Self {
            root: root.to_owned(),
            table: Mutex::new(table),
            mount_dirs: VolumeMountPoints::new(mount_dirs),
            key,
        })
    }

    /// Returns the named volume, creating its record if needed, and whether it was created.
    pub(crate) fn find_or_create(
        &self,
        volume: VolumeInfo,
        options: &DriverOptions,
        use_for: VolumeLifetime<'_>,
    ) -> Result<(VolumeInfo, bool)> {
        let shown = password_options::mask_secrets(options);
        let sealed_options = if shown == *options { String::new() } else { self.key.encrypt(&volume.name, options)? };
        let mut table = lock_ignoring_poison(&self.table);
        if let Some(volume) = table.get(&volume.name) {
            return Ok((volume.info.clone(), false));
        }
        let info = VolumeInfo {
            options: shown,
            labels: match use_for {
                VolumeLifetime::Named => volume.labels,
                VolumeLifetime::Container(_) | VolumeLifetime::Anonymous => {
                    [(ANONYMOUS_LABEL.to_owned(), String::new())].into_iter().chain(volume.labels).collect()
                }
            },
            anonymous: use_for != VolumeLifetime::Named,
            made_for: match use_for {
                VolumeLifetime::Container(id) => id.clone(),
                VolumeLifetime::Named | VolumeLifetime::Anonymous => ContainerId::default(),
            },
            ..volume
        };
        let data = self.data_dir(&info.name);
        let record = self.record_dir(&info.name).join(RECORD);
        if record.exists() {
            let why = "was not found when the daemon started, and is there: start the daemon again";
            return Err(Error::conflict(format!("create {}: its record {} {why}", info.name, record.display())));
        }
        std::fs::create_dir_all(&data)?;
        std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o755))?;
        let record = StoredVolume { info: info.clone(), sealed_options };
        // A named volume must be durable before it is acknowledged; a container's create syncs its own record.
        self.write_record(
            &record,
            if use_for == VolumeLifetime::Named { Durability::Durable } else { Durability::Whole },
        )?;
        table.insert(info.name.clone(), record);
        Ok((info, true))
    }

    fn write_record(&self, record: &StoredVolume, durability: Durability) -> Result<()> {
        let bytes = serde_json::to_vec(record).map_err(|e| Error::internal(e.to_string()))?;
        state_file::write_state_file(&self.record_dir(&record.info.name).join(RECORD), &bytes, durability)
    }

    /// Returns the directory that holds a volume's record.
    pub(crate) fn record_dir(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Returns the content directory of a local volume.
    pub(crate) fn data_dir(&self, name: &str) -> PathBuf {
        self.record_dir(name).join(DATA)
    }

    pub(crate) fn find(&self, name: &str) -> Option<VolumeInfo> {
        lock_ignoring_poison(&self.table).get(name).map(|record| record.info.clone())
    }

    /// Returns a volume by name.
    ///
    /// # Errors
    /// The volume does not exist (`get x: no such volume`).
    pub(crate) fn get(&self, name: &str) -> Result<VolumeInfo> {
        self.find(name).ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))
    }

    pub(crate) fn list(&self) -> Vec<VolumeInfo> {
        lock_ignoring_poison(&self.table).values().map(|record| record.info.clone()).collect()
    }

    /// Returns a volume's options including passwords. Never show these to clients.
    pub(crate) fn options_including_passwords(&self, name: &str) -> Result<DriverOptions> {
        let record = lock_ignoring_poison(&self.table).get(name).cloned();
        let record = record.ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))?;
        if record.sealed_options.is_empty() {
            return Ok(record.info.options);
        }
        self.key.decrypt(name, &record.sealed_options)
    }

    /// Detaches an anonymous volume from its container, so that it outlives the container.
    pub(crate) fn keep_after_container_removal(&self, name: &str) -> Result<()> {
        let mut table = lock_ignoring_poison(&self.table);
        let Some(volume) = table.get_mut(name).filter(|volume| !volume.info.made_for.is_empty()) else { return Ok(()) };
        let mut kept = volume.clone();
        kept.info.made_for = ContainerId::default();
        self.write_record(&kept, Durability::Whole)?;
        *volume = kept;
        Ok(())
    }

    /// Applies `edit` to a volume's metadata and syncs it to disk. The volume's creation time must equal `created`, so
    /// that a recreated volume of the same name is not changed by mistake.
    pub(crate) fn update_record(
        &self,
        name: &str,
        created: Timestamp,
        edit: impl FnOnce(&mut VolumeInfo),
    ) -> Result<VolumeInfo> {
        let mut table = lock_ignoring_poison(&self.table);
        let record = table.get_mut(name).filter(|record| record.info.created == created);
        let record = record.ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))?;
        let mut edited = record.clone();
        edit(&mut edited.info);
        if edited.info != record.info {
            self.write_record(&edited, Durability::Durable)?;
            *record = edited;
        }
        Ok(record.info.clone())
    }

    /// Returns the error with which any use of this volume must fail if its metadata file is damaged, or `None` if the
    /// file is intact.
    pub(crate) fn damaged_record_error(&self, volume: &VolumeInfo) -> Option<Error> {
        (volume.driver == load::UNKNOWN_DRIVER).then(|| {
            Error::conflict(format!(
                "the record of volume {} is damaged, so the location of its content is unknown: restore {} and start the daemon again, or remove the volume with --force",
                volume.name,
                self.record_dir(&volume.name).join(RECORD).display()
            ))
        })
    }

    /// Whether the volume must be mounted, because its content is not in a host directory.
    pub(crate) fn needs_mount(volume: &VolumeInfo) -> bool {
        volume.driver != "local"
            || !(volume.options.is_empty() || local_driver_mount::is_host_directory_bind(&volume.options))
    }

    /// Whether the engine mounts the volume itself rather than through a plugin.
    pub(crate) fn is_mounted_by_engine(&self, volume: &VolumeInfo) -> bool {
        Path::new(&volume.mountpoint) == self.mount_dirs.mount_point(&volume.name)
    }

    /// Returns the host path that containers bind-mount: the volume's directory, its `device`, or its mount point.
    pub(crate) fn host_path_for_bind_mount(&self, volume: &VolumeInfo) -> String {
        if Self::needs_mount(volume) {
            return self.mount_dirs.mount_point(&volume.name).to_string_lossy().into_owned();
        }
        match volume.options.get("device") {
            Some(device) => device.clone(),
            None => volume.mountpoint.clone(),
        }
    }

    /// Removes a volume's record and data. The caller must ensure that it is unused.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let dying = self.unregister_and_rename_volume_dir(name)?;
        // Delete on a dedicated thread: there may be millions of files, and lookups must not wait.
        dedicated_thread::spawn_and_wait("volume", move || remove_dir_tree(&dying)).await
    }

    /// Unregisters a volume and renames its directory to mark it as being removed. Returns the new path for the caller
    /// to delete. If that deletion does not finish, the next startup completes it.
    fn unregister_and_rename_volume_dir(&self, name: &str) -> Result<PathBuf> {
        let mut table = lock_ignoring_poison(&self.table);
        if !table.contains_key(name) {
            return Err(Error::not_found(format!("get {name}: no such volume")));
        }
        // Add a random suffix, because an earlier volume of this name may still be being removed.
        let dying = self.root.join(format!(".{name}-{:08x}{REMOVING_SUFFIX}", rand::random::<u32>()));
        match std::fs::rename(self.root.join(name), &dying) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::from(error).context(format!("remove {name}")));
            }
            _ => {}
        }
        table.remove(name);
        Ok(dying)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make(volumes: &VolumeRecordStore, name: &str, options: &[(&str, &str)]) -> bool {
        let options = options.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let mountpoint = volumes.data_dir(name).to_string_lossy().into_owned();
        let volume = VolumeInfo { name: name.into(), driver: "local".into(), mountpoint, ..VolumeInfo::default() };
        volumes.find_or_create(volume, &options, VolumeLifetime::Named).unwrap().1
    }

    #[tokio::test]
    async fn volumes_survive_reopening_and_deletion_removes_them() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        let open = || VolumeRecordStore::open(&root, dir.path().join("mount_dirs")).unwrap();
        let volumes = open();
        assert!(make(&volumes, "data", &[]) && !make(&volumes, "data", &[]));
        let again = open();
        assert_eq!(again.get("data").unwrap().mountpoint, root.join("data/_data").to_string_lossy());
        again.delete("data").await.unwrap();
        assert!(!root.join("data").exists());
        assert_eq!(again.get("data").unwrap_err().message, "get data: no such volume");
    }

    #[test]
    fn what_a_create_left_that_was_cut_off_is_removed_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        for name in ["early", "late", "lost", ".gone.removing"] {
            std::fs::create_dir_all(root.join(name).join(DATA)).unwrap();
        }
        std::fs::write(root.join("late/volume.json.tmp"), "{").unwrap();
        std::fs::write(root.join("lost/_data/file"), "kept").unwrap();
        std::fs::write(root.join(".gone.removing/_data/file"), "deleted").unwrap();
        let names =
            |volumes: &VolumeRecordStore| volumes.list().into_iter().map(|volume| volume.name).collect::<Vec<_>>();
        assert_eq!(names(&VolumeRecordStore::open(&root, dir.path().join("mount_dirs")).unwrap()), ["lost"]);
        let left: Vec<_> = std::fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["lost"]);
    }

    #[tokio::test]
    async fn a_volume_may_be_called_like_one_that_is_being_removed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        let open = || VolumeRecordStore::open(&root, dir.path().join("mount_dirs")).unwrap();
        for name in ["db.removing", "db.v1", "db.v2"] {
            make(&open(), name, &[]);
            std::fs::write(root.join(name).join("_data/file"), name).unwrap();
        }
        open().delete("db.v1").await.unwrap();
        let left: Vec<String> = open().list().into_iter().map(|volume| volume.name).collect();
        assert_eq!(left, ["db.removing", "db.v2"]);
        assert_eq!(std::fs::read_to_string(root.join("db.removing/_data/file")).unwrap(), "db.removing");
        // Simulates what an older version left behind when it was killed.
        std::fs::rename(root.join("db.v2"), root.join("db.v2.removing")).unwrap();
        assert_eq!(open().list().len(), 1);
        assert!(!root.join("db.v2.removing").exists());
    }

    /// Damages the record of a volume with these options and returns how it loads.
    fn damaged(options: &[(&str, &str)], content: bool, damage: fn(&str) -> String) -> (VolumeInfo, Option<String>) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        let open = || VolumeRecordStore::open(&root, dir.path().join("mount_dirs")).unwrap();
        make(&open(), "data", options);
        if content {
            std::fs::write(root.join("data/_data/file"), "kept").unwrap();
        }
        let record = root.join("data/volume.json");
        let before = damage(&std::fs::read_to_string(&record).unwrap());
        std::fs::write(&record, &before).unwrap();
        let volumes = open();
        assert_eq!(root.join("data/_data/file").exists(), content);
        let volume = volumes.get("data").unwrap();
        let refusal = volumes.damaged_record_error(&volume).map(|error| error.message);
        let aside = if refusal.is_some() { record.clone() } else { root.join("data/volume.json.damaged") };
        assert_eq!(std::fs::read_to_string(aside).unwrap(), before, "nothing is lost");
        (open().get("data").unwrap(), refusal)
    }

    #[test]
    fn a_damaged_record_costs_no_content() {
        let cut = |text: &str| text[..text.len() / 2].to_owned();
        for damage in [(|_| String::new()) as fn(&str) -> String, cut, |text| text.replace("\"local\"", "7")] {
            let (volume, refusal) = damaged(&[], true, damage);
            assert_eq!((volume.driver.as_str(), volume.anonymous, refusal), ("local", false, None));
        }
        // Using an empty directory instead would silently lose the written data.
        let (volume, refusal) = damaged(&[("type", "nfs"), ("device", ":/x")], false, |_| String::new());
        assert!(refusal.unwrap().contains("the location of its content is unknown"));
        assert!(VolumeRecordStore::needs_mount(&volume));
    }

    #[test]
    fn a_password_is_found_again_and_is_nowhere_in_clear() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        let open = || VolumeRecordStore::open(&root, dir.path().join("mount_dirs")).unwrap();
        make(&open(), "remote", &[("password", "hush-hush"), ("port", "22")]);
        let volumes = open();
        assert_eq!(volumes.get("remote").unwrap().options["password"], "********");
        assert_eq!(volumes.options_including_passwords("remote").unwrap()["password"], "hush-hush");
        let written = std::fs::read_to_string(root.join("remote/volume.json")).unwrap();
        assert!(!written.contains("hush-hush"), "{written}");
    }
}
