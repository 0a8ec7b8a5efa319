//! Preconditions for creating, joining and leaving a swarm, with Docker's error messages.

use super::MembershipState;
use ipnet::IpNet;
use skep_api::backend::SwarmInitRequest;
use skep_manager::ControlApi;
use skep_model::{Error, Result};

const SUBNET_SIZE_MAX: u8 = 29;
/// Default prefix length of the subnets allocated from the address pools.
const SUBNET_SIZE_DEFAULT: u8 = 24;
const DATA_PATH_PORTS: std::ops::RangeInclusive<u16> = 1024..=49151;
const NOT_A_MANAGER: &str = "This node is not a swarm manager.";
pub(crate) const ALREADY_IN_SWARM: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
     and join another one.";
const NOT_IN_SWARM: &str = "This node is not part of a swarm";
pub(crate) const JOIN_TIMEOUT: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in \
     the background. Use the \"docker info\" command to see the current swarm status of your node.";
const LEAVING_MANAGER: &str = "You are attempting to leave the swarm on a node that is participating as a manager. ";

pub(crate) const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \
     \"docker swarm unlock\" to unlock it.";
const LEAVING_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to \
     ignore this message.";

/// Returns the error for a swarm request to a node that is not in a swarm.
pub(crate) fn not_in_swarm_error() -> Error {
    Error::unavailable(format!(
        "{NOT_A_MANAGER} Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    ))
}

/// Returns the error for a manager-only request to a worker.
pub(crate) fn not_manager_error() -> Error {
    Error::unavailable(format!(
        "{NOT_A_MANAGER} Worker nodes can't be used to view or modify cluster state. Please run this command on a \
         manager node or promote the current node to a manager."
    ))
}

pub(crate) fn not_ready_error() -> Error {
    if skep_os::disk_reserve::lacks_room_for(0) {
        return Error::unavailable(
            "This node cannot manage the swarm now, and its disk is full. Free some space: \"skep system df\" shows \
             what uses it.",
        );
    }
    Error::unavailable(format!("{NOT_A_MANAGER} Manager is being prepared or has trouble connecting to the cluster."))
}

/// Checks that this node is allowed to leave the swarm. A manager needs `force`.
///
/// `has_manager` says whether the node has manager state on disk. Such a node needs `force` even if its manager is not
/// running, because it could hold the last copy of the swarm's state.
pub(crate) fn check_may_leave(state: &MembershipState, has_manager: bool, force: bool) -> Result<()> {
    match state {
        MembershipState::Outside => Err(Error::unavailable(NOT_IN_SWARM)),
        _ if force => Ok(()),
        MembershipState::Locked(_) => Err(Error::unavailable(LEAVING_LOCKED)),
        MembershipState::Participant(participant) if participant.is_manager() => {
            refuse_manager_leave(participant.manager_handle())
        }
        MembershipState::Pending | MembershipState::Broken(_) if has_manager => refuse_manager_leave(None),
        MembershipState::Participant(_) | MembershipState::Pending | MembershipState::Broken(_) => Ok(()),
    }
}

fn refuse_manager_leave(control: Option<ControlApi>) -> Result<()> {
    let reinitialize = "The only way to restore a swarm that has lost consensus is to reinitialize it with \
                        `--force-new-cluster`. Use `--force` to suppress this message.";
    let Some(control) = control else {
        return Err(Error::unavailable(format!(
            "{LEAVING_MANAGER}Doing so may lose the consensus of your cluster. {reinitialize}"
        )));
    };
    let nodes = control.nodes();
    let voters = nodes.iter().filter_map(|node| node.manager_status.as_ref()).filter(|status| !status.learner);
    let managers: Vec<bool> = voters.map(|status| status.reachable).collect();
    let total = managers.len();
    let up = managers.iter().filter(|up| **up).count();
    if total <= 1 {
        return Err(Error::unavailable(format!(
            "{LEAVING_MANAGER}Removing the last manager erases all current state of the swarm. Use `--force` to \
             ignore this message. "
        )));
    }
    let left = up.saturating_sub(1);
    let quorum = if left < total / 2 + 1 {
        format!(
            "Removing this node leaves {left} managers out of {total}. Without a Raft quorum your swarm will be \
             inaccessible. "
        )
    } else {
        String::new()
    };
    Err(Error::unavailable(format!("{LEAVING_MANAGER}{quorum}{reinitialize}")))
}

pub(crate) fn validate_init_request(request: &SwarmInitRequest) -> Result<()> {
    if request.subnet_size > SUBNET_SIZE_MAX {
        return Err(Error::invalid(format!("subnet size is out of range: {}", request.subnet_size)));
    }
    let port = request.data_path_port;
    if port != 0 && !DATA_PATH_PORTS.contains(&port) {
        return Err(Error::invalid(format!("VXLAN UDP port number is not in valid range (1024-49151): {port}")));
    }
    let pools = &request.default_addr_pool;
    let subnet_size = if request.subnet_size == 0 { SUBNET_SIZE_DEFAULT } else { request.subnet_size };
    for (position, pool) in pools.iter().enumerate() {
        if pool.addr().is_ipv6() {
            return Err(Error::not_implemented(format!("IPv6 address pools are not supported yet: {pool}")));
        }
        if pool.prefix_len() > subnet_size {
            return Err(Error::invalid(format!(
                "default address pool {pool} is too small for a subnet of size {subnet_size}"
            )));
        }
        let overlaps = |other: &&IpNet| other.contains(pool) || pool.contains(*other);
        if let Some(other) = pools[..position].iter().find(overlaps) {
            return Err(Error::invalid(format!("default address pools {other} and {pool} overlap")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_that_is_not_up_leaves_only_by_force() {
        let broken = MembershipState::Broken("no space left on device".into());
        let refusal = check_may_leave(&broken, true, false).unwrap_err();
        assert!(refusal.message.contains("participating as a manager"), "{refusal}");
        check_may_leave(&broken, true, true).unwrap();
        check_may_leave(&broken, false, false).unwrap();
        check_may_leave(&MembershipState::Outside, false, true).unwrap_err();
    }

    #[test]
    fn init_requests_are_checked() {
        let check = |request: SwarmInitRequest, expect: &str| {
            assert_eq!(validate_init_request(&request).unwrap_err().message, expect);
        };
        validate_init_request(&SwarmInitRequest::default()).unwrap();
        check(SwarmInitRequest { subnet_size: 30, ..SwarmInitRequest::default() }, "subnet size is out of range: 30");
        check(
            SwarmInitRequest { data_path_port: 80, ..SwarmInitRequest::default() },
            "VXLAN UDP port number is not in valid range (1024-49151): 80",
        );
        let pools = ["10.0.0.0/8", "10.1.0.0/16"].map(|text| text.parse().unwrap()).to_vec();
        check(
            SwarmInitRequest { default_addr_pool: pools, ..SwarmInitRequest::default() },
            "default address pools 10.0.0.0/8 and 10.1.0.0/16 overlap",
        );
        let pools = vec!["10.0.0.0/25".parse().unwrap()];
        check(
            SwarmInitRequest { default_addr_pool: pools.clone(), ..SwarmInitRequest::default() },
            "default address pool 10.0.0.0/25 is too small for a subnet of size 24",
        );
        validate_init_request(&SwarmInitRequest {
            default_addr_pool: pools,
            subnet_size: 26,
            ..SwarmInitRequest::default()
        })
        .unwrap();
        let pools = vec!["fd00::/48".parse().unwrap()];
        check(
            SwarmInitRequest { default_addr_pool: pools, ..SwarmInitRequest::default() },
            "IPv6 address pools are not supported yet: fd00::/48",
        );
    }
}
