//! Parses one logical line with the `parse-dockerfile` crate and converts it to an [`Instruction`].

use super::chmod::Chmod;
use super::instruction::{
    BuildStep, CopyOrAdd, CopySource, HealthcheckSpec, Instruction, RunInstruction, ShellOrExecCommand, UnexpandedMount,
};
use super::logical_lines::{Heredoc, LogicalLine};
use super::{ParseError, key_value_pairs};
use ::parse_dockerfile as syntax;
use std::time::Duration;

/// Minimum duration in `HEALTHCHECK` options, as in Docker.
const HEALTH_DURATION_MIN: Duration = Duration::from_millis(1);

/// The Dockerfile instructions that accept `--` flags. The parser of each instruction validates the flags themselves.
const WITH_FLAGS: [&str; 5] = ["FROM", "RUN", "COPY", "ADD", "HEALTHCHECK"];
/// Instructions that may be given a JSON array.
const JSON_FORM_INSTRUCTIONS: [&str; 7] = ["RUN", "CMD", "ENTRYPOINT", "SHELL", "VOLUME", "COPY", "ADD"];

type InstructionFlags = [(String, Option<String>)];

/// Parses one logical Dockerfile line into a build step. Error messages match Docker's.
pub(crate) fn parse_step(line: &LogicalLine, escape: char) -> Result<BuildStep, ParseError> {
    let instruction = parse_instruction(line, escape)?;
    Ok(BuildStep { line: line.number, text: line.text.clone(), instruction })
}

/// Refuses instructions that may not follow `ONBUILD`.
pub(crate) fn validate_onbuild_trigger(step: &BuildStep) -> Result<(), ParseError> {
    let refused = match step.instruction {
        Instruction::Onbuild(_) => "Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed",
        Instruction::Maintainer(_) => "MAINTAINER isn't allowed as an ONBUILD trigger",
        Instruction::From { .. } => "FROM isn't allowed as an ONBUILD trigger",
        _ => return Ok(()),
    };
    Err(ParseError::at_line(step.line, refused))
}

fn parse_instruction(line: &LogicalLine, escape: char) -> Result<Instruction, ParseError> {
    let (keyword, rest) = line.text.split_once(char::is_whitespace).unwrap_or((&line.text, ""));
    let keyword = keyword.to_ascii_uppercase();
    let rest = rest.trim_start();
    let at = |message: String| ParseError::at_line(line.number, message);
    if !WITH_FLAGS.contains(&keyword.as_str())
        && let Some(flag) = rest.strip_prefix("--").filter(|flag| flag.starts_with(char::is_alphanumeric))
    {
        let name = flag.split(|c: char| c == '=' || c.is_whitespace()).next().unwrap_or_default();
        return Err(at(format!("Unknown flag: {name}")));
    }
    let array = serde_json::from_str::<Vec<serde_json::Value>>(rest)
        .ok()
        .filter(|_| JSON_FORM_INSTRUCTIONS.contains(&keyword.as_str()));
    if array.is_some_and(|array| array.iter().any(|word| !word.is_string())) {
        return Err(at("arrays must be comprised of strings only".into()));
    }
    // The crate returns these as raw text or parses them differently from Docker.
    match keyword.as_str() {
        "ENV" => return key_value_pairs::parse_key_value_pairs("ENV", rest, escape).map(Instruction::Env).map_err(at),
        "LABEL" => {
            return key_value_pairs::parse_key_value_pairs("LABEL", rest, escape).map(Instruction::Label).map_err(at);
        }
        "ARG" => return key_value_pairs::parse_arg_declarations(rest, escape).map(Instruction::Arg).map_err(at),
        "ONBUILD" => return parse_onbuild(line, rest, escape),
        "RUN" if is_empty_json_array(rest) => {
            let command = ShellOrExecCommand::Exec(Vec::new());
            return Ok(Instruction::Run(RunInstruction {
                command,
                heredocs: Vec::new(),
                network: None,
                mounts: Vec::new(),
            }));
        }
        "ENTRYPOINT" if is_empty_json_array(rest) => {
            return Ok(Instruction::Entrypoint(ShellOrExecCommand::Exec(Vec::new())));
        }
        _ => {}
    }

    let text = wrap_as_dockerfile(line, keyword == "FROM");
    let failed = |error: &syntax::Error| at(to_docker_error_message(&keyword, rest, error));
    let mut parsed = syntax::parse_iter(&text).map_err(|e| failed(&e))?;
    if keyword != "FROM" {
        // Skip the `FROM` that was prepended to make the line a valid Dockerfile.
        parsed.next();
    }
    match parsed.next() {
        Some(Ok(found)) => instruction_from_ast(found, line),
        Some(Err(error)) => Err(failed(&error)),
        None => Err(at(format!("unknown instruction: {keyword}"))),
    }
}

