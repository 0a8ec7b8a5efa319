//! Secrets and configs: small files that the swarm hands to tasks.

use crate::cluster::Meta;
use crate::id::{ConfigId, SecretId};
use crate::stored::{Stored, Unknown};
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Eq, Default, Stored)]
pub struct SecretSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// 1 to 511,999 bytes. Never leaves the managers but to nodes whose tasks use it.
    pub data: Vec<u8>,
    /// `golang`: `data` is a template that each task's node fills in. Empty: it is not.
    pub template_driver: String,
    pub unknown: Unknown,
}

impl std::fmt::Debug for SecretSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretSpec").field("name", &self.name).field("bytes", &self.data.len()).finish()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Secret {
    pub id: SecretId,
    pub meta: Meta,
    pub spec: SecretSpec,
    /// The secret that had this content, if it was replaced or removed and is kept for a rollback.
    #[stored(sparse)]
    pub former_of: Option<SecretId>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ConfigSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// 1 to 1,023,999 bytes.
    pub data: Vec<u8>,
    /// `golang`: `data` is a template that each task's node fills in. Empty: it is not.
    pub template_driver: String,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Config {
    pub id: ConfigId,
    pub meta: Meta,
    pub spec: ConfigSpec,
    /// As [`Secret::former_of`].
    #[stored(sparse)]
    pub former_of: Option<ConfigId>,
    pub unknown: Unknown,
}
