//! Fuzzes `--format` templates. Templates in secrets and task specs use the same library.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| skep_cli::fuzzing::fuzz_format_template(text));
