//! Access to registry manifests and locally assembled manifest lists. No daemon is involved.

mod entry;
mod registry;
mod store;

pub(crate) use entry::{Annotations, Entry, LIST_TYPE, serialize_list};
pub(crate) use registry::Registry;
pub(crate) use store::Store;

use anyhow::{Result, anyhow};
use oci_client::Reference;

/// Parses an image reference.
///
/// # Errors
/// The reference is invalid.
pub(crate) fn parse_reference(text: &str) -> Result<Reference> {
    text.parse().map_err(|error| anyhow!("{text}: {error}"))
}
