//! Connects the content of each record with its stored kind.

use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::alerts::{AlertLedger, AlertSettings, AlertStatus};
use skep_model::backup_status::SwarmBackupOutcome;
use skep_model::certificate_orders::pacing::AccountLimits;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::stored::Stored;
use std::sync::Arc;

/// The content of one of the kinds in `skep_model::job_records`.
pub trait JobRecord: Stored + Default + Clone + PartialEq + Serialize + DeserializeOwned {
    const KIND: ObjectKind;

    /// Returns the content of the object with this id.
    fn read_object(store: &Store, id: &str) -> Option<Self>;

    /// Returns the write that creates the object with this id, or replaces its content.
    fn write_object(self, store: &Store, id: &str) -> Write;
}

macro_rules! job_records {
    ($($kind:ident($content:ty),)*) => {$(
        impl JobRecord for $content {
            const KIND: ObjectKind = ObjectKind::$kind;

            fn read_object(store: &Store, id: &str) -> Option<Self> {
                let Object::$kind(object) = store.get(&ObjectKey::new(Self::KIND, id))? else { return None };
                Some(object.content.clone())
            }

            fn write_object(self, store: &Store, id: &str) -> Write {
                let mut object = match store.get(&ObjectKey::new(Self::KIND, id)) {
                    Some(Object::$kind(present)) => Arc::unwrap_or_clone(present),
                    _ => Default::default(),
                };
                object.id = id.to_owned();
                object.content = self;
                Write::put(Object::$kind(Arc::new(object)))
            }
        }
    )*};
}

job_records! {
    AlertSettings(AlertSettings),
    AlertLedger(AlertLedger),
    AlertStatus(AlertStatus),
    CertificateOrder(OrderRecord),
    CertificateLimits(AccountLimits),
    SwarmBackupOutcome(SwarmBackupOutcome),
}
