//! The daemon's async runtimes: their thread counts and scheduling priorities.
//!
//! The manager and the API have their own threads, above container work. A busy task then cannot cost the swarm its
//! leader, and an operator does not wait behind hundreds of starting containers.

use anyhow::{Context, Result};
use rustix::process::{getpriority_process, setpriority_process};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::runtime::{Builder, Runtime};

/// Number of worker threads of the tokio runtime that runs the engine and the agent. There are several because some may
/// be blocked on disk I/O.
const WORKERS: usize = 4;
/// The minimum and maximum number of worker threads of a high-priority tokio runtime. Within this range, it gets one
/// thread per CPU core.
const PREFERRED_WORKERS: RangeInclusive<usize> = 2..=4;
/// Number of worker threads for the agent's session. One may wait for a lock that a thread of lower priority holds.
const SESSION_WORKERS: usize = 2;
/// Maximum number of threads for blocking file operations. The limit bounds the memory used by their stacks.
const BLOCKING_MAX: usize = 64;
/// Niceness of latency-sensitive threads; see setpriority(2). They get a higher priority so that a container that logs
/// or computes at full speed cannot cause a Raft election, stall the API or delay a heartbeat.
const PREFERRED_NICENESS: i32 = -10;

/// Separate runtimes for the daemon's components, so that none waits for another's work.
pub(crate) struct DaemonRuntimes {
    /// Runs the engine, the agent and the code that connects the components.
    pub(crate) containers: Runtime,
    /// Serves API clients.
    pub(crate) api: Runtime,
    pub(crate) manager: Runtime,
    /// Runs the agent's session with the leader, which includes its heartbeats.
    pub(crate) session: Runtime,
}

impl DaemonRuntimes {
    /// Starts the runtimes.
    ///
    /// # Errors
    /// Threads cannot be created.
    pub(crate) fn start() -> Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let preferred = cpus.clamp(*PREFERRED_WORKERS.start(), *PREFERRED_WORKERS.end());
        Ok(Self {
            containers: build_runtime("skep", WORKERS, 0)?,
            // Only the workers get high priority. The blocking threads compress images.
            api: build_runtime("skep-api", preferred, preferred)?,
            manager: build_runtime("skep-manager", preferred, usize::MAX)?,
            session: build_runtime("skep-session", SESSION_WORKERS, usize::MAX)?,
        })
    }

    /// Shuts the runtimes down without waiting for work that is still blocked after the orderly shutdown.
    pub(crate) fn shut_down(self) {
        for runtime in [self.api, self.containers, self.session, self.manager] {
            runtime.shutdown_background();
        }
    }
}

/// Builds a tokio runtime with `workers` worker threads, and raises the scheduling priority of the first `preferred`
/// threads that start. Those are always worker threads, because tokio starts them before any thread of its blocking
/// pool.
fn build_runtime(name: &'static str, workers: usize, preferred: usize) -> Result<Runtime> {
    let given = getpriority_process(None).unwrap_or(0);
    let started = AtomicUsize::new(0);
    let begin = move || {
        // A new thread inherits the niceness of the thread that spawned it.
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

/// Sets the niceness of the calling thread. On Linux, niceness is per thread.
fn set_niceness(niceness: i32) {
    // Without the required privilege, all threads keep the same priority.
    if let Err(error) = setpriority_process(None, niceness) {
        tracing::debug!(%error, niceness, "cannot set the priority of a thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the niceness of a worker thread and of a blocking thread that it spawns.
    fn niceness(runtime: &Runtime) -> (i32, i32) {
        let niceness = || getpriority_process(None).unwrap();
        let work = async move { (niceness(), tokio::task::spawn_blocking(niceness).await.unwrap()) };
        runtime.block_on(runtime.spawn(work)).unwrap()
    }

    #[test]
    fn async_threads_have_priority_over_blocking_threads() {
        let given = getpriority_process(None).unwrap();
        let allowed = std::thread::spawn(|| setpriority_process(None, PREFERRED_NICENESS).is_ok()).join().unwrap();
        let preferred = if allowed { PREFERRED_NICENESS } else { given };
        let runtimes = DaemonRuntimes::start().unwrap();
        assert_eq!(niceness(&runtimes.containers), (given, given));
        assert_eq!(niceness(&runtimes.api), (preferred, given));
        assert_eq!(niceness(&runtimes.manager), (preferred, preferred));
        assert_eq!(niceness(&runtimes.session), (preferred, preferred));
        runtimes.shut_down();
    }
}
