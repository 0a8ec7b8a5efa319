//! Keeps `docs/reference/commands.md` equal to the commands' definitions.

use super::{EXAMPLES, find_help_text_for_command, format_example};
use crate::flags::SkepCli;
use clap::{Arg, Command};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/commands.md");
const INTRODUCTION: &str = "# Commands\n\n<!-- This page is generated from crates/cli/src/flags. -->\n\n\
    `skep COMMAND --help` prints the same. The flags of `skep daemon` are in [its settings](daemon-settings.md).\n";
/// The commands that are explained first, so that others can refer to their flags.
const FIRST: [&str; 3] = ["deploy", "run", "service"];

#[test]
fn the_manual_lists_every_command() {
    let root = SkepCli::command_for_help();
    let mut page = Page { text: INTRODUCTION.to_owned(), ..Page::default() };
    page.add_flags(&root, "");
    let mut commands = visible_subcommands(&root);
    commands.sort_by_key(|command| (!FIRST.contains(&command.get_name()), command.get_name()));
    for command in commands {
        page.add_command(command, command.get_name());
    }
    if std::env::var_os("SKEP_TEST_REWRITE").is_some() {
        std::fs::write(PAGE, page.text).unwrap();
    } else {
        let is_current = std::fs::read_to_string(PAGE).unwrap() == page.text;
        assert!(is_current, "the page is out of date: SKEP_TEST_REWRITE=1 cargo xtask units the_manual_lists");
    }
}

#[derive(Default)]
struct Page {
    text: String,
    /// The rows of each table so far, by the path of its command.
    tables: Vec<(String, Vec<String>)>,
}

impl Page {
    /// A table is not repeated if another command has at least this many of its rows.
    const SHARED_ROWS_MIN: usize = 6;

    fn add_command(&mut self, command: &Command, path: &str) {
        let level = if path.contains(' ') { "###" } else { "##" };
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        self.text += &format!("\n{level} skep {path}\n\n{}.\n", escape(&about));
        if let Some(words) = find_help_text_for_command(EXAMPLES, path) {
            self.text += &format!("\nExample: `{}`\n", format_example(path, words));
        }
        self.add_flags(command, path);
        for verb in visible_subcommands(command) {
            self.add_command(verb, &format!("{path} {}", verb.get_name()));
        }
    }

    fn add_flags(&mut self, command: &Command, path: &str) {
        let all = Vec::from_iter(command.get_arguments().filter(|arg| !arg.is_hide_set()).map(format_row));
        let mut rows = all.clone();
        let is_part =
            |table: &[String]| table.len() >= Self::SHARED_ROWS_MIN && table.iter().all(|row| all.contains(row));
        let parts = self.tables.iter().rev().filter(|(_, table)| is_part(table));
        if let Some((other, shared)) = parts.max_by_key(|(_, table)| table.len()) {
            rows.retain(|row| !shared.contains(row));
            self.text += &format!("\nIt has the arguments of [`{other}`](#skep-{}).\n", other.replace(' ', "-"));
        }
        if !rows.is_empty() {
            self.text += &format!("\n| argument | meaning |\n|---|---|\n{}", rows.concat());
        }
        self.tables.push((path.to_owned(), all));
    }
}

fn visible_subcommands(command: &Command) -> Vec<&Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set()).collect()
}

fn format_row(arg: &Arg) -> String {
    let named = arg.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
    let value = named.unwrap_or_else(|| arg.get_id().as_str().to_uppercase());
    let names = [arg.get_short().map(|short| format!("-{short}")), arg.get_long().map(|long| format!("--{long}"))];
    let names = Vec::from_iter(names.into_iter().flatten()).join(", ");
    let usage = if arg.get_action().takes_values() { format!("{names} {value}") } else { names };
    let mut meaning = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let default = arg.get_default_values().first().filter(|_| arg.get_action().takes_values());
    if let Some(default) = default.filter(|_| !arg.is_hide_default_value_set()) {
        meaning += &format!(" (default: {})", default.to_string_lossy());
    }
    format!("| `{}` | {} |\n", usage.trim().replace('|', "\\|"), escape(&meaning))
}

/// Keeps Markdown from reading a help text as markup.
fn escape(text: &str) -> String {
    let escaped = |symbol: char| if "|<*[".contains(symbol) { format!("\\{symbol}") } else { symbol.to_string() };
    text.replace('\n', " ").chars().map(escaped).collect()
}
