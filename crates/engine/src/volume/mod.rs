//! Volumes. Each has a record in `<data root>/volumes/<name>`. The `local` driver stores the content there in `_data`,
//! unless the options name another file system.

pub(crate) mod archive;
pub mod backup_stream_framing;
mod change_times;
pub(crate) mod disk_usage;
pub(crate) mod downloads;
pub(crate) mod driver;
pub(crate) mod local_driver_mount;
pub(crate) mod locks;
pub(crate) mod mirror;
mod mount_dirs;
mod mount_lifecycle;
mod password_options;
mod records;
pub(crate) mod snapshot;
mod sshfs;

use crate::events::EventBus;
use crate::plugin::{InstalledPlugins, PluginSearchPath};
use crate::shared_engine_context::SharedEngineContext;
use crate::task_spawner::AsyncTaskSpawner;
pub use archive::VolumeTransferOptions;
use driver::FindOrCreateVolumeRequest;
use records::VolumeRecordStore;
use skep_model::volume::VolumeInfo;
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of volumes, relative to the data root.
const DIRECTORY: &str = "volumes";

/// Looks up the containers that prevent a volume from being removed.
pub(crate) trait VolumeUsageLookup {
    /// Returns the IDs of the containers that mount the volume `name`. A container is also included if it cannot be
    /// determined whether it does.
    fn containers_using_volume(&self, name: &str) -> Vec<String>;
}

/// All volumes of this host, with their drivers.
pub(crate) struct VolumeManager {
    records: VolumeRecordStore,
    installed: Arc<InstalledPlugins>,
    search_path: PluginSearchPath,
    events: Arc<EventBus>,
    tasks: Arc<AsyncTaskSpawner>,
    pub(crate) copies: archive::VolumeTransfers,
    pub(crate) locks: locks::VolumeLockTable,
    pub(crate) mirrors: mirror::Mirrors,
}

impl VolumeManager {
    pub(crate) fn open(shared: &SharedEngineContext, installed: Arc<InstalledPlugins>) -> Result<Self> {
        let config = &shared.config;
        Ok(Self {
            records: VolumeRecordStore::open(&config.data_root.join(DIRECTORY), config.exec_root.join("volumes"))?,
            installed,
            search_path: PluginSearchPath::new(&config.exec_root),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
            copies: archive::VolumeTransfers::new(config.data_root.join(DIRECTORY)),
            locks: locks::VolumeLockTable::default(),
            mirrors: mirror::Mirrors::new(&config.data_root.join(DIRECTORY)),
        })
    }

    pub(crate) async fn create(
        &self,
        name: &str,
        driver: &str,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeInfo> {
        let wanted = FindOrCreateVolumeRequest { name: name.to_owned(), driver: driver.to_owned(), options, labels };
        Ok(self.find_or_create(wanted, None).await?.0)
    }

    /// Lists the volumes that were created on this host.
    pub(crate) fn list(&self) -> Vec<VolumeInfo> {
        self.records.list()
    }

    pub(crate) fn find_on_this_host(&self, name: &str) -> Option<VolumeInfo> {
        self.records.find(name)
    }

    pub(crate) fn update_record(
        &self,
        name: &str,
        created: Timestamp,
        edit: impl FnOnce(&mut VolumeInfo),
    ) -> Result<VolumeInfo> {
        self.records.update_record(name, created, edit)
    }

    /// Marks a container's anonymous volume to be kept after the container is removed.
    pub(crate) fn keep_after_container_removal(&self, name: &str) -> Result<()> {
        self.records.keep_after_container_removal(name)
    }

    /// Returns the host path that containers bind-mount for this volume.
    pub(crate) fn host_path_for_bind_mount(&self, volume: &VolumeInfo) -> String {
        self.records.host_path_for_bind_mount(volume)
    }

    /// Returns the directory that holds a volume's content. If the volume's record is unreadable, returns the default
    /// data directory.
    pub(crate) fn content_dir(&self, name: &str) -> PathBuf {
        match self.records.find(name).filter(|volume| self.records.damaged_record_error(volume).is_none()) {
            Some(volume) => self.host_path_for_bind_mount(&volume).into(),
            None => self.records.data_dir(name),
        }
    }

    /// Translates a mount's `source` path after the data root has moved from `old_root`. Returns `None` if the path was
    /// not inside the volume `name`.
    pub(crate) fn rebase_mount_source_on_data_root(
        &self,
        name: &str,
        source: &Path,
        old_root: &Path,
    ) -> Option<PathBuf> {
        let data = self.records.data_dir(name);
        // A subpath's source is stored with symlinks resolved, so it may not start with the configured root.
        if source.starts_with(&data) || data.canonicalize().is_ok_and(|real| source.starts_with(real)) {
            return None;
        }
        let is_ours = match self.records.find(name).filter(|volume| self.records.damaged_record_error(volume).is_none())
        {
            // A `device` option is the user's own path and is never rewritten.
            Some(volume) => volume.driver == "local" && volume.options.is_empty(),
            None => source.starts_with(old_root),
        };
        if !is_ours {
            return None;
        }
        let tail = Path::new(DIRECTORY).join(name).join(records::DATA);
        let old_data = source.ancestors().filter(|path| path.ends_with(&tail)).last()?;
        Some(data.iter().chain(source.strip_prefix(old_data).ok()?).collect())
    }

    /// Returns the names of the plugins currently available as drivers, without contacting them.
    pub(crate) fn plugin_names(&self) -> Vec<String> {
        let managed = self.installed.enabled_plugins().into_iter().map(|plugin| plugin.name);
        managed.chain(self.search_path.plugin_names()).collect()
    }
}
