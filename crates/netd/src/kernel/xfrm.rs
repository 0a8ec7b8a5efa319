//! IPsec configuration through XFRM netlink. skep's security associations and policies are recognised by a fixed
//! request ID and mark.

use crate::ipsec::{IpsecChange, MARK, ObservedIpsec, SecurityAssociation, XfrmPolicy};
use crate::kernel::netlink::{NetlinkRequest, NetlinkResponse, NetlinkSocket, REPLACE};
use crate::nlattr::{NetlinkAttrWriter, parse_attribute_map};
use netlink_packet_core::Emitable;
use netlink_packet_xfrm::constants::{
    XFRM_MODE_TRANSPORT, XFRM_MSG_DELPOLICY, XFRM_MSG_DELSA, XFRM_MSG_GETPOLICY, XFRM_MSG_GETSA, XFRM_MSG_NEWSA,
    XFRM_MSG_UPDPOLICY, XFRM_POLICY_ALLOW, XFRM_POLICY_BLOCK, XFRM_POLICY_OUT, XFRMA_MARK, XFRMA_TMPL,
};
use netlink_packet_xfrm::{
    Address, AlgAead, Mark, Selector, UserPolicyId, UserPolicyInfo, UserSaId, UserSaInfo, UserTemplate,
    XFRM_ALG_AEAD_NAME_LEN, XFRM_USER_POLICY_INFO_LEN, XfrmAttrs, policy, state,
};
use nix::libc::NETLINK_XFRM;
use skep_model::cluster::SecretBytes;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

const ESP: u8 = 50;
const UDP: u8 = 17;
const INET: u16 = 2;
const INET6: u16 = 10;
/// The XFRM request ID that identifies skep's security associations: `skep` in ASCII.
const REQUEST_ID: u32 = 0x736b_6570;
const ALGORITHM: &str = "rfc4106(gcm(aes))";
const CHECK_VALUE_BITS: u32 = 128;
const PRIORITY_ENCRYPT: u32 = 100;
const PRIORITY_DROP: u32 = 200;
/// Addresses used when testing whether the kernel supports IPsec. They are from a documentation range (RFC 5737) that
/// no host uses.
const PROBE_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2))];

/// Returns whether the kernel supports the IPsec encryption that skep needs. The probe loads the kernel modules.
pub fn is_ipsec_usable() -> bool {
    let probe = SecurityAssociation { source: PROBE_ADDRESSES[0], destination: PROBE_ADDRESSES[1], spi: REQUEST_ID };
    let key = SecretBytes(vec![0; 20]);
    // An interrupted probe may have left its association behind.
    let remove = || IpsecChange::RemoveAssociation(probe);
    let tried = apply_ipsec_changes(&[remove(), IpsecChange::AddAssociation(probe, key), remove()]);
    match tried {
        // The daemon and netd may probe at the same time, and the other's association also proves support.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => true,
        tried => tried.map_err(|error| tracing::debug!(%error, "the kernel has no IPsec")).is_ok(),
    }
}

/// Reads skep's security associations and policies. The result is empty if the kernel lacks IPsec.
///
/// # Errors
/// A system call failed.
pub fn read_ipsec_state() -> io::Result<ObservedIpsec> {
    let Ok(mut socket) = NetlinkSocket::open(NETLINK_XFRM) else { return Ok(ObservedIpsec::default()) };
    let dump = |kind| NetlinkRequest::new(kind, 0, &[], &NetlinkAttrWriter::new());
    let associations = socket.dump(&dump(XFRM_MSG_GETSA))?.iter().filter_map(parse_security_association).collect();
    let policies = socket.dump(&dump(XFRM_MSG_GETPOLICY))?.iter().filter_map(parse_policy).collect();
    Ok(ObservedIpsec { associations, policies })
}