/// Turns one instruction into a complete Dockerfile, so that the `parse-dockerfile` crate can parse it. The bodies of
/// here-documents are left out, and only their terminators are kept.
fn wrap_as_dockerfile(line: &LogicalLine, is_from: bool) -> String {
    let mut text = if is_from { String::new() } else { "FROM scratch\n".to_owned() };
    text.push_str(&line.text);
    for heredoc in &line.heredocs {
        text.push('\n');
        text.push_str(&heredoc.name);
    }
    text
}

fn is_empty_json_array(rest: &str) -> bool {
    rest.strip_prefix('[').and_then(|r| r.trim_end().strip_suffix(']')).is_some_and(|inner| inner.trim().is_empty())
}

/// Validates an `ONBUILD` trigger and keeps its source text, which child images run later.
fn parse_onbuild(line: &LogicalLine, rest: &str, escape: char) -> Result<Instruction, ParseError> {
    if rest.is_empty() {
        return Err(ParseError::at_line(line.number, "ONBUILD requires at least one argument"));
    }
    let trigger =
        LogicalLine { number: line.number, text: rest.to_owned(), heredocs: line.heredocs.clone(), blank: None };
    validate_onbuild_trigger(&parse_step(&trigger, escape)?)?;
    let mut source = rest.to_owned();
    for heredoc in &line.heredocs {
        source.push('\n');
        source.push_str(&heredoc.content);
        source.push_str(&heredoc.name);
    }
    Ok(Instruction::Onbuild(source))
}

/// Translates a `parse-dockerfile` error to Docker's message.
fn to_docker_error_message(keyword: &str, rest: &str, error: &syntax::Error) -> String {
    let found = format!("{error:#}");
    if found.starts_with("unknown instruction") {
        return format!("unknown instruction: {keyword}");
    }
    match keyword {
        "FROM" => "FROM requires either one or three arguments".into(),
        "COPY" | "ADD" if found.contains("at least two") && !rest.is_empty() => format!(
            "{keyword} requires at least two arguments, but only one was provided. Destination could not be determined."
        ),
        "COPY" | "ADD" if found.contains("at least two") => format!("{keyword} requires at least two arguments"),
        "SHELL" => "SHELL requires the arguments to be in JSON form".into(),
        "HEALTHCHECK" if rest.is_empty() => "HEALTHCHECK requires at least one argument".into(),
        "HEALTHCHECK" if found.starts_with("expected CMD") => {
            format!("Unknown type {:?} in HEALTHCHECK (try CMD)", rest.split_whitespace().next().unwrap_or_default())
        }
        _ if found.contains("at least one argument") => format!("{keyword} requires at least one argument"),
        _ if found.contains("exactly one argument") => format!("{keyword} requires exactly one argument"),
        _ => found,
    }
}

