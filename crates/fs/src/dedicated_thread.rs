//! Dedicated threads for blocking work that depends on an outside party, such as a client, a registry or a network file
//! system.
//!
//! The runtime has only 64 blocking threads, so 64 logs open in pagers would otherwise keep every container from
//! starting.

use rustix::process::{getpid, getpriority_process, setpriority_process};
use skep_model::{Error, Result};
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Runs `work` on a new thread that has access to the current Tokio runtime.
///
/// Use this for work that can block indefinitely, for example on a client or a registry. The runtime's blocking pool is
/// small, so such work could occupy all its threads and keep containers from starting.
///
/// # Errors
/// The thread cannot be spawned.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    let runtime = Handle::current();
    let run = move || {
        let _context = runtime.enter();
        // Reset to the process's priority; the API thread's priority is not meant for file work.
        let _ = getpriority_process(Some(getpid())).and_then(|given| setpriority_process(None, given));
        // The caller may have stopped waiting.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(Box::new(run) as Box<dyn FnOnce() + Send>)?;
    Ok(result)
}

/// Runs `work` on a dedicated thread and waits for its result. The work continues if the future is dropped.
///
/// # Errors
/// `work` fails or panics, or the thread cannot be spawned.
pub async fn spawn_and_wait<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn(name, work)?.await.map_err(|_| Error::internal(format!("the {name} operation was interrupted")))?
}

/// Runs `work` on a dedicated thread, abandoning the thread after `limit`.
///
/// # Errors
/// The work times out.
pub async fn run_with_timeout<T: Send + 'static>(
    limit: Duration,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    match tokio::time::timeout(limit, spawn(name, work)?).await {
        Ok(done) => done.map_err(|_| Error::internal("the operation was interrupted")),
        Err(_) => Err(Error::unavailable(format!("no response within {} s", limit.as_secs()))),
    }
}
