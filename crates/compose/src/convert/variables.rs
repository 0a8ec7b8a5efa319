//! Makes the services and secrets of a stack refer to its stored variables.

use super::{SecretOrConfigSpec, StackService};
use crate::error::{Error, Result};
use crate::project::Project;
use crate::stored_variables::{TextSource, misplaced_variable_message};
use crate::task_env::TaskEnv;
use crate::yaml_tree::Node;
use skep_api_types::variable::{EnvSources, EnvTemplate};
use skep_settings::ValueType;
use skep_settings::variables::names_in_secret;
use std::collections::{BTreeMap, BTreeSet};

impl Project {
    /// Describes how the files define the environment of each service, by service key.
    #[must_use]
    pub fn env_sources(&self) -> BTreeMap<String, EnvSources> {
        let mut all = BTreeMap::<String, EnvSources>::new();
        for (service, node) in self.section_entries("services") {
            for (key, value) in node.get("environment").into_iter().flat_map(Node::entries) {
                let sources = all.entry(service.clone()).or_default();
                match self.stored.source_of(value) {
                    Some(TextSource::Literal) => {
                        sources.literals.insert(key.clone());
                    }
                    Some(TextSource::Template(template, _)) => {
                        sources.env_templates.insert(key.clone(), template.clone());
                    }
                    None if value.is_null() => {
                        sources.env_templates.insert(key.clone(), EnvTemplate::default());
                    }
                    None => {}
                }
            }
        }
        all
    }

    /// Lists the stored variables that the files name, but for which the client has a value of its own.
    #[must_use]
    pub fn shadowed_variables(&self) -> Vec<String> {
        self.local_variables().into_iter().filter(|name| self.stored.variables.contains_key(name)).collect()
    }

    /// Lists the variables that the files name, and for which the client has a value.
    #[must_use]
    pub fn local_variables(&self) -> BTreeSet<String> {
        let mut named: BTreeSet<String> = self.used_variables().map(|used| used.name.clone()).collect();
        named.extend(self.section_entries("secrets").map(|(_, node)| node.get_string_or_empty("environment")));
        for (_, service) in self.section_entries("services") {
            for (key, value) in service.get("environment").into_iter().flat_map(Node::entries) {
                if value.as_text().as_ref() == self.env_variable(key) && self.stored.source_of(value).is_none() {
                    named.insert(key.clone());
                }
            }
        }
        named.retain(|name| self.env_variable(name).is_some());
        named
    }

    /// Whether only the swarm has a value for the variable `name`.
    pub(super) fn is_only_stored(&self, name: &str) -> bool {
        self.stored.variables.contains_key(name) && self.env_variable(name).is_none()
    }

    /// Fails if `place`, which the client fills in, needs the value of a stored variable.
    pub(super) fn refuse_stored_variable(&self, name: &str, node: &Node, place: &str) -> Result<()> {
        if self.is_only_stored(name) {
            return Err(node.error_at_node(&misplaced_variable_message(name, place)));
        }
        Ok(())
    }

    /// Lists the stored variables in the content of the secret that `node` defines.
    pub(super) fn variables_in_secret(&self, node: &Node) -> Vec<String> {
        let variable = node.get_string_or_empty("environment");
        match node.get("content").and_then(|content| self.stored.source_of(content)) {
            Some(TextSource::Template(_, names)) => names.iter().cloned().collect(),
            _ if self.is_only_stored(&variable) => vec![variable],
            _ => Vec::new(),
        }
    }
}

/// Pins the current versions of the stored variables that the `services` of `stack` use.
///
/// # Errors
/// A setting names a secret with such a variable.
pub(super) fn pin_variables(
    project: &Project,
    stack: &str,
    services: &mut [StackService],
    secrets: &[SecretOrConfigSpec],
) -> Result<()> {
    let stored = &project.stored.variables;
    if stored.is_empty() {
        return Ok(());
    }
    let mut sources = project.env_sources();
    for service in services {
        refuse_variables_in_settings(stack, service, secrets)?;
        let container = service.spec.container_mut();
        let mut env = TaskEnv::read(container);
        for secret in secrets {
            if container.secrets.iter().any(|used| used.secret_name == secret.name) {
                env.other_variables.extend(names_in_secret(&secret.body.labels));
            }
        }
        let templates = sources.remove(&service.key).unwrap_or_default().env_templates;
        let in_service = |reason| Error::Whole(format!("service {}: {reason}", service.key));
        env.apply_templates(&templates, stored).map_err(in_service)?;
        env.write(container, stored).map_err(in_service)?;
    }
    Ok(())
}

fn refuse_variables_in_settings(stack: &str, service: &StackService, secrets: &[SecretOrConfigSpec]) -> Result<()> {
    for (label, value) in &service.spec.labels {
        let names = [value.trim().to_owned(), format!("{stack}_{}", value.trim())];
        if skep_settings::find(label).is_some_and(|setting| setting.value_type == ValueType::Secret)
            && let Some(secret) = secrets.iter().find(|secret| names.contains(&secret.name))
            && let Some(variable) = names_in_secret(&secret.body.labels).first()
        {
            return Err(Error::Whole(format!(
                "service {}: {label} names secret {value}, but the stored variable {variable} in it is filled in only for \
                 tasks. Make the secret with skep secret create, and declare it as external",
                service.key
            )));
        }
    }
    Ok(())
}
