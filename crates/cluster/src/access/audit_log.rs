//! Appends to the audit log, and removes its old entries.

use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::access::AuditEntry;
use std::sync::Arc;
use std::time::Duration;

/// The limit is per caller, so that no caller can push the entries of others out of the log.
pub(super) const ENTRIES_PER_CALLER: usize = 2000;
/// Entries are removed in batches, because concurrent requests that remove the same entry conflict.
pub(super) const BATCH: usize = 100;
const AGE_MAX: Duration = Duration::from_secs(400 * 24 * 3600);

/// The log begins with the swarm's first identity. Before that, the swarm may have managers that cannot store it.
pub fn is_audit_log_kept(store: &Store) -> bool {
    store.grants().next().is_some() || store.audit_entries().next().is_some()
}

pub fn record_audit_entry(store: &Store, mut entry: AuditEntry, ids: &mut dyn IdSource) -> Vec<Write> {
    if !is_audit_log_kept(store) {
        return Vec::new();
    }
    // The store lists objects by id, and so the entries by time.
    entry.id = format!("{:020}-{}", entry.at.0, ids.next_object_id());
    let own: Vec<_> = store.audit_entries().filter(|other| other.who == entry.who).collect();
    let surplus = if own.len() >= ENTRIES_PER_CALLER + BATCH { &own[..BATCH] } else { &[] };
    let expired = store.audit_entries().take_while(|other| entry.at.duration_since(other.at) > AGE_MAX);
    let expired = expired.take(if surplus.is_empty() { BATCH } else { 0 });
    let remove = |old: &Arc<AuditEntry>| Write::Remove {
        key: ObjectKey::new(ObjectKind::Audit, &old.id),
        expected: old.meta.version,
    };
    let mut writes: Vec<Write> = surplus.iter().copied().chain(expired).map(remove).collect();
    writes.push(Write::put(Object::Audit(Arc::new(entry))));
    writes
}
