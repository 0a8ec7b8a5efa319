//! The parsed form of Dockerfile instructions.

use super::logical_lines::Heredoc;
use super::run_mount::{ExpandVariablesFn, RunMount};
use std::time::Duration;

/// An instruction with its line number and source text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BuildStep {
    pub(crate) line: usize,
    /// The instruction's source text with continuation lines joined, as shown in the build output.
    pub(crate) text: String,
    pub(crate) instruction: Instruction,
}

/// A parsed Dockerfile instruction, before variable expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Instruction {
    From {
        image: String,
        name: Option<String>,
        platform: Option<String>,
    },
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    Run(RunInstruction),
    Cmd(ShellOrExecCommand),
    Entrypoint(ShellOrExecCommand),
    Shell(Vec<String>),
    Transfer(CopyOrAdd),
    Workdir(String),
    User(String),
    Expose(Vec<String>),
    Volume(Vec<String>),
    StopSignal(String),
    Maintainer(String),
    Healthcheck(HealthcheckSpec),
    /// An `ONBUILD` instruction, holding the source text of its trigger, including any here-documents.
    Onbuild(String),
}

/// A command in shell form or exec (JSON) form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ShellOrExecCommand {
    Shell(String),
    Exec(Vec<String>),
}

/// A `RUN` instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunInstruction {
    pub(crate) command: ShellOrExecCommand,
    pub(crate) heredocs: Vec<Heredoc>,
    /// The `--network` flag: `host` or `none`. `None` uses the build's network.
    pub(crate) network: Option<String>,
    pub(crate) mounts: Vec<UnexpandedMount>,
}

/// A `--mount` value before variable expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnexpandedMount {
    pub(crate) text: String,
    pub(crate) from: Option<String>,
}

impl UnexpandedMount {
    /// Stores a `--mount` value for later expansion, after validating the parts that do not depend on variables.
    pub(crate) fn new(text: &str) -> Result<Self, String> {
        let mount = RunMount::parse_unexpanded(text)?;
        Ok(Self { text: text.to_owned(), from: mount.from })
    }

    /// Expands the variables and parses the mount.
    ///
    /// # Errors
    /// An expanded value is invalid.
    pub(crate) fn expand_and_parse(&self, expand: ExpandVariablesFn<'_>) -> Result<RunMount, String> {
        RunMount::parse(&self.text, expand)
    }
}

/// A `COPY` or `ADD` instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopyOrAdd {
    /// Whether this is `ADD`, which unpacks local archives.
    pub(crate) add: bool,
    pub(crate) sources: Vec<CopySource>,
    pub(crate) destination: String,
    /// The `--from` value: a stage name, stage index or image.
    pub(crate) from: Option<String>,
    pub(crate) chown: Option<String>,
    /// The `--chmod` value, which may still contain variables.
    pub(crate) chmod: Option<String>,
    /// The `--exclude` patterns, relative to each source.
    pub(crate) excludes: Vec<String>,
    /// Whether to preserve the sources' parent directories (`--parents`).
    pub(crate) parents: bool,
    /// The expected digest of the download, for an `ADD` with one URL.
    pub(crate) checksum: Option<String>,
    pub(crate) keep_git_dir: bool,
    /// Whether to unpack archives; `None` uses the instruction's default.
    pub(crate) unpack: Option<bool>,
}

impl CopyOrAdd {
    /// Creates an instruction without sources or flags.
    pub(crate) fn new(add: bool, destination: String) -> Self {
        Self {
            add,
            sources: Vec::new(),
            destination,
            from: None,
            chown: None,
            chmod: None,
            excludes: Vec::new(),
            parents: false,
            checksum: None,
            keep_git_dir: false,
            unpack: None,
        }
    }

    pub(crate) fn keyword(&self) -> &'static str {
        if self.add { "ADD" } else { "COPY" }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CopySource {
    Path(String),
    /// A here-document (`<<NAME`), whose body is copied as a file called `NAME`.
    Inline(Heredoc),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HealthcheckSpec {
    None,
    /// A health check command. Options that are `None` are inherited.
    Check {
        command: ShellOrExecCommand,
        interval: Option<Duration>,
        timeout: Option<Duration>,
        start_period: Option<Duration>,
        start_interval: Option<Duration>,
        retries: Option<u32>,
    },
}
