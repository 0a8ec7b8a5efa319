//! Serialization of the store to snapshots. Indices are rebuilt on reading.

use super::object_tables::ObjectTables;
use super::{CommandRejection, Store};
use crate::stored_object::{Object, UnknownObject};
use serde::de::{Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};
use skep_model::stored::{MsgpackReadError, RawMsgpack, decode_msgpack};
use std::collections::BTreeMap;
use std::sync::Arc;

// Inline, so that the caller compiles the encoding: it has that code already, and this crate is built for speed.
impl Store {
    /// Returns the SHA-256 of the snapshot, which is the same on every manager at the same index.
    #[inline]
    pub fn snapshot_sha256(&self) -> [u8; 32] {
        Sha256::digest(self.to_bytes()).into()
    }

    /// Serializes the store. The bytes contain the CA key and secrets, and must be encrypted at rest.
    #[inline]
    pub fn to_bytes(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("plain data always serialises to memory")
    }

    /// Reads what `to_bytes` wrote.
    ///
    /// # Errors
    /// The bytes are not a snapshot.
    #[inline]
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, MsgpackReadError> {
        decode_msgpack(bytes)
    }

    /// Restores a top-level snapshot entry that only a newer version of skep knows. If the entry is a list of objects,
    /// it is kept. Otherwise it is taken to be a cache, like the list of recent commands, and is dropped because this
    /// version could not keep it up to date.
    fn restore_unknown_snapshot_entry(&mut self, name: &str, value: &RawMsgpack) {
        let Some((kind, objects)) = name.strip_suffix('s').zip(value.parse::<Vec<UnknownObject>>()) else { return };
        for object in objects.into_iter().filter(|object| object.meta.version > 0) {
            self.replace_object(None, Object::Unknown(Arc::new(UnknownObject { kind: kind.to_owned(), ..object })));
        }
    }
}

impl Serialize for Store {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut unknown: BTreeMap<&str, Vec<&UnknownObject>> = BTreeMap::new();
        for object in self.tables.unknown.values() {
            unknown.entry(&object.kind).or_default().push(object);
        }
        let mut map = serializer.serialize_map(Some(self.tables.snapshot_entry_count() + unknown.len() + 2))?;
        map.serialize_entry("index", &self.index)?;
        self.tables.write_snapshot_entries(&mut map)?;
        for (kind, objects) in unknown {
            map.serialize_entry(&format!("{kind}s"), &objects)?;
        }
        map.serialize_entry("recent", &self.recent.entries().collect::<Vec<_>>())?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for Store {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SnapshotVisitor)
    }
}

struct SnapshotVisitor;

impl<'de> Visitor<'de> for SnapshotVisitor {
    type Value = Store;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a snapshot")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Store, A::Error> {
        let mut store = Store::default();
        let mut index = None;
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "index" => index = Some(map.next_value()?),
                "recent" => {
                    for (id, outcome) in map.next_value::<Vec<(String, Option<CommandRejection>)>>()? {
                        store.recent.record_outcome(&id, outcome);
                    }
                }
                _ => match ObjectTables::read_snapshot_entry(&name, &mut map)? {
                    Some(objects) => objects.into_iter().for_each(|object| store.replace_object(None, object)),
                    None => store.restore_unknown_snapshot_entry(&name, &map.next_value()?),
                },
            }
        }
        Ok(Store { index: index.ok_or_else(|| A::Error::missing_field("index"))?, ..store })
    }
}
