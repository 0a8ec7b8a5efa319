//! Encrypted overlays: IPsec in transport mode between the nodes' tunnel endpoints.
//!
//! The host's rules mark outgoing tunnel packets of encrypted networks. One XFRM policy per peer encrypts marked
//! packets, and a catch-all policy drops the rest, so that they never leave unencrypted. Unencrypted incoming packets
//! are dropped too. Each direction between two nodes has its own key, derived from the swarm's, so that no two senders
//! share a key.

use ring::hmac;
use skep_model::cluster::SecretBytes;
use skep_model::network_state::PeerEncryptionKeys;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The firewall mark of packets that IPsec must encrypt before they leave the host.
pub const MARK: u32 = 0x5ce4_0000;

/// Key length: an AES-128 key plus the salt required by RFC 4106.
const KEY_BYTES: usize = 20;
/// Lowest usable SPI; lower values are reserved.
const SPI_MIN: u32 = 256;
/// Bytes that ESP adds to a packet: header 8, initialisation vector 8, trailer 2, check value 16.
const OVERHEAD: u32 = 34;
/// ESP pads packets to a multiple of this size.
const BLOCK_BYTES: u32 = 4;

/// Returns the MTU of an encrypted tunnel whose unencrypted MTU would be `mtu`.
pub fn mtu_with_encryption(mtu: u32) -> u32 {
    mtu.saturating_sub(OVERHEAD) / BLOCK_BYTES * BLOCK_BYTES
}

/// An IPsec security association, which protects one direction of the traffic between two nodes with one of the swarm's
/// keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecurityAssociation {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The security parameter index, by which the receiver finds the association.
    pub spi: u32,
}

/// An XFRM policy for packets with the firewall mark that requires encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum XfrmPolicy {
    /// Encrypts tunnel packets to a peer with this association.
    Encrypt { by: SecurityAssociation, port: u16 },
    /// Drops the packets that are marked for encryption but match no peer's policy, so that they never leave
    /// unencrypted.
    Drop { ipv6: bool },
}

impl XfrmPolicy {
    /// Returns the policy's XFRM selector. The kernel holds only one policy per selector.
    fn selector(&self) -> (Option<(IpAddr, IpAddr, u16)>, bool) {
        match self {
            Self::Encrypt { by, port } => (Some((by.source, by.destination, *port)), false),
            Self::Drop { ipv6 } => (None, *ipv6),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpsecState {
    pub associations: BTreeMap<SecurityAssociation, SecretBytes>,
    pub policies: BTreeSet<XfrmPolicy>,
}

/// A host's desired IPsec state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DesiredIpsec {
    #[default]
    Nothing,
    /// netd does not know the encryption keys, as after a restart. It keeps the kernel's IPsec state, and only ensures
    /// that no packet leaves unencrypted.
    Unchanged,
    This(IpsecState),
}

/// skep's IPsec associations and policies as observed in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedIpsec {
    pub associations: BTreeSet<SecurityAssociation>,
    pub policies: BTreeSet<XfrmPolicy>,
}

/// One change to the IPsec state. Keys are never displayed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpsecChange {
    AddAssociation(SecurityAssociation, SecretBytes),
    /// Adds a policy, replacing any with the same selector.
    SetPolicy(XfrmPolicy),
    RemovePolicy(XfrmPolicy),
    RemoveAssociation(SecurityAssociation),
}

impl fmt::Display for IpsecChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pair = |by: &SecurityAssociation| format!("{} to {}", by.source, by.destination);
        match self {
            Self::AddAssociation(by, _) => write!(f, "key {:#x} from {} is missing", by.spi, pair(by)),
            Self::RemoveAssociation(by) => write!(f, "key {:#x} from {} is not wanted", by.spi, pair(by)),
            Self::SetPolicy(XfrmPolicy::Encrypt { by, .. }) => write!(f, "encryption from {} is missing", pair(by)),
            Self::RemovePolicy(XfrmPolicy::Encrypt { by, .. }) => {
                write!(f, "encryption from {} is not wanted", pair(by))
            }
            Self::SetPolicy(XfrmPolicy::Drop { .. }) => f.write_str("what cannot be encrypted is not dropped"),
            Self::RemovePolicy(XfrmPolicy::Drop { .. }) => f.write_str("marked packets are dropped"),
        }
    }
}