fn instruction_from_ast(found: syntax::Instruction<'_>, line: &LogicalLine) -> Result<Instruction, ParseError> {
    use syntax::Instruction as Found;
    let at = |message: String| ParseError::at_line(line.number, message);
    let one = |keyword: &str, value: String| {
        if value.is_empty() { Err(at(format!("{keyword} requires exactly one argument"))) } else { Ok(value) }
    };
    Ok(match found {
        Found::From(from) => convert_from_instruction(from, line.number)?,
        Found::Run(run) => {
            let flags = flags_from_ast(&run.options);
            let (network, mounts) = parse_run_flags(&flags, line.number)?;
            let command = match command_from_ast(run.arguments) {
                // The crate strips a leading here-document, so take the command from the joined line.
                ShellOrExecCommand::Shell(_) if !line.heredocs.is_empty() => {
                    ShellOrExecCommand::Shell(text_after_flags(&line.text, flags.len()))
                }
                ShellOrExecCommand::Shell(text) if text.is_empty() => {
                    return Err(at("RUN requires at least one argument".into()));
                }
                other => other,
            };
            Instruction::Run(RunInstruction { command, heredocs: line.heredocs.clone(), network, mounts })
        }
        Found::Cmd(cmd) => Instruction::Cmd(command_from_ast(cmd.arguments)),
        Found::Entrypoint(entrypoint) => Instruction::Entrypoint(command_from_ast(entrypoint.arguments)),
        Found::Shell(shell) => Instruction::Shell(shell.arguments.into_iter().map(to_trimmed_string).collect()),
        Found::Copy(copy) => convert_copy_or_add(false, &copy.options, copy.src, copy.dest, line)?,
        Found::Add(add) => convert_copy_or_add(true, &add.options, add.src, add.dest, line)?,
        Found::Workdir(workdir) => Instruction::Workdir(one("WORKDIR", to_trimmed_string(workdir.arguments))?),
        Found::User(user) => Instruction::User(one("USER", to_trimmed_string(user.arguments))?),
        Found::Expose(expose) => Instruction::Expose(expose.arguments.into_iter().map(to_trimmed_string).collect()),
        Found::Volume(volume) => Instruction::Volume(volume_paths_from_ast(volume.arguments, line.number)?),
        Found::Stopsignal(signal) => Instruction::StopSignal(one("STOPSIGNAL", to_trimmed_string(signal.arguments))?),
        Found::Maintainer(maintainer) => Instruction::Maintainer(to_trimmed_string(maintainer.name)),
        Found::Healthcheck(check) => Instruction::Healthcheck(convert_healthcheck(check, line.number)?),
        // Either handled before the crate is called, or newer than this builder.
        other => {
            let message = format!("instruction is not supported: {}", line.text);
            tracing::debug!(?other, "the Dockerfile parser knows an instruction that the builder does not");
            return Err(ParseError::Unsupported { line: line.number, message });
        }
    })
}

fn to_trimmed_string(value: syntax::UnescapedString<'_>) -> String {
    value.value.trim().to_owned()
}

fn command_from_ast(found: syntax::Command<'_>) -> ShellOrExecCommand {
    match found {
        syntax::Command::Exec(words) => {
            ShellOrExecCommand::Exec(words.value.into_iter().map(|word| word.value.into_owned()).collect())
        }
        syntax::Command::Shell(text) => ShellOrExecCommand::Shell(text.value.trim().to_owned()),
        // The crate's enum is non-exhaustive, but the language has only these two forms.
        _ => ShellOrExecCommand::Shell(String::new()),
    }
}

fn flags_from_ast(found: &[syntax::Flag<'_>]) -> Vec<(String, Option<String>)> {
    found.iter().map(|f| (f.name.value.to_string(), f.value.as_ref().map(|v| v.value.to_string()))).collect()
}

/// Returns the text after the keyword and `count` flags.
fn text_after_flags(text: &str, count: usize) -> String {
    let mut rest = text;
    for _ in 0..=count {
        rest = rest.split_once(char::is_whitespace).map_or("", |(_, rest)| rest.trim_start());
    }
    rest.to_owned()
}

fn require_flag_value<'a>(name: &str, value: &'a Option<String>, line: usize) -> Result<&'a str, ParseError> {
    value.as_deref().ok_or_else(|| ParseError::at_line(line, format!("Missing a value on flag: {name}")))
}

