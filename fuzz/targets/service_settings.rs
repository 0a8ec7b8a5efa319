//! Fuzzes the values of all `skep.*` service labels, through their validation and the planners.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (u8, Vec<(u8, &str)>)| skep_cluster::fuzzing::fuzz_service_settings(input.0, &input.1));
