//! Removes a directory that a background job may still be writing to.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Each failed attempt takes a new file, and a job writes far more slowly than its files are removed.
const ATTEMPTS_MAX: usize = 100;

/// Like [`std::fs::remove_dir_all`], but also removes the files that appear meanwhile.
///
/// # Errors
/// The directory is missing, a file cannot be removed, or new ones keep appearing.
pub fn remove_directory_in_use(directory: &Path) -> io::Result<()> {
    for _ in 1..ATTEMPTS_MAX {
        match std::fs::remove_dir_all(directory) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
            outcome => return outcome,
        }
    }
    std::fs::remove_dir_all(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn files_that_appear_during_the_removal_go_too() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("logs");
        std::fs::create_dir(&directory).unwrap();
        let files: Vec<_> = (0..ATTEMPTS_MAX / 2).map(|number| directory.join(number.to_string())).collect();
        for file in &files {
            File::create(file).unwrap();
        }
        std::thread::scope(|scope| {
            let removal = scope.spawn(|| remove_directory_in_use(&directory));
            // Each file comes back once, as soon as it is gone.
            let mut waiting = files.clone();
            while !removal.is_finished() {
                waiting.retain(|file| File::create_new(file).is_err());
            }
            removal.join().unwrap().unwrap();
        });
        assert!(!directory.exists());
    }
}
