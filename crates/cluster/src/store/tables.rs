//! One table for each kind of object.

use super::id::Id;
use super::table::Table;
use crate::object::{Key, Kind, Object, UnknownObject, with_kinds};
use serde::de::MapAccess;
use serde::ser::SerializeMap;
use std::sync::Arc;

macro_rules! tables {
    ($($kind:ident($type:ty) $name:ident $table:ident,)*) => {
        #[derive(Debug, Clone, Default, PartialEq)]
        pub(super) struct Tables {
            $(pub(super) $table: Table<$type>,)*
            pub(super) unknown: Table<UnknownObject>,
        }

        impl Tables {
            /// Counts the entries that [`Self::write`] writes.
            pub(super) fn written_count(&self) -> usize {
                [$(Kind::$kind),*].into_iter().filter(|kind| self.is_written(*kind)).count()
            }

            /// Whether a kind appears in snapshots. An empty volume table is omitted, so that the snapshot matches that
            /// of earlier versions.
            fn is_written(&self, kind: Kind) -> bool {
                kind != Kind::Volume || self.volumes.len() > 0
            }

            pub(super) fn get(&self, key: &Key) -> Option<Object> {
                match key.kind {
                    $(Kind::$kind => self.$table.get(&key.id).cloned().map(Object::$kind),)*
                    Kind::Unknown => self.unknown.get(&key.id).cloned().map(Object::Unknown),
                }
            }

            pub(super) fn insert(&mut self, object: Object) {
                match object {
                    $(Object::$kind(object) => self.$table.insert(Id::of(object.id.as_str()), object),)*
                    Object::Unknown(object) => {
                        self.unknown.insert(Id::of(&Key::unknown(&object.kind, &object.id).id), object);
                    }
                }
            }

            pub(super) fn remove(&mut self, key: &Key) {
                match key.kind {
                    $(Kind::$kind => self.$table.remove(&key.id),)*
                    Kind::Unknown => self.unknown.remove(&key.id),
                }
            }

            pub(super) fn objects(&self) -> Vec<Object> {
                let mut all = Vec::new();
                $(all.extend(self.$table.values().cloned().map(Object::$kind));)*
                all.extend(self.unknown.values().cloned().map(Object::Unknown));
                all
            }

            /// Writes one snapshot entry per known kind: a list of objects, or the single cluster object.
            pub(super) fn write<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
                $(if const { matches!(Kind::$kind, Kind::Cluster) } {
                    map.serialize_entry(stringify!($name), &self.$table.values().next())?;
                } else if self.is_written(Kind::$kind) {
                    map.serialize_entry(stringify!($table), &self.$table.values().collect::<Vec<_>>())?;
                })*
                Ok(())
            }

            /// Reads the value of a snapshot's entry, if `name` is that of a known kind.
            pub(super) fn read<'de, A: MapAccess<'de>>(name: &str, map: &mut A) -> Result<Option<Vec<Object>>, A::Error> {
                Ok(Some(match name {
                    "cluster" => map.next_value::<Option<_>>()?.into_iter().map(Object::Cluster).collect(),
                    $(stringify!($table) => {
                        map.next_value::<Vec<Arc<$type>>>()?.into_iter().map(Object::$kind).collect()
                    })*
                    _ => return Ok(None),
                }))
            }
        }
    };
}
with_kinds!(tables);
