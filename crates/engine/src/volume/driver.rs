//! Volume drivers: a local directory, sshfs, or a plugin.

use super::records::{VolumeLifetime, VolumeRecordStore};
use super::{VolumeManager, VolumeUsageLookup, local_driver_mount, sshfs};
use crate::id::generate_id;
use crate::plugin::{PluginClient, volume_driver};
use skep_model::id::ContainerId;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp, name_validation};
use skep_os::now;
use std::collections::BTreeMap;

/// The driver that provides a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VolumeDriver {
    /// The `local` driver, whose volumes are host directories or file systems that the kernel mounts, such as NFS.
    Local,
    Sshfs,
    Plugin(PluginClient),
}

/// A request to find or create a volume.
#[derive(Debug, Clone, Default)]
pub(crate) struct FindOrCreateVolumeRequest {
    /// The volume's name; empty to generate one.
    pub(crate) name: String,
    /// The name of the volume driver. If it is empty, an existing volume matches whatever its driver is, and a new
    /// volume uses `local`.
    pub(crate) driver: String,
    pub(crate) options: BTreeMap<String, String>,
    pub(crate) labels: BTreeMap<String, String>,
}

/// Normalizes a driver name: empty means `local`, and a registry plugin without a tag gets `:latest`.
pub(crate) fn normalize_driver_name(driver: &str) -> String {
    match driver.rsplit_once('/') {
        None if driver.is_empty() => "local".into(),
        Some((_, last)) if !last.contains(':') => format!("{driver}:latest"),
        _ => driver.to_owned(),
    }
}

impl VolumeManager {
    /// Looks up a volume driver by name.
    ///
    /// # Errors
    /// No driver has this name (`plugin "x" not found`).
    fn find_driver(&self, name: &str) -> Result<VolumeDriver> {
        if name == "local" {
            return Ok(VolumeDriver::Local);
        }
        if let Some(plugin) = self.find_plugin(name)? {
            return Ok(VolumeDriver::Plugin(plugin));
        }
        if sshfs::NAMES.contains(&name) {
            return Ok(VolumeDriver::Sshfs);
        }
        Err(Error::not_found(format!("error looking up volume plugin {name}: plugin \"{name}\" not found")))
    }

    pub(crate) fn find_plugin(&self, name: &str) -> Result<Option<PluginClient>> {
        match self.installed.client_for_driver_name(name)? {
            Some(plugin) => Ok(Some(plugin)),
            None => self.search_path.find(name),
        }
    }

    /// Returns the driver of an existing volume.
    pub(crate) fn driver_for_volume(&self, volume: &VolumeInfo) -> Result<VolumeDriver> {
        if let Some(refusal) = self.records.damaged_record_error(volume) {
            return Err(refusal);
        }
        // A plugin with the built-in driver's name may have been installed since.
        if sshfs::NAMES.contains(&volume.driver.as_str()) && self.records.is_mounted_by_engine(volume) {
            return Ok(VolumeDriver::Sshfs);
        }
        self.find_driver(&volume.driver)
    }

