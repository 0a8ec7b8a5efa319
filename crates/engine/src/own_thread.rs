//! Work that waits for somebody outside: a client that sends or takes an archive, a registry, another
//! machine's file system.

use rustix::process::{getpid, getpriority_process, setpriority_process};
use skep_model::{Error, Result};
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Starts `work` on a thread of its own, in the present runtime. The runtime's own threads for blocking
/// work are few, and for what ends by itself: if all of them waited for others, no container would start.
///
/// # Errors
/// When the kernel gives no thread.
pub fn start<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    let runtime = Handle::current();
    let run = move || {
        let _context = runtime.enter();
        // That of the thread that answers the client is not for work on its files.
        let _ = getpriority_process(Some(getpid())).and_then(|given| setpriority_process(None, given));
        // Whoever does not listen any more has gone away.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(Box::new(run) as Box<dyn FnOnce() + Send>)?;
    Ok(result)
}

/// Runs `work` on a thread of its own and waits for its result. The work continues if the future is dropped.
///
/// # Errors
/// The error of `work`, or the thread cannot be started or panics.
pub async fn run<T: Send + 'static>(name: &str, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    start(name, work)?.await.map_err(|_| Error::internal(format!("the {name} operation was interrupted")))?
}

/// Does `work` on a thread of its own, and leaves it to itself after `limit`.
///
/// # Errors
/// When it takes longer.
pub(crate) async fn within<T: Send + 'static>(
    limit: Duration,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    match tokio::time::timeout(limit, start(name, work)?).await {
        Ok(done) => done.map_err(|_| Error::internal("the work was broken off")),
        Err(_) => Err(Error::unavailable(format!("no answer within {} s", limit.as_secs()))),
    }
}
