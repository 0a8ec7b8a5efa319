//! The proxy's worker threads: one per CPU, each with its own runtime.
//!
//! A client's connection, its streams and its backend connections stay on one thread, so that no request has to wake
//! another thread.

use std::cell::Cell;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::runtime::{Builder, Handle, Runtime};

pub(crate) static COUNT: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

thread_local! {
    static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// Returns the index of the calling worker thread, which is less than [`COUNT`].
pub(crate) fn current_worker_index() -> usize {
    NUMBER.get()
}

pub(crate) fn build_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

pub(crate) struct WorkerThreads {
    handles: Vec<Handle>,
    turn: AtomicUsize,
}

impl WorkerThreads {
    /// Starts the worker threads, which run until the process exits.
    pub(crate) fn start() -> io::Result<Self> {
        let start = |number| {
            let runtime = build_runtime()?;
            let handle = runtime.handle().clone();
            std::thread::Builder::new().name("proxy-worker".into()).spawn(move || {
                NUMBER.set(number);
                runtime.block_on(std::future::pending::<()>());
            })?;
            Ok(handle)
        };
        Ok(Self { handles: (0..*COUNT).map(start).collect::<io::Result<_>>()?, turn: AtomicUsize::default() })
    }

    /// Returns the runtime of the worker thread that gets the next connection, in round-robin order.
    pub(crate) fn next_runtime(&self) -> &Handle {
        &self.handles[self.turn.fetch_add(1, Ordering::Relaxed) % self.handles.len()]
    }
}
