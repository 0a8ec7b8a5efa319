//! The daemon's threads: how many there are, and which of them go first on a busy machine.

use anyhow::{Context, Result};
use rustix::process::{getpriority_process, setpriority_process};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::runtime::{Builder, Runtime};

/// For containers: some may be waiting for a disk.
const WORKERS: usize = 4;
/// Bounds for the worker threads of a preferred runtime, which has one for each core.
const PREFERRED_WORKERS: RangeInclusive<usize> = 2..=4;
/// Threads for blocking file work at most; each costs a stack.
const BLOCKING_MAX: usize = 64;
/// Niceness of latency-sensitive threads, see setpriority(2): a container that prints or computes as fast as it can
/// must cost neither the swarm its leader nor an operator an answer.
const PREFERRED_NICENESS: i32 = -10;

/// Each part has threads of its own, so that none waits for work of another.
pub(crate) struct Runtimes {
    /// The engine, the agent and what joins the parts.
    pub(crate) containers: Runtime,
    /// Serves clients.
    pub(crate) api: Runtime,
    pub(crate) manager: Runtime,
}

impl Runtimes {
    /// # Errors
    /// When the kernel gives no threads.
    pub(crate) fn start() -> Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let preferred = cpus.clamp(*PREFERRED_WORKERS.start(), *PREFERRED_WORKERS.end());
        Ok(Self {
            containers: build("skep", WORKERS, 0)?,
            // Images are packed on the others.
            api: build("skep-api", preferred, preferred)?,
            manager: build("skep-manager", preferred, usize::MAX)?,
        })
    }

    /// Ends without waiting: what still blocks after an orderly end is not worth it.
    pub(crate) fn end(self) {
        for runtime in [self.api, self.containers, self.manager] {
            runtime.shutdown_background();
        }
    }
}

/// The first `preferred` threads of a runtime go before those of others. Its workers are the first that
/// it starts, and never end; the rest is for blocking work.
fn build(name: &'static str, workers: usize, preferred: usize) -> Result<Runtime> {
    let given = getpriority_process(None).unwrap_or(0);
    let started = AtomicUsize::new(0);
    let begin = move || {
        // A thread begins with the niceness of the one that started it.
        let is_preferred = started.fetch_add(1, Ordering::Relaxed) < preferred;
        set_niceness(if is_preferred { PREFERRED_NICENESS } else { given });
    };
    Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(BLOCKING_MAX)
        .thread_name(name)
        .on_thread_start(begin)
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

/// Sets that of the calling thread: on Linux each has its own.
fn set_niceness(niceness: i32) {
    // Without the right to it, all threads are equal.
    if let Err(error) = setpriority_process(None, niceness) {
        tracing::debug!(%error, niceness, "cannot set the priority of a thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a worker, and on a thread for blocking work that it starts.
    fn niceness(runtime: &Runtime) -> (i32, i32) {
        let niceness = || getpriority_process(None).unwrap();
        let work = async move { (niceness(), tokio::task::spawn_blocking(niceness).await.unwrap()) };
        runtime.block_on(runtime.spawn(work)).unwrap()
    }

    #[test]
    fn who_answers_goes_first_and_who_works_on_files_does_not() {
        let given = getpriority_process(None).unwrap();
        let allowed = std::thread::spawn(|| setpriority_process(None, PREFERRED_NICENESS).is_ok()).join().unwrap();
        let preferred = if allowed { PREFERRED_NICENESS } else { given };
        let runtimes = Runtimes::start().unwrap();
        assert_eq!(niceness(&runtimes.containers), (given, given));
        assert_eq!(niceness(&runtimes.api), (preferred, given));
        assert_eq!(niceness(&runtimes.manager), (preferred, preferred));
        runtimes.end();
    }
}
