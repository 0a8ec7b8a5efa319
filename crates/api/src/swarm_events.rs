//! Tells the engine's event bus what happens in the swarm, so that all who listen there hear of it,
//! and those who ask for the past.

use crate::json::event::{Seen, event_between, see_node, see_plain, see_service};
use skep_engine::Engine;
use skep_manager::Control;
use skep_manager::control::{Changed, ObjectKind};
use skep_os::now;
use std::collections::BTreeMap;
use std::convert::Infallible;

/// Looks at what changes in a manager's store. Never ends: who calls this drops it when the manager is
/// gone.
pub async fn tell_swarm_events(engine: &Engine, control: &Control) -> Infallible {
    let mut changes = control.changes();
    let first = control.watched().into_iter().filter_map(|key| Some((key.clone(), look(control, &key)?)));
    let mut last: BTreeMap<Key, Seen> = first.collect();
    loop {
        let changed = match changes.next().await {
            Changed::These(changed) => changed,
            Changed::Anything => last.keys().cloned().chain(control.watched()).collect(),
        };
        let mut changed = Vec::from_iter(changed);
        // By name a service comes after the configs, networks and secrets that were made for it.
        changed.sort_by_key(|(kind, _)| kind.name());
        for key in changed {
            let present = look(control, &key);
            let event = event_between(key.0.name(), &key.1, last.get(&key), present.as_ref(), now());
            event.into_iter().for_each(|event| engine.events().emit(event));
            match present {
                Some(seen) => drop(last.insert(key, seen)),
                None => drop(last.remove(&key)),
            }
        }
    }
}

type Key = (ObjectKind, String);

/// `None`: it is gone.
fn look(control: &Control, (kind, id): &Key) -> Option<Seen> {
    match kind {
        ObjectKind::Cluster | ObjectKind::Task | ObjectKind::Volume | ObjectKind::Unknown => None,
        ObjectKind::Service => control.service(id).ok().map(|service| see_service(&service)),
        ObjectKind::Node => control.node(id).ok().map(|node| see_node(&node)),
        // Nobody can update one; what changes is the address that was given out last.
        ObjectKind::Network => control.network(id).ok().map(|network| see_plain(0, &network.spec.name)),
        ObjectKind::Secret => control.secret(id).ok().map(|one| see_plain(one.meta.version, &one.spec.name)),
        ObjectKind::Config => control.config(id).ok().map(|one| see_plain(one.meta.version, &one.spec.name)),
    }
}
