//! How a task's spec describes the paths of a compose project that it mounts.
//!
//! A container label gives the kind of each mount. The files that come with it are a gzipped tar, split over secrets.

use std::collections::BTreeMap;

/// Container label, followed by the target of a mount. Its value is a [`PathKind`].
pub const PATH_LABEL_PREFIX: &str = "skep.path.";
/// Label that the engine gives a container. Each line is a file that was not replaced, because a container has changed it.
pub const KEPT_FILES_LABEL: &str = "skep.kept-files";
/// Label that the agent gives a container with such mounts: the `spec_version` of its task, which orders the specs of
/// all services.
pub const SPEC_VERSION_LABEL: &str = "skep.spec-version";
/// Label of a volume that stands for a path. Its value is the path in the project, or [`ANONYMOUS`].
pub const VOLUME_PATH_LABEL: &str = "skep-path";
pub const ANONYMOUS: &str = "anonymous";
/// Gives each replica its own volume. The first has the plain name, and so keeps its data when more are added.
pub const PER_REPLICA_SUFFIX: &str = r#"{{if ne .Task.Slot "1"}}.replica-{{.Task.Slot}}{{end}}"#;
/// Maximum size of all files that travel with a release.
pub const FILES_BYTES_MAX: u64 = 20_000_000;
/// Maximum number of files and directories in one mount.
pub const FILES_COUNT_MAX: usize = 10_000;
/// The name of the mounted file or directory in an archive, and in a volume that was made for such files.
pub const CONTENT: &str = "content";
/// Ends a node's error while it still fills a volume. A deploy that was interrupted waits for that.
pub const ALREADY_RECEIVING: &str = "is being restored or moved here already";

/// The user name in an archive that marks a file which only this checkout may have, such as an upload. It is created
/// if it is missing, replaces nothing, and is never removed.
pub const OF_CHECKOUT: &str = "checkout";
/// The group name in an archive that marks a file whose owner is not that of the checkout, and so was chosen for it.
pub const CHOSEN_OWNER: &str = "chosen";
const PIECE_PREFIX: &str = "/run/skep/paths/";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    /// The release's files, read-only and in memory.
    Files,
    /// A volume that gets the release's files, except those that a container has changed.
    Merged,
    /// A volume in which a release only creates what is missing.
    Data,
    /// A path of the node. As a label, it has the node create a missing directory.
    Host,
}

impl PathKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Merged => "merged",
            Self::Data => "data",
            Self::Host => "host",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Files, Self::Merged, Self::Data, Self::Host].into_iter().find(|kind| kind.name() == name)
    }
}

/// The owner and the mode that a data directory has in the checkout. Its volume gets them while it has no files.
/// For merged files, which have their own modes, it names the owner of the checkout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// Whether they take precedence over the first writer's user: they seem to come from `chown` or `chmod`, or several
    /// writers may depend on them.
    pub is_chosen: bool,
}

impl Permissions {
    pub fn parse(label: &str) -> Option<Self> {
        let mut words = label.split([':', ' ']);
        Some(Self {
            uid: words.next()?.parse().ok()?,
            gid: words.next()?.parse().ok()?,
            mode: u32::from_str_radix(words.next()?, 8).ok()? & 0o3777,
            is_chosen: words.next() == Some(CHOSEN_OWNER),
        })
    }
}

impl std::fmt::Display for Permissions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{} {:o}", self.uid, self.gid, self.mode)?;
        if self.is_chosen { write!(f, " {CHOSEN_OWNER}") } else { Ok(()) }
    }
}

/// Returns the key of the label with the [`Permissions`] of the data directory at `target`.
pub fn permissions_label(target: &str) -> String {
    format!("{PATH_LABEL_PREFIX}permissions.{target}")
}

/// Returns the key of the label which says that the project has no files for the data directory at `target`. The node
/// then removes those that other releases have brought.
pub fn no_files_label(target: &str) -> String {
    format!("{PATH_LABEL_PREFIX}no-files.{target}")
}

/// Returns the key of the label for the mount at `target`.
pub fn path_label(target: &str) -> String {
    format!("{PATH_LABEL_PREFIX}{target}")
}

/// Lists the targets and kinds in a container's labels.
pub fn labelled_paths(labels: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, PathKind)> {
    labels.iter().filter_map(|(key, value)| Some((key.strip_prefix(PATH_LABEL_PREFIX)?, PathKind::parse(value)?)))
}

/// Returns the file name of the secret with one piece of the archive for `target`. The names sort in the pieces' order.
pub fn piece_file_name(target: &str, number: usize) -> String {
    format!("{PIECE_PREFIX}{number:03}{target}")
}

/// Returns the target of the mount, if a secret's file name is that of a piece.
pub fn target_of_piece(file_name: &str) -> Option<&str> {
    Some(file_name.strip_prefix(PIECE_PREFIX)?.trim_start_matches(|letter: char| letter.is_ascii_digit()))
}

/// Returns the volume that the replica `slot` gets for a `name` that may end in [`PER_REPLICA_SUFFIX`].
pub fn volume_of_replica(name: &str, slot: u64) -> String {
    match name.strip_suffix(PER_REPLICA_SUFFIX) {
        Some(plain) if slot > 1 => format!("{plain}.replica-{slot}"),
        Some(plain) => plain.to_owned(),
        None => name.to_owned(),
    }
}
