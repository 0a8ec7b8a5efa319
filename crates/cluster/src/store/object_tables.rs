//! One table for each kind of object.

use super::cow_table::CowTable;
use super::table_key::TableKey;
use crate::stored_object::{Object, ObjectKey, ObjectKind, UnknownObject, with_kinds};
use serde::de::MapAccess;
use serde::ser::SerializeMap;
use std::sync::Arc;

macro_rules! tables {
    ($($kind:ident($type:ty) $name:ident $table:ident,)*) => {
        #[derive(Debug, Clone, Default, PartialEq)]
        pub(super) struct ObjectTables {
            $(pub(super) $table: CowTable<$type>,)*
            pub(super) unknown: CowTable<UnknownObject>,
        }

        impl ObjectTables {
            /// Counts the entries that [`Self::write_snapshot_entries`] writes.
            pub(super) fn snapshot_entry_count(&self) -> usize {
                [$(ObjectKind::$kind),*].into_iter().filter(|kind| self.is_kind_in_snapshot(*kind)).count()
            }

            /// Whether objects of this kind get an entry in a snapshot of the store. The tables that 0.4 has
            /// added are omitted while they are empty, so that the snapshot is identical to one written by an older
            /// skep version without them.
            fn is_kind_in_snapshot(&self, kind: ObjectKind) -> bool {
                match kind {
                    ObjectKind::Volume => self.volumes.len() > 0,
                    ObjectKind::AlertSettings => self.alert_settings.len() > 0,
                    ObjectKind::AlertLedger => self.alert_ledgers.len() > 0,
                    ObjectKind::AlertStatus => self.alert_outcomes.len() > 0,
                    ObjectKind::CertificateOrder => self.certificate_orders.len() > 0,
                    ObjectKind::CertificateLimits => self.certificate_limits.len() > 0,
                    ObjectKind::SwarmBackupOutcome => self.swarm_backups.len() > 0,
                    ObjectKind::Standby => self.standbys.len() > 0,
                    ObjectKind::Release => self.releases.len() > 0,
                    ObjectKind::Operation => self.operations.len() > 0,
                    ObjectKind::Journal => self.journals.len() > 0,
                    ObjectKind::Grant => self.grants.len() > 0,
                    ObjectKind::Claim => self.claims.len() > 0,
                    ObjectKind::Audit => self.audits.len() > 0,
                    ObjectKind::Stack => self.stacks.len() > 0,
                    _ => true,
                }
            }

            pub(super) fn get(&self, key: &ObjectKey) -> Option<Object> {
                match key.kind {
                    $(ObjectKind::$kind => self.$table.get(&key.id).cloned().map(Object::$kind),)*
                    ObjectKind::Unknown => self.unknown.get(&key.id).cloned().map(Object::Unknown),
                }
            }

            pub(super) fn insert(&mut self, object: Object) {
                match object {
                    $(Object::$kind(object) => self.$table.insert(TableKey::new(object.id.as_str()), object),)*
                    Object::Unknown(object) => {
                        self.unknown.insert(TableKey::new(&ObjectKey::for_unknown_kind(&object.kind, &object.id).id), object);
                    }
                }
            }

            pub(super) fn remove(&mut self, key: &ObjectKey) {
                match key.kind {
                    $(ObjectKind::$kind => self.$table.remove(&key.id),)*
                    ObjectKind::Unknown => self.unknown.remove(&key.id),
                }
            }

            pub(super) fn objects(&self) -> Vec<Object> {
                let mut all = Vec::new();
                $(all.extend(self.$table.values().cloned().map(Object::$kind));)*
                all.extend(self.unknown.values().cloned().map(Object::Unknown));
                all
            }

            /// Writes one snapshot entry per known kind: a list of objects, or the single cluster object.
            pub(super) fn write_snapshot_entries<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
                $(if const { matches!(ObjectKind::$kind, ObjectKind::Cluster) } {
                    map.serialize_entry(stringify!($name), &self.$table.values().next())?;
                } else if self.is_kind_in_snapshot(ObjectKind::$kind) {
                    map.serialize_entry(stringify!($table), &self.$table.values().collect::<Vec<_>>())?;
                })*
                Ok(())
            }

            /// Reads the value of a snapshot's entry, if `name` is that of a known kind.
            pub(super) fn read_snapshot_entry<'de, A: MapAccess<'de>>(name: &str, map: &mut A) -> Result<Option<Vec<Object>>, A::Error> {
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