fn convert_from_instruction(from: syntax::FromInstruction<'_>, line: usize) -> Result<Instruction, ParseError> {
    let mut platform = None;
    for (name, value) in &flags_from_ast(&from.options) {
        match name.as_str() {
            "platform" => platform = Some(require_flag_value(name, value, line)?.to_owned()),
            _ => return Err(ParseError::at_line(line, format!("Unknown flag: {name}"))),
        }
    }
    let name = from.as_.map(|(_, name)| name.value.to_lowercase());
    if let Some(name) = &name {
        let legal = name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_.".contains(c));
        if !legal {
            let message =
                format!("invalid name for build stage: {name:?}, name can't start with a number or contain symbols");
            return Err(ParseError::at_line(line, message));
        }
    }
    Ok(Instruction::From { image: to_trimmed_string(from.image), name, platform })
}

/// Parses the `--network` and `--mount` flags of a `RUN`.
fn parse_run_flags(
    flags: &InstructionFlags,
    line: usize,
) -> Result<(Option<String>, Vec<UnexpandedMount>), ParseError> {
    let mut network = None;
    let mut mounts = Vec::new();
    for (name, value) in flags {
        match (name.as_str(), value.as_deref()) {
            ("network", Some("default")) => network = None,
            ("network", Some(mode @ ("none" | "host"))) => network = Some(mode.to_owned()),
            ("network", _) => {
                let message = "invalid network mode: RUN --network takes default, none or host";
                return Err(ParseError::at_line(line, message));
            }
            ("mount", _) => {
                let text = require_flag_value(name, value, line)?;
                mounts.push(UnexpandedMount::new(text).map_err(|message| ParseError::at_line(line, message))?);
            }
            ("security", Some("sandbox")) => {}
            ("security" | "device", value) => {
                let message = format!("RUN --{name}={} is not supported yet", value.unwrap_or_default());
                return Err(ParseError::Unsupported { line, message });
            }
            _ => return Err(ParseError::at_line(line, format!("Unknown flag: {name}"))),
        }
    }
    Ok((network, mounts))
}

fn convert_copy_or_add<'a>(
    add: bool,
    options: &[syntax::Flag<'_>],
    sources: impl IntoIterator<Item = syntax::Source<'a>>,
    destination: syntax::UnescapedString<'_>,
    line: &LogicalLine,
) -> Result<Instruction, ParseError> {
    let mut transfer = CopyOrAdd::new(add, to_trimmed_string(destination));
    apply_copy_flags(&mut transfer, &flags_from_ast(options), line.number)?;
    let mut heredocs = line.heredocs.iter();
    for source in sources {
        transfer.sources.push(match source {
            syntax::Source::Path(path) => CopySource::Path(path.value.into_owned()),
            _ => CopySource::Inline(heredocs.next().cloned().ok_or_else(|| {
                ParseError::at_line(line.number, format!("{} has a here-document without a body", transfer.keyword()))
            })?),
        });
    }
    Ok(Instruction::Transfer(transfer))
}

fn apply_copy_flags(transfer: &mut CopyOrAdd, flags: &InstructionFlags, line: usize) -> Result<(), ParseError> {
    let at = |message: String| ParseError::at_line(line, message);
    for (name, value) in flags {
        match (name.as_str(), transfer.add) {
            ("from", false) => transfer.from = Some(require_flag_value(name, value, line)?.to_owned()),
            ("chown", _) => transfer.chown = Some(require_flag_value(name, value, line)?.to_owned()),
            ("chmod", _) => {
                let text = require_flag_value(name, value, line)?;
                if !text.contains('$') {
                    Chmod::parse(text).map_err(at)?;
                }
                transfer.chmod = Some(text.to_owned());
            }
            ("exclude", _) => transfer.excludes.push(require_flag_value(name, value, line)?.to_owned()),
            ("checksum", true) => transfer.checksum = Some(require_flag_value(name, value, line)?.to_owned()),
            ("keep-git-dir", true) => transfer.keep_git_dir = parse_bool_flag(name, value.as_deref(), line)?,
            ("unpack", true) => transfer.unpack = Some(parse_bool_flag(name, value.as_deref(), line)?),
            // Ignored: layers are always built independently of those below them.
            ("link", _) => {
                parse_bool_flag(name, value.as_deref(), line)?;
            }
            ("parents", false) => transfer.parents = parse_bool_flag(name, value.as_deref(), line)?,
            _ => return Err(at(format!("Unknown flag: {name}"))),
        }
    }
    Ok(())
}

