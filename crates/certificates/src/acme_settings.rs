//! The daemon's options for ACME.

use std::path::PathBuf;

/// Settings for the ACME certificate authority from which the leader orders certificates.
#[derive(Debug, Clone)]
pub struct AcmeSettings {
    /// The URL of the ACME directory.
    pub directory: String,
    /// The contact address of the ACME account. May be empty.
    pub email: String,
    /// A PEM file with additional CA certificates to trust for the directory URL.
    pub ca: Option<PathBuf>,
    pub external_account: Option<ExternalAccount>,
    /// The most orders in any three hours.
    pub order_limit: u32,
}

/// An account that the user has with the CA, to which a new ACME account is bound (RFC 8555, 7.3.4).
#[derive(Debug, Clone)]
pub struct ExternalAccount {
    pub key_id: String,
    /// A file with the HMAC key in Base64. It is read only when an ACME account is created.
    pub key_file: PathBuf,
}
