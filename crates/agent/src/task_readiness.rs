//! Readiness of tasks without a health check. Such a task counts as running once it listens on its published ports,
//! because load balancers then send clients to it and a process needs a moment to open its socket. DNS names do not
//! wait for this, since a program may look up its peers before it listens. Also defines the drain timeout of stopping
//! tasks.

use skep_model::Timestamp;
use skep_model::network::Protocol;
use skep_model::service::PortConfig;
use skep_model::task::Task;
use skep_netd::kernel::listening_sockets::has_listener_on_port;
use skep_netd::nft::expression::IpFamily;
use skep_recurring::Backoff;
use std::time::Duration;

/// How long a stop waits for all nodes' load balancers to drain the task, unless the service has a longer stop grace
/// period.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Time after which a started task is reported as running even if it does not listen on its published ports. Some tasks
/// never listen, because they only forward packets or the service names the wrong port.
const LISTEN_WITHIN: Duration = Duration::from_secs(10);
/// Back-off for polling whether a task listens on its ports. Polling is needed because the kernel sends no notification
/// for new listeners. It starts fast because most listeners appear within milliseconds.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// A short wait that is enough for most processes to start listening.
const QUICK_READY_WAIT: Duration = Duration::from_millis(50);

/// Whether a container's process listens on all published TCP ports, or [`LISTEN_WITHIN`] has passed since
/// `started_at`.
fn is_task_ready(process: u32, ports: &[PortConfig], started_at: Timestamp, now: Timestamp) -> bool {
    let Some(port) = first_closed_port(process, ports) else { return true };
    let is_late = now.duration_since(started_at) >= LISTEN_WITHIN;
    if is_late {
        tracing::warn!(process, port, "nothing listens on a published port of a task, which counts as running now");
    }
    is_late
}

/// Waits until the process listens on all published TCP ports, or runs out of time.
pub(crate) async fn wait_until_ready(process: u32, ports: &[PortConfig], started_at: Timestamp) {
    let mut backoff = POLL_BACKOFF;
    while !is_task_ready(process, ports, started_at, skep_os::now()) {
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Whether the process becomes ready within [`QUICK_READY_WAIT`]. If so, the task goes straight to running, which takes
/// only one database write and one status report.
pub(crate) async fn wait_briefly_until_ready(process: u32, ports: &[PortConfig], started_at: Timestamp) -> bool {
    tokio::time::timeout(QUICK_READY_WAIT, wait_until_ready(process, ports, started_at)).await.is_ok()
}

/// Returns the maximum time that a stopping task waits for the load balancers to stop sending it new connections.
pub(crate) fn drain_timeout(task: &Task) -> Duration {
    task.spec.container.stop_grace_period.unwrap_or_default().max(DRAIN_MAX)
}

fn first_closed_port(process: u32, ports: &[PortConfig]) -> Option<u16> {
    let is_open = |port| {
        [IpFamily::V4, IpFamily::V6]
            .into_iter()
            .any(|family| has_listener_on_port(process, Protocol::Tcp, family, port))
    };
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
        let start = Timestamp(1);
        let late = Timestamp(1).saturating_add(LISTEN_WITHIN);
        assert!(is_task_ready(process, &ports, start, start));
        drop(listener);
        assert!(!is_task_ready(process, &ports, start, start));
        assert!(is_task_ready(process, &ports, start, late));
        let udp = PortConfig { protocol: Protocol::Udp, ..ports[0].clone() };
        assert!(is_task_ready(process, &[udp], start, start));
    }
}
