//! Fuzzes join tokens, unlock keys, certificate requests and root certificates.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_identity::{CertificateAuthority, JoinToken, NodeCertificateSubject, UnlockKey};
use skep_model::Timestamp;
use skep_model::node::Role;
use std::sync::LazyLock;
use std::time::Duration;

const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

static AUTHORITY: LazyLock<CertificateAuthority> =
    LazyLock::new(|| CertificateAuthority::generate(NOW).expect("a new authority"));

fuzz_target!(|text: &str| {
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.to_secret_string(), text.trim());
    }
    if let Ok(key) = text.parse::<UnlockKey>() {
        assert_eq!(key.to_secret_string(), text.trim());
    }
    let subject = NodeCertificateSubject { node_id: "n".into(), role: Role::Worker, cluster_id: "c".into() };
    let _ = AUTHORITY.sign_csr(text, &subject, NOW, Duration::from_secs(7200));
    let _ = CertificateAuthority::from_user_supplied_pem(text, AUTHORITY.key_pem(), NOW);
});
