//! The names that the services and networks of a compose file get in a swarm.

/// The length of a DNS label.
const NAME_LENGTH_MAX: usize = 63;

/// Returns the name of the service or network that the files of `stack` call `key`.
pub fn name_in_stack(stack: &str, key: &str) -> String {
    to_swarm_name(&format!("{stack}_{key}"))
}

/// Returns `name` if a swarm accepts it for a service or network, and otherwise a similar name that it does accept.
/// The result must never change, because it identifies what has been deployed.
pub fn to_swarm_name(name: &str) -> String {
    let replaced = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_', "-");
    let trimmed = replaced.trim_matches(['-', '_']);
    if trimmed == replaced && trimmed.len() <= NAME_LENGTH_MAX {
        return replaced;
    }
    let hash = name.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    let suffix = format!("-{hash:08x}");
    format!("{}{suffix}", &trimmed[..trimmed.len().min(NAME_LENGTH_MAX - suffix.len())])
}
