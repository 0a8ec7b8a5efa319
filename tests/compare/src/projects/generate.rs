//! Combines the variants of `data/projects/variants.yaml` into few projects, in which each pair of them occurs.

use crate::data;
use anyhow::Result;
use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// With more, a difference is hard to trace, and hardly any key would be tried without the others.
const VARIANTS_PER_PROJECT_MAX: usize = 32;
/// The lists to which several variants can add.
const JOINED_LISTS: [&str; 6] = ["volumes", "ports", "secrets", "configs", "env_file", "extra_hosts"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Catalog {
    /// The compose file without any variant.
    base: Value,
    /// The other files of every project, with their octal mode and content.
    files: BTreeMap<String, (String, String)>,
    /// The host names that each container tries to reach.
    pub(super) names: Vec<String>,
    /// The ports that variants publish.
    pub(super) ports: Vec<u16>,
    variants: BTreeMap<String, Variant>,
}

/// One way to use a key.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Variant {
    /// Keys of the service `app`.
    app: BTreeMap<String, Value>,
    /// Keys from the top of the file.
    top: BTreeMap<String, Value>,
    /// Keys of `app` that Compose refuses beside this variant.
    excludes: Vec<String>,
}

pub(super) struct Project {
    pub(super) name: String,
    pub(super) variants: Vec<String>,
    pub(super) file: Value,
}

impl Catalog {
    pub(super) fn read(filter: Option<&Regex>) -> Result<Self> {
        let mut catalog: Self = data::read_yaml(&data::path("projects/variants.yaml"))?;
        catalog.variants.retain(|name, _| filter.is_none_or(|filter| filter.is_match(name)));
        Ok(catalog)
    }

    /// Fills each project with the variants that add the most pairs which no earlier project has.
    pub(super) fn cover_pairs(&self) -> Vec<Project> {
        let possible = self.possible_pairs();
        let mut missing = possible.clone();
        let mut projects = Vec::new();
        while let Some(&(one, other)) = missing.first() {
            let mut chosen = BTreeSet::from([one, other]);
            while chosen.len() < VARIANTS_PER_PROJECT_MAX {
                let count =
                    |pairs: &BTreeSet<_>, new| chosen.iter().filter(|old| pairs.contains(&(**old, new))).count();
                let unused = self.variants.keys().filter(|new| !chosen.contains(new));
                let fitting = unused.filter(|new| count(&possible, *new) == chosen.len());
                let Some(best) = fitting.max_by_key(|new| count(&missing, *new)) else { break };
                chosen.insert(best);
            }
            missing.retain(|(one, other)| !(chosen.contains(one) && chosen.contains(other)));
            let mut file = self.base.clone();
            for name in &chosen {
                merge("", &mut file, &self.variants[*name].to_file());
            }
            let name = format!("p{}", projects.len());
            projects.push(Project { name, variants: chosen.into_iter().cloned().collect(), file });
        }
        projects
    }

    /// Has each pair in both orders, and each variant with itself.
    fn possible_pairs(&self) -> BTreeSet<(&String, &String)> {
        let mut pairs = BTreeSet::new();
        for (name, one) in &self.variants {
            for (other_name, other) in &self.variants {
                let is_excluded = one.excludes(other) || other.excludes(one);
                if name == other_name || (!is_excluded && merge("", &mut one.to_file(), &other.to_file())) {
                    pairs.insert((name, other_name));
                }
            }
        }
        pairs
    }

    pub(super) fn write(&self, project: &Project, directory: &Path) -> Result<()> {
        for (name, (mode, content)) in &self.files {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap_or(directory))?;
            fs::write(&path, content)?;
            fs::set_permissions(path, Permissions::from_mode(u32::from_str_radix(mode, 8)?))?;
        }
        Ok(fs::write(directory.join("compose.yaml"), format!("{:#}", project.file))?)
    }
}

impl Variant {
    fn to_file(&self) -> Value {
        let mut file = json!({"services": {"app": self.app}});
        merge("", &mut file, &json!(self.top));
        file
    }

    fn excludes(&self, other: &Self) -> bool {
        self.excludes.iter().any(|key| other.app.contains_key(key))
    }
}

/// Adds `more` to the `value` of `key`. Returns `false` if the two contradict each other.
fn merge(key: &str, value: &mut Value, more: &Value) -> bool {
    match (value, more) {
        (Value::Object(fields), Value::Object(more)) => {
            more.iter().all(|(key, more)| merge(key, fields.entry(key).or_insert(Value::Null), more))
        }
        (Value::Array(items), Value::Array(more)) if JOINED_LISTS.contains(&key) => {
            items.extend_from_slice(more);
            true
        }
        (value @ Value::Null, more) => {
            value.clone_from(more);
            true
        }
        (value, more) => value == more,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These reach the host, or need something outside the project. `tests/conformance` tries builds.
    const UNTRIED: [&str; 5] = ["build", "devices", "external_links", "gpus", "privileged"];

    #[test]
    fn every_key_of_a_service_that_the_manual_calls_honoured_has_a_variant() {
        let manual = data::read_text(&data::path("../../../docs/reference/compose-files.md")).unwrap();
        let variants = data::read_text(&data::path("projects/variants.yaml")).unwrap();
        let rows = manual.split_once("## Honoured keys").unwrap().1.lines();
        let cells = rows.filter_map(|row| row.strip_prefix("| `services` | ")?.split(" |").next());
        let keys = cells.flat_map(|cell| cell.split(", ")).map(|key| key.trim_matches('`'));
        let untried: BTreeSet<&str> = keys.filter(|key| !variants.contains(&format!("{key}: "))).collect();
        assert_eq!(untried, UNTRIED.into());
    }

    #[test]
    fn variants_share_a_project_unless_they_contradict_each_other() {
        let catalog = Catalog::read(None).unwrap();
        let projects = catalog.cover_pairs();
        let meet = |pair: [&str; 2]| {
            projects.iter().any(|project| pair.iter().all(|name| project.variants.iter().any(|one| one == name)))
        };
        assert!(catalog.possible_pairs().into_iter().all(|(one, other)| meet([one, other])));
        assert!(meet(["user", "data_directory"]));
        assert!(!meet(["command_list", "command_text"]));
        assert!(!meet(["network_none", "port"]));
    }
}
