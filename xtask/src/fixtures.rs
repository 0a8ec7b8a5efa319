//! Test fixtures: binaries, images and files that scenarios find through environment variables.

use crate::sh::root;
use crate::{course, images, sdk, setup, unpack};
use anyhow::Result;
use std::path::PathBuf;

/// Environment variables and the fixture paths that they hold.
pub(crate) type Fixtures = Vec<(&'static str, PathBuf)>;

/// Builds the missing fixtures. None of them requires skep itself.
pub(crate) fn prepare() -> Result<Fixtures> {
    setup::packages()?;
    let bases = course::bases()?;
    let mut fixtures = vec![
        ("SKEP_TEST_DOCKER", unpack::docker_cli()?),
        ("SKEP_TEST_DOCKER_NEWER", unpack::newer_docker_cli()?),
        ("SKEP_TEST_DOCKERD", unpack::dockerd_20()?),
        ("SKEP_TEST_DEBIAN", unpack::fresh_debian()?),
        ("SKEP_TEST_BUSYBOX_TAR", images::busybox_tar()?),
        ("SKEP_TEST_WHOAMI_CONTEXT", images::whoami_context()?),
        ("SKEP_TEST_VOLUME_PLUGIN", images::volume_plugin()?),
        ("SKEP_TEST_COURSE", root().join("examples/course")),
        ("SKEP_TEST_PYTHON_TAR", bases.python),
        ("SKEP_TEST_REDIS_TAR", bases.redis),
        ("SKEP_TEST_POSTGRESQL_TAR", bases.postgresql),
        ("SKEP_TEST_NGINX_TAR", bases.nginx),
        ("SKEP_TEST_PYTHON_MODULES", sdk::python_modules()?),
        ("SKEP_TEST_NODE_MODULES", sdk::node_modules()?),
        ("SKEP_TEST_GO_PROGRAM", sdk::go_program()?),
    ];
    fixtures.extend(unpack::docker_29_cli()?.map(|program| ("SKEP_TEST_DOCKER_29", program)));
    Ok(fixtures)
}
