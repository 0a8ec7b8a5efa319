//! The CLI's stdout and stderr. If the reader closes the pipe (`skep ps | head -1`), the command exits silently, as if
//! by SIGPIPE. The signal itself stays ignored, because otherwise a write to a connection that the daemon has closed
//! would kill the command too.

use crate::{CommandError, CommandResult};
use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicU8, Ordering};

/// The exit code that a shell reports for a process killed by SIGPIPE.
const SIGPIPE_EXIT_CODE: i32 = 128 + 13;

/// Like the standard `print!`, but exits instead of panicking on a closed pipe.
macro_rules! print {
    ($($part:tt)*) => { $crate::output::print_text(format_args!($($part)*)) };
}

/// Like the standard `println!`, but exits instead of panicking on a closed pipe.
macro_rules! println {
    () => { $crate::output::print_text(format_args!("\n")) };
    ($($part:tt)*) => { $crate::output::print_line(format_args!($($part)*)) };
}

/// Like the standard `eprint!`, but ignores write errors, which cannot be reported anywhere.
macro_rules! eprint {
    ($($part:tt)*) => { $crate::output::write_stderr(format_args!($($part)*), "") };
}

/// Like the standard `eprintln!`, but ignores write errors.
macro_rules! eprintln {
    () => { $crate::output::write_stderr(format_args!("\n"), "") };
    ($($part:tt)*) => { $crate::output::write_stderr(format_args!($($part)*), "\n") };
}

const STANDARD_OUTPUT: u8 = 0;
const STANDARD_ERROR: u8 = 1;
const NOWHERE: u8 = 2;

/// Where the CLI's `print!` and `println!` currently write: to stdout, to stderr or nowhere.
static DESTINATION: AtomicU8 = AtomicU8::new(STANDARD_OUTPUT);

/// Guard that redirects printed output away from stdout until dropped. Used when a command runs another subcommand as a
/// step and must keep its own stdout clean.
pub(crate) struct StdoutRedirectGuard;

impl StdoutRedirectGuard {
    pub(crate) fn to_stderr() -> Self {
        DESTINATION.store(STANDARD_ERROR, Ordering::Relaxed);
        Self
    }

    pub(crate) fn discard_output() -> Self {
        DESTINATION.store(NOWHERE, Ordering::Relaxed);
        Self
    }
}

impl Drop for StdoutRedirectGuard {
    fn drop(&mut self) {
        DESTINATION.store(STANDARD_OUTPUT, Ordering::Relaxed);
    }
}

pub(crate) fn print_text(text: Arguments<'_>) {
    match DESTINATION.load(Ordering::Relaxed) {
        STANDARD_OUTPUT => exit_on_write_error(io::stdout().write_fmt(text)),
        STANDARD_ERROR => write_stderr(text, ""),
        _ => {}
    }
}

pub(crate) fn print_line(text: Arguments<'_>) {
    match DESTINATION.load(Ordering::Relaxed) {
        STANDARD_OUTPUT => {
            let mut out = io::stdout().lock();
            exit_on_write_error(out.write_fmt(text).and_then(|()| out.write_all(b"\n")));
        }
        STANDARD_ERROR => write_stderr(text, "\n"),
        _ => {}
    }
}

pub(crate) fn write_stderr(text: Arguments<'_>, end: &str) {
    let mut out = io::stderr().lock();
    let _ = out.write_fmt(text).and_then(|()| out.write_all(end.as_bytes()));
}

/// Writes stream data to stdout if `stream` is 1, and otherwise to stderr.
///
/// # Errors
/// The output is closed or full.
pub(crate) fn write_stdout_or_stderr(stream: u8, bytes: &[u8]) -> CommandResult {
    if stream != 1 {
        return Ok(io::stderr().lock().write_all(bytes)?);
    }
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| stdout_error_to_command_error(&error))
}

/// Flushes stdout explicitly, because errors of the flush at process exit are ignored.
///
/// # Errors
/// Standard output is closed or full.
pub(crate) fn flush_stdout() -> CommandResult {
    io::stdout().flush().map_err(|error| stdout_error_to_command_error(&error))
}

#[expect(clippy::exit, reason = "hundreds of places print, and none has anything left to do without a reader")]
fn exit_on_write_error(outcome: io::Result<()>) {
    let Err(error) = outcome else { return };
    std::process::exit(crate::print_error_and_get_exit_code(Err(stdout_error_to_command_error(&error))));
}

fn stdout_error_to_command_error(error: &io::Error) -> CommandError {
    match error.kind() {
        ErrorKind::BrokenPipe => CommandError::Code(SIGPIPE_EXIT_CODE),
        _ => anyhow::anyhow!("cannot write to standard output: {error}").into(),
    }
}
