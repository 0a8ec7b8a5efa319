//! Lets libcontainer start containers on kernels before 5.12, which lack mount_setattr(2).
//!
//! Libcontainer calls it on each mount before attaching the mount. Older kernels can only change attached mounts, so
//! the attributes are recorded here and applied with mount(2) right after move_mount(2). Libcontainer has no hook for
//! its system calls, but makes them through the C library's `syscall` function, which this module overrides for the
//! whole binary.
#![allow(unsafe_code)]

use libc::{c_int, c_long, c_ulong};
use std::arch::asm;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

static IS_USED: AtomicBool = AtomicBool::new(false);
/// The descriptor of the mount whose mount_setattr(2) call has been deferred until the mount is attached. A single
/// descriptor is enough, because libcontainer uses one thread and attaches each mount before it creates the next.
static MOUNT: AtomicI64 = AtomicI64::new(-1);
static SET: AtomicU64 = AtomicU64::new(0);
static CLEAR: AtomicU64 = AtomicU64::new(0);

/// Maps mount_setattr(2) attributes to the equivalent mount(2) flags.
const FLAGS: [(u64, c_ulong); 8] = [
    (libc::MOUNT_ATTR_RDONLY, libc::MS_RDONLY),
    (libc::MOUNT_ATTR_NOSUID, libc::MS_NOSUID),
    (libc::MOUNT_ATTR_NODEV, libc::MS_NODEV),
    (libc::MOUNT_ATTR_NOEXEC, libc::MS_NOEXEC),
    (libc::MOUNT_ATTR_NOATIME, libc::MS_NOATIME),
    (libc::MOUNT_ATTR_STRICTATIME, libc::MS_STRICTATIME),
    (libc::MOUNT_ATTR_NODIRATIME, libc::MS_NODIRATIME),
    (libc::MOUNT_ATTR_NOSYMFOLLOW, libc::MS_NOSYMFOLLOW),
];
/// Pairs the flags of statvfs(3) with the mount flags that they report.
const STATVFS_FLAGS: [(c_ulong, c_ulong); 7] = [
    (libc::ST_RDONLY, libc::MS_RDONLY),
    (libc::ST_NOSUID, libc::MS_NOSUID),
    (libc::ST_NODEV, libc::MS_NODEV),
    (libc::ST_NOEXEC, libc::MS_NOEXEC),
    (libc::ST_NOATIME, libc::MS_NOATIME),
    (libc::ST_NODIRATIME, libc::MS_NODIRATIME),
    (libc::ST_RELATIME, libc::MS_RELATIME),
];

/// Makes this process emulate mount_setattr(2) on kernels that lack it. Recursive attributes are not emulated, because
/// the engine does not request them on such kernels.
pub(crate) fn enable_mount_setattr_fallback() {
    IS_USED.store(true, Relaxed);
}

/// Overrides the C library's `syscall`. That function is variadic, but integer arguments are passed the same way.
///
/// # Safety
///
/// The arguments must be valid for the system call.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    // SAFETY: the caller is responsible for its arguments.
    let mut result = unsafe { raw_syscall(number, [a, b, c, d, e, f]) };
    if IS_USED.load(Relaxed) {
        if number == libc::SYS_mount_setattr && result == -c_long::from(libc::ENOSYS) {
            // SAFETY: the caller passes the attributes as the fourth argument.
            result = unsafe { defer_mount_attributes(a, c, d as *const libc::mount_attr) };
        } else if number == libc::SYS_move_mount && result == 0 && MOUNT.swap(-1, Relaxed) == a {
            result = remount_with_requested_attributes(a);
        }
    }
    if (-4095..0).contains(&result) {
        // SAFETY: the pointer is the C library's `errno` for this thread.
        unsafe { *libc::__errno_location() = -result as c_int };
        return -1;
    }
    result
}

