//! Containers of which little is known.

/// The fault of a container whose record cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Unreadable {
    /// The file, and what is wrong with it.
    pub reason: String,
    /// Its mounts could be found out all the same; if not, it may use any volume.
    pub knows_mounts: bool,
}
