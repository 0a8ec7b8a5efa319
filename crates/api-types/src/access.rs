//! Identities and the audit log, at `/skep/access`.

use crate::{RedactedString, wire};

/// A request to this path makes its connection act as `?as=` until it closes. That is an identity's `Actor`, or
/// [`ROOT_PREFIX`] and a name for the audit log. `?from=` says where the caller is.
pub const ASSUME_PATH: &str = "/skep/access/assume";
pub const ROOT_PREFIX: &str = "root/";
pub const IDENTITIES_PATH: &str = "/skep/access/identities";
pub const LOGIN_PATH: &str = "/skep/access/login";
pub const LOG_PATH: &str = "/skep/access/log";
pub const OWNERS_PATH: &str = "/skep/access/owners";
/// These four take `?name=`, and `?kind=` and `?stack=` where they apply. They respond with an [`OwnershipChange`].
pub const GIVE_PATH: &str = "/skep/access/give";
pub const TAKE_PATH: &str = "/skep/access/take";
pub const SHARE_PATH: &str = "/skep/access/share";
pub const UNSHARE_PATH: &str = "/skep/access/unshare";

wire! {
    /// What the response of `/info` tells an identity about itself.
    pub CallerInfo {
        /// `view` or `deploy`. Absent for an administrator.
        skep_limited_role: Option<String>,
    }
}

wire!(pub Identity {
    name: String,
    role: String,
    stacks: Vec<String>,
    /// The stacks that it may fork.
    #[serde(skip_serializing_if = "crate::is_default")]
    forks: Vec<String>,
    hosts: Vec<String>,
    /// Each is a port or a range, such as `8000-8010`.
    ports: Vec<String>,
    created_at: String,
    /// Empty if it never expires.
    expires_at: String,
    has_expired: bool,
    /// What a trusted program gives to act as this identity.
    actor: String,
});

wire!(pub IdentityRequest {
    name: String,
    role: String,
    stacks: Vec<String>,
    /// The stacks that it may fork.
    #[serde(skip_serializing_if = "crate::is_default")]
    forks: Vec<String>,
    hosts: Vec<String>,
    ports: Vec<String>,
    /// 0 means that it never expires.
    lifetime_seconds: u64,
    /// The signing request for its client certificate, in PEM.
    certificate_request: String,
    /// Its password for the console.
    password: RedactedString,
    /// The IP addresses under which it reaches managers, if they are not the managers' own.
    addresses: Vec<String>,
});

wire!(pub CreatedIdentity {
    actor: String,
    /// Its client certificate, and that of the authority, in PEM.
    certificate: String,
    authority: String,
    /// The IP addresses of the managers.
    managers: Vec<String>,
    warnings: Vec<String>,
});

wire!(pub OwnedObject { owner: String, kind: String, name: String, shared_with: Vec<String> });

wire!(pub OwnershipChange { warnings: Vec<String> });

wire!(pub Login { name: String, password: RedactedString });

wire!(pub AuditEntry {
    at: String,
    who: String,
    from: String,
    manager: String,
    action: String,
    subject: String,
    /// What was granted or changed.
    detail: String,
    /// `accepted`, `denied`, `failed` or `unknown`.
    result: String,
});
