//! Opens a TCP connection to a task on this node, even if a burst of requests has filled the task's listen backlog.

use crate::task_exit_watcher::TaskProcessExitWatcher;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

/// How long a backend may take to accept a connection if another one could take the request.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for the last task that could take the request.
const LAST_TASK_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// A local handshake takes microseconds, unless the kernel has dropped it because the backlog is full. The kernel would
/// repeat it only after one second, and then after three.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(25);
/// The receive buffer, normally and when the budget is tight. The kernel doubles it. A task is so near that the
/// megabytes to which the kernel would let it grow gain nothing.
const RECEIVE_BYTES: u32 = 128 * 1024;
const TIGHT_RECEIVE_BYTES: u32 = 32 * 1024;

/// Connects to the task of `process`. `has_alternative` returns whether another backend could take the request.
pub(crate) async fn connect_to_task(
    address: SocketAddr,
    process: &TaskProcessExitWatcher,
    is_tight: bool,
    has_alternative: impl Fn() -> bool,
) -> io::Result<TcpStream> {
    let began = Instant::now();
    loop {
        check_alive(process)?;
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_recv_buffer_size(if is_tight { TIGHT_RECEIVE_BYTES } else { RECEIVE_BYTES })?;
        if let Ok(connected) = timeout(ATTEMPT_TIMEOUT, socket.connect(address)).await {
            let stream = connected?;
            // A task's address is released only after its process exits. If the process is still alive, this connection
            // goes to the right task.
            return check_alive(process).map(|()| stream);
        }
        let waited = began.elapsed();
        if waited >= LAST_TASK_CONNECT_TIMEOUT || (waited >= CONNECT_TIMEOUT && has_alternative()) {
            let reason = format!("it has accepted no connection for {} s", waited.as_secs());
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
        }
    }
}

fn check_alive(process: &TaskProcessExitWatcher) -> io::Result<()> {
    if process.check_exited() { Err(io::Error::other("its task has ended")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::pin::pin;

    /// Returns a listener whose backlog is full, and the connection that fills it.
    fn busy_task() -> (TcpListener, std::net::TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let waiting = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (listener, waiting)
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_the_last_task_to_accept_connections() {
        let (listener, _waiting) = busy_task();
        let process = TaskProcessExitWatcher::default();
        let mut connecting = pin!(connect_to_task(listener.local_addr().unwrap(), &process, false, || false));
        assert!(timeout(CONNECT_TIMEOUT * 2, &mut connecting).await.is_err());
        tokio::time::resume();
        listener.accept().unwrap();
        connecting.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_leaves_a_busy_task_for_another() {
        let (listener, _waiting) = busy_task();
        let process = TaskProcessExitWatcher::default();
        let error = connect_to_task(listener.local_addr().unwrap(), &process, false, || true).await.unwrap_err();
        assert_eq!(error.to_string(), "it has accepted no connection for 3 s");
    }
}
