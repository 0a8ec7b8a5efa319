//! Handles a change of the host's address, for example by DHCP or a move, and reports the new address to the swarm.

use super::preconditions::{not_in_swarm_error, not_ready_error};
use super::{JoinedNode, MembershipController, MembershipState};
use crate::advertise_address::{
    self, DEFAULT_PORT, IpAndPort, NetworkInterface, is_link_local, split_host_port, strip_port,
};
use crate::swarm_settings::SwarmSettings;
use skep_api::backend::AddressChangeRequest;
use skep_model::{Error, Result};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of the host's addresses.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(5);

impl MembershipController {
    /// Watches the host's IP addresses. Whenever the address that this node advertises disappears, restarts the swarm
    /// agent and manager with a new one. Tasks keep running.
    pub(super) async fn watch_host_addresses(self: Arc<Self>) {
        loop {
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
            let MembershipState::Participant(participant) = self.state() else { continue };
            if !host_lost_detected_address(&participant.settings, &advertise_address::list_interfaces()) {
                continue;
            }
            let _changing = self.changing.lock().await;
            if let Err(error) = self.apply_host_address_change().await {
                tracing::warn!(%error, "cannot switch to this machine's new address");
            }
        }
    }

    async fn apply_host_address_change(&self) -> Result<()> {
        let MembershipState::Participant(participant) = self.state() else { return Ok(()) };
        let settings = self.refresh_detected_addresses(participant.settings.clone()).await?;
        if settings == participant.settings {
            Ok(())
        } else {
            self.restart_agent_and_manager(&participant, settings).await
        }
    }

    /// Implements `swarm address`, which changes this node's swarm addresses. `request` gives them in the same formats
    /// as for `swarm join`, and an empty field leaves that address unchanged. Returns warnings for the user.
    pub(crate) async fn change_addresses(&self, request: &AddressChangeRequest) -> Result<Vec<String>> {
        let AddressChangeRequest { advertise_addr: advertise, data_path_addr: data_path, manager_addr } = request;
        let participant = match self.state() {
            MembershipState::Participant(participant) => participant,
            MembershipState::Outside => return Err(not_in_swarm_error()),
            MembershipState::Pending | MembershipState::Locked(_) | MembershipState::Broken(_) => {
                return Err(not_ready_error());
            }
        };
        let interfaces = advertise_address::list_interfaces();
        let mut settings = participant.settings.clone();
        let mut warnings = Vec::new();
        if !advertise.is_empty() {
            let listen = IpAndPort { ip: settings.listen_addr.ip(), port: settings.listen_addr.port() };
            let endpoint = advertise_address::choose_advertise_address(
                advertise,
                "",
                listen,
                &interfaces,
                &self.local_network_subnets(),
            )?;
            if !interfaces.iter().any(|interface| interface.addresses.contains(&endpoint.ip)) {
                reject_address_of_other_manager(&participant, endpoint)?;
                warnings.push(format!(
                    "{} is not an address of this machine: the other nodes reach it only if NAT forwards to it",
                    endpoint.ip
                ));
            }
            settings.set_advertise_address(endpoint.to_string());
            settings.named.advertise = Some(advertise.to_owned());
            if settings.named.data_path.as_deref().is_none_or(str::is_empty) {
                settings.data_path_addr = endpoint.ip.to_string();
            }
        }
        if let Some(ip) = advertise_address::parse_data_path_address(data_path, &interfaces)? {
            settings.data_path_addr = ip.to_string();
            settings.named.data_path = Some(data_path.to_owned());
        }
        if !manager_addr.is_empty() {
            settings.managers = vec![verify_manager_address(&participant, manager_addr).await?];
        }
        self.deps.store.save_settings(&settings)?;
        self.restart_agent_and_manager(&participant, settings).await?;
        Ok(warnings)
    }

    /// Restarts the agent and manager with new address settings.
    async fn restart_agent_and_manager(&self, participant: &JoinedNode, settings: SwarmSettings) -> Result<()> {
        let Some(parts) = participant.parts.lock().await.take() else { return Ok(()) };
        self.set_state(MembershipState::Pending);
        let identity = parts.identity.clone();
        parts.shutdown().await;
        let participant = self.start_agent_and_manager(settings, identity, None).await;
        self.set_state(match &participant {
            Ok(participant) => MembershipState::Participant(participant.clone()),
            Err(error) => MembershipState::Broken(error.message.clone()),
        });
        participant.map(drop)
    }

