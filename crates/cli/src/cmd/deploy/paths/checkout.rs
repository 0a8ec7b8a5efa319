//! Tells the checkouts of a project apart.

use sha2::{Digest, Sha256};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// All of a mode but the bits for execution.
const NOT_IN_GIT: u32 = 0o3666;
const DEFAULT_MODE: u32 = 0o644;

pub(super) struct Checkout {
    /// Does not show the directory. A new clone at the same path has another one.
    pub(super) id: String,
    /// What the umask and the file system have given to `.git`, and so to all that Git has created.
    usual_mode: Option<u32>,
}

impl Checkout {
    pub(super) fn around(path: &Path) -> Self {
        let repository = path.ancestors().find_map(|above| above.join(".git").metadata().ok());
        let origin = repository.as_ref().map(|repository| (repository.ino(), repository.created().ok()));
        Self {
            id: hex::encode(&Sha256::digest(format!("{origin:?}"))[..4]),
            usual_mode: repository.map(|repository| repository.mode() & NOT_IN_GIT),
        }
    }

    /// Whether a file or a directory may have `mode` without a `chmod`.
    pub(super) fn is_usual_mode(&self, mode: u32) -> bool {
        let mode = mode & NOT_IN_GIT;
        match self.usual_mode {
            Some(usual) => [usual, usual & 0o666, DEFAULT_MODE].contains(&mode),
            // A copy without Git does not show its umask.
            None => mode & !0o664 == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_umask_is_no_chmod() {
        let usual = |usual_mode| {
            let checkout = Checkout { id: String::new(), usual_mode };
            [0o755, 0o700, 0o664, 0o666].map(|mode| checkout.is_usual_mode(mode))
        };
        assert_eq!(usual(Some(0o644)), [true, false, false, false]);
        assert_eq!(usual(Some(0o600)), [true, true, false, false]);
        assert_eq!(usual(None), [true, true, true, false]);
    }
}