    /// Returns the requested volume, creating it if needed, and whether it was created.
    ///
    /// # Errors
    /// The name belongs to another driver's volume, or the driver rejects the options.
    pub(crate) async fn find_or_create(
        &self,
        wanted: FindOrCreateVolumeRequest,
        owner: Option<&ContainerId>,
    ) -> Result<(VolumeInfo, bool)> {
        let use_for = match owner {
            _ if !wanted.name.is_empty() => VolumeLifetime::Named,
            Some(id) => VolumeLifetime::Container(id),
            None => VolumeLifetime::Anonymous,
        };
        let name = if wanted.name.is_empty() { generate_id() } else { wanted.name };
        check_volume_name(&name)?;
        if let Some(volume) = self.records.find(&name) {
            return check_same_driver(volume, &wanted.driver).map(|volume| (volume, false));
        }
        let driver = match wanted.driver.as_str() {
            // A plugin may already have a volume of this name.
            "" if use_for == VolumeLifetime::Named => {
                self.find_locally_or_in_plugins(&name).await.map_or_else(|_| "local".into(), |v| v.driver)
            }
            driver => normalize_driver_name(driver),
        };
        let mut volume = VolumeInfo { name, driver, created: now(), labels: wanted.labels, ..VolumeInfo::default() };
        let _turn;
        match self.find_driver(&volume.driver)? {
            VolumeDriver::Local => {
                let system = local_driver_mount::parse_options(&wanted.options)?;
                volume.mountpoint = match system {
                    Some(_) => self.records.mount_dirs.mount_point(&volume.name),
                    None => self.records.data_dir(&volume.name),
                }
                .to_string_lossy()
                .into_owned();
            }
            VolumeDriver::Sshfs => {
                sshfs::validate_options(&wanted.options)?;
                volume.mountpoint = self.records.mount_dirs.mount_point(&volume.name).to_string_lossy().into_owned();
            }
            VolumeDriver::Plugin(plugin) => {
                _turn = self.records.mount_dirs.lock_volume(&volume.name).await;
                volume.mountpoint = create_with_plugin(&plugin, &volume.name, &wanted.options).await?;
                volume.global = volume_driver::has_global_scope(&plugin).await;
            }
        }
        let (volume, made) = self.records.find_or_create(volume, &wanted.options, use_for)?;
        if made {
            self.events.emit_object_event("volume", "create", &volume.name, &[("driver", &volume.driver)]);
        }
        Ok((volume, made))
    }

    /// Finds a volume, including one known only to a plugin.
    ///
    /// # Errors
    /// The volume does not exist (`get x: no such volume`).
    pub(crate) async fn find_locally_or_in_plugins(&self, name: &str) -> Result<VolumeInfo> {
        let known = self.records.get(name);
        let Err(missing) = known else { return known };
        for plugin in self.volume_plugins().await {
            if let Ok(Some(found)) = volume_driver::get_volume(&plugin, name).await {
                return Ok(plugin_volume_info(&plugin, &found));
            }
        }
        Err(missing)
    }

    /// Lists all volumes, including those known only to plugins. Also returns a warning for each unresponsive plugin.
    pub(crate) async fn list_local_and_plugin_volumes(&self) -> (Vec<VolumeInfo>, Vec<String>) {
        let mut volumes = self.records.list();
        let mut warnings = Vec::new();
        for plugin in self.volume_plugins().await {
            match volume_driver::list_volumes(&plugin).await {
                Ok(found) => {
                    let unknown = found.iter().filter(|found| self.records.find(&found.name).is_none());
                    volumes.extend(unknown.map(|found| plugin_volume_info(&plugin, found)));
                }
                Err(error) => warnings.push(error.message),
            }
        }
        (volumes, warnings)
    }

    async fn volume_plugins(&self) -> Vec<PluginClient> {
        let mut out = self.installed.enabled_plugins();
        for plugin in self.search_path.discover_all() {
            // Skip plugins that do not respond.
            if plugin.implements_subsystem(volume_driver::SUBSYSTEM).await.unwrap_or(false) {
                out.push(plugin);
            }
        }
        out
    }

    pub(crate) async fn remove(&self, name: &str, force: bool, users: &impl VolumeUsageLookup) -> Result<()> {
        let volume = match self.find_locally_or_in_plugins(name).await {
            Ok(volume) => volume,
            // With `force`, a missing volume counts as removed.
            Err(_) if force => return Ok(()),
            Err(error) => return Err(error),
        };
        let is_replaced = || Error::conflict(format!("remove {name}: volume is being restored: try again afterwards"));
        let _lock = self.locks.try_lock_for_removal(&volume.name).ok_or_else(is_replaced)?;
        let _turn = self.records.mount_dirs.lock_volume(name).await;
        let users = users.containers_using_volume(&volume.name);
        if !users.is_empty() {
            return Err(Error::conflict(format!("remove {name}: volume is in use - [{}]", users.join(", "))));
        }
        self.destroy_volume(&volume, force).await
    }

