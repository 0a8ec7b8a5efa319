//! The scheduling priority of netd's threads.

/// The nice value of netd's time-critical threads. It is the same as that of the swarm manager's threads; see
/// setpriority(2).
const NICENESS: i32 = -10;

/// Raises the priority of the calling thread, so that netd promptly removes a dead node from its load balancers even on
/// a busy host. The thread that serves DNS and proxies connections must not call this, because containers and external
/// clients control how much CPU it uses.
pub fn raise_thread_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot raise the priority of a thread");
    }
}
