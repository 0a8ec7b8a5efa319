//! File descriptors that are inherited across `execve`.

use crate::syscalls;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

/// A file descriptor that can be passed across `execve` to the program being executed. Serializing it writes the
/// descriptor's number and keeps the descriptor open. The new program must deserialize it only once, because
/// deserializing takes ownership of the descriptor.
pub(crate) struct InheritedFd<T = OwnedFd>(pub(crate) T);

impl<T: AsFd> Serialize for InheritedFd<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fcntl(self, FcntlArg::F_SETFD(FdFlag::empty())).map_err(ser::Error::custom)?;
        serializer.serialize_i32(self.as_fd().as_raw_fd())
    }
}

impl<'de, T: From<OwnedFd>> Deserialize<'de> for InheritedFd<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fd = syscalls::inherited_fd_to_owned(RawFd::deserialize(deserializer)?).map_err(de::Error::custom)?;
        Ok(Self(fd.into()))
    }
}

impl<T: AsFd> AsFd for InheritedFd<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl<T> Deref for InheritedFd<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for InheritedFd<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn a_descriptor_is_taken_once_and_only_if_it_was_handed_over() {
        let take = |text: &str| serde_json::from_str::<InheritedFd<File>>(text);
        let file = InheritedFd(File::open("/dev/null").unwrap());
        let number = file.as_raw_fd().to_string();
        assert!(take(&number).is_err());
        assert_eq!(serde_json::to_string(&file).unwrap(), number);
        // Simulate `execve`, which does not close the file.
        std::mem::forget(file);
        let taken = take(&number).unwrap();
        assert_eq!(taken.as_raw_fd().to_string(), number);
        for other in [number.as_str(), "-1", "2", "1000000"] {
            assert!(take(other).is_err(), "{other}");
        }
    }
}
