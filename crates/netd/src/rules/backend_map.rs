//! Load balancing with nftables: a rule computes a number for each connection, and a map gives the backend for that
//! number.

use crate::nft::expression::{IpFamily, Rule};
use crate::nft::table::SetElementValue;
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hash};

/// Number of buckets that client addresses are hashed into. A larger number would spread the load more evenly.
const SOURCE_BUCKETS: u32 = 512;

/// The contents of an nftables load-balancing map, in which each backend has one or more numeric keys. Also says how a
/// connection's key is computed: from a hash of its source address, or by round robin.
pub(super) struct BackendMap<T> {
    slots: Vec<T>,
    by_source: bool,
}

impl<T: Copy + Hash> BackendMap<T> {
    /// Builds the map for `backends`, weighting each by how often it is listed. Returns `None` if the list is empty.
    pub(super) fn from_backends(backends: Vec<T>, by_source: bool) -> Option<Self> {
        let slots = match by_source {
            true => (0..SOURCE_BUCKETS).filter_map(|number| rendezvous_hash(number, &backends)).collect(),
            false => backends,
        };
        (!slots.is_empty()).then_some(Self { slots, by_source })
    }

    /// Returns the elements of the nftables map from numbers to backends. The closure `bytes` encodes a backend as a
    /// map value.
    pub(super) fn to_nft_map_elements(&self, bytes: impl Fn(&T) -> Vec<u8>) -> BTreeMap<Vec<u8>, SetElementValue> {
        let element =
            |(number, backend): (u32, &T)| (number.to_ne_bytes().to_vec(), SetElementValue::Data(bytes(backend)));
        (0..).zip(&self.slots).map(element).collect()
    }

    /// Extends `rule` to compute the number that selects a connection's backend in the map, by source address hash or
    /// round robin.
    pub(super) fn load_backend_index(&self, rule: Rule, family: IpFamily) -> Rule {
        let count = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        if self.by_source { rule.load_source_hash(family, count) } else { rule.load_round_robin_index(count) }
    }
}

/// Picks the backend for a bucket by rendezvous hashing. Removing a backend moves only its own clients, and adding one
/// moves only the clients it takes over.
fn rendezvous_hash<T: Copy + Hash>(number: u32, backends: &[T]) -> Option<T> {
    // All nodes must agree, whichever compiler built them, so the algorithm is named.
    let hasher = BuildHasherDefault::<SipHasher13>::new();
    let mut named = BTreeMap::new();
    let rank = |backend: &T| {
        let backend = hasher.hash_one(backend);
        let times = named.entry(backend).and_modify(|times| *times += 1).or_insert(0_u32);
        hasher.hash_one((number, backend, *times))
    };
    let ranks: Vec<u64> = backends.iter().map(rank).collect();
    ranks.iter().zip(backends).max_by_key(|(rank, _)| **rank).map(|(_, backend)| *backend)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(backends: &[u8]) -> Vec<u8> {
        BackendMap::from_backends(backends.to_vec(), true).unwrap().slots
    }

    #[test]
    fn clients_get_the_same_backends_as_in_released_versions() {
        let backends: Vec<std::net::IpAddr> =
            ["10.0.0.1", "10.0.0.2", "fd00::3"].map(|text| text.parse().unwrap()).into();
        let position =
            |number| backends.iter().position(|backend| Some(*backend) == rendezvous_hash(number, &backends));
        assert_eq!((0..12).filter_map(position).collect::<Vec<_>>(), [2, 2, 0, 0, 0, 0, 2, 2, 1, 1, 2, 0]);
    }

    #[test]
    fn only_clients_of_a_backend_that_goes_are_led_elsewhere() {
        let all = slots(&[1, 2, 3, 4]);
        let less = slots(&[1, 2, 4]);
        for (before, after) in all.iter().zip(&less) {
            assert!(before == after || *before == 3);
        }
        assert_eq!(slots(&[4, 3, 2, 1]), all, "the order has no meaning");
    }

    #[test]
    fn every_backend_has_its_share() {
        let share = |slots: &[u8], backend| slots.iter().filter(|slot| **slot == backend).count();
        let even = slots(&[1, 2, 3, 4]);
        assert!((1..=4).all(|backend| (90..=170).contains(&share(&even, backend))));
        let double = slots(&[1, 2, 2]);
        assert!((130..=215).contains(&share(&double, 1)));
    }

    #[test]
    fn without_affinity_backends_take_turns() {
        assert_eq!(BackendMap::from_backends(vec![7, 8, 8], false).unwrap().slots, [7, 8, 8]);
        assert!(
            [false, true].iter().all(|by_source| BackendMap::<u8>::from_backends(Vec::new(), *by_source).is_none())
        );
    }
}
