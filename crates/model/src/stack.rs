//! Stacks, and the variables that the swarm keeps for them.

use crate::cluster::{ObjectMeta, SecretBytes};
use crate::fork::{Fork, ForkOutcome};
use crate::id::{SecretId, ServiceId};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Stack {
    /// The stack's name.
    pub id: String,
    pub meta: ObjectMeta,
    pub variables: BTreeMap<String, Variable>,
    #[stored(sparse)]
    pub fork: Option<Fork>,
    #[stored(sparse)]
    pub last_drill: Option<ForkOutcome>,
    #[stored(sparse)]
    pub last_rehearsal: Option<ForkOutcome>,
    /// The names of its last forks that have expired, oldest first.
    #[stored(sparse)]
    pub expired_forks: Vec<String>,
    /// The last services that were removed while the stack went on, oldest first. Their history stays with the stack.
    #[stored(sparse)]
    pub former_services: Vec<FormerService>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct FormerService {
    pub id: ServiceId,
    pub name: String,
    /// See [`ObjectMeta::owner`].
    pub owner: String,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Variable {
    /// The number of the version that the next deploy uses, or 0 if the variable has been removed.
    pub current: u64,
    pub updated_at: Timestamp,
    /// Oldest first.
    pub versions: Vec<VariableVersion>,
    pub unknown: UnknownFields,
}

/// One value of a variable. It never changes, so a task gets the same value whenever it starts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VariableVersion {
    pub number: u64,
    /// Text in UTF-8.
    pub value: SecretBytes,
    pub unknown: UnknownFields,
}

impl Stack {
    pub fn value(&self, name: &str, number: u64) -> Option<&SecretBytes> {
        let versions = &self.variables.get(name)?.versions;
        versions.iter().find(|version| version.number == number).map(|version| &version.value)
    }

    /// Returns the size of all versions of all variables.
    pub fn value_bytes(&self) -> usize {
        self.variables.values().flat_map(|variable| &variable.versions).map(|version| version.value.0.len()).sum()
    }

    /// Empties every value, and drops what tasks have printed.
    pub fn redact_values(&mut self) {
        for outcome in self.last_drill.iter_mut().chain(&mut self.last_rehearsal) {
            outcome.failure.truncate(outcome.failure.find('\n').unwrap_or(usize::MAX));
        }
        for version in self.variables.values_mut().flat_map(|variable| &mut variable.versions) {
            version.value = SecretBytes::default();
        }
    }
}

/// Returns the id of the secret as which the nodes of a service's tasks receive one version of a variable.
pub fn variable_secret_id(service: &ServiceId, name: &str, number: u64) -> SecretId {
    SecretId(format!("variable/{service}/{name}/{number}"))
}