/// Applies all changes in order.
///
/// # Errors
/// The first error that the kernel reports; the remaining changes are still attempted.
pub fn apply_ipsec_changes(changes: &[IpsecChange]) -> io::Result<()> {
    let mut socket = NetlinkSocket::open(NETLINK_XFRM)?;
    let mut outcome = Ok(());
    for change in changes {
        let is_fine = |error: &io::Error| match change {
            IpsecChange::AddAssociation(..) | IpsecChange::SetPolicy(_) => false,
            IpsecChange::RemovePolicy(_) | IpsecChange::RemoveAssociation(_) => {
                error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ESRCH)
            }
        };
        // Continue after a failure and report the first error.
        if let Err(error) = socket.send_one(&change_to_request(change))
            && !is_fine(&error)
        {
            outcome = outcome.and(Err(error));
        }
    }
    outcome
}

fn change_to_request(change: &IpsecChange) -> NetlinkRequest {
    match change {
        IpsecChange::AddAssociation(one, key) => encode_request(XFRM_MSG_NEWSA, 0, &build_new_sa_message(one, key)),
        IpsecChange::RemoveAssociation(one) => {
            let family = address_family_number(one.destination);
            let id = UserSaId { daddr: Address::from_ip(&one.destination), spi: one.spi, family, proto: ESP };
            let nlas = vec![XfrmAttrs::SrcAddr(Address::from_ip(&one.source))];
            encode_request(XFRM_MSG_DELSA, 0, &state::DelGetMessage { user_sa_id: id, nlas })
        }
        IpsecChange::SetPolicy(policy) => {
            encode_request(XFRM_MSG_UPDPOLICY, REPLACE, &build_new_policy_message(policy))
        }
        IpsecChange::RemovePolicy(policy) => {
            let id = UserPolicyId { selector: policy_selector(policy), index: 0, direction: XFRM_POLICY_OUT };
            encode_request(
                XFRM_MSG_DELPOLICY,
                0,
                &policy::DelGetMessage { user_policy_id: id, nlas: vec![mark_attribute()] },
            )
        }
    }
}

fn encode_request(kind: u16, flags: u16, message: &impl Emitable) -> NetlinkRequest {
    let mut body = vec![0; message.buffer_len()];
    message.emit(&mut body);
    NetlinkRequest { message_type: kind, flags, body }
}

fn address_family_number(address: IpAddr) -> u16 {
    if address.is_ipv4() { INET } else { INET6 }
}

fn mark_attribute() -> XfrmAttrs {
    XfrmAttrs::Mark(Mark { value: MARK, mask: u32::MAX })
}

fn build_new_sa_message(one: &SecurityAssociation, key: &SecretBytes) -> state::ModifyMessage {
    // No replay window: a sender that lost its associations (reboot, flush) restarts its sequence numbers, and peers
    // would drop its packets until the next key rotation. The payloads are datagrams, which may be duplicated anyway.
    let mut info = UserSaInfo { reqid: REQUEST_ID, mode: XFRM_MODE_TRANSPORT, ..UserSaInfo::default() };
    info.source(&one.source);
    info.destination(&one.destination);
    info.id.spi = one.spi;
    info.id.proto = ESP;
    info.selector.family = info.family;
    let mut alg_name = [0; XFRM_ALG_AEAD_NAME_LEN];
    alg_name[..ALGORITHM.len()].copy_from_slice(ALGORITHM.as_bytes());
    let algorithm = AlgAead {
        alg_name,
        alg_key_len: u32::try_from(key.0.len() * 8).unwrap_or_default(),
        alg_icv_len: CHECK_VALUE_BITS,
        alg_key: key.0.clone(),
    };
    state::ModifyMessage { user_sa_info: info, nlas: vec![XfrmAttrs::EncryptionAlgAead(algorithm)] }
}

fn policy_selector(policy: &XfrmPolicy) -> Selector {
    let mut selector = Selector::default();
    match policy {
        XfrmPolicy::Encrypt { by, port } => {
            let length = if by.source.is_ipv4() { 32 } else { 128 };
            selector.source_prefix(&by.source, length);
            selector.destination_prefix(&by.destination, length);
            selector.proto = UDP;
            selector.dport = *port;
            selector.dport_mask = u16::MAX;
        }
        XfrmPolicy::Drop { ipv6 } => selector.family = if *ipv6 { INET6 } else { INET },
    }
    selector
}

