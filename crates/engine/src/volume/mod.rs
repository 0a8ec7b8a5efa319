//! Volumes. Each has a record in `<data root>/volumes/<name>`. The `local` driver stores the content there in `_data`,
//! unless the options name another file system.

pub(crate) mod archive;
pub mod backup_frames;
pub(crate) mod copy;
pub(crate) mod disk_usage;
pub(crate) mod driver;
mod filesystem;
pub(crate) mod locks;
mod mount_dirs;
mod mounted;
mod records;
mod secrets;
mod sshfs;

use crate::events::Events;
use crate::plugin::{InstalledPlugins, SearchPath};
use crate::shared::Shared;
use crate::tasks::Tasks;
pub use archive::MovePass;
use driver::VolumeRequest;
use records::Records;
use skep_model::volume::VolumeInfo;
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of volumes, relative to the data root.
const DIRECTORY: &str = "volumes";

/// Looks up the containers that prevent a volume from being removed.
pub(crate) trait VolumeUsers {
    /// Returns the IDs of the containers that mount the volume `name`, including any for which that cannot be ruled
    /// out.
    fn volume_users(&self, name: &str) -> Vec<String>;
}

/// All volumes of this host, with their drivers.
pub(crate) struct Volumes {
    records: Records,
    installed: Arc<InstalledPlugins>,
    search_path: SearchPath,
    events: Arc<Events>,
    tasks: Arc<Tasks>,
    pub(crate) copies: archive::VolumeTransfers,
    pub(crate) locks: locks::Locks,
}

impl Volumes {
    pub(crate) fn open(shared: &Shared, installed: Arc<InstalledPlugins>) -> Result<Self> {
        let config = &shared.config;
        Ok(Self {
            records: Records::open(&config.data_root.join(DIRECTORY), config.exec_root.join("volumes"))?,
            installed,
            search_path: SearchPath::new(&config.exec_root),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
            copies: archive::VolumeTransfers::new(config.data_root.join(DIRECTORY)),
            locks: locks::Locks::default(),
        })
    }

    pub(crate) async fn create(
        &self,
        name: &str,
        driver: &str,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeInfo> {
        let wanted = VolumeRequest { name: name.to_owned(), driver: driver.to_owned(), options, labels };
        Ok(self.ensure(wanted, None).await?.0)
    }

    /// Lists the volumes that were created on this host.
    pub(crate) fn list(&self) -> Vec<VolumeInfo> {
        self.records.list()
    }

    pub(crate) fn find_created(&self, name: &str) -> Option<VolumeInfo> {
        self.records.find(name)
    }

    pub(crate) fn edit(
        &self,
        name: &str,
        created: Timestamp,
        edit: impl FnOnce(&mut VolumeInfo),
    ) -> Result<VolumeInfo> {
        self.records.edit(name, created, edit)
    }

    /// Marks a container's anonymous volume to be kept after the container is removed.
    pub(crate) fn keep(&self, name: &str) -> Result<()> {
        self.records.keep(name)
    }

    /// Returns the host path that containers bind-mount for this volume.
    pub(crate) fn mount_source(&self, volume: &VolumeInfo) -> String {
        self.records.mount_source(volume)
    }

    /// Returns the directory that holds a volume's content. If the volume's record is unreadable, returns the default
    /// data directory.
    pub(crate) fn root_of(&self, name: &str) -> PathBuf {
        match self.records.find(name).filter(|volume| self.records.damaged_record_error(volume).is_none()) {
            Some(volume) => self.mount_source(&volume).into(),
            None => self.records.data_dir(name),
        }
    }

    /// Translates a mount's `source` path after the data root has moved from `old_root`. Returns `None` if the path was
    /// not inside the volume `name`.
    pub(crate) fn moved_source(&self, name: &str, source: &Path, old_root: &Path) -> Option<PathBuf> {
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
        managed.chain(self.search_path.names()).collect()
    }
}
