//! Completes the names of services, stacks, nodes and contexts for the shells' completion scripts.

use crate::context::{ConnectionSettings, ContextStore, DEFAULT, create_client};
use crate::flags::SkepCli;
use crate::{CommandResult, docker_config};
use anyhow::Context;
use clap::CommandFactory;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_settings::STACK_LABEL;
use std::collections::BTreeSet;
use std::time::Duration;

/// The first argument with which the scripts call skep. The second is the command line up to the cursor.
pub(crate) const VERB: &str = "__complete";
/// How long a key press may block the shell. It leaves time to skip one dead manager.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Marks the word under the cursor while the line is parsed.
const CURSOR: &str = "\u{1}";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Service,
    Stack,
    Node,
    Context,
}

/// Prints the names that can continue `line`, or nothing if no name belongs there.
pub(crate) async fn print_names(line: &str) -> CommandResult {
    let Some(mut words) = shlex::split(&format!("{line}{CURSOR}")) else { return Ok(()) };
    let typed = words.pop().unwrap_or_default().replace(CURSOR, "");
    let Some(kind) = expected_kind(&words).filter(|_| !typed.starts_with('-')) else { return Ok(()) };
    // Without a controlling terminal, `ssh` fails instead of prompting in the middle of the line. This has no effect in
    // the leader of a process group, which a command substitution is not.
    let _ = nix::unistd::setsid();
    let names = tokio::time::timeout(TIMEOUT, fetch_names(kind, &words)).await.context("the daemon is slow")??;
    // The shells insert a name without quoting it, and a node chooses its own.
    let is_plain = |name: &str| name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.+-".contains(letter));
    names.iter().filter(|name| name.starts_with(&typed) && is_plain(name)).for_each(|name| println!("{name}"));
    Ok(())
}

/// Returns what kind of name the word after `words` is, if any.
fn expected_kind(words: &[String]) -> Option<NameKind> {
    let grammar = SkepCli::command().ignore_errors(true);
    let matches = grammar.clone().try_get_matches_from(words.iter().map(String::as_str).chain([CURSOR])).ok()?;
    let is_at_cursor = |matches: &clap::ArgMatches, id: &str| {
        matches.try_get_raw(id).ok().flatten().is_some_and(|mut values| values.any(|value| value == CURSOR))
    };
    if is_at_cursor(&matches, "context") {
        return Some(NameKind::Context);
    }
    let (object, object_matches) = matches.subcommand()?;
    let (verb, verb_matches) = object_matches.subcommand()?;
    let first_argument = grammar.find_subcommand(object)?.find_subcommand(verb)?.get_positionals().next()?;
    let kind = match (object, verb) {
        (_, "create" | "import") | ("node", "add" | "upgrade") => return None,
        ("service", _) => NameKind::Service,
        ("stack", _) => NameKind::Stack,
        ("node", _) => NameKind::Node,
        ("context", _) => NameKind::Context,
        _ => return None,
    };
    is_at_cursor(verb_matches, first_argument.get_id().as_str()).then_some(kind)
}

async fn fetch_names(kind: NameKind, words: &[String]) -> CommandResult<BTreeSet<String>> {
    let flags = parse_global_flags(words).context("the command line is invalid")?;
    if let Some(directory) = flags.config.clone() {
        docker_config::set_config_dir(directory);
    }
    let client = || create_client(&ConnectionSettings::from_flags_and_env(&flags), &flags.tls);
    Ok(match kind {
        NameKind::Context => {
            let stored = ContextStore::open()?.list()?.into_iter().map(|context| context.name);
            stored.chain([DEFAULT.to_owned()]).collect()
        }
        NameKind::Node => {
            let nodes: Vec<Node> = client()?.get_decoded("/nodes").await?;
            nodes.into_iter().map(|node| node.description.hostname).collect()
        }
        NameKind::Service | NameKind::Stack => {
            let services: Vec<Service> = client()?.get_decoded("/services").await?;
            let name = |service: Service| match kind {
                NameKind::Stack => service.spec.labels.get(STACK_LABEL).cloned(),
                _ => Some(service.spec.name),
            };
            services.into_iter().filter_map(name).collect()
        }
    })
}

/// Parses the flags before the subcommand, which select the daemon.
fn parse_global_flags(words: &[String]) -> Option<SkepCli> {
    // They are the longest start of the line that another subcommand can follow.
    let with_other_verb = |end: usize| {
        let flags = SkepCli::parse_command_line(words[..end].iter().map(String::as_str).chain(["version"])).ok()?;
        matches!(flags.verb, crate::flags::TopLevelCommand::Version(_)).then_some(flags)
    };
    (1..=words.len()).rev().find_map(with_other_verb)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        shlex::split(&format!("skep {line}")).unwrap()
    }

    #[test]
    fn names_are_offered_only_where_an_existing_object_is_meant() {
        for (line, expected) in [
            ("service ps", Some(NameKind::Service)),
            ("service rm web", Some(NameKind::Service)),
            ("-H ssh://one service logs --follow", Some(NameKind::Service)),
            ("stack rm", Some(NameKind::Stack)),
            ("node update --availability drain", Some(NameKind::Node)),
            ("context use", Some(NameKind::Context)),
            ("--context", Some(NameKind::Context)),
            ("service update --image", None),
            ("service create", None),
            ("service ls", None),
            ("service", None),
            ("node add", None),
            ("context export production", None),
            ("run", None),
        ] {
            assert_eq!(expected_kind(&words(line)), expected, "{line}");
        }
    }

    #[test]
    fn names_come_from_the_daemon_that_the_line_selects() {
        assert_eq!(parse_global_flags(&words("-c staging service ps")).unwrap().context.unwrap(), "staging");
        assert_eq!(parse_global_flags(&words("--context")).unwrap().context, None);
    }
}
