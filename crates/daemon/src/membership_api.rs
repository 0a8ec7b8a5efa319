//! Implements the API's `Swarm` trait, through which clients query and change this node's swarm membership.

use crate::advertise_address::strip_port;
use crate::membership::preconditions::{LOCKED, not_in_swarm_error, not_manager_error, not_ready_error};
use crate::membership::{JoinedNode, MembershipState, SwarmMembership};
use async_trait::async_trait;
use skep_api::backend::{
    AddressChangeRequest, LocalNodeState, SwarmInitRequest, SwarmJoinRequest, SwarmLifecycle, SwarmNetworkAttachment,
    SwarmStatus,
};
use skep_backup::{FetchedSwarmBackup, ServiceBackupOperations, SwarmBackupRequest};
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::node::AttachmentRequest;
use skep_model::{Error, Result};

#[async_trait]
impl SwarmLifecycle for SwarmMembership {
    async fn init(&self, request: SwarmInitRequest) -> Result<NodeId> {
        self.run_uncancellable(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.init_swarm(request).await
        })
        .await
    }

    async fn join(&self, request: SwarmJoinRequest) -> Result<()> {
        self.run_uncancellable(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.join_swarm(request).await
        })
        .await
    }

    async fn leave(&self, force: bool) -> Result<()> {
        self.run_uncancellable(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.leave_swarm(force).await
        })
        .await
    }

    async fn change_addresses(&self, request: AddressChangeRequest) -> Result<Vec<String>> {
        self.run_uncancellable(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.change_addresses(&request).await
        })
        .await
    }

    async fn unlock(&self, key: String) -> Result<()> {
        self.run_uncancellable(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.unlock_manager(&key).await
        })
        .await
    }

    async fn request_network_attachment(&self, request: AttachmentRequest) -> Result<SwarmNetworkAttachment> {
        let participant = match self.shared.state() {
            MembershipState::Participant(participant) => participant,
            MembershipState::Outside
            | MembershipState::Locked(_)
            | MembershipState::Pending
            | MembershipState::Broken(_) => return Err(not_ready_error()),
        };
        let given = participant.attachments.request(request).await?;
        let id = given.id.clone();
        let network = given.network.clone();
        let addresses = given.addresses.clone();
        Ok(SwarmNetworkAttachment { id, network, addresses, hold: Box::new(given) })
    }

    async fn fetch_swarm_backup(&self, request: SwarmBackupRequest) -> Result<FetchedSwarmBackup> {
        skep_backup::fetch_swarm_backup(self.shared.deps.engine.clone(), request).await
    }

    fn backup_plans(&self) -> Result<Box<dyn ServiceBackupOperations>> {
        let deps = &self.shared.deps;
        Ok(Box::new(skep_backup::BackupRequestHandler::new(deps.engine.clone(), SwarmLifecycle::manager_handle(self)?)))
    }

    async fn wait_until_resumed(&self) {
        self.shared.wait_until_resumed().await;
    }

    fn manager_handle(&self) -> Result<ControlApi> {
        let participant = match self.shared.state() {
            MembershipState::Participant(participant) => participant,
            MembershipState::Outside => return Err(not_in_swarm_error()),
            MembershipState::Locked(_) => return Err(Error::unavailable(LOCKED)),
            MembershipState::Pending | MembershipState::Broken(_) => return Err(not_ready_error()),
        };
        if !participant.is_manager() {
            return Err(not_manager_error());
        }
        let manager = participant.manager.borrow();
        match (&manager.control, manager.error.as_str()) {
            (Some(control), _) => Ok(control.clone()),
            (None, "") => Err(not_ready_error()),
            (None, reason) => Err(Error::unavailable(format!("{} Reason: {reason}", not_ready_error().message))),
        }
    }

    fn status(&self) -> SwarmStatus {
        match self.shared.state() {
            MembershipState::Outside => SwarmStatus::default(),
            MembershipState::Pending => SwarmStatus { state: LocalNodeState::Pending, ..SwarmStatus::default() },
            MembershipState::Locked(settings) => SwarmStatus {
                state: LocalNodeState::Locked,
                node_addr: strip_port(&settings.advertise_addr),
                error: LOCKED.to_owned(),
                ..SwarmStatus::default()
            },
            MembershipState::Broken(error) => {
                SwarmStatus { state: LocalNodeState::Error, error, ..SwarmStatus::default() }
            }
            MembershipState::Participant(participant) => joined_node_status(&participant),
        }
    }
}

fn joined_node_status(participant: &JoinedNode) -> SwarmStatus {
    let view = participant.view.borrow();
    let manager = participant.manager.borrow().clone();
    let advertised = strip_port(&participant.settings.advertise_addr);
    let seen = view.node.as_ref().map(|node| node.status.address.clone()).unwrap_or_default();
    let leaderless = manager.control.as_ref().and_then(|control| control.require_swarm_has_leader().err());
    let error = match leaderless {
        _ if !manager.error.is_empty() => manager.error,
        Some(error) => error.message,
        None => view.error.clone(),
    };
    SwarmStatus {
        state: LocalNodeState::Active,
        node_id: participant.node_id.clone(),
        node_addr: if advertised.is_empty() { seen } else { advertised },
        control_available: manager.control.is_some(),
        error,
        warning: view.version_skew_warning(),
        remote_managers: view.managers.clone(),
    }
}
