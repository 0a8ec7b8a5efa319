//! A machine's disk: a directory, or a file system image that loses unsynced data in a power cut.

use crate::client::success;
use crate::wait;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The storage of the machines' files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Disk {
    /// A directory on the machine that runs the lab. Cheap, but cannot lose unsynced data.
    #[default]
    Directory,
    /// An ext4 file system in a sparse image file of this many MiB.
    Image { size_mib: u32 },
}

/// A Perl script that issues `EXT4_IOC_SHUTDOWN` with `NOLOGFLUSH`, as file system tests do. Afterwards neither dirty
/// pages nor the in-memory journal reach the device.
const EXT4_SHUTDOWN_SCRIPT: &str =
    r#"open(F, "<", $ARGV[0]) or die "$!"; my $how = pack("L", 2); ioctl(F, 0x8004587d, $how) or die "$!""#;

/// One machine's disk. An image is mounted only in the machine's mount namespace, so stopping the machine unmounts it
/// and nothing else can keep it busy.
#[derive(Debug)]
pub(crate) struct MachineDisk {
    kind: Disk,
    image: PathBuf,
    directory: PathBuf,
}

impl MachineDisk {
    /// A new, empty disk in `home`.
    pub(crate) fn create(kind: Disk, home: &Path) -> Result<Self> {
        let disk = Self { kind, image: home.join("disk.img"), directory: home.join("disk") };
        fs::create_dir_all(&disk.directory)?;
        if let Disk::Image { size_mib } = kind {
            fs::File::create(&disk.image)?.set_len(u64::from(size_mib) << 20)?;
            let options = "lazy_itable_init=1,lazy_journal_init=1,nodiscard";
            run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0", "-E", options]).arg(&disk.image))?;
        }
        Ok(disk)
    }

    /// Returns the disk's mount point on the machine.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the startup command that mounts the disk. An image's file system recovers from its journal.
    pub(crate) fn mount_line(&self) -> String {
        match self.kind {
            Disk::Directory => String::new(),
            Disk::Image { .. } => {
                format!("mount -o loop,noatime {} {}", self.image.display(), self.directory.display())
            }
        }
    }

    /// Returns the command, run on the machine, that drops all unsynced data. The disk is unusable until mounted again.
    /// Returns `None` for a directory disk.
    pub(crate) fn drop_unsynced(&self) -> Option<Command> {
        let Disk::Image { .. } = self.kind else { return None };
        let mut command = Command::new("perl");
        command.args(["-e", EXT4_SHUTDOWN_SCRIPT]).arg(&self.directory);
        Some(command)
    }

    /// Waits until the stopped machine's disk is unmounted.
    pub(crate) fn wait_unmounted(&self) -> Result<()> {
        let Disk::Image { .. } = self.kind else { return Ok(()) };
        wait::until("the disk to be unmounted", || {
            let output = Command::new("losetup").arg("-j").arg(&self.image).output()?;
            let users = success(&output)?;
            ensure!(users.is_empty(), "{users}");
            Ok(())
        })
    }
}

pub(crate) fn run(command: &mut Command) -> Result<()> {
    let shown = format!("{command:?}");
    success(&command.stdin(Stdio::null()).output().with_context(|| shown.clone())?).map(drop).context(shown)
}
