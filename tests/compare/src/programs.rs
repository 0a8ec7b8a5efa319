//! The two engines' programs, and the files that a comparison needs.

use std::path::PathBuf;

#[derive(Clone, clap::Args)]
pub(crate) struct Programs {
    /// The skep binary
    #[arg(long, env = "SKEP_TEST_SKEP", hide_env = true)]
    pub(crate) skep: PathBuf,
    /// The directory into which Docker's packages were unpacked
    #[arg(long, env = "SKEP_TEST_DOCKERD_28", hide = true)]
    pub(crate) docker: PathBuf,
    /// Docker's Compose plugin
    #[arg(long, env = "SKEP_TEST_COMPOSE", hide = true)]
    pub(crate) compose: Option<PathBuf>,
    #[arg(long, env = "SKEP_TEST_BUSYBOX_TAR", hide = true)]
    pub(crate) busybox: PathBuf,
    /// The directory for the machines' disks and the recordings
    #[arg(long, env = "SKEP_TEST_COMPARE_HOME", hide = true)]
    pub(crate) home: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineKind {
    Docker,
    Skep,
}
