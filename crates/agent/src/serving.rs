//! When a task without a health check runs: as soon as something listens on its published ports.
//! Balancers lead clients to it from then on, and a process needs a moment to open its socket.
//! DNS names do not wait for that: a program may look for its peers before it listens.
//! Also how long balancers may take to let go of a task that stops.

use skep_model::Timestamp;
use skep_model::network::Protocol;
use skep_model::service::PortConfig;
use skep_model::task::Task;
use skep_netd::kernel::listeners::is_served;
use skep_netd::nft::expression::Family;
use skep_recurring::Backoff;
use std::time::Duration;

/// How long a stop waits for all nodes' balancers to send nothing new to the task, unless the service
/// gives its tasks more time to end.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// A process may never listen itself, as where it leads packets on, or where the port is a mistake.
const LISTEN_WITHIN: Duration = Duration::from_secs(10);
/// The kernel tells nobody that a socket listens. Most do within the first milliseconds.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// Enough for most.
const SOON: Duration = Duration::from_millis(50);

/// Whether a container's process listens on all published ports of TCP, or has had its time.
/// `started_at` is when the process started.
fn is_ready(process: u32, ports: &[PortConfig], started_at: Timestamp, now: Timestamp) -> bool {
    let Some(port) = unserved(process, ports) else { return true };
    let is_late = now.since(started_at) >= LISTEN_WITHIN;
    if is_late {
        tracing::warn!(process, port, "nothing listens on a published port of a task, which counts as running now");
    }
    is_late
}

/// Returns once it is so.
pub(crate) async fn ready(process: u32, ports: &[PortConfig], started_at: Timestamp) {
    let mut backoff = POLL_BACKOFF;
    while !is_ready(process, ports, started_at, skep_os::now()) {
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Whether it is so within a moment: then the task's start is one step, with one record and one report.
pub(crate) async fn is_ready_soon(process: u32, ports: &[PortConfig], started_at: Timestamp) -> bool {
    tokio::time::timeout(SOON, ready(process, ports, started_at)).await.is_ok()
}

/// How long the balancers may take to let go of a task that is to stop.
pub(crate) fn drain_max(task: &Task) -> Duration {
    task.spec.container.stop_grace_period.unwrap_or_default().max(DRAIN_MAX)
}

fn unserved(process: u32, ports: &[PortConfig]) -> Option<u16> {
    let is_open =
        |port| [Family::V4, Family::V6].into_iter().any(|family| is_served(process, Protocol::Tcp, family, port));
    let tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    tcp.map(|port| port.target_port).find(|port| !is_open(*port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn a_task_is_ready_when_its_port_is_open_or_late() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target_port = listener.local_addr().unwrap().port();
        let ports = [PortConfig { target_port, ..PortConfig::default() }];
        let process = std::process::id();
        let (start, late) = (Timestamp(1), Timestamp(1).plus(LISTEN_WITHIN));
        assert!(is_ready(process, &ports, start, start));
        drop(listener);
        assert!(!is_ready(process, &ports, start, start));
        assert!(is_ready(process, &ports, start, late));
        let udp = PortConfig { protocol: Protocol::Udp, ..ports[0].clone() };
        assert!(is_ready(process, &[udp], start, start));
    }
}
