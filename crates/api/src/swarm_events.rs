//! Tells the engine's event bus what happens in the swarm, so that all who listen there hear of it,
//! and those who ask for the past.

use crate::json::event::{Seen, event_between, see_node, see_plain, see_service};
use skep_engine::Engine;
use skep_manager::Control;
use skep_manager::control::{Changed, ObjectKind};
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

/// Looks at what changes in a manager's store. Never ends: who calls this drops it when the manager is
/// gone.
pub async fn tell_swarm_events(engine: &Engine, control: &Control) -> Infallible {
    let mut changes = control.changes();
    let first = all(control).into_iter().filter_map(|key| Some((key.clone(), look(control, &key)?)));
    let mut last: BTreeMap<Key, Seen> = first.collect();
    loop {
        let changed = match changes.next().await {
            Changed::These(changed) => changed,
            Changed::Anything => last.keys().cloned().chain(all(control)).collect(),
        };
        for key in changed {
            let present = look(control, &key);
            let event = event_between(word(key.0), &key.1, last.get(&key), present.as_ref(), now());
            event.into_iter().for_each(|event| engine.events().emit(event));
            match present {
                Some(seen) => drop(last.insert(key, seen)),
                None => drop(last.remove(&key)),
            }
        }
    }
}

type Key = (ObjectKind, String);

fn all(control: &Control) -> BTreeSet<Key> {
    let services = control.services().into_iter().map(|one| (ObjectKind::Service, one.id.to_string()));
    let nodes = control.nodes().into_iter().map(|one| (ObjectKind::Node, one.id.to_string()));
    let networks = control.networks().into_iter().map(|one| (ObjectKind::Network, one.id.to_string()));
    let secrets = control.secrets().into_iter().map(|one| (ObjectKind::Secret, one.id.to_string()));
    let configs = control.configs().into_iter().map(|one| (ObjectKind::Config, one.id.to_string()));
    services.chain(nodes).chain(networks).chain(secrets).chain(configs).collect()
}

/// `None`: it is gone.
fn look(control: &Control, (kind, id): &Key) -> Option<Seen> {
    match kind {
        ObjectKind::Service => control.service(id).ok().map(|service| see_service(&service)),
        ObjectKind::Node => control.node(id).ok().map(|node| see_node(&node)),
        // Nobody can update one; what changes is the address that was given out last.
        ObjectKind::Network => control.network(id).ok().map(|network| see_plain(0, &network.spec.name)),
        ObjectKind::Secret => control.secret(id).ok().map(|one| see_plain(one.meta.version, &one.spec.name)),
        ObjectKind::Config => control.config(id).ok().map(|one| see_plain(one.meta.version, &one.spec.name)),
    }
}

fn word(kind: ObjectKind) -> &'static str {
    match kind {
        ObjectKind::Config => "config",
        ObjectKind::Network => "network",
        ObjectKind::Node => "node",
        ObjectKind::Secret => "secret",
        ObjectKind::Service => "service",
    }
}
