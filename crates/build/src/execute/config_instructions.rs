//! Instructions that change only the image's config.

use super::history_entry::{go_quote_list, go_quote_string};
use super::{StageImageAndConfig, wrap_expansion_error};
use crate::build_args::BuildArgs;
use crate::error::{BuildError, BuildResult};
use crate::parse::{self, BuildStep, HealthcheckSpec, Instruction, ShellOrExecCommand};
use crate::variable_expansion;
use nix::sys::signal::Signal;
use skep_model::container::{ContainerConfig, HealthConfig};
use skep_model::network::PortAndProtocol;
use skep_model::stored::UnknownFields;
use skep_model::{Result, dockerignore};
use std::str::FromStr;

/// Maximum number of ports in one `EXPOSE first-last` range.
const PORT_RANGE_MAX: u32 = 65_536;
const SIGNAL_NUMBER_MAX: i32 = 64;

/// Applies the Dockerfile instructions that change only the image's config, such as `ENV` and `CMD`. Holds the build
/// arguments and escape character needed to expand their variables.
pub(super) struct ImageConfigEditor<'a> {
    pub(super) args: &'a mut BuildArgs,
    pub(super) escape: char,
}

/// Applies the Dockerfile instructions of `commit --change` or `import --change` to a config. Each change may span
/// several lines.
///
/// # Errors
/// An instruction is malformed or not allowed as a change.
pub fn apply_config_changes(config: &mut ContainerConfig, changes: &[String]) -> Result<()> {
    let mut state = StageImageAndConfig { config: std::mem::take(config), ..StageImageAndConfig::default() };
    let mut args = BuildArgs::default();
    let changed = changes.iter().try_for_each(|change| {
        let (steps, escape) = parse::parse_steps_without_from(change)?;
        steps.iter().try_for_each(|step| {
            ImageConfigEditor { args: &mut args, escape }.apply_change_instruction(&mut state, step)
        })
    });
    *config = state.config;
    Ok(changed?)
}

