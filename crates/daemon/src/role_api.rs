//! Implements the API's `Swarm` trait, through which clients query and change this node's swarm membership.

use crate::address::host_of;
use crate::role::preconditions::{LOCKED, not_in_swarm_error, not_manager_error, not_ready_error};
use crate::role::{Participant, Roles, State};
use async_trait::async_trait;
use skep_api::backend::{AddressRequest, Attachment, InitRequest, JoinRequest, LocalNodeState, Swarm, SwarmStatus};
use skep_manager::Control;
use skep_model::id::NodeId;
use skep_model::node::AttachmentRequest;
use skep_model::{Error, Result};
use skep_operations::backup::BackupPlans;

#[async_trait]
impl Swarm for Roles {
    async fn init(&self, request: InitRequest) -> Result<NodeId> {
        self.run_detached(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.init_swarm(request).await
        })
        .await
    }

    async fn join(&self, request: JoinRequest) -> Result<()> {
        self.run_detached(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.join(request).await
        })
        .await
    }

    async fn leave(&self, force: bool) -> Result<()> {
        self.run_detached(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.leave(force).await
        })
        .await
    }

    async fn readdress(&self, request: AddressRequest) -> Result<()> {
        self.run_detached(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.readdress(&request).await
        })
        .await
    }

    async fn unlock(&self, key: String) -> Result<()> {
        self.run_detached(|shared| async move {
            let _changing = shared.changing.lock().await;
            shared.unlock(&key).await
        })
        .await
    }

    async fn request_attachment(&self, request: AttachmentRequest) -> Result<Attachment> {
        let participant = match self.shared.state() {
            State::Participant(participant) => participant,
            State::Outside | State::Locked(_) | State::Pending | State::Broken(_) => return Err(not_ready_error()),
        };
        let given = participant.attachments.request(request).await?;
        let id = given.id.clone();
        let network = given.network.clone();
        let addresses = given.addresses.clone();
        Ok(Attachment { id, network, addresses, hold: Box::new(given) })
    }

    fn backup_plans(&self) -> Result<Box<dyn BackupPlans>> {
        let deps = &self.shared.deps;
        Ok(Box::new(skep_upkeep::Backups::new(deps.engine.clone(), Swarm::control(self)?, deps.acme.clone())))
    }

    fn control(&self) -> Result<Control> {
        let participant = match self.shared.state() {
            State::Participant(participant) => participant,
            State::Outside => return Err(not_in_swarm_error()),
            State::Locked(_) => return Err(Error::unavailable(LOCKED)),
            State::Pending | State::Broken(_) => return Err(not_ready_error()),
        };
        if !participant.is_manager() {
            return Err(not_manager_error());
        }
        participant.control().ok_or_else(not_ready_error)
    }

    fn status(&self) -> SwarmStatus {
        match self.shared.state() {
            State::Outside => SwarmStatus::default(),
            State::Pending => SwarmStatus { state: LocalNodeState::Pending, ..SwarmStatus::default() },
            State::Locked(settings) => SwarmStatus {
                state: LocalNodeState::Locked,
                node_addr: host_of(&settings.advertise_addr),
                error: LOCKED.to_owned(),
                ..SwarmStatus::default()
            },
            State::Broken(error) => SwarmStatus { state: LocalNodeState::Error, error, ..SwarmStatus::default() },
            State::Participant(participant) => participant_status(&participant),
        }
    }
}

fn participant_status(participant: &Participant) -> SwarmStatus {
    let view = participant.view.borrow();
    let manager = participant.manager.borrow().clone();
    let advertised = host_of(&participant.settings.advertise_addr);
    let seen = view.node.as_ref().map(|node| node.status.address.clone()).unwrap_or_default();
    let leaderless = manager.control.as_ref().and_then(|control| control.check_leader().err());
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
        warning: view.warning(),
        remote_managers: view.managers.clone(),
    }
}
