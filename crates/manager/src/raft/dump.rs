//! Dumps a stopped manager's Raft directory as JSON lines: the snapshot's objects, then the log's entries. Secrets,
//! keys and tokens are omitted. Every record is decrypted, which also verifies its integrity.

use super::RecordCipher;
use super::log_store::LogStore;
use super::snapshot::SnapshotFile;
use super::type_config::Entry;
use openraft::EntryPayload;
use openraft::RaftLogReader;
use serde_json::{Value, json};
use skep_cluster::Store;
use skep_cluster::store_command::{Object, Write as Change};
use skep_identity::DataKeyStore;
use skep_model::service::PullCredentials;
use skep_model::{Error, Result};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

/// The number of records found by a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DumpSummary {
    pub objects: usize,
    pub entries: usize,
    /// Records that could not be decrypted or read.
    pub damaged: usize,
}

/// Writes the Raft directory `dir` to `out`, one record per line. The manager must be stopped.
///
/// # Errors
/// There is no manager state, it is in use or locked, or `out` cannot be written.
pub(crate) async fn dump_raft_dir(
    dir: &Path,
    vault: &DataKeyStore,
    out: &mut (dyn Write + Send),
) -> Result<DumpSummary> {
    let failed = |e: std::io::Error| Error::internal(format!("cannot read the Raft files in {}: {e}", dir.display()));
    if !dir.join("log").exists() || vault.data_key()?.is_none() {
        return Err(Error::not_found(format!("there is no manager state in {}", dir.display())));
    }
    let seal = RecordCipher::from_data_key_store(vault)?;
    let mut summary = DumpSummary::default();
    let mut line = |value: Value| writeln!(out, "{value}").map_err(Error::from);
    match SnapshotFile::new(dir, seal.clone()).read() {
        Ok(None) => {}
        Ok(Some((meta, bytes))) => {
            let members = serde_json::to_value(&meta.last_membership).unwrap_or_default();
            line(json!({"type": "snapshot", "last_log_id": meta.last_log_id, "membership": members}))?;
            match Store::from_bytes(&bytes) {
                Ok(store) => {
                    for object in store.objects() {
                        summary.objects += 1;
                        line(json!({"type": "object", "object": object_to_redacted_json(object)}))?;
                    }
                }
                Err(error) => {
                    summary.damaged += 1;
                    line(json!({"type": "damaged", "what": "snapshot", "error": error.to_string()}))?;
                }
            }
        }
        Err(error) => {
            summary.damaged += 1;
            line(json!({"type": "damaged", "what": "snapshot", "error": error.to_string()}))?;
        }
    }
    let mut log = LogStore::open(&dir.join("log"), seal).map_err(|e| Error::internal(e.to_string()))?;
    let vote = log.read_vote().await.map_err(failed)?;
    line(json!({"type": "vote", "vote": vote}))?;
    log.for_each_entry(|index, entry| match entry {
        Ok(entry) => {
            summary.entries += 1;
            line(entry_to_json(&entry))
        }
        Err(error) => {
            summary.damaged += 1;
            line(json!({"type": "damaged", "what": "entry", "index": index, "error": error.to_string()}))
        }
    })
    .await
    .map_err(failed)??;
    Ok(summary)
}

fn entry_to_json(entry: &Entry) -> Value {
    let mut line = json!({"type": "entry", "index": entry.log_id.index, "log_id": entry.log_id});
    match &entry.payload {
        EntryPayload::Blank => line["blank"] = true.into(),
        EntryPayload::Membership(membership) => line["membership"] = json!(membership),
        EntryPayload::Normal(proposal) => {
            let command = &proposal.0;
            let writes: Vec<Value> = command.writes.iter().map(store_write_to_json).collect();
            line["command"] = json!({
                "id": command.id, "at": command.at.to_rfc3339(), "independent": command.independent, "writes": writes
            });
        }
    }
    line
}

fn store_write_to_json(write: &Change) -> Value {
    match write {
        Change::Put { object, expected } => {
            json!({"put": object_to_redacted_json(object.clone()), "expected": expected})
        }
        Change::Remove { key, expected } => json!({"remove": key, "expected": expected}),
    }
}

/// Converts an object to JSON, replacing secret and config data by its size and removing keys and tokens.
fn object_to_redacted_json(mut object: Object) -> Value {
    // A newer version may have added secrets.
    object.forget_unknown();
    let mut data_bytes = None;
    match &mut object {
        Object::Cluster(cluster) => {
            let cluster = Arc::make_mut(cluster);
            cluster.unlock_key = Default::default();
            cluster.overlay_keys.clear();
            cluster.root_ca = std::mem::take(&mut cluster.root_ca).without_private_keys();
            cluster.root_ca.worker_token.clear();
            cluster.root_ca.manager_token.clear();
        }
        Object::Secret(secret) => data_bytes = Some(std::mem::take(&mut Arc::make_mut(secret).spec.data).len()),
        Object::Config(config) => data_bytes = Some(std::mem::take(&mut Arc::make_mut(config).spec.data).len()),
        Object::Service(service) => {
            let service = Arc::make_mut(service);
            for spec in service.specs_mut() {
                spec.task.container.pull_auth = PullCredentials::default();
            }
        }
        Object::Release(release) => data_bytes = Some(std::mem::take(&mut Arc::make_mut(release).content).0.len()),
        Object::Operation(operation) => data_bytes = Some(std::mem::take(&mut Arc::make_mut(operation).plan).0.len()),
        Object::Journal(journal) => {
            // These quote the logs of tasks.
            let journal = Arc::make_mut(journal);
            journal.lines.clear();
            journal.state.0.clear();
            journal.error.clear();
        }
        Object::AlertSettings(settings) => Arc::make_mut(settings).content.remove_urls(),
        Object::Stack(stack) => Arc::make_mut(stack).redact_values(),
        Object::Grant(grant) => Arc::make_mut(grant).password_digest.clear(),
        Object::Task(task) => {
            Arc::make_mut(&mut Arc::make_mut(task).spec).container.pull_auth = PullCredentials::default()
        }
        Object::Node(_)
        | Object::Network(_)
        | Object::Volume(_)
        | Object::AlertLedger(_)
        | Object::AlertStatus(_)
        | Object::CertificateOrder(_)
        | Object::CertificateLimits(_)
        | Object::SwarmBackupOutcome(_)
        | Object::Standby(_)
        | Object::Claim(_)
        | Object::Audit(_)
        | Object::Unknown(_) => {}
    }
    let mut value = serde_json::to_value(&object).unwrap_or_else(|e| json!({"unprintable": e.to_string()}));
    if let Some(bytes) = data_bytes {
        value["data_bytes"] = bytes.into();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_passwords_and_unknown_fields_are_left_out() {
        let task = json!({"container": {"image": "shop", "pull_auth": {"password": "hunter2"}}, "added": "hunter2"});
        let service = json!({"service": {"spec": {"task": task}, "previous_spec": {"task": task}}});
        let alerts =
            json!({"alert_setting": {"content": {"name": "shop", "webhook": "hunter2", "heartbeat": "hunter2"}}});
        for object in
            [alerts, service, json!({"task": {"spec": task}}), json!({"vault": {"id": "shop", "key": "hunter2"}})]
        {
            let object = skep_proto::codec::decode(&skep_proto::codec::encode(&object)).unwrap();
            let shown = object_to_redacted_json(object).to_string();
            assert!(shown.contains("shop") && !shown.contains("hunter2"), "{shown}");
        }
    }
}
