//! Fills the variables of a stack into a task's environment and secrets. This comes after the rendering of templates,
//! so that a value is never taken for one.

use crate::template::{NodeTemplateFields, expand_spec_template};
use skep_model::container::InjectedFile;
use skep_model::secret::Secret;
use skep_model::stack::variable_secret_id;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_settings::variables::{fill, names_in_secret, pinned_versions};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of one environment value or secret after filling.
const FILLED_BYTES_MAX: usize = 1 << 20;

/// The values of the variables that a task pins, by name. Does not implement `Debug`.
pub(crate) struct TaskVariables(BTreeMap<String, String>);

impl TaskVariables {
    /// Finds the values among the `secrets` of this node.
    ///
    /// # Errors
    /// `Unavailable` if one has not arrived yet.
    pub(crate) fn find(task: &Task, secrets: &BTreeMap<String, Arc<Secret>>) -> Result<Self> {
        let mut values = BTreeMap::new();
        for (name, number) in pinned_versions(&task.spec.container.labels) {
            let Some(secret) = secrets.get(variable_secret_id(&task.service_id, &name, number).as_str()) else {
                return Err(Error::unavailable(format!(
                    "version {number} of variable {name} has not reached this node yet"
                )));
            };
            values.insert(name, String::from_utf8_lossy(&secret.spec.data).into_owned());
        }
        Ok(Self(values))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.0.values().map(String::as_bytes)
    }

    /// Returns the entries of the task's environment that filling changes.
    pub(crate) fn build_injected_env(&self, task: &Task, node: &NodeTemplateFields) -> Result<Vec<InjectedFile>> {
        if self.0.is_empty() {
            return Ok(Vec::new());
        }
        let mut injected = Vec::<InjectedFile>::new();
        for pair in &task.spec.container.env {
            let pair = expand_spec_template(pair, task, node).map_err(|error| error.context("expanding env failed"))?;
            let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));
            // The last entry of a name counts.
            injected.retain(|earlier| earlier.variable.as_deref() != Some(name));
            let filled = self.fill_env_value(name, value)?;
            if filled != value {
                injected.push(InjectedFile {
                    variable: Some(name.into()),
                    data: filled.into(),
                    ..InjectedFile::default()
                });
            }
        }
        Ok(injected)
    }

    pub(crate) fn fill_env_value(&self, name: &str, value: &str) -> Result<String> {
        fill(value, &self.0, FILLED_BYTES_MAX).ok_or_else(|| too_large_error("environment variable", name))
    }

    /// Fills the variables that the label of `secret` lists into its `content`.
    pub(crate) fn fill_secret(&self, secret: &Secret, content: Vec<u8>) -> Result<Vec<u8>> {
        let mut values = BTreeMap::new();
        for name in names_in_secret(&secret.spec.labels) {
            let Some(value) = self.0.get(&name) else {
                let secret = &secret.spec.name;
                return Err(Error::invalid(format!(
                    "secret {secret} needs the variable {name}: deploy the stack again"
                )));
            };
            values.insert(name, value.clone());
        }
        match std::str::from_utf8(&content) {
            Ok(text) if !values.is_empty() => {
                let filled = fill(text, &values, FILLED_BYTES_MAX);
                filled.map(String::into_bytes).ok_or_else(|| too_large_error("secret", &secret.spec.name))
            }
            _ => Ok(content),
        }
    }
}

fn too_large_error(kind: &str, name: &str) -> Error {
    Error::invalid(format!("{kind} {name} is larger than {FILLED_BYTES_MAX} bytes with its variables filled in"))
}
