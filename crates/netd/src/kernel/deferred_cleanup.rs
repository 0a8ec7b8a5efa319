//! A background thread for kernel operations that take milliseconds and whose result no caller waits for.

use super::namespace_handle::ConntrackSocket;
use crate::kernel::conntrack::{StaleFlowFilter, delete_stale_flows};
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::thread_priority::raise_thread_priority;
use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError};
use std::time::Instant;

/// Capacity of the background job queue, which is limited because each job holds three file descriptors. Senders block
/// while the queue is full.
const JOBS_MAX: usize = 64;
/// After deleting conntrack entries, the thread pauses for this multiple of the time that the deletion took. The pause
/// limits CPU use, because the kernel scans its whole table for each deletion, which takes milliseconds.
const PAUSE_FACTOR: u32 = 4;

enum DeferredCleanupJob {
    /// Closes a namespace's netlink sockets. This is slow after an nftables change, because the kernel waits until no
    /// CPU uses the old rules any more, and blocks other nftables changes during that time.
    Close(NamespaceHandle),
    /// Deletes the conntrack entries of one network namespace that match a filter in `stale`. This is slow, because the
    /// kernel scans the entries of all namespaces to find them.
    Forget { flows: ConntrackSocket, stale: BTreeSet<StaleFlowFilter> },
}

/// Handle to the background thread, which runs jobs soon after they are queued and batches similar ones.
pub struct DeferredCleanupQueue {
    jobs: SyncSender<DeferredCleanupJob>,
}

impl DeferredCleanupQueue {
    /// Starts the background thread.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start() -> io::Result<Self> {
        let (jobs, queue) = sync_channel(JOBS_MAX);
        std::thread::Builder::new()
            .name("later".into())
            .stack_size(256 * 1024)
            .spawn(move || run_cleanup_thread(&queue))?;
        Ok(Self { jobs })
    }

    pub fn queue_namespace_close(&self, netns: NamespaceHandle) {
        self.enqueue(DeferredCleanupJob::Close(netns));
    }

    /// Has the background thread delete the conntrack entries that match a filter in `stale`. `flows` is the conntrack
    /// socket of the network namespace that holds them.
    pub fn queue_conntrack_deletion(&self, flows: ConntrackSocket, stale: BTreeSet<StaleFlowFilter>) {
        self.enqueue(DeferredCleanupJob::Forget { flows, stale });
    }

    fn enqueue(&self, job: DeferredCleanupJob) {
        // Sending cannot fail: the thread exits only when this sender is dropped.
        let _ = self.jobs.send(job);
    }
}

/// Conntrack entries waiting to be deleted, grouped by network namespace.
#[derive(Default)]
struct PendingFlowDeletions(Vec<(ConntrackSocket, BTreeSet<StaleFlowFilter>)>);

impl PendingFlowDeletions {
    fn add(&mut self, flows: ConntrackSocket, stale: BTreeSet<StaleFlowFilter>) {
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &flows)) {
            Some((_, known)) => known.extend(stale),
            None => self.0.push((flows, stale)),
        }
    }

    fn flush(&mut self) {
        for (flows, stale) in self.0.drain(..) {
            let mut socket = flows.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(error) = delete_stale_flows(&mut socket, &stale) {
                tracing::warn!(%error, "cannot delete stale conntrack entries");
            }
        }
    }
}

fn run_cleanup_thread(queue: &Receiver<DeferredCleanupJob>) {
    raise_thread_priority();
    let mut forgotten = PendingFlowDeletions::default();
    let mut rested_at = Instant::now();
    loop {
        let rest = rested_at.saturating_duration_since(Instant::now());
        let job = if forgotten.0.is_empty() {
            queue.recv().map_err(RecvTimeoutError::from)
        } else {
            queue.recv_timeout(rest)
        };
        match job {
            Ok(DeferredCleanupJob::Close(netns)) => drop(netns),
            Ok(DeferredCleanupJob::Forget { flows, stale }) => {
                // The loss of a node is rare, and its clients hang until their entries are gone.
                if stale
                    .iter()
                    .any(|filter| matches!(filter, StaleFlowFilter::AllTcpTo(_) | StaleFlowFilter::UnansweredTcpTo(_)))
                {
                    rested_at = Instant::now();
                }
                forgotten.add(flows, stale);
            }
            Err(reason) => {
                let begin = Instant::now();
                forgotten.flush();
                if reason == RecvTimeoutError::Disconnected {
                    return;
                }
                rested_at = Instant::now() + begin.elapsed() * PAUSE_FACTOR;
            }
        }
    }
}
