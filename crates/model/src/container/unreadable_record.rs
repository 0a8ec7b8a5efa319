//! Containers whose stored record cannot be read.

/// Describes why a container's record cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UnreadableContainerRecord {
    /// The file name and the error.
    pub reason: String,
    /// Whether the container's mounts could still be recovered. If not, it may be using any volume.
    pub knows_mounts: bool,
}
