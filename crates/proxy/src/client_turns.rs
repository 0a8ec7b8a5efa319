//! Makes a first-come, first-served queue fair. Only a few requests of each client may enter it, and the client's other
//! requests wait behind those.

use crate::client_address::ClientAddress;
use skep_os::lock_ignoring_poison as lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct ClientTurns {
    turns_per_client: usize,
    /// Each client's turns, and the number of its requests that have one or wait for one.
    clients: Mutex<HashMap<ClientAddress, (Arc<Semaphore>, usize)>>,
}

/// Lasts until it is dropped.
pub(crate) struct Turn<'a> {
    turns: &'a ClientTurns,
    client: ClientAddress,
    permit: Option<OwnedSemaphorePermit>,
}

impl ClientTurns {
    pub(crate) fn new(turns_per_client: usize) -> Self {
        Self { turns_per_client, clients: Mutex::default() }
    }

    pub(crate) async fn wait(&self, client: ClientAddress) -> Turn<'_> {
        let semaphore = self.enter(client);
        // It exists before the wait, so that a cancelled request leaves too.
        let mut turn = Turn { turns: self, client, permit: None };
        // The semaphore is never closed.
        turn.permit = semaphore.acquire_owned().await.ok();
        turn
    }

    fn enter(&self, client: ClientAddress) -> Arc<Semaphore> {
        let mut clients = lock(&self.clients);
        let (semaphore, requests) =
            clients.entry(client).or_insert_with(|| (Arc::new(Semaphore::new(self.turns_per_client)), 0));
        *requests += 1;
        semaphore.clone()
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut clients = lock(&self.turns.clients);
        let Some((_, requests)) = clients.get_mut(&self.client) else { return };
        *requests -= 1;
        if *requests == 0 {
            clients.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_address::test_client;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_only_for_itself_and_leaves_nothing_behind() {
        let turns = ClientTurns::new(1);
        let first = turns.wait(test_client(1)).await;
        assert!(tokio::time::timeout(Duration::from_secs(1), turns.wait(test_client(1))).await.is_err());
        drop(turns.wait(test_client(2)).await);
        drop(first);
        assert!(lock(&turns.clients).is_empty());
    }
}
