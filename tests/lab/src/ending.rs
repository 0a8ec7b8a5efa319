//! A child process guard that kills the process on drop.

use std::process::Child;

/// A child process that is killed and reaped when dropped.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Errors are ignored, since the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
