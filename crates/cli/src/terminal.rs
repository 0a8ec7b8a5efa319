//! Terminal helpers: raw mode guards and the terminal size.

use nix::sys::termios::{self, SetArg, Termios};
use std::io::{IsTerminal, stdin, stdout};

/// Puts standard input into raw mode until dropped.
pub(crate) struct RawModeGuard(Termios);

impl RawModeGuard {
    /// Enables raw mode. Returns `None` if stdin is not a terminal.
    pub(crate) fn enter() -> Option<Self> {
        if !stdin().is_terminal() {
            return None;
        }
        let before = termios::tcgetattr(stdin()).ok()?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        // Nothing can be done if the terminal is gone.
        let _ = termios::tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Disables terminal echo until dropped.
pub(crate) struct NoEchoGuard(Termios);

impl NoEchoGuard {
    /// Disables echo. Returns `None` if stdin is not a terminal.
    pub(crate) fn enter() -> Option<Self> {
        if !stdin().is_terminal() {
            return None;
        }
        let before = termios::tcgetattr(stdin()).ok()?;
        let mut hidden = before.clone();
        hidden.local_flags.remove(termios::LocalFlags::ECHO);
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &hidden).ok()?;
        Some(Self(before))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // Nothing can be done if the terminal is gone.
        let _ = termios::tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Height and width of the terminal, if there is one.
pub(crate) fn size() -> Option<(u16, u16)> {
    console::Term::stdout().size_checked()
}

/// Whether stdin is a terminal.
pub(crate) fn input_is_terminal() -> bool {
    stdin().is_terminal() && !crate::output::is_captured()
}

/// Whether a person can see a question and answer it.
pub(crate) fn can_ask() -> bool {
    input_is_terminal() && output_is_terminal()
}

/// Whether stdout is a terminal.
pub(crate) fn output_is_terminal() -> bool {
    stdout().is_terminal() && !crate::output::is_captured()
}