fn build_new_policy_message(policy: &XfrmPolicy) -> policy::ModifyMessage {
    let (action, priority, templates) = match policy {
        XfrmPolicy::Encrypt { by, .. } => {
            let mut template = UserTemplate::default();
            template.source(&by.source);
            template.destination(&by.destination);
            template.protocol(ESP);
            template.mode(XFRM_MODE_TRANSPORT);
            template.reqid(REQUEST_ID);
            template.spi(by.spi);
            (XFRM_POLICY_ALLOW, PRIORITY_ENCRYPT, vec![XfrmAttrs::Template(vec![template])])
        }
        XfrmPolicy::Drop { .. } => (XFRM_POLICY_BLOCK, PRIORITY_DROP, Vec::new()),
    };
    let user_policy_info = UserPolicyInfo {
        selector: policy_selector(policy),
        priority,
        direction: XFRM_POLICY_OUT,
        action,
        ..UserPolicyInfo::default()
    };
    policy::ModifyMessage { user_policy_info, nlas: templates.into_iter().chain([mark_attribute()]).collect() }
}

fn decode_address(address: &Address, family: u16) -> IpAddr {
    if family == INET { IpAddr::V4(address.to_ipv4()) } else { IpAddr::V6(address.to_ipv6()) }
}

/// Parses a security association from a dump message, or returns `None` if it is not skep's.
pub fn parse_security_association(response: &NetlinkResponse) -> Option<SecurityAssociation> {
    let info = UserSaInfo::parse(&response.body).ok().filter(|info| info.reqid == REQUEST_ID)?;
    let of = |one| decode_address(one, info.family);
    Some(SecurityAssociation { source: of(&info.saddr), destination: of(&info.id.daddr), spi: info.id.spi })
}

/// Parses an IPsec policy from a dump message, or returns `None` if it is not skep's.
pub fn parse_policy(response: &NetlinkResponse) -> Option<XfrmPolicy> {
    let info = UserPolicyInfo::parse(&response.body).ok()?;
    let found = parse_attribute_map(&response.body, XFRM_USER_POLICY_INFO_LEN);
    let marked = Mark::parse(found.get(&XFRMA_MARK)?).ok()?;
    if (marked.value, info.direction) != (MARK, XFRM_POLICY_OUT) {
        return None;
    }
    if info.action == XFRM_POLICY_BLOCK {
        return Some(XfrmPolicy::Drop { ipv6: info.selector.family == INET6 });
    }
    let template = UserTemplate::parse(found.get(&XFRMA_TMPL)?).ok()?;
    let of = |one| decode_address(one, info.selector.family);
    let source = of(&info.selector.saddr);
    let destination = of(&info.selector.daddr);
    Some(XfrmPolicy::Encrypt {
        by: SecurityAssociation { source, destination, spi: template.id.spi },
        port: info.selector.dport,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;

    fn check(policy: XfrmPolicy) {
        let NetlinkRequest { body, .. } = change_to_request(&IpsecChange::SetPolicy(policy));
        assert_eq!(parse_policy(&NetlinkResponse { message_type: 0, body }), Some(policy));
    }

    #[test]
    fn what_is_written_is_read_back() {
        for [source, destination] in [PROBE_ADDRESSES, [Ipv6Addr::LOCALHOST.into(), "fd00::1".parse().unwrap()]] {
            let one = SecurityAssociation { source, destination, spi: 0x1234_5678 };
            let NetlinkRequest { body, .. } =
                change_to_request(&IpsecChange::AddAssociation(one, SecretBytes(vec![7; 20])));
            assert_eq!(parse_security_association(&NetlinkResponse { message_type: 0, body }), Some(one));
            check(XfrmPolicy::Encrypt { by: one, port: 4789 });
        }
        check(XfrmPolicy::Drop { ipv6: false });
        check(XfrmPolicy::Drop { ipv6: true });
    }

    #[test]
    fn foreign_answers_are_no_ones_of_ours() {
        for length in [0, 7, 168, 224, 400] {
            let response = NetlinkResponse { message_type: 0, body: vec![0xff; length] };
            assert_eq!((parse_security_association(&response), parse_policy(&response)), (None, None));
        }
    }
}
