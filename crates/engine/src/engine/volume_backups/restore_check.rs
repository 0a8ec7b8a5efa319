//! Finds out whether a node can restore a service's volumes, before the service is stopped for that.

use super::Engine;
use crate::volume::downloads::staging_name;
use skep_fs::dedicated_thread;
use skep_model::{Error, Result};
use skep_units::size::format_binary;

impl Engine {
    /// Checks that `bytes` fit beside the present content of `volumes`, which a restore keeps, and that no container
    /// uses them but those whose name starts with `stopping_prefix`.
    pub async fn check_restore_is_possible(&self, volumes: &[String], bytes: u64, stopping_prefix: &str) -> Result<()> {
        for volume in volumes {
            for user in self.running_containers_with_volumes(&[volume.clone()].into()) {
                let name = user.name.trim_start_matches('/');
                if !name.starts_with(stopping_prefix) {
                    return Err(Error::conflict(format!(
                        "volume {volume} is in use by container {name}: stop it or its service first"
                    )));
                }
            }
        }
        let store = self.volumes.clone();
        let names: Vec<_> = volumes.iter().map(|volume| staging_name(volume)).collect();
        let measure = move || Ok(store.copies.available_disk_space(&names)?);
        let space = dedicated_thread::spawn_and_wait("volume", measure).await?;
        if space.has_room_for(bytes) {
            return Ok(());
        }
        let needed = format_binary(bytes.saturating_add(space.reserve_bytes) as f64);
        let free = format_binary(space.free_bytes as f64);
        Err(Error::conflict(format!(
            "the restore needs {needed} beside the volumes' present content, and {free} are free: make room, or give \
             --node with another node"
        )))
    }
}
