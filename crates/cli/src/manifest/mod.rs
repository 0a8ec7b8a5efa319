//! Access to registry manifests and locally assembled manifest lists. No daemon is involved.

mod list_entry;
mod registry;
mod store;

pub(crate) use list_entry::{ManifestListEntry, PlatformAnnotations, serialize_manifest_list};
pub(crate) use registry::{ManifestClient, is_manifest_list};
pub(crate) use store::ManifestListStore;

use anyhow::{Result, anyhow};
use skep_model::image::ImageReference;

/// Parses an image reference, and adds the tag `latest` if it has neither a tag nor a digest.
///
/// # Errors
/// The reference is invalid.
pub(crate) fn parse_reference(text: &str) -> Result<ImageReference> {
    ImageReference::parse(text).map(ImageReference::with_default_tag).map_err(|error| anyhow!("{text}: {error}"))
}

/// Formats a reference with its registry, such as `docker.io/library/busybox:latest`.
pub(crate) fn format_full_reference(image: &ImageReference) -> String {
    let tag = image.tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
    let digest = image.digest.as_ref().map(|digest| format!("@{digest}")).unwrap_or_default();
    format!("{}/{}{tag}{digest}", image.registry, image.repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_names_have_a_registry_and_a_tag_or_digest() {
        let name = |text: &str| format_full_reference(&parse_reference(text).unwrap());
        assert_eq!(name("busybox"), "docker.io/library/busybox:latest");
        assert_eq!(name("127.0.0.1:5000/team/one:1"), "127.0.0.1:5000/team/one:1");
        let pinned = format!("quay.io/a/b@sha256:{}", "0".repeat(64));
        assert_eq!(name(&pinned), pinned);
    }
}