    /// Returns the settings with newly detected addresses in place of those that the host no longer has. Addresses that
    /// the user gave explicitly are kept.
    pub(super) async fn refresh_detected_addresses(&self, settings: SwarmSettings) -> Result<SwarmSettings> {
        let interfaces = advertise_address::list_interfaces();
        if !host_lost_detected_address(&settings, &interfaces) {
            return Ok(settings);
        }
        let listen = IpAndPort { ip: settings.listen_addr.ip(), port: settings.listen_addr.port() };
        let Some(found) = self.detect_advertise_address(&settings, listen, &interfaces).await else {
            return Ok(settings);
        };
        let moved = replace_detected_addresses(&settings, found, &interfaces);
        if moved != settings {
            self.deps.store.save_settings(&moved)?;
            tracing::info!(from = settings.advertise_addr, to = moved.advertise_addr, "this machine has a new address");
        }
        Ok(moved)
    }

    /// Detects which address this node should now advertise, by the same rules as when it created or joined the swarm.
    /// Returns `None` if there is no route to the managers or there are several candidates.
    async fn detect_advertise_address(
        &self,
        present: &SwarmSettings,
        listen: IpAndPort,
        interfaces: &[NetworkInterface],
    ) -> Option<IpAndPort> {
        let named = present.named.advertise.as_deref().unwrap_or_default();
        let found = if present.managers.is_empty() {
            let default = &self.deps.default_advertise_addr;
            advertise_address::choose_advertise_address(
                named,
                default,
                listen,
                interfaces,
                &self.local_network_subnets(),
            )
            .map(Some)
        } else {
            self.resolve_advertise_address(named, &present.managers, listen, interfaces).await
        };
        found.ok().flatten()
    }
}

/// Fails if the swarm knows another manager at `endpoint`. That manager would get this node's traffic.
fn reject_address_of_other_manager(participant: &JoinedNode, endpoint: IpAndPort) -> Result<()> {
    let address = endpoint.to_string();
    let view = participant.view.borrow();
    if view.managers.iter().any(|(id, known)| *known == address && *id != participant.node_id) {
        return Err(Error::invalid(format!(
            "{address} is the address of another manager: give one of this machine's, or demote that manager first"
        )));
    }
    Ok(())
}

/// Normalizes a manager address to `host:port` and verifies that a manager of this swarm responds there.
async fn verify_manager_address(participant: &JoinedNode, typed: &str) -> Result<String> {
    let address = advertise_address::normalize_manager_address(typed)?;
    let identity =
        participant.parts.lock().await.as_ref().map(|parts| parts.identity.clone()).ok_or_else(not_ready_error)?;
    match identity.connect_to_manager(&address).await {
        Ok(_) => Ok(address),
        Err(error) => Err(Error::unavailable(format!(
            "no manager of this swarm responds: {error}. \"skep swarm join-token worker\" on a manager shows its \
             address"
        ))),
    }
}

/// Returns whether an automatically detected address is no longer on any interface.
fn host_lost_detected_address(settings: &SwarmSettings, interfaces: &[NetworkInterface]) -> bool {
    let is_here = |text: &str| {
        let ip = strip_port(text).parse::<IpAddr>();
        ip.is_ok_and(|ip| interfaces.iter().any(|interface| interface.addresses.contains(&ip)))
    };
    let gone = |named: &Option<String>, address: &str| {
        named.as_deref().is_some_and(is_auto_detected) && !address.is_empty() && !is_here(address)
    };
    gone(&settings.named.advertise, &settings.advertise_addr)
        || gone(&settings.named.data_path, &settings.data_path_addr)
}

/// Whether the IP address for a flag such as `--advertise-addr` is detected automatically. `named` is the flag's value,
/// and the result is `true` if it is empty or an interface name rather than an IP address.
fn is_auto_detected(named: &str) -> bool {
    !split_host_port(named, DEFAULT_PORT).is_ok_and(|(host, _)| host.parse::<IpAddr>().is_ok())
}

