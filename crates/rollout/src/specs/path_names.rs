//! Names volumes and secrets after paths. Deployed stacks find their data by these names, so they must never change.

use sha2::{Digest, Sha256};

/// Where services mount the empty volume that only keeps them on one node.
pub const SAME_NODE_TARGET: &str = "/.skep-same-node";
/// Leaves room in a secret's name for the hash, the number of the piece and the version.
const READABLE_LENGTH_MAX: usize = 44;

/// Returns a name such as `shop_db-data-1a2b3c4d`. The hash keeps `./db/data` and `./db-data` apart.
pub fn name_after_path(stack: &str, path: &str) -> String {
    let words = path.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut readable = words.collect::<Vec<_>>().join("-");
    if readable.is_empty() {
        readable.push_str("project");
    }
    readable.truncate(READABLE_LENGTH_MAX.saturating_sub(stack.len() + 1));
    format!("{stack}_{readable}-{}", hex::encode(&Sha256::digest(path)[..4]))
}
