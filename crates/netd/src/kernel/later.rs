//! A thread for kernel operations that take milliseconds and that nobody has to wait for.

use super::place::Flows;
use crate::kernel::conntrack::{Stale, flush_udp};
use crate::kernel::place::Place;
use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError};
use std::time::Instant;

/// With three descriptors each; who has more to do waits.
const JOBS_MAX: usize = 64;
/// After forgetting flows it rests so many times as long as that took: the kernel goes through its
/// whole table for it, which keeps a processor busy for milliseconds.
const REST: u32 = 4;

enum Job {
    /// After a change of packet rules closing waits until no processor uses the old ones, and
    /// lets nobody change them meanwhile.
    Close(Place),
    /// To find the flows of one namespace the kernel goes through its table for all of them.
    Forget { flows: Flows, stale: BTreeSet<Stale> },
}

/// Does it soon, and what is alike at once.
pub struct Later {
    jobs: SyncSender<Job>,
}

impl Later {
    /// # Errors
    /// When there can be no thread.
    pub fn start() -> io::Result<Self> {
        let (jobs, queue) = sync_channel(JOBS_MAX);
        std::thread::Builder::new().name("later".into()).stack_size(256 * 1024).spawn(move || run(&queue))?;
        Ok(Self { jobs })
    }

    pub fn close(&self, place: Place) {
        self.add(Job::Close(place));
    }

    /// Deletes these UDP flows.
    pub fn forget(&self, flows: Flows, stale: BTreeSet<Stale>) {
        self.add(Job::Forget { flows, stale });
    }

    fn add(&self, job: Job) {
        // The thread ends with this sender only.
        drop(self.jobs.send(job));
    }
}

/// Flows to forget, by the namespace they are in.
#[derive(Default)]
struct Forgotten(Vec<(Flows, BTreeSet<Stale>)>);

impl Forgotten {
    fn add(&mut self, flows: Flows, stale: BTreeSet<Stale>) {
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &flows)) {
            Some((_, known)) => known.extend(stale),
            None => self.0.push((flows, stale)),
        }
    }

    fn flush(&mut self) {
        for (flows, stale) in self.0.drain(..) {
            let mut socket = flows.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(error) = flush_udp(&mut socket, &stale) {
                tracing::warn!(%error, "cannot forget flows that lead the old way");
            }
        }
    }
}

fn run(queue: &Receiver<Job>) {
    let mut forgotten = Forgotten::default();
    let mut rested_at = Instant::now();
    loop {
        let rest = rested_at.saturating_duration_since(Instant::now());
        let job = if forgotten.0.is_empty() {
            queue.recv().map_err(RecvTimeoutError::from)
        } else {
            queue.recv_timeout(rest)
        };
        match job {
            Ok(Job::Close(place)) => drop(place),
            Ok(Job::Forget { flows, stale }) => forgotten.add(flows, stale),
            Err(reason) => {
                let begin = Instant::now();
                forgotten.flush();
                if reason == RecvTimeoutError::Disconnected {
                    return;
                }
                rested_at = Instant::now() + begin.elapsed() * REST;
            }
        }
    }
}
