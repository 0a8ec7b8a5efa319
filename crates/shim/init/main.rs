//! PID 1 of a container with `--init`. Forwards signals to the command, reaps orphans, and exits with the command's
//! status.
//!
//! This is a separate binary that needs nothing from the image and holds no host resources: a container may inspect its
//! PID 1 and write to the log through `/proc/1/fd/1`.
#![no_std]
#![no_main]

use core::arch::{asm, global_asm};

/// The file descriptor of a socket to the child process that will run the container's command. The child sends its PID
/// on this socket, and does not run the command until this init program closes the socket.
const CHILD: usize = 3;
const NAME: &[u8] = b"docker-init\0";
const SET_NAME: usize = 15;
const NO_HANG: usize = 1;
const SIGCHLD: isize = 17;
/// Size of a signal set in bytes.
const SET_LENGTH: usize = 8;
const EXIT_OF_SIGNAL: i32 = 128;

#[cfg(target_arch = "x86_64")]
mod call {
    pub const READ: usize = 0;
    pub const CLOSE: usize = 3;
    pub const WAIT: usize = 61;
    pub const KILL: usize = 62;
    pub const WAIT_SIGNAL: usize = 128;
    pub const PRCTL: usize = 157;
    pub const EXIT: usize = 231;
}

#[cfg(target_arch = "aarch64")]
mod call {
    pub const READ: usize = 63;
    pub const CLOSE: usize = 57;
    pub const WAIT: usize = 260;
    pub const KILL: usize = 129;
    pub const WAIT_SIGNAL: usize = 137;
    pub const PRCTL: usize = 167;
    pub const EXIT: usize = 94;
}

#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "xor ebp, ebp", "and rsp, -16", "call {run}", "ud2", run = sym run);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x29, xzr", "mov x30, xzr", "b {run}", run = sym run);

extern "C" fn run() -> ! {
    let mut child = 0_i32;
    raw_syscall(call::PRCTL, [SET_NAME, NAME.as_ptr() as usize, 0, 0]);
    raw_syscall(call::READ, [CHILD, &raw mut child as usize, size_of::<i32>(), 0]);
    raw_syscall(call::CLOSE, [CHILD, 0, 0, 0]);
    // The shim blocked all signals before it executed this binary.
    let all = u64::MAX;
    loop {
        reap(child);
        let signal = raw_syscall(call::WAIT_SIGNAL, [&raw const all as usize, 0, 0, SET_LENGTH]);
        if signal > 0 && signal != SIGCHLD {
            raw_syscall(call::KILL, [child as usize, signal as usize, 0, 0]);
        }
    }
}

/// Reaps all exited children. If `child`, the process of the container's command, is among them, this program exits
/// with its status.
fn reap(child: i32) {
    loop {
        let mut status = 0_i32;
        let ended = raw_syscall(call::WAIT, [usize::MAX, &raw mut status as usize, NO_HANG, 0]);
        if ended <= 0 {
            return;
        }
        if ended == child as isize {
            let signal = status & 0x7f;
            let code = if signal == 0 { status >> 8 & 0xff } else { EXIT_OF_SIGNAL + signal };
            exit(code)
        }
    }
}

fn exit(code: i32) -> ! {
    loop {
        raw_syscall(call::EXIT, [code as usize, 0, 0, 0]);
    }
}

#[cfg(target_arch = "x86_64")]
fn raw_syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
    let result: isize;
    // SAFETY: the system calls above write only to stack variables that are passed to them.
    unsafe {
        asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
            out("rcx") _, out("r11") _, options(nostack));
    }
    result
}

#[cfg(target_arch = "aarch64")]
fn raw_syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
    let result: isize;
    // SAFETY: as above.
    unsafe {
        asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c, in("x3") d, options(nostack));
    }
    result
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(EXIT_OF_SIGNAL)
}
