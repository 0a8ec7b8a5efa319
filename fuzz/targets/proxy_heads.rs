//! Fuzzes the HTTPS proxy's rewriting of request headers.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (bool, &str)| skep_proxy::fuzzing::fuzz_request_head(input.0, input.1));
