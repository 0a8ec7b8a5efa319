//! The names of a container's network interfaces: a prefix that the network chooses, and a number.

use skep_model::network::NetworkSpec;
use skep_model::{Error, Result};

const OPTION_PREFIX: &str = "com.docker.network.container_iface_prefix";
pub(super) const DEFAULT_PREFIX: &str = "eth";
/// Linux allows 15 characters, and the number may need two.
const PREFIX_CHARS_MAX: usize = 13;

/// Returns a network's prefix for interface names. An invalid one is ignored, since earlier versions stored any value.
pub(super) fn interface_prefix(spec: &NetworkSpec) -> &str {
    spec.options.get(OPTION_PREFIX).filter(|prefix| is_valid(prefix)).map_or(DEFAULT_PREFIX, String::as_str)
}

pub(super) fn validate_interface_prefix(spec: &NetworkSpec) -> Result<()> {
    match spec.options.get(OPTION_PREFIX).filter(|prefix| !prefix.is_empty() && !is_valid(prefix)) {
        Some(prefix) => Err(Error::invalid(format!(
            "invalid {OPTION_PREFIX} {prefix:?}: use up to {PREFIX_CHARS_MAX} letters, digits, dashes or underscores"
        ))),
        None => Ok(()),
    }
}

fn is_valid(prefix: &str) -> bool {
    (1..=PREFIX_CHARS_MAX).contains(&prefix.len())
        && prefix.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

/// Returns the number after the highest one that `prefix` has in `names`, so that gaps are not refilled.
pub(super) fn next_interface_number(prefix: &str, names: &[String]) -> Option<usize> {
    let numbers = names.iter().filter_map(|name| name.strip_prefix(prefix)?.parse().ok());
    numbers.map(|number: usize| number + 1).max()
}

/// Returns the name with `number`, after advancing that past the names that a user has `requested` for other endpoints.
pub(super) fn free_interface_name(prefix: &str, number: &mut usize, requested: &[&str]) -> String {
    while requested.contains(&format!("{prefix}{number}").as_str()) {
        *number += 1;
    }
    format!("{prefix}{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_prefix_is_numbered_on_its_own() {
        let names = ["lo", "eth0", "eth2", "net0"].map(str::to_owned);
        let next = ["eth", "net", "wan"].map(|prefix| next_interface_number(prefix, &names));
        assert_eq!(next, [Some(3), Some(1), None]);
        assert_eq!(free_interface_name("net", &mut 0, &["net0", "eth1"]), "net1");
    }

    #[test]
    fn a_prefix_that_linux_would_refuse_is_rejected_and_never_used() {
        for (prefix, is_accepted, used) in [("net", true, "net"), ("", true, "eth"), ("a/b", false, "eth")] {
            let spec = NetworkSpec { options: [(OPTION_PREFIX.into(), prefix.into())].into(), ..Default::default() };
            assert_eq!((validate_interface_prefix(&spec).is_ok(), interface_prefix(&spec)), (is_accepted, used));
        }
    }
}
