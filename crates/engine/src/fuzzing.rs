//! Entry points for fuzzers: the private parsers of untrusted input.

use crate::{build, container, image, plugin};

/// A Dockerfile, a `.dockerignore`, patterns and words with variables, all from one text.
pub fn dockerfile(text: &str) {
    build::fuzz(text);
}

/// Documents of registries and archives.
pub fn image_documents(bytes: &[u8]) {
    image::fuzz_documents(bytes);
}

/// The config of a managed plugin, and what vendors say of their devices.
pub fn machine_documents(bytes: &[u8]) {
    plugin::fuzz(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        container::fuzz_devices(text);
    }
}

/// A layer as it comes from a registry.
///
/// # Panics
/// When it leaves its folder, and when there is no folder to unpack to.
pub fn layer(bytes: &[u8]) {
    image::fuzz_layer(bytes);
}
