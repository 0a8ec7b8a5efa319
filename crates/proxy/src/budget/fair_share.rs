//! Pure functions that decide who gives way when a resource runs out.

use super::limits::{Amounts, Resource};
use crate::client_address::ClientAddress;
use std::collections::{BinaryHeap, HashMap};
use std::time::Duration;

const IDLE_AFTER: Duration = Duration::from_secs(2);
/// What is idle counts this much more against its client. Silent connections from many addresses then give way before
/// the download of a single one.
const IDLE_SURCHARGE_BYTES: usize = 256 * 1024;

/// A request with its connections, or a connection without a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// `None` for an unused connection of a front, of another node or to a backend, which counts as a client of its own.
    pub(super) client: Option<ClientAddress>,
    pub(super) amounts: Amounts,
    /// Whether the client must send a request or read. A long poll or a quiet WebSocket does not wait for its client.
    pub(super) waits_for_client: bool,
    /// The time since the last progress.
    pub(super) quiet: Duration,
}

impl Usage {
    fn is_idle(&self) -> bool {
        self.waits_for_client && self.quiet >= IDLE_AFTER
    }

    fn weight(&self, resource: Resource) -> usize {
        self.amounts.of(resource) + if self.is_idle() { IDLE_SURCHARGE_BYTES } else { 0 }
    }
}

/// Returns the use from which the heaviest clients get no more.
pub(super) fn refusal_threshold(limit: usize) -> usize {
    limit / 8 * 7
}

/// Returns the clients whose new requests are refused, with what they hold. That spares their running requests. Nobody
/// is refused while ending idle usages can make room.
pub(super) fn choose_refused(usages: &[Usage], resource: Resource, limit: usize) -> HashMap<ClientAddress, usize> {
    let mut clients = HashMap::new();
    let mut total = 0;
    for usage in usages.iter().filter(|usage| !usage.is_idle()) {
        let Some(client) = usage.client else { continue };
        total += usage.amounts.of(resource);
        *clients.entry(client).or_default() += usage.amounts.of(resource);
    }
    let most: usize = clients.values().copied().max().unwrap_or(0);
    let heavy = (most / 4 * 3).max(limit / 16);
    clients.retain(|_, held| total > refusal_threshold(limit) && *held >= heavy);
    clients
}

/// Returns the indices of the usages to end so that `excess` is freed. Each is taken from the client that is then the
/// heaviest: first what waits for that client, and of that what has been quiet longest.
pub(super) fn choose_ended(usages: &[Usage], resource: Resource, excess: usize) -> Vec<usize> {
    let mut groups = Vec::new();
    let mut clients = HashMap::<ClientAddress, Vec<usize>>::new();
    for (index, usage) in usages.iter().enumerate().filter(|(_, usage)| usage.amounts.of(resource) > 0) {
        match usage.client {
            Some(client) => clients.entry(client).or_default().push(index),
            None => groups.push(vec![index]),
        }
    }
    let mut heaviest = BinaryHeap::new();
    for mut group in groups.into_iter().chain(clients.into_values()) {
        group.sort_by_key(|index| (usages[*index].waits_for_client, usages[*index].quiet));
        let weight: usize = group.iter().map(|index| usages[*index].weight(resource)).sum();
        heaviest.push((weight, group.last().map(|index| usages[*index].quiet), group));
    }
    let mut ended = Vec::new();
    let mut freed = 0;
    while freed < excess
        && let Some((weight, quiet, mut group)) = heaviest.pop()
        && let Some(index) = group.pop()
    {
        ended.push(index);
        freed += usages[index].amounts.of(resource);
        heaviest.push((weight - usages[index].weight(resource), quiet, group));
    }
    ended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_address::test_client;

    fn busy(client: u8, memory: usize) -> Usage {
        let amounts = Amounts { memory, ..Amounts::default() };
        Usage { client: Some(test_client(client)), amounts, waits_for_client: false, quiet: IDLE_AFTER }
    }

    fn idle(client: u8, memory: usize) -> Usage {
        Usage { waits_for_client: true, ..busy(client, memory) }
    }

    #[test]
    fn the_heaviest_client_gives_way_with_what_it_does_not_use() {
        let usages = [busy(1, 50), busy(2, 40), idle(2, 1), busy(2, 40)];
        assert_eq!(choose_ended(&usages, Resource::Memory, 30), [2, 3]);
    }

    #[test]
    fn silent_connections_of_many_clients_give_way_before_one_download() {
        let usages: Vec<_> = [busy(0, 150)].into_iter().chain((1..200).map(|client| idle(client, 3))).collect();
        assert!(!choose_ended(&usages, Resource::Memory, 300).contains(&0));
    }

    #[test]
    fn only_a_heavy_client_is_refused_and_only_without_room() {
        let refused = |usages: &[Usage]| Vec::from_iter(choose_refused(usages, Resource::Memory, 800).into_keys());
        assert_eq!(refused(&[busy(1, 690)]), []);
        assert_eq!(refused(&[busy(1, 400), idle(2, 400)]), []);
        assert_eq!(refused(&[busy(1, 600), busy(2, 150)]), [test_client(1)]);
    }
}
