//! Puts secret values into a process's environment, which the OCI files in the run directory do not have.

use crate::error::ShimError;
use skep_model::shim_protocol::SECRET_ENV;
use skep_monitor::read_json;
use std::collections::BTreeMap;
use std::path::Path;

/// Returns `env` with the replacements of the container whose run directory is `container_dir`.
pub(crate) fn with_secret_values(env: &[String], container_dir: &Path) -> Result<Vec<String>, ShimError> {
    let replacements: BTreeMap<String, String> = match read_json(&container_dir.join(SECRET_ENV)) {
        Err(ShimError::File { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
        read => read?,
    };
    Ok(env.iter().map(|entry| replacements.get(entry).unwrap_or(entry).clone()).collect())
}
