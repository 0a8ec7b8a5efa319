//! The lock that allows one daemon per data root, and the daemon's PID file.

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use skep_os::{AtomicFile, Durability};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const LOCK_FILE: &str = "daemon.lock";

/// An exclusive `flock` on the data root. The kernel releases it however the daemon exits.
#[derive(Debug)]
pub(crate) struct DataRootLock {
    _lock: Flock<File>,
}

impl DataRootLock {
    /// Locks the data root.
    ///
    /// # Errors
    /// Another daemon is using the data root.
    pub(crate) fn acquire(data_root: &Path) -> Result<Self> {
        let path = data_root.join(LOCK_FILE);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .with_context(|| path.display().to_string())?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Self { _lock: lock }),
            Err((_, nix::errno::Errno::EAGAIN)) => {
                bail!("data root {} is in use by another daemon", data_root.display())
            }
            Err((_, error)) => Err(error).with_context(|| path.display().to_string()),
        }
    }
}

/// The daemon's PID file, which is removed on a clean exit.
#[derive(Debug)]
pub(crate) struct PidFile {
    path: PathBuf,
}

impl PidFile {
    /// Writes this process's ID to the file. Replaces a stale file whose process has exited or whose PID now belongs to
    /// another program.
    ///
    /// # Errors
    /// The file names a running daemon.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        if let Some(pid) = std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse::<u32>().ok())
            && pid != std::process::id()
            && is_skep_process(pid)
        {
            bail!("process with PID {pid} is still running: pid file {} found", path.display());
        }
        let file = AtomicFile::new(path).mode(0o666).durability(Durability::Volatile);
        file.write(std::process::id().to_string().as_bytes()).with_context(|| path.display().to_string())?;
        Ok(Self { path: path.to_owned() })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // If removal fails, the next start replaces the file.
        let _ = std::fs::remove_file(&self.path);
    }
}

fn is_skep_process(pid: u32) -> bool {
    let name =
        |path: PathBuf| path.file_name().map(|name| name.to_string_lossy().trim_end_matches(" (deleted)").to_owned());
    let theirs = std::fs::read_link(format!("/proc/{pid}/exe")).ok().and_then(name);
    let ours = std::env::current_exe().ok().and_then(name);
    theirs.is_some() && theirs == ours
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> PathBuf {
        use std::sync::atomic::{AtomicU32, Ordering};
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("skep-lock-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    }

    #[test]
    fn a_data_root_has_one_daemon() {
        let directory = directory();
        let lock = DataRootLock::acquire(&directory).unwrap();
        let error = DataRootLock::acquire(&directory).unwrap_err().to_string();
        assert!(error.contains("in use by another daemon"), "{error}");
        drop(lock);
        DataRootLock::acquire(&directory).unwrap();
        std::fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn stale_pid_files_are_replaced() {
        let directory = directory();
        let path = directory.join("x.pid");
        for stale in ["", "text", "4194304", "1"] {
            std::fs::write(&path, stale).unwrap();
            let file = PidFile::create(&path).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), std::process::id().to_string());
            drop(file);
            assert!(!path.exists());
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
