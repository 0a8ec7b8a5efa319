//! Parses a Dockerfile into typed instructions with line numbers. Pure.
//!
//! [`read_logical_lines`] joins lines as Docker does, the `parse-dockerfile` crate parses each joined line, and
//! [`line_to_instruction`] validates the result and converts it to this module's types.

mod chmod;
mod instruction;
mod key_value_pairs;
mod line_to_instruction;
mod logical_lines;
mod run_mount;

pub(crate) use chmod::Chmod;
pub(crate) use instruction::{
    BuildStep, CopyOrAdd, CopySource, HealthcheckSpec, Instruction, RunInstruction, ShellOrExecCommand,
};
pub(crate) use line_to_instruction::inline_heredocs_into_command;
pub(crate) use logical_lines::{DOCKERFILE_BYTES_MAX, LogicalLine};
pub(crate) use run_mount::{CacheSharing, RunMount, RunMountKind};

/// Why a Dockerfile was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("dockerfile parse error line {line}: {message}")]
    At { line: usize, message: String },
    /// The syntax is valid, but this builder does not support it.
    #[error("dockerfile parse error line {line}: {message}")]
    Unsupported { line: usize, message: String },
    #[error("the Dockerfile ({0}) cannot be empty")]
    Empty(String),
    #[error("file with no instructions")]
    NoInstructions,
    #[error("no build stage in current context")]
    NoStage,
}

impl ParseError {
    pub(crate) fn at_line(line: usize, message: impl Into<String>) -> Self {
        Self::At { line, message: message.into() }
    }
}

impl ParseError {
    /// Returns the line number of the error, or 1 if it concerns the whole file.
    pub(crate) fn line(&self) -> usize {
        match self {
            Self::At { line, .. } | Self::Unsupported { line, .. } => *line,
            Self::Empty(_) | Self::NoInstructions | Self::NoStage => 1,
        }
    }
}

/// Returns the unparsed logical lines and the escape character.
pub(crate) fn read_logical_lines(text: &str) -> Result<(Vec<LogicalLine>, char), ParseError> {
    logical_lines::split_logical_lines(text)
}

/// A parsed Dockerfile.
#[derive(Debug, Clone)]
pub(crate) struct Dockerfile {
    pub(crate) escape: char,
    /// `ARG`s before the first `FROM`.
    pub(crate) global_args: Vec<BuildStep>,
    pub(crate) stages: Vec<Stage>,
}

/// A build stage: one `FROM` and the steps that follow it.
#[derive(Debug, Clone)]
pub(crate) struct Stage {
    pub(crate) from: BuildStep,
    pub(crate) image: String,
    /// The stage's name, lowercased because Docker compares names case-insensitively.
    pub(crate) name: Option<String>,
    pub(crate) platform: Option<String>,
    pub(crate) steps: Vec<BuildStep>,
}

/// Parses a Dockerfile. `name` is the file name used in error messages.
pub(crate) fn parse_dockerfile(text: &str, name: &str) -> Result<Dockerfile, ParseError> {
    if text.is_empty() {
        return Err(ParseError::Empty(name.to_owned()));
    }
    let (lines, escape) = logical_lines::split_logical_lines(text)?;
    if lines.is_empty() {
        return Err(ParseError::NoInstructions);
    }
    let mut dockerfile = Dockerfile { escape, global_args: Vec::new(), stages: Vec::new() };
    for line in &lines {
        let step = line_to_instruction::parse_step(line, escape)?;
        match (&step.instruction, dockerfile.stages.last_mut()) {
            (Instruction::From { image, name, platform }, _) => {
                let image = image.clone();
                let name = name.clone();
                let platform = platform.clone();
                if name.is_some() && dockerfile.stages.iter().any(|stage| stage.name == name) {
                    let name = name.unwrap_or_default();
                    return Err(ParseError::at_line(step.line, format!("duplicate name {name}")));
                }
                dockerfile.stages.push(Stage { from: step, image, name, platform, steps: Vec::new() });
            }
            (_, Some(stage)) => stage.steps.push(step),
            (Instruction::Arg(_), None) => dockerfile.global_args.push(step),
            (_, None) => return Err(ParseError::NoStage),
        }
    }
    if dockerfile.stages.is_empty() {
        return Err(ParseError::NoStage);
    }
    Ok(dockerfile)
}

/// Parses a list of Dockerfile instructions that need no preceding `FROM`. Also returns the escape character.
pub(crate) fn parse_steps_without_from(text: &str) -> Result<(Vec<BuildStep>, char), ParseError> {
    let (lines, escape) = logical_lines::split_logical_lines(text)?;
    let steps = lines.iter().map(|line| line_to_instruction::parse_step(line, escape)).collect::<Result<_, _>>()?;
    Ok((steps, escape))
}

/// Parses one `ONBUILD` trigger of an image.
pub(crate) fn parse_onbuild_trigger(text: &str) -> Result<BuildStep, ParseError> {
    let (lines, escape) = logical_lines::split_logical_lines(text)?;
    let [line] = lines.as_slice() else {
        return Err(ParseError::at_line(1, "onbuild trigger should be a single expression"));
    };
    let step = line_to_instruction::parse_step(line, escape)?;
    line_to_instruction::validate_onbuild_trigger(&step)?;
    Ok(step)
}

#[cfg(test)]
mod tests;
