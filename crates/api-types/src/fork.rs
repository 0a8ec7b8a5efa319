//! Forks of stacks.

use crate::paths::stack_path;
use crate::{RedactedString, wire};

/// Lists all forks.
pub const FORKS_PATH: &str = "/skep/forks";
/// The tag of the latest build for a service of a fork. The name in the compose file may be one that production follows.
pub const BUILD_TAG: &str = "fork-build";
/// The domain of routes that nobody can use. A fork without a domain has those, so that its tasks must listen on their
/// ports as in production.
pub const CLOSED_DOMAIN: &str = "fork.invalid";
pub const REHEARSAL: &str = "rehearsal";
pub const DRILL: &str = "drill";
pub const PREPARING: &str = "preparing";
pub const AWAKE: &str = "awake";
pub const ASLEEP: &str = "asleep";
pub const REMOVING: &str = "removing";

/// POST creates the fork `name`, GET follows its preparation, and DELETE removes it.
pub fn fork_path(name: &str) -> String {
    format!("{}/fork", stack_path(name))
}

wire! {
    pub ForkRequest {
        source: String,
        /// [`REHEARSAL`], [`DRILL`], or empty for a preview.
        purpose: String,
        from_backup: bool,
        /// Whether the source's services start. Otherwise they wait for the fork's first release.
        starts: bool,
        /// Whether it is only checked that the source can be forked.
        dry_run: bool,
        /// Whether it is refused unless the source has `fork-scrub`.
        requires_scrub: bool,
        /// The times are 0 for their defaults.
        lifetime_seconds: u64,
        idle_seconds: u64,
        progress_timeout_seconds: u64,
        /// The htpasswd file of its routes. Without one, they are closed.
        users: RedactedString,
    }
}

wire! {
    pub Fork {
        name: String,
        #[serde(rename = "ID")]
        id: String,
        source: String,
        /// As in [`ForkRequest`].
        purpose: String,
        /// [`PREPARING`], [`AWAKE`], [`ASLEEP`] or [`REMOVING`].
        state: String,
        from_backup: bool,
        /// RFC 3339, or empty until the volumes are copied.
        data_at: String,
        expires_at: String,
        idle_seconds: u64,
        /// Empty if its routes are closed.
        domain: String,
        /// The destinations that it may reach, as `HOST:PORT`.
        allowed: Vec<String>,
        /// The services of the source that have `fork-skip`.
        skipped: Vec<String>,
        /// For a rehearsal or a drill, the services of the source that run now, and so must not exit in the fork.
        servers: Vec<String>,
        /// The services of the source that have run to their end there, as migrations do.
        completed: Vec<String>,
        /// The nodes that are down, and have a part of it.
        down_nodes: Vec<String>,
        /// Whether the source has got `fork-scrub` only after this fork was made.
        misses_scrub: bool,
    }
}

wire! {
    /// An entry of `GET /skep/stacks/NAME/outcomes`: the stack's last drill or rehearsal.
    pub ForkOutcome {
        purpose: String,
        at: String,
        seconds: u64,
        /// Empty after a success.
        failure: String,
        /// Whether a drill has restored data that no health check and no command has read.
        has_unread_data: bool,
        /// What a successful drill has not proved.
        warnings: Vec<String>,
    }
}
