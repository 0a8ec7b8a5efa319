//! Fuzzes image documents from registries and archives: manifests, indexes, configurations and names.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| skep_image::fuzzing::fuzz_image_json(bytes));
