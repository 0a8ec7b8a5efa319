//! Identity and trust: the swarm's certificate authority, node certificates and their renewal, join tokens, the files
//! that hold them, and the TLS configuration of clients and servers.
//!
//! This crate spawns no tasks, and its only channel is the one that signals changes of an [`Identity`]. It knows
//! nothing of Raft, gRPC services or the store, and never logs a key or a token.

mod authority;
mod csr;
mod error;
mod external;
mod identity;
mod issuer;
mod key;
pub mod link;
pub mod net;
pub mod notice;
mod passphrase;
mod peer;
mod pem;
mod renew;
mod store;
mod tls;
mod token;
mod unlock_key;
mod vault;

pub use authority::{
    CertificateAuthority, NODE_CERT_VALIDITY_DEFAULT, NODE_CERT_VALIDITY_MIN, NodeSubject, check_root,
};
pub use csr::CertificateRequest;
pub use error::IdentityError;
pub use external::{CA_RESPONSE_BYTES_MAX, check_issued, cross_sign_request, read_sign_response, sign_request};
pub use identity::Identity;
pub use issuer::Issuer;
pub use passphrase::derive_key_from_passphrase;
pub use peer::{Peer, Validity, certificate_validity, chain_validity, public_key_digest};
pub use renew::{renew_at, renew_in};
pub use store::{CertStore, StoredIdentity};
pub use tls::{SERVER_NAME, connect_for_join, connect_with, https_config, root_cause_message};
pub use token::{JoinToken, RootDigest};
pub use unlock_key::UnlockKey;
pub use vault::{Vault, open_sealed, seal};