/// Builds the IPsec state for all peers in `keys`. Incoming packets are accepted under any of a peer's keys, since
/// nodes learn of a new key at different times. Outgoing packets use the second-newest key, which every node already
/// has.
///
/// `own` is the address that other nodes know this node by, and `local` is the source address of its packets. They
/// differ behind NAT.
pub fn ipsec_state_for_peers(own: IpAddr, local: IpAddr, port: u16, keys: &PeerEncryptionKeys) -> IpsecState {
    let mut encryption = IpsecState { policies: catch_all_drop_policies(), ..IpsecState::default() };
    for (peer, keys) in keys.iter().filter(|(peer, _)| peer.is_ipv4() == own.is_ipv4()) {
        let sending = keys.len().saturating_sub(2);
        for (number, key) in keys.iter().enumerate() {
            let (mut out, out_key) = derive_security_association(key, own, *peer);
            let (mut back, back_key) = derive_security_association(key, *peer, own);
            out.source = local;
            back.destination = local;
            encryption.associations.extend([(out, out_key), (back, back_key)]);
            if number == sending {
                encryption.policies.insert(XfrmPolicy::Encrypt { by: out, port });
            }
        }
    }
    encryption
}

/// Returns the XFRM policies that drop packets which must be encrypted but go to a peer for which there is no key.
pub fn catch_all_drop_policies() -> BTreeSet<XfrmPolicy> {
    [false, true].map(|ipv6| XfrmPolicy::Drop { ipv6 }).into()
}

fn derive_security_association(
    key: &SecretBytes,
    source: IpAddr,
    destination: IpAddr,
) -> (SecurityAssociation, SecretBytes) {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key.0);
    let tag = hmac::sign(&key, format!("skep overlay from {source} to {destination}").as_bytes());
    let (key, rest) = tag.as_ref().split_at(KEY_BYTES);
    let spi = rest.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes)).max(SPI_MIN);
    (SecurityAssociation { source, destination, spi }, SecretBytes(key.to_vec()))
}

