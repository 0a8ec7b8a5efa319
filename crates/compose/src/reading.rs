//! The two meanings that a compose file can have in a swarm.

use skep_api_types::service::ServiceSpec;
use skep_settings::COMPOSE_READING_LABEL;
use std::fmt;
use std::str::FromStr;

/// How `skep deploy` understands a file. Every other way to load a project has [`Reading::Stack`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reading {
    /// As `docker compose up` does.
    #[default]
    Compose,
    /// As `docker stack deploy` does.
    Stack,
}

impl Reading {
    /// Returns the reading that has produced `spec`.
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Self {
        if spec.labels.contains_key(COMPOSE_READING_LABEL) { Self::Compose } else { Self::Stack }
    }
}

impl fmt::Display for Reading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Compose => "compose",
            Self::Stack => "stack",
        })
    }
}

impl FromStr for Reading {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "compose" => Ok(Self::Compose),
            "stack" => Ok(Self::Stack),
            _ => Err("use compose or stack"),
        }
    }
}
