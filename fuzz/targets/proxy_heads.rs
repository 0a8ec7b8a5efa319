//! Heads of requests from the internet, as the HTTPS proxy rewrites them.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (bool, &str)| skep_proxy::fuzzing::request_head(input.0, input.1));
