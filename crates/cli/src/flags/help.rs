//! Adds examples and the `--filter` keys to the help pages, and hides empty defaults.

mod examples;
mod filters;
mod overview;

use clap::{Arg, Command};
use examples::EXAMPLES;
use filters::FILTERS;

/// Default values that mean "not set" and are hidden in help.
const NO_VALUES: [&str; 3] = ["", "0", "-1"];

/// Adds examples and `--filter` keys to the help of a command and all its subcommands, and hides empty defaults.
pub(super) fn add_examples_and_filters_to_help(command: Command) -> Command {
    overview::group_commands(extend_help_recursively(command, ""))
}

/// Extends the help of `command` and its subcommands. `path` is the command's name without the program name, such as
/// `service ls`.
fn extend_help_recursively(command: Command, path: &str) -> Command {
    let command = command.mut_args(|arg| extend_argument_help(arg, path));
    let command = match find_help_text_for_command(EXAMPLES, path) {
        Some(words) => command.after_help(format!("Example:\n  {}", format_example(path, words))),
        None => command,
    };
    command.mut_subcommands(|verb| {
        let path = format!("{path} {}", verb.get_name());
        extend_help_recursively(verb, path.trim_start())
    })
}

fn find_help_text_for_command(table: &[(&[&str], &'static str)], path: &str) -> Option<&'static str> {
    table.iter().find(|(paths, _)| paths.contains(&path)).map(|(_, text)| *text)
}

fn format_example(path: &str, words: &str) -> String {
    format!("skep {path} {words}").trim_end().to_owned()
}

fn extend_argument_help(arg: Arg, path: &str) -> Arg {
    let defaults = arg.get_default_values();
    let is_none = !defaults.is_empty() && defaults.iter().all(|value| NO_VALUES.iter().any(|none| value == none));
    let arg = if is_none { arg.hide_default_value(true) } else { arg };
    // These commands share their flags, but the effect differs.
    let arg = match (path, arg.get_id().as_str()) {
        ("network rm", "force") => arg.help("Accepted for compatibility; a network in use is never removed"),
        ("volume rm", "force") => arg.help("Do not prompt, and ignore a missing volume or a driver error"),
        ("plugin rm", "force") => arg.help("Remove the plugin even if it is enabled"),
        ("node rm", "force") => arg.help("Do not prompt, and remove the node even if it is not down"),
        ("image prune", "all") => arg.help("Remove all unused images, not only dangling ones"),
        ("volume prune", "all") => arg.help("Remove all unused volumes, not only anonymous ones"),
        ("container prune" | "network prune", "all") => arg.hide(true),
        _ => arg,
    };
    match find_help_text_for_command(FILTERS, path) {
        Some(keys) if arg.get_id() == "filter" => {
            arg.value_name("KEY=VALUE").help(format!("Filter by: {keys} (repeatable)"))
        }
        _ => arg,
    }
}

#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::service::spec_from_flags::split_shell_words;
    use crate::flags::SkepCli;

    /// Subcommands that are unsupported or have their own help.
    const WITHOUT_PAGE: [&str; 6] = ["trust", "checkpoint", "daemon", "raft", "compose bridge", "compose publish"];

    /// Lists the problems with one command's help page.
    fn faults(command: &Command, path: &str) -> Vec<String> {
        let mut faults = Vec::new();
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let id = arg.get_id();
            let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
            if help.is_empty() {
                faults.push(format!("{path}: {id} is not described"));
            }
            let shows_default = !arg.get_default_values().is_empty() && !arg.is_hide_default_value_set();
            let takes_value = arg.get_action().takes_values();
            if takes_value && shows_default && (help.contains("default") || arg.get_default_values()[0].is_empty()) {
                faults.push(format!("{path}: the default of {id} is none, or is said twice"));
            }
            if id == "filter" && find_help_text_for_command(FILTERS, path).is_none() {
                faults.push(format!("{path}: --filter does not name its keys"));
            }
        }
        if command.get_subcommands().next().is_none() && find_help_text_for_command(EXAMPLES, path).is_none() {
            faults.push(format!("{path}: there is no example"));
        }
        faults
    }

    fn walk(command: &Command, path: &str, faults_found: &mut Vec<String>) {
        if !WITHOUT_PAGE.contains(&path) && !command.is_hide_set() {
            faults_found.extend(faults(command, path));
        }
        for verb in command.get_subcommands() {
            walk(verb, format!("{path} {}", verb.get_name()).trim_start(), faults_found);
        }
    }

    #[test]
    fn every_page_describes_its_arguments_with_true_defaults_keys_of_filters_and_an_example() {
        let mut found = Vec::new();
        walk(&SkepCli::command_for_help(), "", &mut found);
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    #[test]
    fn every_example_is_understood_as_the_command_that_shows_it() {
        for (paths, words) in EXAMPLES {
            for path in *paths {
                let line = format_example(path, words);
                let typed = line.split(" > ").next().unwrap_or_default();
                let typed = split_shell_words(typed);
                assert!(
                    SkepCli::parse_command_line(&typed).is_ok(),
                    "{line}: {}",
                    SkepCli::parse_command_line(&typed).unwrap_err()
                );
                let mut matches = &SkepCli::command_for_help().try_get_matches_from(&typed).unwrap();
                let mut taken = Vec::new();
                while let Some((name, complete_recursively)) = matches.subcommand() {
                    taken.push(name.to_owned());
                    matches = complete_recursively;
                }
                assert_eq!(taken.join(" "), *path, "{line}");
            }
        }
    }

    #[test]
    fn tables_name_only_commands_that_there_are() {
        let grammar = SkepCli::command_for_help();
        for path in EXAMPLES.iter().chain(FILTERS).flat_map(|(paths, _)| *paths) {
            let found = path.split(' ').try_fold(&grammar, |command, name| command.find_subcommand(name));
            assert!(found.is_some_and(|found| path.ends_with(found.get_name())), "{path}");
        }
    }

    #[test]
    fn prune_shows_all_only_where_it_has_an_effect() {
        assert!(extend_argument_help(Arg::new("all"), "network prune").is_hide_set());
        assert!(!extend_argument_help(Arg::new("all"), "image prune").is_hide_set());
    }
}
