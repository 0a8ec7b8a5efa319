//! Identity and trust: the swarm's certificate authority, node certificates and their renewal, join tokens, the files
//! that hold them, and the TLS configuration of clients and servers.
//!
//! This crate spawns no tasks, and its only channel is the one that signals changes of an [`Identity`]. It knows
//! nothing of Raft, gRPC services or the store, and never logs a key or a token.

pub mod address_announcement;
mod cert_store;
mod certificate_authority;
mod certificate_fields;
mod certificate_issuer;
mod cfssl_api;
mod csr;
mod data_key_store;
mod error;
mod join_token;
pub mod node_connection;
mod node_identity;
mod passphrase_kdf;
mod pem;
mod private_key;
mod renewal_time;
mod tls;
pub mod tokio_or_simulated_tcp;
mod unlock_key;

pub use cert_store::{CertStore, StoredIdentity};
pub use certificate_authority::{
    CertificateAuthority, NODE_CERT_VALIDITY_DEFAULT, NODE_CERT_VALIDITY_MIN, NodeCertificateSubject,
    validate_user_root_ca,
};
pub use certificate_fields::{
    PeerIdentity, ValidityPeriod, certificate_validity, leaf_certificate_validity, public_key_digest,
};
pub use certificate_issuer::CertificateIssuer;
pub use cfssl_api::{
    CA_RESPONSE_BYTES_MAX, build_cross_sign_request, build_sign_request, parse_sign_response, verify_issued_chain,
};
pub use csr::CertificateRequest;
pub use data_key_store::{DataKeyStore, aead_decrypt, aead_encrypt};
pub use error::IdentityError;
pub use join_token::{JoinToken, RootCaDigest};
pub use node_identity::Identity;
pub use passphrase_kdf::derive_key_from_passphrase;
pub use renewal_time::{choose_renewal_time, time_until_renewal};
pub use tls::{
    SERVER_NAME, anonymous_https_config, connect_for_join, connect_with_tls_config, crypto_provider, root_cause_message,
};
pub use unlock_key::UnlockKey;