/// Makes a system call. Returns its result, or the error as a negative number.
unsafe fn raw_syscall(number: c_long, arguments: [c_long; 6]) -> c_long {
    let result;
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: follows the kernel's calling convention on x86-64; the caller is responsible for the call's effects.
    unsafe {
        asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
            in("r8") e, in("r9") f, lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    result
}

unsafe fn defer_mount_attributes(mount: c_long, flags: c_long, attributes: *const libc::mount_attr) -> c_long {
    // SAFETY: like the kernel, this relies on the caller's pointer being valid.
    let attributes = unsafe { &*attributes };
    if flags & c_long::from(libc::AT_RECURSIVE) != 0 || attributes.propagation != 0 || attributes.userns_fd != 0 {
        return -c_long::from(libc::ENOSYS);
    }
    if attributes.attr_set != 0 || attributes.attr_clr != 0 {
        MOUNT.store(mount, Relaxed);
        SET.store(attributes.attr_set, Relaxed);
        CLEAR.store(attributes.attr_clr, Relaxed);
    }
    0
}

/// Applies the attributes of a deferred mount_setattr(2) call to a mount that was just attached, by remounting it. The
/// current flags are read first, because mount(2) replaces all of them.
fn remount_with_requested_attributes(mount: c_long) -> c_long {
    // SAFETY: all zeros are valid; the kernel fills it in.
    let mut present: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the descriptor is open, and `present` lives to the end of the call.
    if unsafe { libc::fstatvfs(mount as c_int, &raw mut present) } != 0 {
        return -c_long::from(nix::errno::Errno::last_raw());
    }
    let has = STATVFS_FLAGS.iter().filter(|(name, _)| present.f_flag & name != 0).fold(0, |all, (_, flag)| all | flag);
    let flags = remount_flags(has, SET.load(Relaxed), CLEAR.load(Relaxed));
    let Ok(path) = std::ffi::CString::new(format!("/proc/self/fd/{mount}")) else { return -c_long::from(libc::EINVAL) };
    let nothing = std::ptr::null();
    // SAFETY: the path is a C string, and a remount reads none of the other pointers.
    let done = unsafe {
        libc::mount(nothing, path.as_ptr(), nothing, libc::MS_REMOUNT | libc::MS_BIND | flags, nothing.cast())
    };
    if done == 0 { 0 } else { -c_long::from(nix::errno::Errno::last_raw()) }
}

fn remount_flags(has: c_ulong, set: u64, clear: u64) -> c_ulong {
    let named = |attributes: u64| {
        let named = FLAGS.iter().filter(|(attribute, _)| attributes & attribute != 0);
        named.fold(0, |all, (_, flag)| all | flag)
    };
    // The atime modes are values of one attribute, not independent bits.
    let times = libc::MS_NOATIME | libc::MS_STRICTATIME | libc::MS_RELATIME;
    let times = if clear & libc::MOUNT_ATTR__ATIME == libc::MOUNT_ATTR__ATIME { times } else { 0 };
    has & !(named(clear) | times) | named(set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_flags_are_kept() {
        let has = libc::MS_NOSUID | libc::MS_NOEXEC | libc::MS_RELATIME;
        assert_eq!(remount_flags(has, 0, 0), has);
        assert_eq!(
            remount_flags(has, libc::MOUNT_ATTR_RDONLY, libc::MOUNT_ATTR_NOEXEC),
            libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_RELATIME
        );
        assert_eq!(
            remount_flags(has, libc::MOUNT_ATTR_NOATIME, libc::MOUNT_ATTR__ATIME),
            has & !libc::MS_RELATIME | libc::MS_NOATIME
        );
    }

    #[test]
    fn system_calls_return_results_and_errno() {
        // SAFETY: neither call accesses memory.
        let (own, wrong) = unsafe { (libc::syscall(libc::SYS_getpid), libc::syscall(libc::SYS_close, -1)) };
        assert_eq!((own, wrong), (c_long::from(std::process::id() as i32), -1));
        assert_eq!(nix::errno::Errno::last(), nix::errno::Errno::EBADF);
    }
}
