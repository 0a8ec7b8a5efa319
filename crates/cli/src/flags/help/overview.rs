//! The first help page, which groups the commands.

use clap::Command;

/// The commands that most people need, each with its purpose and an example.
const EVERYDAY: [(&str, &str, &str); 8] = [
    ("node", "Add and manage servers", "node add root@one"),
    ("deploy", "Deploy this directory's app", "deploy --diff"),
    ("stack", "Follow an app, or roll it back", "stack logs -f shop"),
    ("service", "Manage one part of an app", "service why shop_web"),
    ("env", "Store an app's variables", "env set DB_PASSWORD"),
    ("exec", "Run a command in a container", "exec -it shop_db.1 sh"),
    ("run", "Run a container on this host", "run --rm -it busybox"),
    ("doctor", "Find and explain problems", "doctor"),
];

const GROUPS: [(&str, &str); 4] = [
    ("Swarm", "swarm secret config certificate alert access console forward context"),
    (
        "Containers",
        "ps logs compose container start stop restart rm inspect top stats attach commit cp create diff export kill pause \
         unpause port rename update wait checkpoint",
    ),
    (
        "Images",
        "build pull push images image builder tag rmi save load import history search login logout manifest trust",
    ),
    ("This host", "volume network info version events system plugin import-docker daemon raft completion man"),
];

const NAME_WIDTH: usize = 15;
const PURPOSE_WIDTH: usize = 33;

pub(super) fn group_commands(root: Command) -> Command {
    let mut text = "{about}\n\n{usage-heading} {usage}\n\nEveryday commands:\n".to_owned();
    for (name, purpose, example) in EVERYDAY {
        text += &format!("  {name:NAME_WIDTH$}{purpose:PURPOSE_WIDTH$}skep {example}\n");
    }
    for (title, names) in GROUPS {
        text += &format!("\n{title}:\n");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {:NAME_WIDTH$}{about}\n", command.get_name());
        }
    }
    root.help_template(text + "\nOptions:\n{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::SkepCli;

    #[test]
    fn each_command_is_listed_once() {
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
        let mut listed = Vec::from_iter(EVERYDAY.iter().map(|(name, ..)| *name).chain(grouped));
        let root = SkepCli::command_for_help();
        let mut all = Vec::from_iter(root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name));
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn each_example_is_understood() {
        for (name, _, example) in EVERYDAY {
            let parsed = SkepCli::parse_command_line(["skep"].into_iter().chain(example.split(' ')));
            assert!(example.starts_with(name) && parsed.is_ok(), "{example}");
        }
    }
}
