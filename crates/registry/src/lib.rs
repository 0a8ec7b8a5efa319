//! A client for the OCI distribution protocol: authentication, manifests, blobs and tags.
//!
//! The engine builds pull and push on it, and the CLI uses it for `skep manifest`. It stores nothing.

mod auth;
mod client;
mod digest;
mod endpoint;
mod error;
mod http;
mod login;
pub mod media_type;
mod tls_config;
mod upload;

pub use auth::RegistryAuth;
pub use client::{FetchedManifest, JSON_BYTES_MAX, RegistryClient, RequestedRepositoryScope, tag_or_digest};
pub use digest::{Digest, HashingStream, chain_ids};
pub use endpoint::{RegistryEndpoint, RegistrySettings, RegistryTlsPolicy, TransferLimits};
pub use error::{RegistryError, RegistryResult};
pub use http::read_chunk;
pub use login::verify_credentials;
pub use upload::{UploadIdleDeadline, UploadStartResponse};
