//! Sealed, immutable in-memory files (memfd_create(2)).

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Write};

const SEALABLE: MFdFlags = MFdFlags::MFD_CLOEXEC.union(MFdFlags::MFD_ALLOW_SEALING);
/// `MFD_EXEC`: required when `vm.memfd_noexec` is 1, and unsupported before Linux 6.3.
const EXECUTABLE: MFdFlags = MFdFlags::from_bits_retain(nix::libc::MFD_EXEC);

/// Creates a sealed in-memory file containing `bytes`, positioned at its end.
///
/// # Errors
/// A system call fails.
pub fn create_sealed_memfd(name: &CStr, bytes: &[u8]) -> io::Result<File> {
    write_and_seal(memfd_create(name, SEALABLE)?.into(), bytes)
}

/// Creates a sealed, executable in-memory file. A container that obtains the file cannot write to it.
///
/// # Errors
/// A system call fails. Setting `vm.memfd_noexec` to 2 forbids such files.
pub fn create_executable_memfd(name: &CStr, bytes: &[u8]) -> io::Result<File> {
    match memfd_create(name, SEALABLE | EXECUTABLE) {
        Err(Errno::EINVAL) => create_sealed_memfd(name, bytes),
        made => write_and_seal(made?.into(), bytes),
    }
}

fn write_and_seal(mut file: File, bytes: &[u8]) -> io::Result<File> {
    file.write_all(bytes)?;
    let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_SEAL;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_program_can_be_read_and_not_changed() {
        let file = create_executable_memfd(c"x", b"code").unwrap();
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        assert!(file.write_at(b"evil", 0).is_err() && std::fs::write(&path, "evil").is_err());
        assert_eq!(std::fs::read(path).unwrap(), b"code");
    }
}
