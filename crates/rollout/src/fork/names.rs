//! The names that the objects of a source get in its fork.
//!
//! A name has the same result whether the compose file was read for the source or for the fork. That is how the fork's
//! releases find the copied data.

use crate::specs::path_names::name_after_path;
use skep_api_types::fork::Fork;
use skep_settings::stack_names::to_swarm_name;

const FILE_NAME_LENGTH_MAX: usize = 64;

/// Gives `name` the fork's prefix. One that is no stack's own, as with `name:` or `external:`, is marked with `ext-`.
pub fn own_name(fork: &Fork, name: &str) -> String {
    let key_in = |stack: &str| name.strip_prefix(stack)?.strip_prefix('_');
    match key_in(&fork.name).or_else(|| key_in(&fork.source)) {
        Some(key) => format!("{}_{key}", fork.name),
        // The name may have been made from that of the project.
        None => format!("{}_ext-{}", fork.name, name.replace(&fork.name, &fork.source)),
    }
}

pub(super) fn network_name(fork: &Fork, name: &str) -> String {
    to_swarm_name(&own_name(fork, name))
}

/// Names a secret or config.
pub(super) fn file_name(fork: &Fork, name: &str) -> String {
    let own = own_name(fork, name);
    if own.len() > FILE_NAME_LENGTH_MAX { to_swarm_name(&own) } else { own }
}

/// Renames the source's `volume` if it is named after `path`. Such a name is cut by the length of the stack's.
pub(super) fn path_volume_name(fork: &Fork, volume: &str, path: &str) -> Option<String> {
    let suffix = volume.strip_prefix(&name_after_path(&fork.source, path))?;
    Some(format!("{}{suffix}", name_after_path(&fork.name, path)))
}

/// Names a fork whose data is not scrubbed, so that the pattern of an identity, such as `shop-*`, does not match it.
pub fn private_fork_name(source: &str, purpose: &str, random: u16) -> String {
    skep_model::fork::temporary_fork_name(&format!("admin-{source}"), purpose, random)
}