/// Returns the changes that turn the IPsec state `have` into `want`. They are ordered so that no packet leaves
/// unencrypted in between, and no policy refers to a missing security association.
pub fn diff_ipsec_state(want: &DesiredIpsec, have: &ObservedIpsec) -> Vec<IpsecChange> {
    let nothing = IpsecState::default();
    let want = match want {
        DesiredIpsec::Nothing => &nothing,
        DesiredIpsec::Unchanged => {
            return catch_all_drop_policies().difference(&have.policies).copied().map(IpsecChange::SetPolicy).collect();
        }
        DesiredIpsec::This(want) => want,
    };
    let missing = want.associations.iter().filter(|(one, _)| !have.associations.contains(one));
    let mut changes: Vec<IpsecChange> =
        missing.map(|(one, key)| IpsecChange::AddAssociation(*one, key.clone())).collect();
    changes.extend(want.policies.difference(&have.policies).copied().map(IpsecChange::SetPolicy));
    let selectors: BTreeSet<_> = want.policies.iter().map(XfrmPolicy::selector).collect();
    let stale = have.policies.difference(&want.policies).filter(|policy| !selectors.contains(&policy.selector()));
    changes.extend(stale.copied().map(IpsecChange::RemovePolicy));
    let stale = have.associations.iter().filter(|one| !want.associations.contains_key(one));
    changes.extend(stale.copied().map(IpsecChange::RemoveAssociation));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn of(own: u8, peer: u8, ids: &[u8]) -> IpsecState {
        let keys = ids.iter().map(|id| SecretBytes(vec![*id; 32])).collect();
        ipsec_state_for_peers(address(own), address(own), 4789, &[(address(peer), keys)].into())
    }

    fn sends_by(encryption: &IpsecState) -> u32 {
        let by = |policy: &XfrmPolicy| match policy {
            XfrmPolicy::Encrypt { by, .. } => Some(by.spi),
            XfrmPolicy::Drop { .. } => None,
        };
        encryption.policies.iter().find_map(by).unwrap()
    }

    #[test]
    fn both_ends_agree_and_no_key_is_used_twice() {
        let one = of(1, 2, &[7, 8]);
        let other = of(2, 1, &[7, 8]);
        assert_eq!(one.associations, other.associations);
        let distinct: BTreeSet<&[u8]> = one.associations.values().map(|key| &key.0[..]).collect();
        assert_eq!((one.associations.len(), distinct.len()), (4, 4));
        assert!(distinct.iter().all(|key| key.len() == KEY_BYTES));
        assert_ne!(sends_by(&one), sends_by(&other));
    }

    #[test]
    fn a_node_that_is_one_rotation_behind_understands_the_others() {
        for (behind, ahead) in [(&[1][..], &[1, 2][..]), (&[1, 2], &[1, 2, 3]), (&[1, 2, 3], &[2, 3, 4])] {
            let one = of(1, 2, behind);
            let other = of(2, 1, ahead);
            let accepts = |by: u32, receiver: &IpsecState| receiver.associations.keys().any(|known| known.spi == by);
            assert!(accepts(sends_by(&one), &other) && accepts(sends_by(&other), &one), "{behind:?} {ahead:?}");
        }
    }

    #[test]
    fn a_translated_address_changes_no_key() {
        let keys = [(address(2), vec![SecretBytes(vec![7; 32])])].into();
        let behind = ipsec_state_for_peers(address(1), address(99), 4789, &keys);
        let before = of(1, 2, &[7]);
        let keys = |of: &IpsecState| of.associations.values().map(|key| key.0.clone()).collect::<BTreeSet<_>>();
        assert!(keys(&behind) == keys(&before));
        assert_eq!(sends_by(&behind), sends_by(&before));
        let ends = |one: &SecurityAssociation| [one.source, one.destination].contains(&address(99));
        assert!(behind.associations.keys().all(ends));
    }

    #[test]
    fn a_rotation_adds_before_it_switches_and_removes_last() {
        let before = of(1, 2, &[1, 2, 3]);
        let have = ObservedIpsec {
            associations: before.associations.keys().copied().collect(),
            policies: before.policies.clone(),
        };
        assert_eq!(diff_ipsec_state(&DesiredIpsec::This(before), &have), []);
        assert_eq!(diff_ipsec_state(&DesiredIpsec::Unchanged, &have), []);
        assert_eq!(diff_ipsec_state(&DesiredIpsec::Unchanged, &ObservedIpsec::default()).len(), 2);
        let changes = diff_ipsec_state(&DesiredIpsec::This(of(1, 2, &[2, 3, 4])), &have);
        let kind = |change: &IpsecChange| match change {
            IpsecChange::AddAssociation(..) => 'a',
            IpsecChange::SetPolicy(_) => 's',
            IpsecChange::RemovePolicy(_) => 'p',
            IpsecChange::RemoveAssociation(_) => 'r',
        };
        let kinds: String = changes.iter().map(kind).collect();
        assert_eq!(kinds, "aasrr");
        assert_eq!(diff_ipsec_state(&DesiredIpsec::Nothing, &have).len(), 3 + 6);
        assert!(!format!("{changes:?}").contains("[4, 4"), "a key is shown");
    }

    #[test]
    fn packets_still_fit_their_link() {
        assert_eq!(mtu_with_encryption(1450), 1416);
        assert_eq!(mtu_with_encryption(1430), 1396);
        assert_eq!(mtu_with_encryption(8951), 8916);
    }
}
