//! Checks that no two containers share an address on a network, and that none uses a virtual IP, a load balancer
//! address or a standalone container's address.

use super::{Check, Verdict};
use crate::world::World;
use skep_cluster::store::AddressOwner;
use std::collections::BTreeMap;

pub(super) struct Addresses;

impl Check for Addresses {
    fn name(&self) -> &'static str {
        "one holder per address"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let store = &world.raft.truth;
        let mut held: BTreeMap<(&str, std::net::IpAddr), &str> = BTreeMap::new();
        for node in &world.nodes {
            // Skip nodes that were removed by force.
            if node.removed || store.node(node.id.as_str()).is_none() {
                continue;
            }
            for container in node.agent.containers() {
                let id = container.task.id.as_str();
                for (network, address) in &container.addresses {
                    if let Some(other) = held.insert((network, *address), id) {
                        return Err(format!("{address} belongs to containers of tasks {other} and {id}"));
                    }
                    let holder = store.allocated_addresses(network).and_then(|used| used.get(address));
                    if let Some(AddressOwner::Service(_) | AddressOwner::Node(_) | AddressOwner::Container { .. }) =
                        holder
                    {
                        return Err(format!("{address} of task {id} was given to {holder:?}"));
                    }
                }
            }
        }
        Ok(())
    }
}
