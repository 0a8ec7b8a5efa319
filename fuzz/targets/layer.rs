//! Fuzzes compressed and uncompressed layers, unpacked into a memory-backed directory.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| skep_image::fuzzing::fuzz_layer_unpacking(bytes));
