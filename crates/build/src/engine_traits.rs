//! What a build needs from a container engine.

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skep_image::NewLayer;
use skep_model::Result;
use skep_model::container::ContainerSpec;
use skep_model::id::ContainerId;
use std::collections::BTreeSet;

/// Runs each `RUN` step in a container. A build calls the methods in the order of their declaration, and removes the
/// container even if the step fails or is cancelled.
#[async_trait]
pub trait StepRunner: Send + Sync {
    /// Creates a step's container. Returns its ID, and warnings for the user.
    async fn create(&self, spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)>;

    /// Starts the container, and returns its output from the first byte on.
    async fn start(&self, id: &ContainerId) -> Result<RunningStep>;

    /// Stores what the exited container changed as a layer on top of `image`. Leaves out the mount points that were
    /// created for the container's own mounts and for the absolute paths in `mount_targets`.
    async fn commit(&self, id: &ContainerId, image: &str, mount_targets: Vec<String>) -> Result<NewLayer>;

    /// Removes the container with its anonymous volumes, and kills it if it still runs.
    async fn remove(&self, id: &ContainerId) -> Result<()>;
}

/// The command of a step that has started.
pub struct RunningStep {
    /// Ends when the command's output does.
    pub output: BoxStream<'static, StepOutput>,
    pub exit: BoxFuture<'static, StepExit>,
}

pub struct StepExit {
    pub code: i32,
    /// Whether the kernel has killed any process of the step for lack of memory.
    pub oom_killed: bool,
    /// Whether the engine has killed the step, to leave the last disk space to the applications.
    pub filled_disk: bool,
}

/// A chunk of a command's output, which may end inside a character.
pub struct StepOutput {
    pub data: Bytes,
    pub is_stderr: bool,
}

/// The changes to the list of images that emit events, or that must take containers into account.
pub trait ImageCatalog: Send + Sync {
    /// Announces that a build has produced the image `id`.
    fn emit_create_event(&self, id: &str);

    /// Announces that a build has pulled the image `reference`, from the repository `name`.
    fn emit_pull_event(&self, reference: &str, name: &str);

    /// Gives the image `id` the tag `name`. Blocks briefly.
    fn tag_image(&self, id: &str, name: &str) -> Result<()>;

    /// Removes the image `id` and its untagged parents, except for those that a container or another image uses, or
    /// whose IDs are in `needed`. Returns whether the image was removed. Blocking.
    fn remove_if_unused(&self, id: &str, needed: &BTreeSet<String>) -> bool;
}