    /// Removes an unused volume. A plugin's volume is removed from the plugin before its local metadata is deleted, so
    /// that the engine does not lose track of it if the daemon is killed in between.
    async fn destroy_volume(&self, volume: &VolumeInfo, force: bool) -> Result<()> {
        if VolumeRecordStore::needs_mount(volume) {
            self.unmount_before_removal(&volume.name).await?;
        }
        let removed = match self.driver_for_volume(volume) {
            Ok(VolumeDriver::Plugin(plugin)) => match volume_driver::remove_volume(&plugin, &volume.name).await {
                // A killed daemon may have removed it from the plugin without updating the record.
                Err(_) if matches!(volume_driver::get_volume(&plugin, &volume.name).await, Ok(None)) => Ok(()),
                removed => removed,
            },
            Ok(VolumeDriver::Local | VolumeDriver::Sshfs) => Ok(()),
            Err(error) => Err(error),
        };
        match removed {
            Err(error) if force => {
                tracing::warn!(volume = volume.name, %error, "the plugin did not remove the volume: only its record is removed")
            }
            other => other.map_err(|error| error.context(format!("remove {}", volume.name)))?,
        }
        if self.records.find(&volume.name).is_some() {
            self.records.delete(&volume.name).await?;
        }
        self.events.emit_object_event("volume", "destroy", &volume.name, &[("driver", &volume.driver)]);
        Ok(())
    }

    /// Removes a volume if it is anonymous, no other container uses it, and it is not being restored.
    pub(crate) async fn remove_if_anonymous(&self, name: &str, users: &impl VolumeUsageLookup) {
        let Some(volume) = self.records.find(name).filter(|volume| volume.anonymous) else { return };
        let Some(_lock) = self.locks.try_lock_for_removal(name) else { return };
        if !users.containers_using_volume(name).is_empty() {
            return;
        }
        if let Err(error) = self.destroy_volume(&volume, false).await {
            tracing::warn!(volume = name, %error, "cannot remove an anonymous volume");
        }
    }
}

fn check_same_driver(volume: VolumeInfo, wanted: &str) -> Result<VolumeInfo> {
    if wanted.is_empty() || normalize_driver_name(wanted) == volume.driver {
        return Ok(volume);
    }
    Err(Error::conflict(format!(
        "create {0}: driver '{1}' already has volume '{0}': volume name must be unique",
        volume.name, volume.driver
    )))
}

/// Creates a volume through a plugin, unless the plugin already has it. Returns its mount point, if known.
async fn create_with_plugin(plugin: &PluginClient, name: &str, options: &BTreeMap<String, String>) -> Result<String> {
    if let Some(found) = volume_driver::get_volume(plugin, name).await? {
        return Ok(found.mountpoint);
    }
    let made = volume_driver::create_volume(plugin, name, options).await;
    made.map_err(|error| error.context(format!("create {name}")))?;
    Ok(volume_driver::get_volume(plugin, name).await?.map(|found| found.mountpoint).unwrap_or_default())
}

fn plugin_volume_info(plugin: &PluginClient, found: &volume_driver::PluginVolume) -> VolumeInfo {
    let created = if found.creation_time().is_set() { found.creation_time() } else { Timestamp::NEVER };
    VolumeInfo {
        name: found.name.clone(),
        driver: plugin.name.clone(),
        mountpoint: found.mountpoint.clone(),
        created,
        ..VolumeInfo::default()
    }
}

/// Validates a volume name. The error includes a hint for users who meant a host directory.
pub(crate) fn check_volume_name(name: &str) -> Result<()> {
    name_validation::validate_object_name("volume", name).map_err(|_| {
        Error::invalid(format!(
            "create {name}: \"{name}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_from_registries_have_a_tag() {
        for (name, expect) in [
            ("", "local"),
            ("local", "local"),
            ("sshfs", "sshfs"),
            ("vieux/sshfs", "vieux/sshfs:latest"),
            ("a/b:1", "a/b:1"),
        ] {
            assert_eq!(normalize_driver_name(name), expect);
        }
    }

    #[test]
    fn a_name_belongs_to_one_driver() {
        let volume = VolumeInfo { name: "v".into(), driver: "local".into(), ..VolumeInfo::default() };
        assert!(check_same_driver(volume.clone(), "").is_ok() && check_same_driver(volume.clone(), "local").is_ok());
        let error = check_same_driver(volume, "sshfs").unwrap_err();
        assert_eq!(error.message, "create v: driver 'local' already has volume 'v': volume name must be unique");
    }
}
