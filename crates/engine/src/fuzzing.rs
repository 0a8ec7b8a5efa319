//! Fuzzing entry points, which expose this crate's private parsers of untrusted input.

use crate::{container, plugin};

/// Parses the input as a managed plugin's config and as a CDI specification.
pub fn fuzz_plugin_and_cdi_configs(bytes: &[u8]) {
    plugin::fuzz_plugin_config(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        container::fuzz_cdi_spec(text);
    }
}