/// Returns the settings with the automatically detected addresses updated to `found`.
fn replace_detected_addresses(
    present: &SwarmSettings,
    found: IpAndPort,
    interfaces: &[NetworkInterface],
) -> SwarmSettings {
    let mut moved = present.clone();
    if present.named.advertise.as_deref().is_some_and(is_auto_detected) {
        moved.set_advertise_address(SocketAddr::new(found.ip, found.port).to_string());
    }
    if let Some(named) = present.named.data_path.as_deref().filter(|named| is_auto_detected(named)) {
        match advertise_address::parse_data_path_address(named, interfaces) {
            Ok(data_path) => moved.data_path_addr = data_path.unwrap_or(found.ip).to_string(),
            // The interface has no address yet.
            Err(_) => return present.clone(),
        }
    }
    if address_suggests_lost_dhcp_lease(&present.advertise_addr, &moved.advertise_addr)
        || address_suggests_lost_dhcp_lease(&present.data_path_addr, &moved.data_path_addr)
    {
        return present.clone();
    }
    moved
}

/// Whether the host's address changed from `previous` to `found` probably because a DHCP lease was lost. This is
/// assumed if `found` is link-local or of the other IP family. The node must not switch to such an address, since it
/// would not switch back when the lease returns.
fn address_suggests_lost_dhcp_lease(previous: &str, found: &str) -> bool {
    let [Ok(previous), Ok(found)] = [previous, found].map(|address| strip_port(address).parse::<IpAddr>()) else {
        return false;
    };
    !is_link_local(&previous) && (is_link_local(&found) || found.is_ipv4() != previous.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm_settings::AdvertiseAndDataPathFlags;

    fn interfaces(address: &str) -> Vec<NetworkInterface> {
        let eth0 = NetworkInterface {
            name: "eth0".into(),
            up: true,
            loopback: false,
            addresses: vec![address.parse().unwrap()],
        };
        vec![eth0]
    }

    fn joined(advertise: Option<&str>, data_path: Option<&str>) -> SwarmSettings {
        SwarmSettings {
            listen_addr: "0.0.0.0:2377".parse().unwrap(),
            advertise_addr: "10.0.0.3:2377".into(),
            data_path_addr: "10.0.0.3".into(),
            named: AdvertiseAndDataPathFlags {
                advertise: advertise.map(Into::into),
                data_path: data_path.map(Into::into),
            },
            managers: Vec::new(),
            moved_from: None,
            leaving: false,
        }
    }

    #[test]
    fn only_what_was_found_is_found_again() {
        for (advertise, data_path, follows) in [
            (Some(""), Some(""), true),
            (Some("eth0"), Some(""), true),
            (Some("eth0:2377"), Some("eth0"), true),
            (Some("10.0.0.3"), Some("10.0.0.3"), false),
            (Some("10.0.0.3:2377"), Some("10.0.0.3"), false),
            (Some("[fd00::1]:2377"), Some("fd00::1"), false),
            (Some("[fd00::1]"), Some("fd00::1"), false),
            (None, None, false),
        ] {
            let settings = joined(advertise, data_path);
            assert!(!host_lost_detected_address(&settings, &interfaces("10.0.0.3")), "{advertise:?}");
            assert_eq!(host_lost_detected_address(&settings, &interfaces("10.0.0.33")), follows, "{advertise:?}");
        }
    }

    #[test]
    fn a_data_path_of_its_own_stays() {
        let found = IpAndPort { ip: "10.0.0.33".parse().unwrap(), port: 2377 };
        let now = replace_detected_addresses(&joined(Some(""), Some("")), found, &interfaces("10.0.0.33"));
        assert_eq!((now.advertise_addr.as_str(), now.data_path_addr.as_str()), ("10.0.0.33:2377", "10.0.0.33"));
        let now = replace_detected_addresses(&joined(Some(""), Some("192.168.0.3")), found, &interfaces("10.0.0.33"));
        assert_eq!((now.advertise_addr.as_str(), now.data_path_addr.as_str()), ("10.0.0.33:2377", "10.0.0.3"));
        let waits = replace_detected_addresses(&joined(Some(""), Some("eth1")), found, &interfaces("10.0.0.33"));
        assert_eq!(waits, joined(Some(""), Some("eth1")));
    }

    #[test]
    fn a_node_without_its_lease_keeps_its_address() {
        let settings = joined(Some("eth0"), Some(""));
        for address in ["169.254.7.7", "fd00::3"] {
            let found = IpAndPort { ip: address.parse().unwrap(), port: 2377 };
            assert_eq!(replace_detected_addresses(&settings, found, &interfaces(address)), settings);
        }
    }
}
