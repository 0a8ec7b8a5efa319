//! The swarm's own settings and join tokens.

use super::ControlApi;
use crate::autolock;
use crate::blocking_work::run_blocking;
use crate::ca::root_certificate::new_join_token;
use crate::ca::root_rotation;
use crate::recovery::backup_file;
use skep_cluster::edit;
use skep_cluster::store_command::{Object, Write};
use skep_identity::{CertificateIssuer, IdentityError};
use skep_model::cluster::{Cluster, ClusterSpec, RootCa, SecretBytes};
use skep_model::node::NodeDescription;
use skep_model::{Error, Result};
use skep_os::now;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Which of the join tokens and the unlock key a swarm update replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CredentialsToRotate {
    pub worker_token: bool,
    pub manager_token: bool,
    pub unlock_key: bool,
}

/// The tokens that let nodes join. Secrets: shown to the user, never logged.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

impl ControlApi {
    /// Returns the swarm's feature level, which is the lowest `major.minor` version among its nodes.
    pub fn feature_level(&self) -> skep_model::feature_level::FeatureLevel {
        skep_cluster::version_compatibility::swarm_feature_level(&self.replicator.store().snapshot())
    }

    /// Returns the cluster object without its keys.
    pub fn redacted_cluster(&self) -> Result<Arc<Cluster>> {
        let mut cluster = Cluster::clone(&*self.unredacted_cluster()?);
        cluster.root_ca = cluster.root_ca.without_private_keys();
        cluster.unlock_key = SecretBytes::default();
        cluster.overlay_keys.clear();
        Ok(Arc::new(cluster))
    }

    pub fn join_tokens(&self) -> Result<JoinTokens> {
        let cluster = self.unredacted_cluster()?;
        let RootCa { worker_token, manager_token, .. } = &cluster.root_ca;
        Ok(JoinTokens { worker: worker_token.clone(), manager: manager_token.clone() })
    }

    /// Returns the unlock key as text, or `None` if autolock is off. The key is secret.
    pub fn unlock_key(&self) -> Result<Option<String>> {
        Ok(autolock::swarm_unlock_key(&*self.unredacted_cluster()?)?.map(|key| key.to_secret_string()))
    }

    /// Creates a backup of the replicated state, encrypted with the passphrase or else the swarm's unlock key.
    pub async fn create_swarm_backup(&self, passphrase: Option<String>) -> Result<Vec<u8>> {
        // An empty command orders this after everything that was acknowledged before.
        self.replicator.propose(Vec::new(), false).await?;
        let store = self.store_snapshot();
        let written =
            run_blocking(move || backup_file::create_encrypted_backup(&store, passphrase.as_deref(), now())).await;
        written.map_err(|e| Error::internal(format!("writing the backup panicked: {e}")))?
    }

    /// Returns the trusted roots and certificate issuer that an up-to-date node would report. The other fields of the
    /// description are empty.
    pub fn expected_node_tls_info(&self) -> Result<NodeDescription> {
        let root_ca = &self.unredacted_cluster()?.root_ca;
        let issuer = CertificateIssuer::from_root_pem(root_ca.signing_cert_pem())?;
        Ok(NodeDescription {
            trust_root_pem: root_ca.trusted_roots_pem(),
            cert_issuer_subject_der: issuer.subject_der,
            cert_issuer_public_key_der: issuer.public_key_der,
            ..NodeDescription::default()
        })
    }

    /// Updates the swarm's settings. Fails with `update out of sequence` if `version` is stale. If autolock or the
    /// unlock key changes, this manager's key files have been rewritten when this returns; other managers rewrite
    /// theirs later.
    pub async fn update_cluster(&self, version: u64, mut spec: ClusterSpec, rotate: CredentialsToRotate) -> Result<()> {
        let signing_key = std::mem::take(&mut spec.signing_ca_key);
        let signing_key = Zeroizing::new(String::from_utf8(signing_key.0).map_err(|_| IdentityError::Key)?);
        let present = self.unredacted_cluster()?;
        self.external.verify_ca_config_can_sign(&present, &spec, !signing_key.is_empty()).await?;
        let vouched = self.external.cross_sign_next_root(&present, &spec, &signing_key, now()).await?;
        let lock_version = self
            .commit_user_request(|store, _, _| {
                let mut writes = edit::update_cluster(store, version, spec.clone())?;
                let mut lock_version = 0;
                for write in &mut writes {
                    if let Write::Put { object: Object::Cluster(cluster), .. } = write {
                        let cluster = std::sync::Arc::make_mut(cluster);
                        rotate_join_tokens(&mut cluster.root_ca, rotate)?;
                        autolock::update_unlock_key(cluster, rotate.unlock_key)?;
                        root_rotation::start_rotation(cluster, &signing_key, vouched.as_ref(), now())?;
                        lock_version = cluster.unlock_key_version;
                    }
                }
                Ok((lock_version, writes))
            })
            .await?;
        autolock::wait_until_autolock_applied(&self.locks, lock_version).await
    }

    fn unredacted_cluster(&self) -> Result<Arc<Cluster>> {
        self.store_snapshot().cluster().cloned().ok_or_else(|| Error::unavailable("the swarm's state is not here yet"))
    }
}

/// Replaces the selected join tokens with new ones for the current root.
fn rotate_join_tokens(root_ca: &mut RootCa, rotate: CredentialsToRotate) -> Result<()> {
    if rotate.worker_token {
        root_ca.worker_token = new_join_token(&root_ca.cert_pem)?;
    }
    if rotate.manager_token {
        root_ca.manager_token = new_join_token(&root_ca.cert_pem)?;
    }
    Ok(())
}
