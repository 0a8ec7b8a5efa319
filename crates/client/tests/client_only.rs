//! What the client does differently from the complete program.

use std::process::Command;

#[test]
fn commands_that_need_the_engine_are_refused() {
    let config = tempfile::tempdir().unwrap();
    for verb in ["daemon", "raft"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_skep-client"));
        let output = command.arg(verb).env("DOCKER_CONFIG", config.path()).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(1) && error.contains("only the client"), "{verb}: {error}");
    }
}
