//! The CLI's stdout and stderr. If the reader closes the pipe (`skep ps | head -1`), the command exits silently, as if
//! by SIGPIPE. The signal itself stays ignored, because otherwise a write to a connection that the daemon has closed
//! would kill the command too.

use crate::{CommandError, CommandResult};
use std::cell::{Cell, RefCell};
use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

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

#[derive(Clone, Copy)]
enum Destination {
    Stdout,
    Stderr,
    Nowhere,
}

/// What a command has printed.
#[derive(Default)]
pub(crate) struct Captured {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

// A command runs on one thread, and the console runs several commands at once.
thread_local! {
    /// Where the CLI's `print!` and `println!` currently write.
    static DESTINATION: Cell<Destination> = const { Cell::new(Destination::Stdout) };
    static CAPTURED: RefCell<Option<Captured>> = const { RefCell::new(None) };
    static WARNINGS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Runs `command`, and also returns the warnings that it has printed.
pub(crate) async fn collect_warnings<T>(command: impl Future<Output = T>) -> (T, Vec<String>) {
    WARNINGS.set(Some(Vec::new()));
    let result = command.await;
    (result, WARNINGS.take().unwrap_or_default())
}

/// Runs `command` without the terminal, and returns what it has printed.
pub(crate) fn capture<T>(command: impl FnOnce() -> T) -> (T, Captured) {
    CAPTURED.set(Some(Captured::default()));
    let result = command();
    (result, CAPTURED.take().unwrap_or_default())
}

pub(crate) fn is_captured() -> bool {
    CAPTURED.with_borrow(Option::is_some)
}

/// Guard that redirects printed output away from stdout until dropped. Used when a command runs another subcommand as a
/// step and must keep its own stdout clean.
pub(crate) struct StdoutRedirectGuard {
    previous: Destination,
}

impl StdoutRedirectGuard {
    pub(crate) fn to_stderr() -> Self {
        Self { previous: DESTINATION.replace(Destination::Stderr) }
    }

    pub(crate) fn discard_output() -> Self {
        Self { previous: DESTINATION.replace(Destination::Nowhere) }
    }
}

impl Drop for StdoutRedirectGuard {
    fn drop(&mut self) {
        DESTINATION.set(self.previous);
    }
}

pub(crate) fn print_text(text: Arguments<'_>) {
    match DESTINATION.get() {
        Destination::Stdout => exit_on_write_error(write_stdout(text)),
        Destination::Stderr => write_stderr(text, ""),
        Destination::Nowhere => {}
    }
}

pub(crate) fn print_line(text: Arguments<'_>) {
    print_text(format_args!("{text}\n"));
}

fn write_stdout(text: Arguments<'_>) -> io::Result<()> {
    CAPTURED.with_borrow_mut(|captured| {
        let Some(captured) = captured else { return io::stdout().write_fmt(text) };
        captured.stdout += &text.to_string();
        Ok(())
    })
}

pub(crate) fn write_stderr(text: Arguments<'_>, end: &str) {
    WARNINGS.with_borrow_mut(|warnings| {
        if let Some(warnings) = warnings {
            warnings.extend(text.to_string().strip_prefix("WARNING: ").map(str::to_owned));
        }
    });
    CAPTURED.with_borrow_mut(|captured| match captured {
        Some(captured) => captured.stderr.extend([&text.to_string(), end]),
        None => drop(write!(io::stderr(), "{text}{end}")),
    });
}

/// Writes stream data to stdout if `stream` is 1, and otherwise to stderr.
///
/// # Errors
/// The output is closed or full.
pub(crate) fn write_stdout_or_stderr(stream: u8, bytes: &[u8]) -> CommandResult {
    if is_captured() {
        let text = String::from_utf8_lossy(bytes);
        if stream == 1 {
            print!("{text}")
        } else {
            eprint!("{text}")
        }
        return Ok(());
    }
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