impl ImageConfigEditor<'_> {
    fn apply_change_instruction(&mut self, state: &mut StageImageAndConfig, step: &BuildStep) -> BuildResult<()> {
        match &step.instruction {
            Instruction::Workdir(path) => {
                let path = resolve_against_workdir(&state.config.working_dir, &self.expand_variables(state, path)?);
                state.config.working_dir = if path == "/" { path } else { path.trim_end_matches('/').to_owned() };
                Ok(())
            }
            Instruction::Arg(_)
            | Instruction::From { .. }
            | Instruction::Maintainer(_)
            | Instruction::Run(_)
            | Instruction::Shell(_)
            | Instruction::Transfer(_) => {
                let keyword = step.text.split_whitespace().next().unwrap_or_default();
                Err(BuildError::Instruction(format!("{keyword} is not a valid change command")))
            }
            instruction => self.apply_instruction(state, instruction).map(drop),
        }
    }

    /// Expands the stage's variables in one word of an instruction.
    pub(super) fn expand_variables(&self, state: &StageImageAndConfig, text: &str) -> BuildResult<String> {
        let lookup = env_then_arg_lookup(self.args, state);
        variable_expansion::expand_word(text, self.escape, &lookup).map_err(wrap_expansion_error(text))
    }

    /// Applies an instruction to the config and returns its text for the image history.
    pub(super) fn apply_instruction(
        &mut self,
        state: &mut StageImageAndConfig,
        instruction: &Instruction,
    ) -> BuildResult<String> {
        Ok(match instruction {
            Instruction::Arg(pairs) => self.apply_arg(state, pairs)?,
            Instruction::Env(pairs) => {
                let pairs = self.expand_key_value_pairs(state, pairs)?;
                pairs.iter().for_each(|(name, value)| set_env(&mut state.config, name, value));
                format_key_value_history_entry("ENV", &pairs)
            }
            Instruction::Label(pairs) => {
                let pairs = self.expand_key_value_pairs(state, pairs)?;
                state.config.labels.extend(pairs.iter().cloned());
                format_key_value_history_entry("LABEL", &pairs)
            }
            Instruction::Cmd(command) => {
                let words = command_to_argv(state, command);
                let text = format!("CMD {}", go_quote_list(&words));
                state.has_own_cmd = true;
                state.config.cmd = Some(words);
                text
            }
            Instruction::Entrypoint(command) => apply_entrypoint(state, command),
            Instruction::Shell(shell) => {
                state.config.shell = Some(shell.clone());
                format!("SHELL [{}]", shell.join(" "))
            }
            Instruction::User(user) => {
                state.config.user = self.expand_variables(state, user)?;
                format!("USER {}", state.config.user)
            }
            Instruction::Expose(ports) => self.apply_expose(state, ports)?,
            Instruction::Volume(paths) => {
                let paths =
                    paths.iter().map(|path| self.expand_variables(state, path)).collect::<BuildResult<Vec<_>>>()?;
                if paths.iter().any(String::is_empty) {
                    return Err(BuildError::Instruction("VOLUME specified can not be an empty string".to_owned()));
                }
                state.config.volumes.extend(paths.iter().cloned());
                format!("VOLUME [{}]", paths.join(" "))
            }
            Instruction::StopSignal(signal) => {
                let signal = self.expand_variables(state, signal)?;
                validate_stop_signal(&signal)?;
                state.config.stop_signal.clone_from(&signal);
                format!("STOPSIGNAL {signal}")
            }
            Instruction::Maintainer(name) => {
                state.author.clone_from(name);
                format!("MAINTAINER {name}")
            }
            Instruction::Healthcheck(health) => apply_healthcheck(&mut state.config, health),
            Instruction::Onbuild(trigger) => {
                state.config.on_build.push(trigger.clone());
                format!("ONBUILD {trigger}")
            }
            Instruction::From { .. } | Instruction::Run(_) | Instruction::Transfer(_) | Instruction::Workdir(_) => {
                return Err(BuildError::Instruction("FROM isn't allowed here".to_owned()));
            }
        })
    }

    fn apply_arg(&mut self, state: &StageImageAndConfig, pairs: &[(String, Option<String>)]) -> BuildResult<String> {
        let mut text = "ARG".to_owned();
        for (name, default) in pairs {
            let default = default.as_deref().map(|word| self.expand_variables(state, word)).transpose()?;
            text.push(' ');
            text.push_str(name);
            if let Some(default) = &default {
                text.push('=');
                text.push_str(default);
            }
            self.args.declare_in_stage(name, default);
        }
        Ok(text)
    }

    /// Expands key-value pairs. Every pair sees the variables as they were before the instruction.
    fn expand_key_value_pairs(
        &self,
        state: &StageImageAndConfig,
        pairs: &[(String, String)],
    ) -> BuildResult<Vec<(String, String)>> {
        pairs
            .iter()
            .map(|(name, value)| {
                let name = self.expand_variables(state, name)?;
                if name.is_empty() {
                    return Err(BuildError::Instruction("ENV and LABEL names can not be blank".to_owned()));
                }
                Ok((name, self.expand_variables(state, value)?))
            })
            .collect()
    }

    fn apply_expose(&self, state: &mut StageImageAndConfig, ports: &[String]) -> BuildResult<String> {
        let mut texts = Vec::new();
        for port in ports {
            let lookup = env_then_arg_lookup(self.args, state);
            texts.extend(
                variable_expansion::expand_and_split_words(port, self.escape, &lookup)
                    .map_err(wrap_expansion_error(port))?,
            );
        }
        texts.sort();
        for text in &texts {
            state.config.exposed_ports.extend(parse_ports(text)?);
        }
        Ok(format!("EXPOSE {}", texts.join(" ")))
    }
}

/// Returns a variable lookup function in which `ENV` takes precedence over `ARG`.
pub(super) fn env_then_arg_lookup<'s>(
    args: &BuildArgs,
    state: &'s StageImageAndConfig,
) -> impl Fn(&str) -> Option<String> + 's {
    let args = args.visible_in_stage(&state.config.env);
    move |name| {
        let entry = state.config.env.iter().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        entry.map(str::to_owned).or_else(|| args.get(name).cloned())
    }
}

