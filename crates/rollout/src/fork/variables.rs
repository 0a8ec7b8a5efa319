//! Gives the services that a fork takes from its source the fork's own variables.

use skep_api_types::service::ContainerSpec;
use skep_settings::variables::{PIN_PREFIX, Piece, format, parse, pinned_versions};
use std::collections::{BTreeMap, BTreeSet};

/// `own` has their versions. Each replaces the source's variable, and any environment entry of its name, because the
/// source may have its keys from `.env`.
pub(super) fn use_own_variables(container: &mut ContainerSpec, own: &BTreeMap<String, u64>) {
    let pinned = |container: &ContainerSpec| BTreeSet::from_iter(pinned_versions(&container.labels).into_keys());
    let before = pinned(container);
    for (name, version) in own {
        if before.contains(name) || container.env.iter().any(|entry| split(entry).0 == name) {
            container.labels.insert(format!("{PIN_PREFIX}{name}"), version.to_string());
        }
    }
    let after = pinned(container);
    for entry in &mut container.env {
        let (key, pieces) = match split(entry) {
            (key, _) if own.contains_key(key) => (key, vec![Piece::Reference(key.to_owned())]),
            (key, Some(value)) => (key, parse(value, &before)),
            (_, None) => continue,
        };
        *entry = format!("{key}={}", format(&pieces, &after));
    }
}

fn split(entry: &str) -> (&str, Option<&str>) {
    entry.split_once('=').map_or((entry, None), |(key, value)| (key, Some(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_variable_replaces_the_entry_of_its_name_and_no_literal_text() {
        let mut container = ContainerSpec {
            env: ["KEY=live", "URL=db/${PASSWORD}", "NOTE=${KEY}", "EMPTY=", "BARE"].map(String::from).into(),
            labels: [(format!("{PIN_PREFIX}PASSWORD"), "1".into())].into(),
            ..ContainerSpec::default()
        };
        use_own_variables(&mut container, &[("KEY".into(), 1), ("PASSWORD".into(), 2), ("UNUSED".into(), 1)].into());
        assert_eq!(container.env, ["KEY=${KEY}", "URL=db/${PASSWORD}", "NOTE=$${KEY}", "EMPTY=", "BARE"]);
        assert_eq!(pinned_versions(&container.labels), [("KEY".into(), 1), ("PASSWORD".into(), 2)].into());
    }
}
