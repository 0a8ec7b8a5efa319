//! Values that are carried without being understood.

use super::reader::{Reader, from_bytes};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_transcode::transcode;

/// Any value, as MessagePack.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Raw(Vec<u8>);

impl Raw {
    /// Reads it as a `T`, if it is one.
    pub fn parse<T: DeserializeOwned>(&self) -> Option<T> {
        from_bytes(&self.0).ok()
    }
}

/// Hides the content, which may be a secret.
impl std::fmt::Debug for Raw {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl Serialize for Raw {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        transcode(&mut Reader::new(&self.0), serializer)
    }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut serializer = rmp_serde::Serializer::new(Vec::new());
        transcode(deserializer, &mut serializer).map_err(D::Error::custom)?;
        Ok(Self(serializer.into_inner()))
    }
}

/// Reads a list without the items that this version cannot read; for `deserialize_with`, on lists that their
/// receiver acts on and does not pass on.
///
/// # Errors
/// The value is no list.
pub fn known_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Vec<T>, D::Error> {
    if deserializer.is_human_readable() {
        return Vec::deserialize(deserializer);
    }
    Ok(Vec::<Raw>::deserialize(deserializer)?.iter().filter_map(Raw::parse).collect())
}
