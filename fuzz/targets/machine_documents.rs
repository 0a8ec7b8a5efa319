//! Fuzzes managed plugin configs and vendors' device descriptions.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| skep_engine::fuzzing::fuzz_plugin_and_cdi_configs(bytes));
