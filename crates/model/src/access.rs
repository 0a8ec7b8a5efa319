//! Identities with limited access, the names that their stacks own, and the audit log.

use crate::cluster::ObjectMeta;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The TCP port on which managers accept the certificates of identities.
pub const ACCESS_PORT: u16 = 2378;
/// The name under which the audit log lists callers that have no identity.
pub const ROOT: &str = "root";
/// What follows the name of a removed or expired identity in the audit log. Its requests thereby count as another
/// caller's, and cannot push out the entries of what it did before.
pub const REVOKED_SUFFIX: &str = " (revoked)";
/// The owner of what an administrator has taken back. No stack can have this name. Unlike an object without an owner,
/// such an object is not given to the stack in its label.
pub const ADMINISTRATORS: &str = "(administrators)";

/// Whether `name` can be that of a stack with identities.
pub fn is_stack_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.-".contains(letter))
}

/// Whether `stack` is among `patterns`, in which `*` stands for any text.
pub fn includes_stack(patterns: &BTreeSet<String>, stack: &str) -> bool {
    is_stack_name(stack) && patterns.iter().any(|pattern| matches_pattern(pattern, stack))
}

fn matches_pattern(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    #[default]
    View,
    Deploy,
    Admin,
}

impl AccessRole {
    /// Parses a role, or the name that the console has for it.
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "view" | "look" => Some(Self::View),
            "deploy" => Some(Self::Deploy),
            "admin" | "change" => Some(Self::Admin),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        }
    }
}

/// An identity and what it may do. It never changes once it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Grant {
    /// The identity's name.
    pub id: String,
    pub meta: ObjectMeta,
    /// Distinguishes the identity from earlier ones of the same name, whose SSH keys may still be installed.
    pub serial: String,
    pub role: AccessRole,
    /// Names, or patterns with `*`. Empty means the whole swarm.
    pub stacks: BTreeSet<String>,
    /// The stacks that it may fork into one of its own.
    #[stored(sparse)]
    pub forks: BTreeSet<String>,
    /// The host names that its routes may have. `*.NAME` covers every name below `NAME`.
    pub hosts: BTreeSet<String>,
    /// The ranges of ports that it may publish, as the first and the last port.
    pub ports: Vec<(u16, u16)>,
    pub expires_at: Timestamp,
    /// The SHA-256 of its client certificate, in hexadecimal, or empty if it has none.
    pub certificate_digest: String,
    /// The same for its console password, which is random and therefore needs no slow hash.
    pub password_digest: String,
    /// The IP addresses at which it reaches managers, for example through NAT. The managers' certificates list them.
    pub addresses: BTreeSet<String>,
    pub unknown: UnknownFields,
}

impl Grant {
    /// Returns the text with which a trusted program, such as the forced command of an SSH key, acts as this identity.
    pub fn actor(&self) -> String {
        format!("{}:{}", self.id, self.serial)
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_set() && self.expires_at <= now
    }

    /// Whether the identity sees the objects of the stack `owner`, which is empty for objects without an owner.
    pub fn sees(&self, owner: &str) -> bool {
        self.stacks.is_empty() || self.has_stack(owner)
    }

    /// Whether `stack` is granted to the identity, by its name or by a pattern.
    pub fn has_stack(&self, stack: &str) -> bool {
        includes_stack(&self.stacks, stack)
    }

    /// Whether one of the identity's stacks is among `patterns`. Two patterns count only if they are equal.
    pub fn has_any_stack(&self, patterns: &BTreeSet<String>) -> bool {
        patterns.iter().any(|other| self.stacks.contains(other) || self.has_stack(other))
            || self.stacks.iter().any(|own| includes_stack(patterns, own))
    }

    pub fn may_route(&self, host: &str) -> bool {
        let covers = |granted: &String| granted.strip_prefix('*').is_some_and(|domain| host.ends_with(domain));
        self.hosts.contains(host) || self.hosts.iter().any(covers)
    }

    pub fn may_publish(&self, port: u16) -> bool {
        self.ports.iter().any(|(first, last)| (*first..=*last).contains(&port))
    }
}

/// Records that the stack in [`ObjectMeta::owner`] owns a volume name or an image name on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Claim {
    /// `volume/NAME` or `image/REPOSITORY`.
    pub id: String,
    pub meta: ObjectMeta,
    pub unknown: UnknownFields,
}

/// The secret, config or service that a name in a service's settings stands for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Reference {
    /// Empty if there was no such object when the setting was written.
    pub id: String,
    /// While no object has `id`, the first one with one of these full names takes its place.
    pub names: Vec<String>,
    /// The stacks, or patterns, that such an object must be in. An empty name stands for no stack, and an empty set
    /// for any.
    pub stacks: BTreeSet<String>,
    pub unknown: UnknownFields,
}

/// One request for a change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct AuditEntry {
    pub id: String,
    pub meta: ObjectMeta,
    pub at: Timestamp,
    pub who: String,
    pub from: String,
    /// The manager that received the request.
    pub manager: String,
    pub action: String,
    pub subject: String,
    /// What was granted or changed. It has no value that may be secret.
    #[stored(sparse)]
    pub detail: String,
    /// The HTTP status of the response, or 0 if the client left before it.
    pub status: u16,
    pub unknown: UnknownFields,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_only_names_of_stacks() {
        let grant = Grant { stacks: ["pr-*".into(), "*min*".into(), "a*a".into()].into(), ..Grant::default() };
        for stack in ["pr-1", "admin", "aa", "aba"] {
            assert!(grant.has_stack(stack), "{stack}");
        }
        for stack in ["", "a", "pr", "xpr-1", "pr-*", "pr-1/x", ADMINISTRATORS] {
            assert!(!grant.has_stack(stack), "{stack}");
        }
    }

    #[test]
    fn a_wildcard_covers_only_the_names_below_it() {
        let grant = Grant { hosts: ["*.shop.test".into(), "one.test".into()].into(), ..Grant::default() };
        for host in ["a.shop.test", "a.b.shop.test", "*.shop.test", "one.test"] {
            assert!(grant.may_route(host), "{host}");
        }
        for host in ["shop.test", "myshop.test", "*.test", "a.one.test", "*.one.test"] {
            assert!(!grant.may_route(host), "{host}");
        }
    }
}
