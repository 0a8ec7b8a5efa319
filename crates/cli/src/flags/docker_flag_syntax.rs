//! Makes all flags accept Docker's value syntax, so that a subcommand only has to declare a `bool`, `Option<bool>` or
//! `String` field.

use clap::{Arg, ArgAction, Command};
use std::any::TypeId;

/// Configures a clap command to parse flags as Docker does. For example, if a single-value flag is repeated, the last
/// value wins.
pub(super) fn enable_docker_flag_syntax(command: Command) -> Command {
    map_args_recursively(command.args_override_self(true), |arg| match arg {
        arg if is_boolean_flag(&arg) => allow_explicit_bool_value(arg),
        // The next argument is the flag's value, even if it starts with a hyphen.
        arg if !arg.is_positional() && arg.get_action().takes_values() => arg.allow_hyphen_values(true),
        arg => arg,
    })
}

/// Makes a boolean flag accept `--flag`, `--flag=true` and `--flag=false`. The `=` is required, or the flag would
/// consume the next argument.
fn allow_explicit_bool_value(arg: Arg) -> Arg {
    let is_unset_false = matches!(arg.get_action(), ArgAction::SetTrue) && arg.get_default_values().is_empty();
    let arg = if is_unset_false { arg.default_value("false") } else { arg };
    arg.action(ArgAction::Set)
        .value_parser(crate::parse::parse_go_bool)
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
}

/// Configures a clap command for help and completion output, so that boolean flags appear as `--flag` without the
/// rarely used `=true` or `=false`.
pub(super) fn hide_bool_values_in_help(command: Command) -> Command {
    let plain = |arg: Arg| arg.action(ArgAction::SetTrue).num_args(0).require_equals(false);
    map_args_recursively(command, |arg| if is_boolean_flag(&arg) { plain(arg) } else { arg })
}

fn map_args_recursively(command: Command, to: impl Fn(Arg) -> Arg + Copy) -> Command {
    command.mut_args(to).mut_subcommands(|subcommand| map_args_recursively(subcommand, to))
}

fn is_boolean_flag(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<bool>()
        && matches!(arg.get_action(), ArgAction::Set | ArgAction::SetTrue)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::SkepCli;
    use clap::CommandFactory as _;
    use clap::parser::ValueSource;

    /// Checks the boolean flags of a command and its subcommands, and returns their number.
    fn check(path: &str, command: &Command) -> usize {
        let path = format!("{path} {}", command.get_name());
        let booleans: Vec<&Arg> = command.get_arguments().filter(|arg| is_boolean_flag(arg)).collect();
        for arg in &booleans {
            let long = arg.get_long().map(|name| format!("--{name}"));
            let short = arg.get_short().map(|name| format!("-{name}"));
            for flag in long.into_iter().chain(short) {
                for (words, expect) in [
                    // The argument after a boolean flag is never its value.
                    (vec![flag.clone(), "false".into()], true),
                    (vec![format!("{flag}=true")], true),
                    (vec![format!("{flag}=false")], false),
                    (vec![flag.clone(), format!("{flag}=0")], false),
                ] {
                    // Ignore the command's other required arguments.
                    let verb = command.clone().ignore_errors(true);
                    let line = std::iter::once("verb".to_owned()).chain(words.clone());
                    let found = verb.try_get_matches_from(line).unwrap();
                    let id = arg.get_id().as_str();
                    assert_eq!(found.value_source(id), Some(ValueSource::CommandLine), "{path} {words:?}");
                    assert_eq!(found.get_one::<bool>(id), Some(&expect), "{path} {words:?}");
                }
            }
        }
        booleans.len() + command.get_subcommands().map(|verb| check(&path, verb)).sum::<usize>()
    }

    #[test]
    fn every_boolean_takes_all_three_forms_and_never_the_next_word() {
        let mut grammar = enable_docker_flag_syntax(SkepCli::command());
        grammar.build();
        let found = check("", &grammar);
        assert!(found > 150, "only {found} booleans were found");
    }

    #[test]
    fn a_value_may_begin_with_a_dash() {
        let crate::flags::TopLevelCommand::Run(run) =
            SkepCli::parse_command_line(["skep", "run", "--name", "-d", "busybox"]).unwrap().verb
        else {
            panic!("run")
        };
        assert_eq!((run.create.name.as_str(), run.detach), ("-d", false));
    }

    #[test]
    fn help_shows_plain_flags() {
        let help = |words: &[&str]| SkepCli::parse_command_line(words).unwrap_err().to_string();
        let shown = help(&["skep", "service", "create", "--help"]);
        assert!(shown.contains("--read-only") && !shown.contains("BOOL"), "{shown}");
    }
}
