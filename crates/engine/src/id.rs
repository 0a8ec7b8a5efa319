//! Ids of containers, execs, networks, plugins and anonymous volumes.

/// 64 random hexadecimal digits. Never only decimal ones in the short form, which a
/// client could take for a number.
pub(crate) fn new_id() -> String {
    loop {
        let id = hex::encode(rand::random::<[u8; 32]>());
        if id[..12].chars().any(|c| c.is_ascii_alphabetic()) {
            return id;
        }
    }
}

/// Whether a folder is named like a container.
pub(crate) fn is_id(name: &str) -> bool {
    name.len() == 64 && name.chars().all(|c| c.is_ascii_hexdigit())
}
