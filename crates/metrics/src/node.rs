//! The metrics that every node exports: host, containers, ports and network.

use crate::prometheus_page::MetricsPage;
use skep_api::ApiBackend;
use skep_engine::container::ContainerResourceUsage;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::task::SERVICE_NAME_LABEL;
use skep_netd::kernel::conntrack;
use skep_netd::nft::expression::{PROTOCOL_TCP, PROTOCOL_UDP};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Timeout for querying another process. A slow process is skipped, so that the scrape finishes within Prometheus' 10 s
/// timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const NANOSECONDS: f64 = 1e9;

pub(crate) async fn add_local_node_metrics(page: &mut MetricsPage, backend: &ApiBackend) {
    let own = backend.clone();
    let mut filled = std::mem::take(page);
    let of_kernel = tokio::task::spawn_blocking(move || {
        add_host_metrics(&mut filled, &own);
        add_all_container_metrics(&mut filled, &own);
        add_port_metrics(&mut filled);
        filled
    });
    *page = of_kernel.await.unwrap_or_default();
    add_network_metrics(page, backend).await;
    add_https_metrics(page, backend).await;
}

fn add_host_metrics(page: &mut MetricsPage, backend: &ApiBackend) {
    let system = backend.system.borrow().clone();
    let swarm = backend.swarm.status();
    let role = match (swarm.control_available, swarm.node_id.is_empty()) {
        (true, _) => "manager",
        (false, false) => "worker",
        (false, true) => "none",
    };
    page.add_bool_sample(
        "skep_info",
        &[("version", env!("CARGO_PKG_VERSION")), ("node", &system.hostname), ("role", role)],
        true,
    );
    page.add_integer_sample("skep_images", &[], backend.engine.images().list().len() as u64);
    let memory = rustix::system::sysinfo();
    let cpus = backend.engine.kernel_features().cpus;
    page.add_integer_sample("engine_daemon_engine_cpus_cpus", &[], cpus as u64);
    page.add_integer_sample("engine_daemon_engine_memory_bytes", &[], memory.totalram * u64::from(memory.mem_unit));
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    page.add_sample("process_cpu_seconds_total", &[], used.tv_sec as f64 + used.tv_nsec as f64 / NANOSECONDS);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    page.add_integer_sample("process_resident_memory_bytes", &[], resident.map_or(0, |kib: u64| kib * 1024));
    if let Ok(disk) = rustix::fs::statvfs(&system.data_root) {
        page.add_integer_sample("skep_disk_used_bytes", &[], (disk.f_blocks - disk.f_bfree) * disk.f_frsize);
        page.add_integer_sample("skep_disk_available_bytes", &[], disk.f_bavail * disk.f_frsize);
    }
}

fn add_all_container_metrics(page: &mut MetricsPage, backend: &ApiBackend) {
    let mut states = BTreeMap::from([("running", 0), ("paused", 0), ("stopped", 0)]);
    for info in backend.engine.list_containers() {
        let state = match info.state.status {
            ContainerStatus::Paused => "paused",
            status if status.is_running() => "running",
            _ => "stopped",
        };
        *states.entry(state).or_default() += 1;
        if info.state.pid != 0
            && let Ok(stats) = Handle::current().block_on(backend.engine.container_stats(info.id.as_str()))
        {
            add_container_metrics(page, &info, &stats);
        }
    }
    for (state, count) in states {
        page.add_integer_sample("engine_daemon_container_states_containers", &[("state", state)], count);
    }
}

