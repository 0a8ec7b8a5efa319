//! The table of the service settings that are stored as `skep.*` labels. Does no I/O.
//!
//! The flags of `service create` and `service update`, the keys of `x-skep`, the warnings about labels without effect,
//! the rules for limited identities, the required feature levels and `docs/reference/service-settings.md` all derive from it.
//!
//! To add a setting:
//!
//! 1. Add its label and its [`Setting`] to the file of its subject in `table/`.
//! 2. Parse its value where it takes effect. The parsers are in `skep_cluster`.
//! 3. Rewrite `docs/reference/service-settings.md` with `SKEP_TEST_REWRITE=1 cargo test -p skep-settings`.

#[cfg(test)]
mod reference_tests;
mod setting;
pub mod stack_names;
mod table;
pub mod variables;

pub use setting::{Access, Flag, Level, PREFIX, Section, Setting, ValueType};
pub use table::{
    SECTIONS, autoscaling::*, backups::*, compose_keys::*, forks::*, host_access::*, image_tags::*, jobs::*,
    networks::*, releases::*, routes::*, standbys::*, state::*, volumes::*,
};

/// Docker's label that names the stack of an object.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// Docker's service label that holds the image's name as written in the compose file.
pub const STACK_IMAGE_LABEL: &str = "com.docker.stack.image";
/// The service label that says that `skep deploy` has read the file as Compose does. It lacks the prefix of settings,
/// because a manager of 0.4 would refuse it to a limited identity.
pub const COMPOSE_READING_LABEL: &str = "skep-read-as";

/// Maximum number of edits between an unknown name and the one that is suggested for it.
const TYPO_DISTANCE_MAX: usize = 3;

/// Lists all settings in the order of the table.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    SECTIONS.iter().flat_map(|section| section.settings)
}

/// Finds the setting of a label's `key`, which may end in `@PLACE` if the setting is one of routes.
pub fn find(key: &str) -> Option<&'static Setting> {
    let label = without_place(key);
    let setting = all().find(|setting| setting.label == label)?;
    (label == key || setting.is_per_route()).then_some(setting)
}

/// Removes `@PLACE` from the end of a label's key.
pub fn without_place(key: &str) -> &str {
    key.split_once('@').map_or(key, |(label, _)| label)
}

/// Returns the most similar of the `known` names, if `given` can be a misspelling of it.
pub fn closest_name<'a>(given: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, name) = known.map(|name| (strsim::damerau_levenshtein(given, name), name)).min()?;
    (distance <= TYPO_DISTANCE_MAX).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_is_complete_and_consistent() {
        for setting in all() {
            let label = setting.label;
            assert!(label.starts_with(PREFIX) && !setting.help.is_empty(), "{label}");
            assert_eq!(all().filter(|other| other.label == label).count(), 1, "{label}");
            assert!(setting.needs.is_none_or(|needed| find(needed).is_some()), "{label}");
            assert!(!setting.is_per_route() || setting.needs == Some(HTTPS), "{label}");
        }
    }

    #[test]
    fn the_help_states_the_default() {
        for setting in all() {
            let Some(default) = setting.default else { continue };
            let words: Vec<&str> = setting.help.split([' ', ',', '(', ')']).collect();
            assert!(words.contains(&default) && words.contains(&"default"), "{}", setting.label);
        }
    }

    #[test]
    fn only_a_setting_of_routes_has_a_place() {
        assert_eq!(find("skep.https-allow@a.test/x@y").unwrap().label, HTTPS_ALLOW);
        for unknown in ["skep.https@a.test", "skep.backup@a.test", "skep.https-other", "backup"] {
            assert!(find(unknown).is_none(), "{unknown}");
        }
    }
}
