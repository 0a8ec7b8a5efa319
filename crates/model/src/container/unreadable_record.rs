//! Containers whose stored record cannot be read.

/// Describes why a container's record cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UnreadableContainerRecord {
    /// The file name and the error.
    pub reason: String,
    /// Whether the list of the container's mounts could be recovered from the unreadable record. If not, the container
    /// must be assumed to use any volume.
    pub knows_mounts: bool,
}
