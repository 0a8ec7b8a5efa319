//! Fuzzing entry points, which expose this crate's private parsers of untrusted input.

use crate::{build, container, image, plugin};

/// Feeds `text` to the builder's parsers for Dockerfiles, `.dockerignore` files, glob patterns and variable expansion.
pub fn fuzz_dockerfile(text: &str) {
    build::fuzz_build_parsers(text);
}

/// Parses the input as the JSON documents of registries and image archives.
pub fn fuzz_image_json(bytes: &[u8]) {
    image::fuzz_json_documents(bytes);
}

/// Parses the input as a managed plugin's config and as a CDI specification.
pub fn fuzz_plugin_and_cdi_configs(bytes: &[u8]) {
    plugin::fuzz_plugin_config(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        container::fuzz_cdi_spec(text);
    }
}

/// Unpacks the input as an image layer from a registry.
///
/// # Panics
///
/// If the layer escapes its directory, or no directory to unpack into can be created.
pub fn fuzz_layer_unpacking(bytes: &[u8]) {
    image::fuzz_layer_tar(bytes);
}
