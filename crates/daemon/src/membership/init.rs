//! `swarm init`: creates a new swarm, restores one from a backup, or forces a new cluster with only this manager.

use super::preconditions::{ALREADY_IN_SWARM, LOCKED, not_ready_error, validate_init_request};
use super::{JoinedNode, MembershipController, MembershipState, run_on_runtime};
use crate::advertise_address;
use crate::host_info;
use crate::swarm_settings::{AdvertiseAndDataPathFlags, SwarmSettings};
use skep_api::backend::SwarmInitRequest;
use skep_identity::Identity;
use skep_manager::{Manager, SwarmInitOptions};
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Time that `swarm init` waits for this node's agent to connect to its new manager.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

impl MembershipController {
    pub(crate) async fn init_swarm(&self, request: SwarmInitRequest) -> Result<NodeId> {
        let participant = match self.state() {
            MembershipState::Outside => self.init_new_swarm(request).await?,
            MembershipState::Participant(participant) if request.force_new_cluster && participant.is_manager() => {
                self.force_new_cluster(&participant, &request).await?
            }
            MembershipState::Locked(_) if request.force_new_cluster => return Err(Error::unavailable(LOCKED)),
            MembershipState::Broken(reason) if request.force_new_cluster => return Err(Error::unavailable(reason)),
            MembershipState::Participant(_)
            | MembershipState::Pending
            | MembershipState::Locked(_)
            | MembershipState::Broken(_) => {
                return Err(Error::unavailable(ALREADY_IN_SWARM));
            }
        };
        // Wait so that the next command sees this node as ready. The swarm exists even if this times out.
        let mut view = participant.view.clone();
        let _ = tokio::time::timeout(FIRST_SESSION_TIMEOUT, view.wait_for(|view| view.connected)).await;
        Ok(participant.node_id.clone())
    }

    async fn init_new_swarm(&self, request: SwarmInitRequest) -> Result<Arc<JoinedNode>> {
        validate_init_request(&request)?;
        let settings = self.build_first_manager_settings(&request)?;
        self.set_state(MembershipState::Pending);
        let founded = self.bootstrap_or_restore_swarm(request, settings).await;
        self.record_init_or_join_result(&founded)?;
        founded
    }

    async fn bootstrap_or_restore_swarm(
        &self,
        request: SwarmInitRequest,
        settings: SwarmSettings,
    ) -> Result<Arc<JoinedNode>> {
        self.deps.store.save_settings(&settings)?;
        let system = self.deps.system.borrow().clone();
        let init = SwarmInitOptions {
            spec: request.spec,
            default_address_pools: request.default_addr_pool,
            subnet_size: request.subnet_size,
            data_path_port: request.data_path_port,
            data_path_address: settings.data_path_addr.clone(),
            availability: request.availability,
            description: host_info::build_node_description(system, &[]).await,
        };
        let config = self.manager_config(&settings);
        let founding = async move {
            match request.restore {
                Some(backup) => Manager::restore_from_backup(config, init, backup.file, backup.secret).await,
                None => Manager::bootstrap_swarm(config, init).await,
            }
        };
        let manager = run_on_runtime(&self.deps.manager_runtime, founding).await?;
        let identity = manager.identity().clone();
        self.start_agent_and_manager(settings, identity, Some(manager)).await
    }

    /// Implements `--force-new-cluster`: keeps this manager and its state, and drops the other managers. Works even if
    /// this manager is down, for example because the host's address has changed.
    async fn force_new_cluster(&self, previous: &JoinedNode, request: &SwarmInitRequest) -> Result<Arc<JoinedNode>> {
        let settings = self.settings_for_force_new_cluster(&previous.settings, request)?;
        let Some(parts) = previous.parts.lock().await.take() else { return Err(not_ready_error()) };
        self.set_state(MembershipState::Pending);
        let identity = parts.identity.clone();
        parts.shutdown().await;
        let alone = self.start_sole_manager(&settings, &identity).await;
        let (settings, manager, failure) = match alone {
            Ok(manager) => (settings, Some(manager), None),
            // Continue with the previous settings.
            Err(error) => (previous.settings.clone(), None, Some(error)),
        };
        let participant = self.start_agent_and_manager(settings, identity, manager).await;
        self.set_state(match &participant {
            Ok(participant) => MembershipState::Participant(participant.clone()),
            Err(error) => MembershipState::Broken(error.message.clone()),
        });
        failure.map_or(participant, Err)
    }

    async fn start_sole_manager(&self, settings: &SwarmSettings, identity: &Identity) -> Result<Manager> {
        let alone = Manager::force_new_cluster(self.manager_config(settings), identity.clone());
        let manager = run_on_runtime(&self.deps.manager_runtime, alone).await?;
        match self.deps.store.save_settings(settings) {
            Ok(()) => Ok(manager),
            Err(error) => {
                manager.shutdown().await;
                Err(error)
            }
        }
    }

    /// Returns this node's swarm settings for `--force-new-cluster`. If the user gave no address, the current addresses
    /// are kept. Otherwise all addresses are resolved as for a new swarm.
    ///
    /// A request with the default listen address counts as giving none, because clients send that value even if the
    /// user did not specify it.
    fn settings_for_force_new_cluster(
        &self,
        present: &SwarmSettings,
        request: &SwarmInitRequest,
    ) -> Result<SwarmSettings> {
        let is_kept = request.advertise_addr.is_empty()
            && advertise_address::is_default_listen_address(&request.listen_addr)
            && !present.advertise_addr.is_empty();
        if !is_kept {
            return self.build_first_manager_settings(request);
        }
        let data_path =
            advertise_address::parse_data_path_address(&request.data_path_addr, &advertise_address::list_interfaces())?;
        let data_path_addr = data_path.map_or_else(|| present.data_path_addr.clone(), |ip| ip.to_string());
        Ok(SwarmSettings { data_path_addr, managers: Vec::new(), moved_from: None, ..present.clone() })
    }

    /// Resolves the addresses of a new swarm's first manager.
    fn build_first_manager_settings(&self, request: &SwarmInitRequest) -> Result<SwarmSettings> {
        let interfaces = advertise_address::list_interfaces();
        let ours = self.local_network_subnets();
        let default = &self.deps.default_advertise_addr;
        let listen = advertise_address::parse_listen_address(&request.listen_addr, &interfaces)?;
        let advertise =
            advertise_address::choose_advertise_address(&request.advertise_addr, default, listen, &interfaces, &ours)?;
        advertise_address::check_local_ip_is_unambiguous(listen, advertise, &interfaces, &ours)?;
        let data_path =
            advertise_address::parse_data_path_address(&request.data_path_addr, &interfaces)?.unwrap_or(advertise.ip);
        Ok(SwarmSettings {
            listen_addr: SocketAddr::new(listen.ip, listen.port),
            advertise_addr: advertise.to_string(),
            data_path_addr: data_path.to_string(),
            named: AdvertiseAndDataPathFlags {
                advertise: Some(request.advertise_addr.clone()),
                data_path: Some(request.data_path_addr.clone()),
            },
            managers: Vec::new(),
            moved_from: None,
            leaving: false,
        })
    }
}
