//! Restores a backup as a new single-manager swarm with the same cluster id, root certificate, services and secrets.
//! The previous managers are removed. Running workers reconnect if the new manager has the address of an old one.

use super::{Manager, listen, mark_joined, remove_dir};
use crate::blocking::blocking;
use crate::ca::external::ExternalSigner;
use crate::ca::issue_certificate;
use crate::config::{ManagerConfig, SwarmInit};
use crate::ids::RandomIds;
use crate::new_swarm::first_manager_node;
use crate::raft::member_id::FIRST_RAFT_ID;
use crate::raft::{Member, Replicator, edit};
use crate::recovery::{backup, replace_managers};
use futures_util::future::BoxFuture;
use skep_cluster::ids::IdSource;
use skep_cluster::plan::adopt_volumes;
use skep_identity::{CertificateRequest, Identity, StoredIdentity};
use skep_model::id::NodeId;
use skep_model::node::{Node, Role};
use skep_model::{Error, Result};

impl Manager {
    /// Creates a swarm from `backup`, with this node as its only manager. Only the node's own settings in `init` are
    /// used.
    ///
    /// # Errors
    /// The backup cannot be decrypted with `secret`, this node already has an identity, or the directory or port cannot
    /// be used.
    pub fn restore(
        config: ManagerConfig,
        init: SwarmInit,
        backup: Vec<u8>,
        secret: String,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let certificates = config.certificates();
            if certificates.load()?.is_some() {
                return Err(Error::unavailable("This node is already part of a swarm."));
            }
            let opened = blocking(move || backup::read(&backup, &secret)).await;
            let store = opened.map_err(|e| Error::internal(format!("reading the backup panicked: {e}")))??;
            let cluster = store.cluster().cloned().ok_or_else(|| Error::invalid("the backup holds no swarm"))?;
            remove_dir(&config.raft_dir())?;

            let node_id = NodeId(RandomIds.swarm_id());
            let request = CertificateRequest::create()?;
            let signer = ExternalSigner::without_certificate();
            let issued = issue_certificate(&cluster, &signer, request.pem(), &node_id, Role::Manager).await?;
            let stored = StoredIdentity {
                root_pem: cluster.root_ca.trust_pem(),
                chain_pem: issued.chain_pem,
                key_pem: request.key_pem().to_owned().into(),
            };
            let identity = Identity::new(&stored)?;
            let (listener, address, advertise_addr) = listen(&config).await?;
            let own = Member { node_id: node_id.clone(), address: advertise_addr.clone() };
            Replicator::seed(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, own, store)?;
            let replicator =
                Replicator::open(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, identity.clone()).await?;
            replicator.elect_if_alone().await?;
            let node = Node { certificate: issued.certificate, ..first_manager_node(&node_id, init, &advertise_addr) };
            mark_joined(&config)?;
            let manager = Self::start(&config, replicator, identity, listener, address, advertise_addr);
            let changed = async {
                // First, because a backup of version 0.3 knows volumes only as part of the nodes that are removed next.
                edit(&manager.replicator, |store, now, ids| Ok(((), adopt_volumes(store, now, ids)))).await?;
                edit(&manager.replicator, |store, now, _| Ok(((), replace_managers(store, &node, now)))).await
            };
            // Saved last, since having an identity implies having a swarm.
            match changed.await.and_then(|()| Ok(certificates.save(&stored)?)) {
                Ok(()) => Ok(manager),
                Err(error) => {
                    manager.shutdown().await;
                    Err(error)
                }
            }
        })
    }
}
