//! Identifier types. Swarm objects use 25 base-36 characters encoding 128 random bits; containers, local networks and
//! layers use 64 hexadecimal characters.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id_types {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub String);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }

            pub fn is_empty(&self) -> bool {
                self.0.is_empty()
            }
        }

        impl crate::stored::Stored for $name {}

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.to_owned())
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    )*};
}

id_types! {
    /// Id of a cluster (one per swarm).
    ClusterId,
    /// Id of a swarm node.
    NodeId,
    /// Id of a service.
    ServiceId,
    /// Id of a task, which is one attempt to run a replica of a service.
    TaskId,
    /// Id of a network: hexadecimal for local networks, base 36 for swarm networks.
    NetworkId,
    /// Id of a secret.
    SecretId,
    /// Id of a config.
    ConfigId,
    /// Id of a volume tracked by the swarm.
    VolumeId,
    /// Id of a standby copy of volumes.
    StandbyId,
    /// Id of a container on this host.
    ContainerId,
    /// Id of a standalone container's attachment to a swarm network, chosen by the container's node.
    AttachmentId,
    /// Id of a container's endpoint on one network.
    EndpointId,
}

pub const SWARM_ID_LENGTH: usize = 25;
const SHORT_ID_LENGTH: usize = 12;

impl ContainerId {
    /// Returns the short id, which is also a DNS name of the container.
    pub fn short_id(&self) -> &str {
        self.0.get(..SHORT_ID_LENGTH).unwrap_or(&self.0)
    }
}

/// The 25-character base-36 form of 128 random bits, zero padded.
pub fn format_swarm_object_id(random: u128) -> String {
    encode_base36(random, SWARM_ID_LENGTH)
}

/// `value` in base 36, zero padded to `width`.
pub fn encode_base36(mut value: u128, width: usize) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    // Twelve base-36 digits fit in a `u64`, which the CPU divides natively.
    const CHUNK_DIGITS: usize = 12;
    const CHUNK: u128 = 36_u128.pow(CHUNK_DIGITS as u32);
    let mut digits = Vec::with_capacity(width);
    while value > 0 {
        let mut chunk = (value % CHUNK) as u64;
        value /= CHUNK;
        for _ in 0..CHUNK_DIGITS {
            if chunk == 0 && value == 0 {
                break;
            }
            digits.push(DIGITS[(chunk % 36) as usize]);
            chunk /= 36;
        }
    }
    digits.resize(digits.len().max(width), b'0');
    digits.reverse();
    digits.into_iter().map(char::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swarm_ids_are_25_lower_case_characters() {
        assert_eq!(format_swarm_object_id(0), "0".repeat(25));
        assert_eq!(format_swarm_object_id(u128::MAX).len(), 25);
        assert_eq!(encode_base36(35, 2), "0z");
        assert_eq!(encode_base36(36_u128.pow(12), 0), "1000000000000");
        assert_eq!(encode_base36(36_u128.pow(24) + 36, 0), "1000000000000000000000010");
        assert_eq!(format_swarm_object_id(u128::MAX), "f5lxx1zz5pnorynqglhzmsp33");
    }
}
