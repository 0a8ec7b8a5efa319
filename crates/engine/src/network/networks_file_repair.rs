//! Recovers from a damaged list of networks.

use skep_fs::state_file;
use skep_model::network::NetworkInfo;
use skep_model::{Error, Result};
use skep_os::Durability;
use std::path::Path;

/// If `networks.json` is damaged, keeps it under another name and writes a new file with the entries that are still
/// intact.
pub(crate) fn repair_networks_file(data_root: &Path) -> Result<()> {
    let path = &data_root.join(super::RECORDS);
    let Err(error) = state_file::read_json::<Vec<NetworkInfo>>(path) else { return Ok(()) };
    let mut whole: Vec<NetworkInfo> = state_file::recover_json_array_items(&error.bytes);
    whole.retain(|network| !network.id.is_empty() && !network.spec.name.is_empty());
    let aside = state_file::quarantine_damaged_file(path)?;
    tracing::error!(
        file = %path.display(), reason = error.why, put_aside = %aside.display(), kept = whole.len(),
        "the list of networks is damaged: those that are missing now must be created again, under their names"
    );
    let bytes = serde_json::to_vec(&whole).map_err(|error| Error::internal(error.to_string()))?;
    state_file::write_state_file(path, &bytes, Durability::Durable)
}
