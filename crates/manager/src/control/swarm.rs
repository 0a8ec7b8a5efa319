//! The swarm's own settings and join tokens.

use super::Control;
use crate::autolock;
use crate::blocking::blocking;
use crate::ca::root_certificate::new_join_token;
use crate::ca::rotation;
use crate::recovery::backup;
use skep_cluster::command::{Object, Write};
use skep_cluster::edit as decide;
use skep_identity::{IdentityError, Issuer};
use skep_model::cluster::{Cluster, ClusterSpec, RootCa, SecretBytes};
use skep_model::node::NodeDescription;
use skep_model::{Error, Result};
use skep_os::now;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Which of the join tokens and the unlock key a swarm update replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RotateFlags {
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

impl Control {
    /// Returns the swarm's feature level, which is the lowest `major.minor` version among its nodes.
    pub fn level(&self) -> skep_model::level::Level {
        skep_cluster::levels::of_swarm(&self.replicator.store().snapshot())
    }

    /// Returns the cluster object without its keys.
    pub fn cluster(&self) -> Result<Arc<Cluster>> {
        let mut cluster = Cluster::clone(&*self.full_cluster()?);
        cluster.root_ca = cluster.root_ca.without_keys();
        cluster.unlock_key = SecretBytes::default();
        cluster.overlay_keys.clear();
        Ok(Arc::new(cluster))
    }

    pub fn tokens(&self) -> Result<JoinTokens> {
        let cluster = self.full_cluster()?;
        let RootCa { worker_token, manager_token, .. } = &cluster.root_ca;
        Ok(JoinTokens { worker: worker_token.clone(), manager: manager_token.clone() })
    }

    /// Returns the unlock key as text, or `None` if autolock is off. The key is secret.
    pub fn unlock_key(&self) -> Result<Option<String>> {
        Ok(autolock::unlock_key_of(&*self.full_cluster()?)?.map(|key| key.to_text()))
    }

    /// Creates a backup of the replicated state, encrypted with the passphrase or else the swarm's unlock key.
    pub async fn backup(&self, passphrase: Option<String>) -> Result<Vec<u8>> {
        // An empty command orders this after everything that was acknowledged before.
        self.replicator.propose(Vec::new(), false).await?;
        let store = self.store();
        let written = blocking(move || backup::write(&store, passphrase.as_deref(), now())).await;
        written.map_err(|e| Error::internal(format!("writing the backup panicked: {e}")))?
    }

    /// Returns the trusted roots and certificate issuer that an up-to-date node would report. The other fields of the
    /// description are empty.
    pub fn trust(&self) -> Result<NodeDescription> {
        let root_ca = &self.full_cluster()?.root_ca;
        let issuer = Issuer::of_root(root_ca.signing_pem())?;
        Ok(NodeDescription {
            trust_root_pem: root_ca.trust_pem(),
            cert_issuer_subject_der: issuer.subject_der,
            cert_issuer_public_key_der: issuer.public_key_der,
            ..NodeDescription::default()
        })
    }

    /// Updates the swarm's settings. Fails with `update out of sequence` if `version` is stale. If autolock or the
    /// unlock key changes, this manager's key files have been rewritten when this returns; other managers rewrite
    /// theirs later.
    pub async fn update_cluster(&self, version: u64, mut spec: ClusterSpec, rotate: RotateFlags) -> Result<()> {
        let signing_key = std::mem::take(&mut spec.signing_ca_key);
        let signing_key = Zeroizing::new(String::from_utf8(signing_key.0).map_err(|_| IdentityError::Key)?);
        let present = self.full_cluster()?;
        self.external.check_update(&present, &spec, !signing_key.is_empty()).await?;
        let vouched = self.external.cross_sign_next_root(&present, &spec, &signing_key, now()).await?;
        let lock_version = self
            .edit(|store, _, _| {
                let mut writes = decide::update_cluster(store, version, spec.clone())?;
                let mut lock_version = 0;
                for write in &mut writes {
                    if let Write::Put { object: Object::Cluster(cluster), .. } = write {
                        let cluster = std::sync::Arc::make_mut(cluster);
                        rotate_tokens(&mut cluster.root_ca, rotate)?;
                        autolock::update_unlock_key(cluster, rotate.unlock_key)?;
                        rotation::start_rotation(cluster, &signing_key, vouched.as_ref(), now())?;
                        lock_version = cluster.unlock_key_version;
                    }
                }
                Ok((lock_version, writes))
            })
            .await?;
        autolock::wait_for_lock_version(&self.locks, lock_version).await
    }

    fn full_cluster(&self) -> Result<Arc<Cluster>> {
        self.store().cluster().cloned().ok_or_else(|| Error::unavailable("the swarm's state is not here yet"))
    }
}

/// Replaces the selected join tokens with new ones for the current root.
fn rotate_tokens(root_ca: &mut RootCa, rotate: RotateFlags) -> Result<()> {
    if rotate.worker_token {
        root_ca.worker_token = new_join_token(&root_ca.cert_pem)?;
    }
    if rotate.manager_token {
        root_ca.manager_token = new_join_token(&root_ca.cert_pem)?;
    }
    Ok(())
}
