//! Opaque values that are passed through without being interpreted.

use super::msgpack_reader::{MsgpackReader, decode_msgpack};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_transcode::transcode;

/// An arbitrary value, kept as MessagePack bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RawMsgpack(Vec<u8>);

impl RawMsgpack {
    /// Decodes the value as a `T`, or returns `None` if it is not one.
    pub fn parse<T: DeserializeOwned>(&self) -> Option<T> {
        decode_msgpack(&self.0).ok()
    }
}

/// Hides the content, which may be a secret.
impl std::fmt::Debug for RawMsgpack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl Serialize for RawMsgpack {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        transcode(&mut MsgpackReader::new(&self.0), serializer)
    }
}

impl<'de> Deserialize<'de> for RawMsgpack {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut serializer = rmp_serde::Serializer::new(Vec::new());
        transcode(deserializer, &mut serializer).map_err(D::Error::custom)?;
        Ok(Self(serializer.into_inner()))
    }
}

/// Deserializes a list, skipping items that this version cannot read. Use with `deserialize_with` on lists that the
/// receiver acts on but does not forward.
///
/// # Errors
/// The value is not a list.
pub fn deserialize_known_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    if deserializer.is_human_readable() {
        return Vec::deserialize(deserializer);
    }
    Ok(Vec::<RawMsgpack>::deserialize(deserializer)?.iter().filter_map(RawMsgpack::parse).collect())
}
