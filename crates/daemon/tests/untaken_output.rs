//! Tests the CLI when its output cannot be written.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::process::{Command, Stdio};

/// Runs the CLI and returns its exit code and standard error.
fn run(verb: &[&str], output: impl Into<Stdio>) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep"));
    let ended = command.args(verb).env("DOCKER_HOST", "unix:///nowhere").stdout(output).output().unwrap();
    (ended.status.code(), String::from_utf8(ended.stderr).unwrap())
}

/// A command that prints lines and one that prints a stream.
const VERBS: [&[&str]; 2] = [&["version"], &["completion", "bash"]];

#[test]
fn a_reader_that_left_ends_it_as_sigpipe_ends_others() {
    for verb in VERBS {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(run(verb, writer), (Some(141), String::new()), "{verb:?}");
    }
}

#[test]
fn a_full_disk_is_reported() {
    for verb in VERBS {
        let (code, error) = run(verb, File::options().write(true).open("/dev/full").unwrap());
        assert_eq!(code, Some(1), "{verb:?}: {error}");
        assert_eq!(error, "cannot write to standard output: No space left on device (os error 28)\n", "{verb:?}");
    }
}
