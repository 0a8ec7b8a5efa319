//! Edits the environment of a service's spec together with the versions of stored variables that it pins.

use crate::interpolate::expand_with_stored;
use skep_api_types::service::ContainerSpec;
use skep_api_types::variable::{EnvSources, EnvTemplate, Variables};
use skep_settings::variables::{PIN_PREFIX, Piece, format, parse, pinned_versions};
use std::collections::{BTreeMap, BTreeSet};

/// The environment of a container, split at its references to stored variables.
pub struct TaskEnv {
    /// An entry that is only a name has no pieces.
    entries: Vec<(String, Vec<Piece>)>,
    /// Variables to pin although no entry refers to them, such as those in secrets.
    pub other_variables: BTreeSet<String>,
}

impl TaskEnv {
    #[must_use]
    pub fn read(container: &ContainerSpec) -> Self {
        let names = pinned_versions(&container.labels).into_keys().collect();
        let read_entry = |entry: &String| match entry.split_once('=') {
            Some((key, value)) => (key.to_owned(), parse(value, &names)),
            None => (entry.clone(), Vec::new()),
        };
        Self { entries: container.env.iter().map(read_entry).collect(), other_variables: BTreeSet::new() }
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.entries.iter().map(|(key, _)| key)
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&[Piece]> {
        self.entries.iter().rfind(|(name, _)| name == key).map(|(_, pieces)| pieces.as_slice())
    }

    /// Lists the stored variables in the value of `key`.
    #[must_use]
    pub fn references(&self, key: &str) -> Vec<&Piece> {
        self.get(key).unwrap_or_default().iter().filter(|piece| matches!(piece, Piece::Reference(_))).collect()
    }

    /// Removes the entries from `sources` that `service update` has changed since they were `released`.
    pub fn forget_changed_sources(&self, released: &Self, sources: &mut EnvSources) {
        sources.env_templates.retain(|key, _| self.get(key) == released.get(key));
        sources.literals.retain(|key| self.get(key) == released.get(key));
    }

    /// Changes the value of `key`, if there is such an entry.
    pub fn replace(&mut self, key: &str, pieces: &[Piece]) {
        for (_, value) in self.entries.iter_mut().filter(|(name, _)| name == key) {
            *value = pieces.to_vec();
        }
    }

    /// Interpolates the `templates` with the `stored` variables. Returns the variables that are unset and have no default.
    ///
    /// # Errors
    /// A variable in `${NAME:?}` has no value.
    pub fn apply_templates(
        &mut self,
        templates: &BTreeMap<String, EnvTemplate>,
        stored: &Variables,
    ) -> Result<BTreeSet<String>, String> {
        let mut unset = BTreeSet::new();
        for (key, template) in templates {
            let text = match &template.text {
                Some(text) => text.0.clone(),
                None if stored.contains_key(key) => format!("${key}"),
                None => {
                    self.replace(key, &[]);
                    continue;
                }
            };
            let local = template.local.iter().filter(|(name, _)| stored.get(*name).is_none_or(|it| !it.overrides));
            let local = local.map(|(name, value)| (name.clone(), value.0.clone())).collect();
            let expansion = expand_with_stored(&text, &local, stored)?;
            self.replace(key, &expansion.pieces);
            self.other_variables.extend(expansion.stored);
            unset.extend(expansion.unset);
        }
        Ok(unset)
    }

    /// Gives `container` this environment, and pins the versions in `stored` of the variables that it needs.
    ///
    /// # Errors
    /// One of them is not in `stored`.
    pub fn write(mut self, container: &mut ContainerSpec, stored: &Variables) -> Result<(), String> {
        for (name, _) in stored.iter().filter(|(_, variable)| variable.overrides) {
            self.replace(name, &[Piece::Reference(name.clone())]);
        }
        let mut names = self.other_variables;
        for piece in self.entries.iter().flat_map(|(_, pieces)| pieces) {
            if let Piece::Reference(name) = piece {
                names.insert(name.clone());
            }
        }
        container.labels.retain(|key, _| !key.starts_with(PIN_PREFIX));
        for name in &names {
            let variable = stored.get(name).ok_or_else(|| format!("required variable {name} is missing a value"))?;
            container.labels.insert(format!("{PIN_PREFIX}{name}"), variable.version.to_string());
        }
        container.env.clear();
        for (key, pieces) in self.entries {
            container.env.push(if pieces.is_empty() { key } else { format!("{key}={}", format(&pieces, &names)) });
        }
        Ok(())
    }
}
