//! Restores a backup as a new single-manager swarm with the same cluster id, root certificate, services and secrets.
//! The previous managers are removed. Running workers reconnect if the new manager has the address of an old one.

use super::{Manager, bind_cluster_port, remove_dir, write_raft_joined_marker};
use crate::blocking_work::run_blocking;
use crate::ca::external_ca::ExternalCaClient;
use crate::ca::issue_certificate;
use crate::config::{ManagerConfig, SwarmInitOptions};
use crate::new_swarm::first_manager_node;
use crate::raft::member_id::FIRST_RAFT_ID;
use crate::raft::{RaftMember, RaftNode, commit_with_conflict_retry};
use crate::random_ids::RandomIdSource;
use crate::recovery::backup_file;
use futures_util::future::BoxFuture;
use skep_cluster::backups::swarm_plan::pause_backups;
use skep_cluster::id_source::IdSource;
use skep_cluster::plan::create_missing_volume_records;
use skep_cluster::recovery::former_managers::record_replaced_managers;
use skep_cluster::recovery::restored_managers::replace_managers_with_this_node;
use skep_cluster::volumes::disk_restore::record_recovery;
use skep_identity::{CertificateRequest, Identity, StoredIdentity};
use skep_model::id::NodeId;
use skep_model::node::{Node, Role};
use skep_model::{Error, Result};

impl Manager {
    /// Creates a swarm from `backup`, with this node as its only manager. The swarm-wide settings come from the backup;
    /// `init` supplies only the settings of this node.
    ///
    /// # Errors
    /// The backup cannot be decrypted with `secret`, this node already has an identity, or the directory or port cannot
    /// be used.
    pub fn restore_from_backup(
        config: ManagerConfig,
        init: SwarmInitOptions,
        backup: Vec<u8>,
        secret: String,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let certificates = config.cert_store();
            if certificates.load()?.is_some() {
                return Err(Error::unavailable("This node is already part of a swarm."));
            }
            let opened = run_blocking(move || backup_file::decrypt_backup(&backup, &secret)).await;
            let store = opened.map_err(|e| Error::internal(format!("reading the backup panicked: {e}")))??;
            let cluster = store.cluster().cloned().ok_or_else(|| Error::invalid("the backup holds no swarm"))?;
            remove_dir(&config.raft_dir())?;

            let node_id = NodeId(RandomIdSource.next_object_id());
            let request = CertificateRequest::generate()?;
            let signer = ExternalCaClient::without_client_certificate();
            let issued = issue_certificate(&cluster, &signer, request.pem(), &node_id, Role::Manager).await?;
            let stored = StoredIdentity {
                root_pem: cluster.root_ca.trusted_roots_pem(),
                chain_pem: issued.chain_pem,
                key_pem: request.key_pem().to_owned().into(),
            };
            let identity = Identity::new(&stored)?;
            let (listener, address, advertise_addr) = bind_cluster_port(&config).await?;
            let own = RaftMember { node_id: node_id.clone(), address: advertise_addr.clone() };
            RaftNode::init_dir_from_store(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, own, store)?;
            let replicator = RaftNode::open(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, identity.clone()).await?;
            replicator.elect_self_if_only_voter().await?;
            let node = Node { certificate: issued.certificate, ..first_manager_node(&node_id, init, &advertise_addr) };
            write_raft_joined_marker(&config)?;
            let manager = Self::start(&config, replicator, identity, listener, address, advertise_addr);
            let changed = async {
                commit_with_conflict_retry(&manager.replicator, |store, _, _| Ok(((), pause_backups(store)))).await?;
                // A backup of version 0.3 knows volumes only as part of the nodes that are removed next.
                commit_with_conflict_retry(&manager.replicator, |store, now, ids| {
                    Ok(((), create_missing_volume_records(store, now, ids)))
                })
                .await?;
                commit_with_conflict_retry(&manager.replicator, |store, now, _| {
                    Ok(((), record_replaced_managers(store, now)))
                })
                .await?;
                commit_with_conflict_retry(&manager.replicator, |store, now, _| Ok(((), record_recovery(store, now))))
                    .await?;
                commit_with_conflict_retry(&manager.replicator, |store, now, _| {
                    Ok(((), replace_managers_with_this_node(store, &node, now)))
                })
                .await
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
