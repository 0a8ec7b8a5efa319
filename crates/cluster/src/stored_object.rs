//! The kinds of stored objects. [`with_kinds`] is the single list from which [`Object`], [`ObjectKind`], the store's
//! tables and the snapshot are generated. The Raft dump and the change watch build on those.

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_model::cluster::ObjectMeta;
use skep_model::stored::{Stored, UnknownFields};
use std::sync::Arc;

/// Invokes the given macro with the list of all stored object kinds, each written as `Variant(Type) name table`.
///
/// `table` must be `name` plus `s`, as in `task` and `tasks`. When a manager of an older version finds an unknown table
/// in a snapshot, it relies on this rule to derive the kind's name.
macro_rules! with_kinds {
    ($make:ident) => {
        $make! {
            Cluster(skep_model::cluster::Cluster) cluster clusters,
            Node(skep_model::node::Node) node nodes,
            Service(skep_model::service::Service) service services,
            Task(skep_model::task::Task) task tasks,
            Network(skep_model::service::ClusterNetwork) network networks,
            Secret(skep_model::secret::Secret) secret secrets,
            Config(skep_model::secret::Config) config configs,
            Volume(skep_model::volume::Volume) volume volumes,
            AlertSettings(skep_model::job_records::StoredAlertSettings) alert_setting alert_settings,
            AlertLedger(skep_model::job_records::StoredAlertLedger) alert_ledger alert_ledgers,
            AlertStatus(skep_model::job_records::StoredAlertStatus) alert_outcome alert_outcomes,
            CertificateOrder(skep_model::job_records::StoredCertificateOrder) certificate_order certificate_orders,
            CertificateLimits(skep_model::job_records::StoredCertificateLimits) certificate_limit certificate_limits,
            SwarmBackupOutcome(skep_model::job_records::StoredSwarmBackupOutcome) swarm_backup swarm_backups,
            Standby(skep_model::standby::Standby) standby standbys,
            Release(skep_model::release::Release) release releases,
            Operation(skep_model::operation::Operation) operation operations,
            Journal(skep_model::operation::Journal) journal journals,
            Grant(skep_model::access::Grant) grant grants,
            Claim(skep_model::access::Claim) claim claims,
            Audit(skep_model::access::AuditEntry) audit audits,
            Stack(skep_model::stack::Stack) stack stacks,
        }
    };
}
pub(crate) use with_kinds;

/// An object of a kind that only a newer version of skep knows. This manager still stores, versions and replicates it.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct UnknownObject {
    #[stored(skip)]
    pub kind: String,
    pub id: String,
    pub meta: ObjectMeta,
    pub unknown: UnknownFields,
}

macro_rules! objects {
    ($($kind:ident($type:ty) $name:ident $table:ident,)*) => {
        /// A stored object of any kind.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Object {
            $($kind(Arc<$type>),)*
            Unknown(Arc<UnknownObject>),
        }

        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ObjectKind {
            $($kind,)*
            Unknown,
        }

        impl ObjectKind {
            /// Returns the kind's name as used in the Raft log and in events.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => stringify!($name),)*
                    Self::Unknown => "unknown",
                }
            }

            fn from_name(name: &str) -> Option<Self> {
                [$(Self::$kind),*].into_iter().find(|kind| kind.name() == name)
            }
        }

        impl Object {
            pub fn key(&self) -> ObjectKey {
                match self {
                    $(Self::$kind(object) => ObjectKey::new(ObjectKind::$kind, object.id.as_str()),)*
                    Self::Unknown(object) => ObjectKey::for_unknown_kind(&object.kind, &object.id),
                }
            }

            pub fn meta(&self) -> &ObjectMeta {
                match self {
                    $(Self::$kind(object) => &object.meta,)*
                    Self::Unknown(object) => &object.meta,
                }
            }

            pub(crate) fn meta_mut(&mut self) -> &mut ObjectMeta {
                match self {
                    $(Self::$kind(object) => &mut Arc::make_mut(object).meta,)*
                    Self::Unknown(object) => &mut Arc::make_mut(object).meta,
                }
            }

            /// If a field of this object holds an enum variant that only a newer skep version knows, returns the
            /// field's name; see [`Stored::unknown_variant`].
            pub fn unknown_variant(&self) -> Option<&'static str> {
                match self {
                    $(Self::$kind(object) => object.unknown_variant(),)*
                    Self::Unknown(_) => None,
                }
            }

            /// Drops data that this version does not know; see [`Stored::forget_unknown`].
            pub fn forget_unknown(&mut self) {
                match self {
                    $(Self::$kind(object) => object.forget_unknown(),)*
                    Self::Unknown(object) => object.forget_unknown(),
                }
            }

            fn deserialize_by_kind<'de, A: MapAccess<'de>>(kind: String, map: &mut A) -> Result<Self, A::Error> {
                Ok(match kind.as_str() {
                    $(stringify!($name) => Self::$kind(map.next_value()?),)*
                    _ => Self::Unknown(Arc::new(UnknownObject { kind, ..map.next_value()? })),
                })
            }
        }

        /// Serializes as `{kind: object}`.
        impl Serialize for Object {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$kind(object) => serializer.collect_map([(stringify!($name), object)]),)*
                    Self::Unknown(object) => serializer.collect_map([(&object.kind, object)]),
                }
            }
        }
    };
}
with_kinds!(objects);

impl Object {
    /// Returns the Raft index of the object's last change, or 0 if it has not been stored.
    pub fn version(&self) -> u64 {
        self.meta().version
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor)
    }
}

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Object;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object under the name of its kind")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Object, A::Error> {
        Object::deserialize_by_kind(map.next_key()?.ok_or_else(|| A::Error::invalid_length(0, &self))?, &mut map)
    }
}

/// Identifies a stored object by kind and id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "SerializedObjectKey", into = "SerializedObjectKey")]
pub struct ObjectKey {
    pub kind: ObjectKind,
    /// The object's id, or `kind/id` for an unknown kind.
    pub id: String,
}

impl ObjectKey {
    pub fn new(kind: ObjectKind, id: &str) -> Self {
        Self { kind, id: id.to_owned() }
    }

    pub(crate) fn for_unknown_kind(kind: &str, id: &str) -> Self {
        Self { kind: ObjectKind::Unknown, id: format!("{kind}/{id}") }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct SerializedObjectKey {
    kind: String,
    id: String,
}

impl From<SerializedObjectKey> for ObjectKey {
    fn from(SerializedObjectKey { kind, id }: SerializedObjectKey) -> Self {
        match ObjectKind::from_name(&kind) {
            Some(kind) => Self { kind, id },
            None => Self::for_unknown_kind(&kind, &id),
        }
    }
}

impl From<ObjectKey> for SerializedObjectKey {
    fn from(ObjectKey { kind, id }: ObjectKey) -> Self {
        match id.split_once('/').filter(|_| kind == ObjectKind::Unknown) {
            Some((kind, id)) => Self { kind: kind.into(), id: id.into() },
            None => Self { kind: kind.name().into(), id },
        }
    }
}
