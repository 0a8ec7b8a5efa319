//! The numbered states of a stack that `skep deploy` creates.

use crate::cluster::ObjectMeta;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The beginning of a release's id. The stack's name, a dot and the release's number follow.
pub const RELEASE_PREFIX: &str = "skep.release.";

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Release {
    pub id: String,
    pub meta: ObjectMeta,
    pub stack: String,
    pub number: u64,
    pub status: ReleaseStatus,
    /// Earlier than the object, if the release was first stored in a secret.
    pub created_at: Timestamp,
    /// Pruning keeps the last copy of each.
    pub images: BTreeSet<String>,
    /// The specs, as the client has sent them.
    pub content: ConfidentialJson,
    /// Why it has failed, in one line.
    pub cause: String,
    /// The names of the services whose tasks failed during its rollout.
    pub failed_services: BTreeSet<String>,
    /// Whether its failure needs no more attention.
    pub is_resolved: bool,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseStatus {
    #[default]
    Unfinished,
    Succeeded,
    RolledBack,
    /// It may be deployed in part.
    Failed,
}

impl ReleaseStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unfinished => "unfinished",
            Self::Succeeded => "succeeded",
            Self::RolledBack => "rolled back",
            Self::Failed => "failed",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        [Self::Unfinished, Self::Succeeded, Self::RolledBack, Self::Failed].into_iter().find(|one| one.as_str() == text)
    }
}

/// JSON in the API's types, which may hold passwords. `Debug` prints only its size.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ConfidentialJson(pub String);

impl Stored for ConfidentialJson {}

impl std::fmt::Debug for ConfidentialJson {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}