fn format_key_value_history_entry(keyword: &str, pairs: &[(String, String)]) -> String {
    pairs.iter().fold(keyword.to_owned(), |text, (name, value)| format!("{text} {name}={value}"))
}

pub(super) fn set_env(config: &mut ContainerConfig, name: &str, value: &str) {
    let entry = format!("{name}={value}");
    match config.env.iter_mut().find(|old| old.split_once('=').is_some_and(|(key, _)| key == name)) {
        Some(old) => *old = entry,
        None => config.env.push(entry),
    }
}

/// Returns a command's argv. The shell form is wrapped in the stage's shell.
pub(super) fn command_to_argv(state: &StageImageAndConfig, command: &ShellOrExecCommand) -> Vec<String> {
    match command {
        ShellOrExecCommand::Exec(words) => words.clone(),
        ShellOrExecCommand::Shell(text) if text.is_empty() => Vec::new(),
        ShellOrExecCommand::Shell(text) => {
            let mut words = state.shell();
            words.push(text.clone());
            words
        }
    }
}

fn apply_entrypoint(state: &mut StageImageAndConfig, command: &ShellOrExecCommand) -> String {
    let words = command_to_argv(state, command);
    let text = format!("ENTRYPOINT {}", go_quote_list(&words));
    state.config.entrypoint = (!words.is_empty()).then_some(words);
    if !state.has_own_cmd {
        // The base image's `CMD` was meant for the base image's entrypoint.
        state.config.cmd = None;
    }
    text
}

fn apply_healthcheck(config: &mut ContainerConfig, health: &HealthcheckSpec) -> String {
    let health = match health {
        HealthcheckSpec::None => HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() },
        HealthcheckSpec::Check { command, interval, timeout, start_period, start_interval, retries } => {
            let test = match command {
                ShellOrExecCommand::Shell(text) => vec!["CMD-SHELL".to_owned(), text.clone()],
                ShellOrExecCommand::Exec(words) => {
                    std::iter::once("CMD".to_owned()).chain(words.iter().cloned()).collect()
                }
            };
            HealthConfig {
                test,
                interval: interval.unwrap_or_default(),
                timeout: timeout.unwrap_or_default(),
                start_period: start_period.unwrap_or_default(),
                start_interval: start_interval.unwrap_or_default(),
                retries: retries.unwrap_or_default(),
                unknown: UnknownFields::NONE,
            }
        }
    };
    let duration = |value: std::time::Duration| go_quote_string(&format!("{value:?}"));
    let text = format!(
        "HEALTHCHECK &{{{} {} {} {} '\\x{:02x}'}}",
        go_quote_list(&health.test),
        duration(health.interval),
        duration(health.timeout),
        duration(health.start_period),
        health.retries
    );
    config.healthcheck = Some(health);
    text
}

/// Parses `80`, `80/udp` or `8000-8010/tcp`. A host address or port prefix, as in `run --publish`, is ignored.
fn parse_ports(text: &str) -> BuildResult<Vec<PortAndProtocol>> {
    let invalid = || BuildError::Instruction(format!("Invalid containerPort: {text}"));
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.parse().map_err(|_| BuildError::Instruction(format!("Invalid proto: {protocol}")))?;
    let range = range.rsplit(':').next().unwrap_or(range);
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last): (u16, u16) = (first.parse().map_err(|_| invalid())?, last.parse().map_err(|_| invalid())?);
    if first > last || u32::from(last - first) >= PORT_RANGE_MAX {
        return Err(invalid());
    }
    Ok((first..=last).map(|port| PortAndProtocol { port, protocol }).collect())
}

