//! The CLI: an ordinary client of the Docker Engine API, with Docker's commands and tables. It owns flags, output and
//! the terminal, and talks to the daemon only through its socket.

// Declared first, so that its macros apply to the other modules.
#[macro_use]
mod output;

mod client;
mod cmd;
mod context;
mod detach_keys;
mod docker_config;
mod docker_link;
mod doctor;
#[cfg(test)]
mod fake_daemon;
mod flags;
mod format;
#[cfg(fuzzing)]
pub mod fuzzing;
mod go_template_types;
mod humanize;
mod list_format_templates;
mod long_query_string;
mod manifest;
mod output_file;
mod parse;
mod response;
mod stream;
mod table_cell;
mod tar_packer;
mod template;
mod terminal;

pub use client::Client;
pub use parse::{parse_byte_size as parse_bytes, parse_ulimit};
use std::ffi::OsString;

/// The failure of a subcommand: either a specific exit code or an error message.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// Exit with this code without printing an error. `run`, `exec` and `wait` use this to pass on a container's exit
    /// code.
    #[error("exit code {0}")]
    Code(i32),
    #[error("{0}")]
    Api(#[from] client::ApiError),
    #[error("{0:#}")]
    Other(#[from] anyhow::Error),
}

impl CommandError {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Api(error) if error.status == 404)
    }

    /// Converts the error for a caller that adds context. `From` would repeat the message, once for each wrapper.
    pub(crate) fn into_anyhow(self) -> anyhow::Error {
        match self {
            Self::Other(error) => error,
            other => anyhow::anyhow!("{other}"),
        }
    }
}

impl From<std::io::Error> for CommandError {
    fn from(error: std::io::Error) -> Self {
        Self::Other(error.into())
    }
}

impl From<serde_json::Error> for CommandError {
    fn from(error: serde_json::Error) -> Self {
        Self::Other(error.into())
    }
}

/// The result of a subcommand.
pub type CommandResult<T = ()> = Result<T, CommandError>;

/// Docker's exit code for a usage error.
const USAGE_ERROR: i32 = 125;

/// What the running program contains besides the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edition {
    /// The daemon too, so that the program can be installed on a server.
    Complete,
    ClientOnly,
}

/// Runs one command line (`args[0]` is the program) and returns the exit code.
pub fn main(args: Vec<OsString>, edition: Edition) -> i32 {
    // Not a subcommand, so that the completion scripts do not offer it.
    if let [_, verb, line] = &args[..]
        && verb == cmd::name_completion::VERB
    {
        return run_to_exit_code(cmd::name_completion::print_names(&line.to_string_lossy()));
    }
    if let Some(line) = docker_link::version_line(&args) {
        return run_to_exit_code(async {
            println!("{line}");
            Ok(())
        });
    }
    match flags::SkepCli::parse_command_line(expand_help_command(args)) {
        Ok(parsed) => run_to_exit_code(cmd::dispatch(parsed, edition)),
        Err(error) => {
            let code = if error.use_stderr() { USAGE_ERROR } else { 0 };
            // Ignore a closed pipe.
            let _ = error.print();
            code
        }
    }
}

/// Turns `help run` into `run --help`. Words that name no subcommand are dropped, because `run` would run them.
fn expand_help_command(mut args: Vec<OsString>) -> Vec<OsString> {
    if args.get(1).is_none_or(|word| word != "help") {
        return args;
    }
    let words = args.split_off(1);
    let root = clap_command();
    let mut command = &root;
    for word in words.into_iter().skip(1) {
        let Some(subcommand) = command.find_subcommand(&word) else { break };
        command = subcommand;
        args.push(word);
    }
    args.push("--help".into());
    args
}

fn run_to_exit_code(command: impl Future<Output = CommandResult>) -> i32 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cannot start: {error}");
            return 1;
        }
    };
    let result = runtime.block_on(command).and_then(|()| output::flush_stdout());
    // A blocked read of standard input must not keep the process alive.
    runtime.shutdown_background();
    print_error_and_get_exit_code(result)
}

/// Prints an outcome's error message, if any, and returns its exit code.
fn print_error_and_get_exit_code(outcome: CommandResult) -> i32 {
    match outcome {
        Ok(()) => 0,
        Err(CommandError::Code(code)) => code,
        Err(failure) => {
            eprintln!("{}", skep_model::error::reword_tls_eof(failure.to_string()));
            1
        }
    }
}

/// Returns the full command definition, for completion scripts, man pages and the reference documentation.
pub fn clap_command() -> clap::Command {
    flags::SkepCli::command_for_help()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_grammar_holds_together() {
        super::clap_command().debug_assert();
    }

    #[test]
    fn help_never_runs_a_command() {
        let expand = |line: &str| super::expand_help_command(line.split(' ').map(Into::into).collect());
        assert_eq!(expand("skep help run busybox"), ["skep", "run", "--help"]);
        assert_eq!(expand("skep help service rm web"), ["skep", "service", "rm", "--help"]);
        assert_eq!(expand("skep run help"), ["skep", "run", "help"]);
    }

    #[test]
    fn a_verbs_own_host_is_not_the_daemons() {
        let daemon = |before: &[&str]| {
            let create = ["service", "create", "--host", "db:10.1.2.3", "image"];
            let words = [&["skep"], before, &create].concat();
            super::flags::SkepCli::parse_command_line(words).unwrap().host
        };
        assert_eq!(daemon(&["-H", "tcp://a:1"]).as_deref(), Some("tcp://a:1"));
        assert_eq!(daemon(&[]), None);
    }
}
