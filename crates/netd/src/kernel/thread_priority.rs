//! The scheduling priority of netd's threads.

/// The same niceness as that of the manager's threads; see setpriority(2).
const NICENESS: i32 = -10;

/// Raises the priority of the calling thread, so that a busy host still takes a dead node out in time. The thread that
/// serves DNS and relays connections must not call this, because containers and clients decide how much work it does.
pub fn raise_thread_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot raise the priority of a thread");
    }
}
