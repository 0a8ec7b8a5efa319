//! Files injected into a container from memory.

use crate::project_paths::PathKind;

/// A file injected into a container from memory.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct InjectedFile {
    /// Absolute path inside the container.
    pub target: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub data: Vec<u8>,
    /// If set, the data is passed in this environment variable instead of a file.
    pub variable: Option<String>,
    /// If set, the data is empty or an archive of a project's files, which is unpacked for the target.
    pub archive_kind: Option<PathKind>,
}

impl std::fmt::Debug for InjectedFile {
    // The content may be a secret: never print it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InjectedFile")
            .field("target", &self.target)
            .field("variable", &self.variable)
            .field("bytes", &self.data.len())
            .finish()
    }
}