fn parse_bool_flag(name: &str, value: Option<&str>, line: usize) -> Result<bool, ParseError> {
    match value {
        None | Some("true") => Ok(true),
        Some("false") => Ok(false),
        Some(value) => {
            let message = format!("expecting boolean value for flag {name}, not: {value}");
            Err(ParseError::at_line(line, message))
        }
    }
}

fn volume_paths_from_ast(found: syntax::JsonOrStringArray<'_, 1>, line: usize) -> Result<Vec<String>, ParseError> {
    let words: Vec<String> = match found {
        syntax::JsonOrStringArray::Json(words) => words.value.into_iter().map(to_trimmed_string).collect(),
        syntax::JsonOrStringArray::String(words) => words.into_iter().map(to_trimmed_string).collect(),
    };
    if words.is_empty() {
        return Err(ParseError::at_line(line, "VOLUME requires at least one argument"));
    }
    if words.iter().any(String::is_empty) {
        return Err(ParseError::at_line(line, "VOLUME specified can not be an empty string"));
    }
    Ok(words)
}

fn convert_healthcheck(found: syntax::HealthcheckInstruction<'_>, line: usize) -> Result<HealthcheckSpec, ParseError> {
    let at = |message: String| ParseError::at_line(line, message);
    let arguments = match found.arguments {
        syntax::HealthcheckArguments::Cmd { arguments, .. } => arguments,
        syntax::HealthcheckArguments::None { .. } => return Ok(HealthcheckSpec::None),
        _ => return Err(at("Unknown type in HEALTHCHECK (try CMD)".into())),
    };
    let command = command_from_ast(arguments);
    if command == ShellOrExecCommand::Shell(String::new()) {
        return Err(at("Missing command after HEALTHCHECK CMD".into()));
    }
    let mut interval = None;
    let mut timeout = None;
    let mut start_period = None;
    let mut start_interval = None;
    let mut retries = None;
    for (name, value) in &flags_from_ast(&found.options) {
        let value = require_flag_value(name, value, line)?;
        match name.as_str() {
            "interval" => interval = Some(parse_health_duration(name, value).map_err(at)?),
            "timeout" => timeout = Some(parse_health_duration(name, value).map_err(at)?),
            "start-period" => start_period = Some(parse_health_duration(name, value).map_err(at)?),
            "start-interval" => start_interval = Some(parse_health_duration(name, value).map_err(at)?),
            "retries" => {
                // Zero means the default, as in newer Docker versions.
                let count = value.parse::<u32>().ok().filter(|count| i32::try_from(*count).is_ok());
                retries = Some(count.ok_or_else(|| at(format!("--retries cannot be negative ({value})")))?);
            }
            _ => return Err(at(format!("Unknown flag: {name}"))),
        }
    }
    Ok(HealthcheckSpec::Check { command, interval, timeout, start_period, start_interval, retries })
}

fn parse_health_duration(name: &str, value: &str) -> Result<Duration, String> {
    let duration = skep_units::duration::parse(value).ok_or_else(|| format!("time: invalid duration {value:?}"))?;
    if duration != Duration::ZERO && duration < HEALTH_DURATION_MIN {
        return Err(format!("Interval {name:?} cannot be less than {HEALTH_DURATION_MIN:?}"));
    }
    Ok(duration)
}

/// Returns the shell command of a `RUN` that has here-documents. If `command` consists only of `<<NAME`, the result is
/// that here-document's body. Otherwise the result is `command` followed by the bodies, for the shell to read.
pub(crate) fn inline_heredocs_into_command(command: &str, heredocs: &[Heredoc]) -> String {
    let alone = !command.contains(char::is_whitespace) && command.starts_with("<<");
    match heredocs {
        [only] if alone => only.content.clone(),
        _ => heredocs.iter().fold(format!("{command}\n"), |mut text, heredoc| {
            text.push_str(&heredoc.content);
            text.push_str(&heredoc.name);
            text.push('\n');
            text
        }),
    }
}
