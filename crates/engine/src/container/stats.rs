//! Reads a container's resource counters from the kernel.

use crate::paths::EnginePaths;
use crate::sys::kernel_features::KernelFeatures;
use procfs::{CpuTime, CurrentSI, KernelStats};
use skep_model::Timestamp;
use skep_model::container::ContainerInfo;
use skep_os::now;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// A snapshot of a container's resource usage. Counters are cumulative since its start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContainerResourceUsage {
    pub at: Timestamp,
    pub cpu: CpuCounters,
    pub memory: MemoryCounters,
    pub pids: u64,
    /// The maximum number of processes; 0 for no limit.
    pub pids_limit: u64,
    pub block: BlockIoCounters,
    /// Network counters by interface name inside the container.
    pub interfaces: BTreeMap<String, InterfaceCounters>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CpuCounters {
    pub total_ns: u64,
    /// The share of each CPU in `total_ns`. Only cgroup v1 has it.
    pub per_cpu_ns: Vec<u64>,
    pub user_ns: u64,
    pub system_ns: u64,
    /// CPU time of the whole host, summed over all CPUs.
    pub machine_ns: u64,
    pub online: u32,
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_ns: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemoryCounters {
    pub usage_bytes: u64,
    /// Reclaimable page cache, which clients subtract from the usage.
    pub inactive_file_bytes: u64,
    pub limit_bytes: u64,
    pub max_usage_bytes: u64,
    /// The raw entries of `memory.stat`.
    pub detail: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BlockIoCounters {
    pub read_bytes: u64,
    pub write_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InterfaceCounters {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}

const NANOSECONDS_PER_TICK: u64 = 10_000_000;

pub(crate) fn read_container_stats(
    info: &ContainerInfo,
    kernel: &KernelFeatures,
    paths: &EnginePaths,
) -> ContainerResourceUsage {
    let mut stats = ContainerResourceUsage { at: now(), ..ContainerResourceUsage::default() };
    if !info.state.status.is_running() || info.state.pid == 0 {
        return stats;
    }
    let path = paths.cgroup_path(info);
    let dir = |controller: &str| kernel.cgroup_dir(controller, &path);
    if kernel.cgroup_v2 {
        read_cgroup_v2_stats(&dir("cpu"), &mut stats);
    } else {
        read_cgroup_v1_stats(&dir, &mut stats);
    }
    let machine = kernel.memory_bytes;
    if stats.memory.limit_bytes == 0 || stats.memory.limit_bytes > machine {
        stats.memory.limit_bytes = machine;
    }
    match KernelStats::current() {
        Ok(host) => stats.cpu.machine_ns = host_cpu_time_ns(&host.total),
        Err(error) => tracing::debug!(%error, "cannot read the host's CPU time"),
    }
    stats.cpu.online = u32::try_from(kernel.cpus).unwrap_or(u32::MAX);
    stats.interfaces =
        parse_interface_counters(&read_file_or_empty(Path::new(&format!("/proc/{}/net/dev", info.state.pid))));
    stats
}

/// Reads a cgroup's file of counters. Returns an empty string if the cgroup controller is disabled or the container has
/// just exited.
fn read_file_or_empty(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Reads a file that holds one number. `max` and invalid content yield 0.
fn read_number_file(path: &Path) -> u64 {
    read_file_or_empty(path).trim().parse().unwrap_or(0)
}

/// Reads a file of `name number` lines.
fn read_counters(path: &Path) -> BTreeMap<String, u64> {
    let parse = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    read_file_or_empty(path).lines().filter_map(parse).collect()
}

fn counter_value(table: &BTreeMap<String, u64>, name: &str) -> u64 {
    table.get(name).copied().unwrap_or(0)
}

fn read_cgroup_v1_stats(dir: &dyn Fn(&str) -> std::path::PathBuf, stats: &mut ContainerResourceUsage) {
    let accounting = dir("cpuacct");
    stats.cpu.total_ns = read_number_file(&accounting.join("cpuacct.usage"));
    let per_cpu = read_file_or_empty(&accounting.join("cpuacct.usage_percpu"));
    stats.cpu.per_cpu_ns = per_cpu.split_ascii_whitespace().filter_map(|number| number.parse().ok()).collect();
    let split = read_counters(&accounting.join("cpuacct.stat"));
    stats.cpu.user_ns = counter_value(&split, "user") * NANOSECONDS_PER_TICK;
    stats.cpu.system_ns = counter_value(&split, "system") * NANOSECONDS_PER_TICK;
    let throttle = read_counters(&dir("cpu").join("cpu.stat"));
    stats.cpu.periods = counter_value(&throttle, "nr_periods");
    stats.cpu.throttled_periods = counter_value(&throttle, "nr_throttled");
    stats.cpu.throttled_ns = counter_value(&throttle, "throttled_time");
    let memory = dir("memory");
    stats.memory.usage_bytes = read_number_file(&memory.join("memory.usage_in_bytes"));
    stats.memory.max_usage_bytes = read_number_file(&memory.join("memory.max_usage_in_bytes"));
    stats.memory.limit_bytes = read_number_file(&memory.join("memory.limit_in_bytes"));
    stats.memory.detail = read_counters(&memory.join("memory.stat"));
    stats.memory.inactive_file_bytes = counter_value(&stats.memory.detail, "total_inactive_file");
    stats.pids = read_number_file(&dir("pids").join("pids.current"));
    stats.pids_limit = read_number_file(&dir("pids").join("pids.max"));
    for line in read_file_or_empty(&dir("blkio").join("blkio.throttle.io_service_bytes")).lines() {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        if let [_, kind, bytes] = fields[..] {
            let bytes = bytes.parse().unwrap_or(0);
            match kind {
                "Read" => stats.block.read_bytes += bytes,
                "Write" => stats.block.write_bytes += bytes,
                _ => {}
            }
        }
    }
}

fn read_cgroup_v2_stats(dir: &Path, stats: &mut ContainerResourceUsage) {
    let cpu = read_counters(&dir.join("cpu.stat"));
    stats.cpu.total_ns = counter_value(&cpu, "usage_usec") * 1000;
    stats.cpu.user_ns = counter_value(&cpu, "user_usec") * 1000;
    stats.cpu.system_ns = counter_value(&cpu, "system_usec") * 1000;
    stats.cpu.periods = counter_value(&cpu, "nr_periods");
    stats.cpu.throttled_periods = counter_value(&cpu, "nr_throttled");
    stats.cpu.throttled_ns = counter_value(&cpu, "throttled_usec") * 1000;
    stats.memory.usage_bytes = read_number_file(&dir.join("memory.current"));
    stats.memory.max_usage_bytes = read_number_file(&dir.join("memory.peak"));
    stats.memory.limit_bytes = read_number_file(&dir.join("memory.max"));
    stats.memory.detail = read_counters(&dir.join("memory.stat"));
    stats.memory.inactive_file_bytes = counter_value(&stats.memory.detail, "inactive_file");
    stats.pids = read_number_file(&dir.join("pids.current"));
    stats.pids_limit = read_number_file(&dir.join("pids.max"));
    for word in read_file_or_empty(&dir.join("io.stat")).split_ascii_whitespace() {
        match word.split_once('=') {
            Some(("rbytes", bytes)) => stats.block.read_bytes += bytes.parse::<u64>().unwrap_or(0),
            Some(("wbytes", bytes)) => stats.block.write_bytes += bytes.parse::<u64>().unwrap_or(0),
            _ => {}
        }
    }
}

/// Returns the busy plus idle time of all CPUs, which Docker clients use to compute CPU percentages.
fn host_cpu_time_ns(time: &CpuTime) -> u64 {
    // Guest time is already part of `user` and `nice`.
    let optional: u64 = [time.iowait, time.irq, time.softirq, time.steal].into_iter().flatten().sum();
    (time.user + time.nice + time.system + time.idle + optional) * NANOSECONDS_PER_TICK
}

fn parse_interface_counters(text: &str) -> BTreeMap<String, InterfaceCounters> {
    let parse = |line: &str| {
        let (name, rest) = line.trim().split_once(':')?;
        let fields: Vec<u64> = rest.split_ascii_whitespace().filter_map(|field| field.parse().ok()).collect();
        if name == "lo" || fields.len() < 16 {
            return None;
        }
        let counters = InterfaceCounters {
            rx_bytes: fields[0],
            rx_packets: fields[1],
            rx_errors: fields[2],
            rx_dropped: fields[3],
            tx_bytes: fields[8],
            tx_packets: fields[9],
            tx_errors: fields[10],
            tx_dropped: fields[11],
        };
        Some((name.to_owned(), counters))
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use procfs::FromReadSI;

    #[test]
    fn counters_of_interfaces_and_processors_are_read() {
        let text = "Inter-| Receive\n face |bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  eth0: 10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let interfaces = parse_interface_counters(text);
        assert_eq!(interfaces.len(), 1);
        assert_eq!((interfaces["eth0"].rx_bytes, interfaces["eth0"].tx_dropped), (10, 8));
        let stat = "cpu  1 2 3 4 5 6 7 8 9 9\nctxt 1\nbtime 1\nprocesses 1\n";
        let host = KernelStats::from_read(stat.as_bytes(), procfs::current_system_info()).unwrap();
        assert_eq!(host_cpu_time_ns(&host.total), 36 * NANOSECONDS_PER_TICK);
    }
}
