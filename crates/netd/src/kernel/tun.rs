//! The TUN device of WireGuard in user space.

#![allow(unsafe_code)]

use crate::nft::expression::{INTERFACE_NAME_LENGTH, encode_interface_name};
use nix::errno::Errno;
use nix::libc;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

/// `struct ifreq` with one member of its union.
#[repr(C, align(8))]
struct InterfaceRequest<T> {
    name: [u8; INTERFACE_NAME_LENGTH],
    value: T,
    padding: [u8; 24],
}

const _: () = assert!(size_of::<InterfaceRequest<()>>() >= size_of::<libc::ifreq>());

/// Opens or creates the device, without blocking. It outlives the process, and so keeps its addresses and routes.
///
/// # Errors
/// The host has no TUN driver, or another process has the device.
pub fn open_tun(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    let mut request = InterfaceRequest { name: encode_interface_name(name), value: flags, padding: [0; 24] };
    // SAFETY: the request is as large as `struct ifreq`, and lives until the call returns.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    // SAFETY: this call takes a number, and no pointer.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, 1_usize) })?;
    Ok(file)
}

/// Sets how many packets the device holds until they are read. `socket` is any socket in the device's namespace.
///
/// # Errors
/// The kernel refuses the change.
pub fn set_queue_length(socket: &impl AsRawFd, name: &str, packets: u16) -> io::Result<()> {
    let value = libc::c_int::from(packets);
    let mut request = InterfaceRequest { name: encode_interface_name(name), value, padding: [0; 24] };
    // SAFETY: the request is as large as `struct ifreq`, and lives until the call returns.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFTXQLEN, &raw mut request) })?;
    Ok(())
}
