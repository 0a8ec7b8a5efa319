//! Publishes swarm changes to the engine's event bus, for both live subscribers and the event history.

use crate::json::event::{
    SwarmObjectSnapshot, event_from_snapshot_diff, snapshot_named_object, snapshot_node, snapshot_service,
};
use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_manager::control::is_record_secret;
use skep_manager::control::{ChangedObjects, ObjectKind};
use skep_os::now;
use std::collections::BTreeMap;
use std::convert::Infallible;

/// Watches the manager's store and emits an event for each change. Never returns: the caller drops the future when the
/// manager stops.
pub async fn publish_swarm_events(engine: &Engine, control: &ControlApi) -> Infallible {
    let mut changes = control.subscribe_to_changes();
    let first = control
        .non_task_object_keys()
        .into_iter()
        .filter_map(|key| Some((key.clone(), snapshot_swarm_object(control, &key)?)));
    let mut last: BTreeMap<SwarmObjectKey, SwarmObjectSnapshot> = first.collect();
    loop {
        let changed = match changes.next().await {
            ChangedObjects::These(changed) => changed,
            ChangedObjects::Anything => last.keys().cloned().chain(control.non_task_object_keys()).collect(),
        };
        let mut changed = Vec::from_iter(changed);
        // Sorting by kind name puts a service after the configs, networks and secrets created for it.
        changed.sort_by_key(|(kind, _)| kind.name());
        for key in changed {
            let present = snapshot_swarm_object(control, &key);
            let event = event_from_snapshot_diff(key.0.name(), &key.1, last.get(&key), present.as_ref(), now());
            event.into_iter().for_each(|event| engine.events().emit(event));
            match present {
                Some(seen) => {
                    last.insert(key, seen);
                }
                None => {
                    last.remove(&key);
                }
            }
        }
    }
}

type SwarmObjectKey = (ObjectKind, String);

/// Takes a snapshot of a swarm object. Returns `None` if it no longer exists or its kind has no events.
fn snapshot_swarm_object(control: &ControlApi, (kind, id): &SwarmObjectKey) -> Option<SwarmObjectSnapshot> {
    match kind {
        ObjectKind::Cluster
        | ObjectKind::Task
        | ObjectKind::Volume
        | ObjectKind::AlertSettings
        | ObjectKind::AlertLedger
        | ObjectKind::AlertStatus
        | ObjectKind::CertificateOrder
        | ObjectKind::CertificateLimits
        | ObjectKind::SwarmBackupOutcome
        | ObjectKind::Standby
        | ObjectKind::Release
        | ObjectKind::Operation
        | ObjectKind::Journal
        | ObjectKind::Grant
        | ObjectKind::Claim
        | ObjectKind::Audit
        | ObjectKind::Stack
        | ObjectKind::Unknown => None,
        ObjectKind::Service => control.service(id).ok().map(|service| snapshot_service(&service)),
        ObjectKind::Node => control.node(id).ok().map(|node| snapshot_node(&node)),
        // Networks cannot be updated. Their version only changes with the last allocated address.
        ObjectKind::Network => control.network(id).ok().map(|network| snapshot_named_object(0, &network.spec.name)),
        ObjectKind::Secret => {
            let secret = control.secret(id).ok().filter(|one| !is_record_secret(&one.spec.name));
            secret.map(|one| snapshot_named_object(one.meta.version, &one.spec.name))
        }
        ObjectKind::Config => {
            control.config(id).ok().map(|one| snapshot_named_object(one.meta.version, &one.spec.name))
        }
    }
}
