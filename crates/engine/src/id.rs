//! Ids of containers, execs, networks, plugins and anonymous volumes.

/// Generates an ID of 64 random hex digits. Its short form, as `docker ps` shows it, always contains a letter, so that
/// clients cannot mistake it for a number.
pub(crate) fn generate_id() -> String {
    loop {
        let id = hex::encode(rand::random::<[u8; 32]>());
        if id[..12].chars().any(|c| c.is_ascii_alphabetic()) {
            return id;
        }
    }
}

/// Whether a name has the form of an ID (64 hex digits).
pub(crate) fn is_full_hex_id(name: &str) -> bool {
    name.len() == 64 && name.chars().all(|c| c.is_ascii_hexdigit())
}
