//! How a spec refers to secrets and configs.

use skep_api_types::service::ServiceSpec;
use skep_settings::ValueType;

/// Label on the second and later versions, with the name that the compose file gives the secret or config.
pub const VERSION_OF_LABEL: &str = "skep.version-of";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Secret,
    Config,
}

impl FileKind {
    /// The kind's name in messages. With an `s`, it is the path of the API.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Whether the value of the service label `key` is the name of a file of this kind.
    pub fn is_named_in_label(self, key: &str) -> bool {
        let value_type = match self {
            Self::Secret => ValueType::Secret,
            Self::Config => ValueType::Config,
        };
        skep_settings::find(key).is_some_and(|setting| setting.value_type == value_type)
    }

    /// Whether the service `spec` of `stack` refers to the secret or config `name`.
    pub fn is_used_by(self, spec: &ServiceSpec, stack: &str, name: &str) -> bool {
        let is_mounted = match (self, &spec.task_template.container_spec) {
            (Self::Secret, Some(container)) => container.secrets.iter().any(|secret| secret.secret_name == name),
            (Self::Config, Some(container)) => container.configs.iter().any(|config| config.config_name == name),
            (_, None) => false,
        };
        is_mounted
            || spec
                .labels
                .iter()
                .any(|(key, value)| self.is_named_in_label(key) && is_named_by_label(value, stack, name))
    }

    /// Makes the service `spec` of `stack` refer to `version` wherever it refers to `name`.
    pub fn use_version(self, spec: &mut ServiceSpec, stack: &str, name: &str, version: &str) {
        let container = spec.container_mut();
        let references: Vec<&mut String> = match self {
            Self::Secret => container.secrets.iter_mut().map(|secret| &mut secret.secret_name).collect(),
            Self::Config => container.configs.iter_mut().map(|config| &mut config.config_name).collect(),
        };
        for reference in references {
            if reference == name {
                *reference = version.into();
            }
        }
        for (key, value) in &mut spec.labels {
            if self.is_named_in_label(key) && is_named_by_label(value, stack, name) {
                *value = version.into();
            }
        }
    }
}

fn is_named_by_label(value: &str, stack: &str, name: &str) -> bool {
    let value = value.trim();
    value == name || format!("{stack}_{value}") == name
}
