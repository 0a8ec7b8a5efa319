//! Secrets and configs: small files that the swarm hands to tasks.

use crate::cluster::ObjectMeta;
use crate::id::{ConfigId, SecretId};
use crate::stored::{Stored, UnknownFields};
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Eq, Default, Stored)]
pub struct SecretSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The secret's content, 1 to 511,999 bytes. Managers send it only to nodes whose tasks use it.
    pub data: Vec<u8>,
    /// `golang` if `data` is a template to be rendered on each task's node; otherwise empty.
    pub template_driver: String,
    pub unknown: UnknownFields,
}

impl std::fmt::Debug for SecretSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretSpec").field("name", &self.name).field("bytes", &self.data.len()).finish()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Secret {
    pub id: SecretId,
    pub meta: ObjectMeta,
    pub spec: SecretSpec,
    /// If this is a previous version kept for rollback, the id of the secret that was replaced or removed.
    #[stored(sparse)]
    pub former_of: Option<SecretId>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ConfigSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The config's content, 1 to 1,023,999 bytes.
    pub data: Vec<u8>,
    /// `golang` if `data` is a template to be rendered on each task's node; otherwise empty.
    pub template_driver: String,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Config {
    pub id: ConfigId,
    pub meta: ObjectMeta,
    pub spec: ConfigSpec,
    /// If this is a previous version kept for rollback, the id of the config that was replaced or removed.
    #[stored(sparse)]
    pub former_of: Option<ConfigId>,
    pub unknown: UnknownFields,
}