fn validate_stop_signal(text: &str) -> BuildResult<()> {
    let invalid = || BuildError::Instruction(format!("Invalid signal: {text}"));
    if let Ok(number) = text.parse::<i32>() {
        return if (1..=SIGNAL_NUMBER_MAX).contains(&number) { Ok(()) } else { Err(invalid()) };
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let is_real_time = name.strip_prefix("RTMIN").or_else(|| name.strip_prefix("RTMAX")).is_some_and(|offset| {
        offset.is_empty() || offset.get(1..).is_some_and(|n| n.parse::<u8>().is_ok()) && offset.starts_with(['+', '-'])
    });
    if is_real_time || Signal::from_str(&format!("SIG{name}")).is_ok() { Ok(()) } else { Err(invalid()) }
}

/// Resolves `path` against the working directory. Directory paths, including `.` and `x/.`, get a trailing slash.
pub(super) fn resolve_against_workdir(working_dir: &str, path: &str) -> String {
    let is_directory = path.is_empty() || path == "." || path.ends_with('/') || path.ends_with("/.");
    let joined = if path.starts_with('/') { path.to_owned() } else { format!("/{working_dir}/{path}") };
    let mut result = match dockerignore::clean_path_lexically(&joined).as_str() {
        "." => "/".to_owned(),
        cleaned => format!("/{cleaned}"),
    };
    if is_directory && !result.ends_with('/') {
        result.push('/');
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_can_be_changed_without_a_build() {
        let changed = |changes: &[&str]| {
            let mut config = ContainerConfig { env: vec!["A=0".into()], ..ContainerConfig::default() };
            let changes: Vec<String> = changes.iter().map(|change| (*change).to_owned()).collect();
            apply_config_changes(&mut config, &changes).map(|()| config)
        };
        let config = changed(&[
            r#"CMD ["sh"]"#,
            "entrypoint echo hi",
            r#"ENV A=$A:1 B="two words""#,
            "ENV C three four",
            "LABEL x=y",
            "EXPOSE 80 53/udp",
            "WORKDIR /a\nWORKDIR b",
            "VOLUME /v /w",
            "USER 1:2",
            "STOPSIGNAL SIGINT",
            "ONBUILD RUN x",
        ])
        .unwrap();
        assert_eq!(config.entrypoint.unwrap(), ["/bin/sh", "-c", "echo hi"]);
        assert_eq!(config.env, ["A=0:1", "B=two words", "C=three four"]);
        assert_eq!((config.labels["x"].as_str(), config.exposed_ports.len()), ("y", 2));
        assert_eq!((config.working_dir.as_str(), config.volumes.len(), config.on_build.len()), ("/a/b", 2, 1));
        for bad in ["RUN ls", "COPY a b", "ENV", "ENV A", "EXPOSE x", "LABEL =v x=y", "ARG a"] {
            assert!(changed(&[bad]).is_err(), "{bad}");
        }
    }

    #[test]
    fn ports_may_be_ranges() {
        let texts = |text: &str| parse_ports(text).unwrap().iter().map(PortAndProtocol::to_string).collect::<Vec<_>>();
        assert_eq!(texts("80"), ["80/tcp"]);
        assert_eq!(texts("127.0.0.1:8080:80"), ["80/tcp"]);
        assert_eq!(texts("5-6/udp"), ["5/udp", "6/udp"]);
        for bad in ["x", "6-5", "99999", "1/icmp", ""] {
            assert!(parse_ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for good in ["SIGQUIT", "quit", "9", "RTMIN+3", "SIGRTMAX"] {
            assert!(validate_stop_signal(good).is_ok(), "{good}");
        }
        for bad in ["", "SIGNOPE", "0", "65", "RTMINx", "RTMIN+"] {
            assert!(validate_stop_signal(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_bases_command_goes_with_its_entrypoint() {
        let mut state = StageImageAndConfig::default();
        state.config.cmd = Some(vec!["base".to_owned()]);
        assert_eq!(
            apply_entrypoint(&mut state, &ShellOrExecCommand::Exec(vec!["/x".to_owned()])),
            r#"ENTRYPOINT ["/x"]"#
        );
        assert_eq!((state.config.cmd, state.config.entrypoint), (None, Some(vec!["/x".to_owned()])));
    }
}
