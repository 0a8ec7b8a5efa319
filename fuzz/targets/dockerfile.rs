//! Fuzzes Dockerfiles, `.dockerignore` files, patterns and variables.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| skep_build::fuzzing::fuzz_dockerfile(text));