fn add_container_metrics(page: &mut MetricsPage, info: &ContainerInfo, stats: &ContainerResourceUsage) {
    let label = |key: &str| info.config.labels.get(key).map_or("", String::as_str);
    // Strip the task ID, so that a slot's time series continues across its tasks.
    let slot = label("com.docker.swarm.task.name").rsplit_once('.').map_or("", |(slot, _)| slot);
    let service = label(SERVICE_NAME_LABEL);
    let stack = label("com.docker.stack.namespace");
    let own = [("name", info.name.as_str()), ("service", service), ("task", slot), ("stack", stack)];
    let towards = |direction| [&own[..], &[("direction", direction)]].concat();
    page.add_sample("skep_container_cpu_seconds_total", &own, stats.cpu.total_ns as f64 / NANOSECONDS);
    page.add_sample("skep_container_cpu_throttled_seconds_total", &own, stats.cpu.throttled_ns as f64 / NANOSECONDS);
    let memory = &stats.memory;
    page.add_integer_sample(
        "skep_container_memory_bytes",
        &own,
        memory.usage_bytes.saturating_sub(memory.inactive_file_bytes),
    );
    page.add_integer_sample("skep_container_memory_limit_bytes", &own, memory.limit_bytes);
    page.add_integer_sample("skep_container_processes", &own, stats.pids);
    let links = || stats.interfaces.values();
    page.add_integer_sample(
        "skep_container_network_bytes_total",
        &towards("in"),
        links().map(|link| link.rx_bytes).sum(),
    );
    page.add_integer_sample(
        "skep_container_network_bytes_total",
        &towards("out"),
        links().map(|link| link.tx_bytes).sum(),
    );
    page.add_integer_sample("skep_container_disk_bytes_total", &towards("read"), stats.block.read_bytes);
    page.add_integer_sample("skep_container_disk_bytes_total", &towards("written"), stats.block.write_bytes);
}

fn add_port_metrics(page: &mut MetricsPage) {
    let mut counts = BTreeMap::<_, [u64; 2]>::new();
    // A kernel without connection tracking has no published ports either.
    for flow in conntrack::list_flows_to_published_ports().unwrap_or_default() {
        counts.entry((flow.original_destination.port(), flow.protocol)).or_default()
            [usize::from(flow.has_seen_reply())] += 1;
    }
    for ((port, protocol), counts) in counts {
        let protocol = match protocol {
            PROTOCOL_TCP => "tcp",
            PROTOCOL_UDP => "udp",
            _ => "sctp",
        };
        for (state, count) in ["unanswered", "answered"].into_iter().zip(counts) {
            page.add_integer_sample(
                "skep_port_connections",
                &[("port", &port.to_string()), ("protocol", protocol), ("state", state)],
                count,
            );
        }
    }
}

async fn add_network_metrics(page: &mut MetricsPage, backend: &ApiBackend) {
    let status = timeout(QUERY_TIMEOUT, backend.network.netd_status()).await.ok().and_then(Result::ok);
    page.add_bool_sample("skep_network_up", &[], status.is_some());
    let Some(status) = status else { return };
    page.add_integer_sample("skep_network_failing_objects", &[], status.failing.len() as u64);
    page.add_integer_sample("skep_network_repairs_total", &[], status.repairs);
    page.add_integer_sample("skep_tunnel_peers", &[], status.peers.probed);
    page.add_integer_sample("skep_tunnel_peer_losses_total", &[], status.peers.losses);
    for problem in &status.peers.problems {
        page.add_bool_sample(
            "skep_tunnel_peer_problem",
            &[("peer", &problem.peer.to_string()), ("symptom", problem.kind.as_str())],
            true,
        );
    }
    page.add_integer_sample("skep_dns_queries_total", &[], status.counters.dns_queries);
    page.add_integer_sample("skep_dns_dropped_total", &[], status.counters.dns_dropped);
}

async fn add_https_metrics(page: &mut MetricsPage, backend: &ApiBackend) {
    for (service, counts) in &backend.network.proxy_status().await.requests {
        for (class, count) in (1..).zip(counts.answers) {
            page.add_integer_sample(
                "skep_https_requests_total",
                &[("service", service), ("status", &format!("{class}xx"))],
                count,
            );
        }
        page.add_sample("skep_https_wait_seconds_total", &[("service", service)], counts.waited_us as f64 / 1e6);
    }
}
