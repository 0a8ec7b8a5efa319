//! The stored kinds that hold the settings and the state of the leader's jobs. No planner and no node reads them.

use crate::alerts::{AlertLedger, AlertSettings, AlertStatus};
use crate::backup_status::SwarmBackupOutcome;
use crate::certificate_orders::pacing::AccountLimits;
use crate::certificate_orders::schedule::OrderRecord;
use crate::cluster::ObjectMeta;
use crate::stored::{Stored, UnknownFields};

/// The id of a record that exists once in a swarm. Only a certificate order has another: its host name.
pub const OF_SWARM: &str = "swarm";

macro_rules! stored_records {
    ($($name:ident($content:ident),)*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
        pub struct $name {
            pub id: String,
            pub meta: ObjectMeta,
            pub content: $content,
            pub unknown: UnknownFields,
        }
    )*};
}

stored_records! {
    StoredAlertSettings(AlertSettings),
    StoredAlertLedger(AlertLedger),
    StoredAlertStatus(AlertStatus),
    StoredCertificateOrder(OrderRecord),
    StoredCertificateLimits(AccountLimits),
    StoredSwarmBackupOutcome(SwarmBackupOutcome),
}
