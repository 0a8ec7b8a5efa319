//! Makes the daemon's error messages friendlier. The daemon keeps Docker's wording because Docker clients match on it,
//! so this module replaces IDs with names and adds hints.

use std::collections::BTreeMap;

/// Swarm object kinds as named in error messages, each with the API path for looking up its names.
const KINDS: [(&str, &str); 5] =
    [("node", "nodes"), ("network", "networks"), ("service", "services"), ("secret", "secrets"), ("config", "configs")];
/// Length of a swarm object ID.
const ID_LENGTH: usize = 25;

/// Pairs of an error message substring and a hint to print on its own line. The first match is used.
const HINTS: [(&str, &str); 8] = [
    (
        "The swarm does not have a leader",
        "Start the other managers: 'skep system doctor' names those that cannot be reached. If they are lost for \
         good, 'skep swarm init --force-new-cluster' here makes this node the only manager, using its copy of \
         the swarm state.",
    ),
    (
        "is not down and can't be removed",
        "Drain it ('skep node update --availability drain NODE') and stop its daemon first, or use --force.",
    ),
    ("must be demoted to worker before removal", "Run 'skep node demote NODE' first; its tasks keep running."),
    (
        "remote CA does not match fingerprint",
        "The token is of another swarm, or Docker runs there: nodes of Docker and of skep cannot share a swarm. 'skep \
         swarm import SOCKET' takes over a running one of Docker's.",
    ),
    ("is in use by service", "Remove these services, or take it from them with 'skep service update'."),
    ("is in use by the following service", "Remove these services, or take it from them with 'skep service update'."),
    (
        "mount root filesystem",
        "The data root may be on a file system that overlayfs cannot write to: 'skep system doctor' says what helps.",
    ),
    ("the shim ended without a reason", "'skep system doctor' lists the container features that this machine lacks."),
];

/// Phrases in the daemon's error messages, each paired with the text that the CLI shows instead. The daemon's claim
/// that the swarm has no leader is reworded, because there could be a leader that this manager cannot reach.
const REWORDINGS: [(&str, &str); 2] = [
    ("\"docker swarm ", "\"skep swarm "),
    ("the swarm does not have a leader at present", "this manager hears of no leader ('skep system doctor' says more)"),
];

/// Applies the `REWORDINGS` replacements to a daemon message.
pub(crate) fn reword_daemon_error(message: &str) -> String {
    REWORDINGS.iter().fold(message.to_owned(), |text, (theirs, ours)| text.replace(theirs, ours))
}

/// Formats a daemon error for display, appending a hint if one matches.
pub(super) fn format_with_hint(message: &str) -> String {
    let own = reword_daemon_error(message);
    match HINTS.iter().find(|(part, _)| message.contains(part)) {
        Some((_, next)) => format!("{own}\n{next}"),
        None => own,
    }
}

/// Finds swarm object IDs in an error message and maps each to the API path for looking up its name. `typed` is the
/// text of the user's request; IDs that occur in it are skipped.
pub(super) fn find_object_ids(message: &str, typed: &str) -> BTreeMap<String, String> {
    let words: Vec<&str> =
        message.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let is_id = |word: &str| {
        word.len() == ID_LENGTH && word.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
    };
    let mut kind = None;
    let mut found = BTreeMap::new();
    for word in words {
        kind = KINDS.iter().find(|(name, _)| word.trim_end_matches('s') == *name).or(kind);
        if let Some((_, path)) = kind
            && is_id(word)
            && !typed.contains(word)
        {
            found.insert(word.to_owned(), format!("/{path}/{word}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "6ysnl0000000000000000000a";
    const OTHER: &str = "4apt80000000000000000000b";

    #[test]
    fn ids_that_the_user_did_not_type_are_found_with_their_kind() {
        let message = format!("network {NODE} is in use by service {OTHER}");
        let paths = |typed: &str| find_object_ids(&message, typed).into_values().collect::<Vec<_>>();
        assert_eq!(paths("/networks/app"), [format!("/services/{OTHER}"), format!("/networks/{NODE}")]);
        assert_eq!(paths(&format!("/networks/{NODE}")), [format!("/services/{OTHER}")]);
        assert!(find_object_ids("node web is not down", "").is_empty());
    }

    #[test]
    fn refusals_name_this_program_and_the_next_step() {
        let format_with_hint = |message: &str| super::format_with_hint(message);
        assert_eq!(format_with_hint("Use \"docker swarm init\" now"), "Use \"skep swarm init\" now");
        assert!(format_with_hint("node n1 is not down and can't be removed").contains("\nDrain it"));
        assert_eq!(format_with_hint("No such container: x"), "No such container: x");
    }
}
