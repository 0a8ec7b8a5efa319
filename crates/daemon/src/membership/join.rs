//! Implements `swarm join`. The node first obtains a certificate from a manager; connecting to the swarm may then
//! finish in the background.

use super::preconditions::{ALREADY_IN_SWARM, JOIN_TIMEOUT};
use super::{JoinedNode, MembershipController, MembershipState};
use crate::advertise_address::{self, NetworkInterface, source_ip_towards_managers};
use crate::swarm_settings::{AdvertiseAndDataPathFlags, SwarmSettings};
use skep_api::backend::SwarmJoinRequest;
use skep_model::{Error, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a `swarm join` API request waits for the join to finish. A slower join continues in the background.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(20);

impl MembershipController {
    pub(crate) async fn join_swarm(&self, request: SwarmJoinRequest) -> Result<()> {
        if !matches!(self.state(), MembershipState::Outside) {
            return Err(Error::unavailable(ALREADY_IN_SWARM));
        }
        if request.remote_addrs.is_empty() {
            return Err(Error::invalid("at least 1 RemoteAddr is required to join"));
        }
        let settings = self.build_join_settings(&request).await?;
        self.set_state(MembershipState::Pending);
        let joined = self.try_join_swarm(request, settings).await;
        self.record_init_or_join_result(&joined)?;
        if wait_until_joined(&*joined?).await { Ok(()) } else { Err(Error::unavailable(JOIN_TIMEOUT)) }
    }

    /// Obtains a node certificate from an existing manager, then starts this node's agent and, if it joins as a
    /// manager, its own manager.
    ///
    /// If connecting to the swarm then times out, the join is not undone. Raft could already count this node as a
    /// voter, and withdrawing it could cost the other managers their quorum.
    async fn try_join_swarm(&self, request: SwarmJoinRequest, settings: SwarmSettings) -> Result<Arc<JoinedNode>> {
        self.deps.store.save_settings(&settings)?;
        let certificates = self.certificate_store();
        let token = &request.join_token;
        let availability = request.availability;
        let identity = skep_agent::join_swarm(&certificates, &settings.managers, token, availability).await?;
        self.start_agent_and_manager(settings, identity, None).await
    }

    async fn build_join_settings(&self, request: &SwarmJoinRequest) -> Result<SwarmSettings> {
        let interfaces = advertise_address::list_interfaces();
        let managers: Vec<String> = request
            .remote_addrs
            .iter()
            .map(|text| advertise_address::normalize_manager_address(text))
            .collect::<Result<_>>()?;
        let listen = advertise_address::parse_listen_address(&request.listen_addr, &interfaces)?;
        let advertise = self.resolve_advertise_address(&request.advertise_addr, &managers, listen, &interfaces).await?;
        let data_path = advertise_address::parse_data_path_address(&request.data_path_addr, &interfaces)?;
        let data_path = data_path.or_else(|| advertise.map(|endpoint| endpoint.ip));
        Ok(SwarmSettings {
            listen_addr: SocketAddr::new(listen.ip, listen.port),
            advertise_addr: advertise.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
            data_path_addr: data_path.map(|ip| ip.to_string()).unwrap_or_default(),
            named: AdvertiseAndDataPathFlags {
                advertise: Some(request.advertise_addr.clone()),
                data_path: Some(request.data_path_addr.clone()),
            },
            managers,
            moved_from: None,
            leaving: false,
        })
    }

    /// Resolves the address that this node advertises. Uses `wanted`, the user's `--advertise-addr`, if it is given,
    /// and otherwise the local address from which the host reaches `managers`.
    pub(super) async fn resolve_advertise_address(
        &self,
        wanted: &str,
        managers: &[String],
        listen: advertise_address::IpAndPort,
        interfaces: &[NetworkInterface],
    ) -> Result<Option<advertise_address::IpAndPort>> {
        let default = &self.deps.default_advertise_addr;
        if !wanted.is_empty() || !default.is_empty() {
            return advertise_address::choose_advertise_address(
                wanted,
                default,
                listen,
                interfaces,
                &self.local_network_subnets(),
            )
            .map(Some);
        }
        let towards = source_ip_towards_managers(managers).await;
        Ok(towards.map(|ip| advertise_address::IpAndPort { ip, port: listen.port }))
    }
}

/// Waits until this node's agent is connected to a manager and, on a manager node, its own manager is running. Returns
/// `false` on timeout.
async fn wait_until_joined(participant: &JoinedNode) -> bool {
    let mut view = participant.view.clone();
    let mut manager = participant.manager.clone();
    let up = async {
        let connected = view.wait_for(|view| view.connected).await.is_ok();
        connected && manager.wait_for(|manager| !manager.wanted || manager.control.is_some()).await.is_ok()
    };
    tokio::time::timeout(JOIN_WAIT_MAX, up).await.unwrap_or(false)
}
