//! `cargo xtask compare`: prepares Docker 28, and runs the program of `tests/compare`.

use crate::sh::{output, run as run_command, target};
use crate::times::Skipped;
use crate::{images, programs, setup, unpack};
use anyhow::Result;
use std::process::Command;

/// The API's description, in the unpacked packages of Docker 28.
const API_DESCRIPTION: &str = "usr/share/gocode/src/github.com/docker/docker/api/swagger.yaml";
/// The Compose plugin, from the directory of the newer client.
const COMPOSE: &str = "../libexec/docker/cli-plugins/docker-compose";

pub(crate) fn run(words: &[&str]) -> Result<()> {
    setup::packages()?;
    let docker = unpack::dockerd_28()?;
    if !output(Command::new(docker.join("usr/sbin/dockerd")).arg("--version"))?.contains("version 28.") {
        return Err(Skipped("Debian no longer has Docker 28, for which the intended differences are listed").into());
    }
    let busybox = images::busybox_tar()?;
    programs::build_all()?;
    let mut command = Command::new(target().join("debug/skep-compare"));
    command.args(words).envs([
        ("SKEP_TEST_SKEP", target().join("debug/skep")),
        ("SKEP_TEST_API_DESCRIPTION", docker.join(API_DESCRIPTION)),
        ("SKEP_TEST_DOCKERD_28", docker),
        ("SKEP_TEST_COMPOSE", unpack::newer_docker_cli()?.with_file_name(COMPOSE)),
        ("SKEP_TEST_BUSYBOX_TAR", busybox),
        ("SKEP_TEST_COMPARE_HOME", target().join("compare")),
    ]);
    run_command(&mut command)
}
