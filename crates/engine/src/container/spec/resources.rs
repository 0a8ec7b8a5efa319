//! Converts resource limits to OCI form, omitting those that the kernel does not support.

use crate::sys::kernel_features::KernelFeatures;
use serde_json::{Map, Value, json};
use skep_cgroup::ProcessorSet;
use skep_model::container::{BlockIoRateKind, HostConfig, Resources, Ulimit};
use skep_model::{Error, Result};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// The smallest memory limit allowed. Even a minimal process does not fit in less.
const MEMORY_MIN_BYTES: i64 = 6 * 1024 * 1024;
const CPU_PERIOD_US: i64 = 100_000;
const NANO_PER_CPU: i64 = 1_000_000_000;
pub(crate) const NO_IO_WEIGHT: &str =
    "Your kernel does not support Block I/O weight or the cgroup is not mounted. Weight discarded.";

/// Validates resource limits.
///
/// # Errors
/// A limit is invalid (400, with Docker's message).
pub(crate) fn validate_resource_limits(resources: &Resources, kernel: &KernelFeatures) -> Result<()> {
    let cpus = i64::try_from(kernel.cpus).unwrap_or(i64::MAX);
    if resources.memory_bytes != 0 && resources.memory_bytes < MEMORY_MIN_BYTES {
        return Err(Error::invalid("Minimum memory limit allowed is 6MB"));
    }
    if resources.memory_bytes > 0
        && resources.memory_swap_bytes > 0
        && resources.memory_swap_bytes < resources.memory_bytes
    {
        return Err(Error::invalid("Minimum memoryswap limit should be larger than memory limit, see usage"));
    }
    if resources.memory_bytes == 0 && resources.memory_swap_bytes > 0 {
        return Err(Error::invalid("You should always set the Memory limit when using Memoryswap limit, see usage"));
    }
    if resources.memory_bytes > 0 && resources.memory_reservation_bytes > resources.memory_bytes {
        return Err(Error::invalid("Minimum memory limit can not be less than memory reservation limit, see usage"));
    }
    if resources.nano_cpus < 0 || resources.nano_cpus > cpus.saturating_mul(NANO_PER_CPU) {
        return Err(Error::invalid(format!(
            "range of CPUs is from 0.01 to {cpus}.00, as there are only {cpus} CPUs available"
        )));
    }
    if resources.nano_cpus > 0 && (resources.cpu_period_us > 0 || resources.cpu_quota_us > 0) {
        return Err(Error::invalid("Conflicting options: Nano CPUs and CPU Period/Quota cannot both be set"));
    }
    if resources.cpu_quota_us > 0 && resources.cpu_quota_us < 1000 {
        return Err(Error::invalid("CPU cfs quota can not be less than 1ms (i.e. 1000)"));
    }
    if resources.blkio_weight > 0 && !(10..=1000).contains(&resources.blkio_weight) {
        return Err(Error::invalid("range of blkio weight is from 10 to 1000"));
    }
    for limit in &resources.device_rates {
        block_device_numbers(&limit.path)?;
    }
    validate_cpuset("mems", "memory nodes", &resources.cpuset_mems, &kernel.memory_nodes)?;
    validate_cpuset("cpus", "CPUs", &resources.cpuset_cpus, &kernel.processors)
}

fn validate_cpuset(setting: &str, members: &str, set: &str, available: &ProcessorSet) -> Result<()> {
    match ProcessorSet::parse(set) {
        Some(wanted) if available.is_superset_of(&wanted) => Ok(()),
        Some(_) => Err(Error::invalid(format!(
            "Requested {members} are not available - requested {set}, available: {available}"
        ))),
        None => Err(Error::invalid(format!("Invalid value {set} for cpuset {setting}"))),
    }
}

/// Returns the OCI `linux.resources`, and a warning for each limit that this host cannot apply.
pub(crate) fn oci_resource_limits(
    host: &HostConfig,
    devices: Vec<Value>,
    kernel: &KernelFeatures,
) -> (Value, Vec<String>) {
    let mut warnings = Vec::new();
    let resources = &host.resources;
    let mut out = Map::new();
    if has_cgroup_controller(kernel, "devices") || kernel.cgroup_v2 {
        out.insert("devices".into(), devices.into());
    }
    let mut put = |controller: &str, feature: &str, name: &str, value: Option<Value>| {
        let Some(value) = value else { return };
        if has_cgroup_controller(kernel, controller) {
            out.insert(name.into(), value);
        } else {
            warnings.push(format!("Your kernel does not support {feature}. Limitation discarded."));
        }
    };
    put("memory", "memory limit capabilities", "memory", memory_limits(resources, kernel));
    put("cpu", "CPU limits", "cpu", cpu_limits(resources, kernel));
    put("pids", "pids limit capabilities", "pids", oci_pids_limit(resources));
    let weights = io_weight_cgroup_values(resources.blkio_weight, || kernel.io_weight_files());
    let v1_weight = !kernel.cgroup_v2 && !weights.is_empty();
    put(
        if kernel.cgroup_v2 { "io" } else { "blkio" },
        "Block I/O limits",
        "blockIO",
        block_io_limits(resources, v1_weight),
    );
    // libcontainer would write only one of the weight files, whichever I/O scheduler the disks use.
    if kernel.cgroup_v2 && !weights.is_empty() {
        out.insert("unified".into(), weights.iter().cloned().collect());
    }
    if resources.blkio_weight > 0 && weights.is_empty() {
        warnings.push(NO_IO_WEIGHT.into());
    }
    let set = !resources.cpuset_cpus.is_empty() || !resources.cpuset_mems.is_empty();
    if set && !has_cgroup_controller(kernel, "cpuset") {
        warnings.push("Your kernel does not support cpuset. Cpuset discarded.".into());
    }
    if (1..MEMORY_MIN_BYTES).contains(&resources.memory_reservation_bytes) {
        warnings.push("A memory reservation below 6MB has almost no effect. Check its unit.".into());
    }
    if resources.oom_kill_disable && kernel.cgroup_v2 {
        warnings.push("Your kernel does not support OomKillDisable. OomKillDisable discarded.".into());
    }
    if resources.memory_swappiness.is_some() && kernel.cgroup_v2 {
        warnings.push(
            "Your kernel does not support memory swappiness capabilities or the cgroup is not mounted. Memory swappiness discarded."
                .into(),
        );
    }
    if resources.memory_bytes > 0 && resources.memory_swap_bytes != -1 && !kernel.swap_limit {
        warnings.push(
            "Your kernel does not support swap limit capabilities or the cgroup is not mounted. Memory limited without swap."
                .into(),
        );
    }
    (Value::Object(out), warnings)
}

fn has_cgroup_controller(kernel: &KernelFeatures, controller: &str) -> bool {
    kernel.controllers.contains(controller)
}

fn memory_limits(resources: &Resources, kernel: &KernelFeatures) -> Option<Value> {
    let mut out = Map::new();
    if resources.memory_bytes > 0 {
        out.insert("limit".into(), resources.memory_bytes.into());
        if kernel.swap_limit {
            out.insert("swap".into(), memory_swap_limit(resources).into());
        }
    }
    if resources.memory_reservation_bytes > 0 {
        out.insert("reservation".into(), resources.memory_reservation_bytes.into());
    }
    if resources.oom_kill_disable && !kernel.cgroup_v2 {
        out.insert("disableOOMKiller".into(), true.into());
    }
    if let Some(swappiness) = resources.memory_swappiness.filter(|_| !kernel.cgroup_v2) {
        out.insert("swappiness".into(), swappiness.into());
    }
    (!out.is_empty()).then_some(Value::Object(out))
}

/// Converts Docker's block I/O `weight` (10 to 1000, or 0 if unset) to the value to write to each of the cgroup weight
/// files in `files`. The value for `io.weight`, whose range is 1 to 10000, is scaled with runc's formula.
pub(crate) fn io_weight_cgroup_values(
    weight: u16,
    files: impl FnOnce() -> Vec<&'static str>,
) -> Vec<(&'static str, String)> {
    if weight == 0 {
        return Vec::new();
    }
    let weight = u32::from(weight);
    let scaled = |file| if file == "io.weight" { 1 + weight.saturating_sub(10) * 9999 / 990 } else { weight };
    files().into_iter().map(|file| (file, scaled(file).to_string())).collect()
}

/// Returns the OCI block I/O limits, optionally with the weight. Disks that no longer exist are skipped.
fn block_io_limits(resources: &Resources, with_weight: bool) -> Option<Value> {
    let mut out = Map::new();
    if with_weight {
        out.insert("weight".into(), resources.blkio_weight.into());
    }
    for limit in &resources.device_rates {
        let Ok((major, minor)) = block_device_numbers(&limit.path) else { continue };
        let name = match limit.kind {
            BlockIoRateKind::ReadBytes => "throttleReadBpsDevice",
            BlockIoRateKind::WriteBytes => "throttleWriteBpsDevice",
            BlockIoRateKind::ReadOperations => "throttleReadIOPSDevice",
            BlockIoRateKind::WriteOperations => "throttleWriteIOPSDevice",
        };
        let entry = json!({"major": major, "minor": minor, "rate": limit.rate});
        if let Some(list) = out.entry(name).or_insert_with(|| json!([])).as_array_mut() {
            list.push(entry);
        }
    }
    (!out.is_empty()).then_some(Value::Object(out))
}

/// Returns the major and minor number of a block device.
fn block_device_numbers(path: &str) -> Result<(u32, u32)> {
    let metadata = std::fs::metadata(path).map_err(|error| Error::invalid(format!("{path}: {error}")))?;
    if !metadata.file_type().is_block_device() {
        return Err(Error::invalid(format!("{path} is not a block device")));
    }
    Ok((rustix::fs::major(metadata.rdev()), rustix::fs::minor(metadata.rdev())))
}

/// Returns the memory+swap limit, which defaults to twice the memory limit.
pub(crate) fn memory_swap_limit(resources: &Resources) -> i64 {
    match resources.memory_swap_bytes {
        0 => resources.memory_bytes.saturating_mul(2),
        set => set,
    }
}

/// Returns the CPU quota and period in microseconds, or `None` if there is no limit.
pub(crate) fn cpu_quota(resources: &Resources) -> Option<(i64, i64)> {
    if resources.nano_cpus > 0 {
        return Some((resources.nano_cpus.saturating_mul(CPU_PERIOD_US) / NANO_PER_CPU, CPU_PERIOD_US));
    }
    let period = if resources.cpu_period_us > 0 { resources.cpu_period_us } else { CPU_PERIOD_US };
    (resources.cpu_quota_us != 0 || resources.cpu_period_us != 0).then(|| {
        let quota = if resources.cpu_quota_us == 0 { -1 } else { resources.cpu_quota_us };
        (quota, period)
    })
}

fn cpu_limits(resources: &Resources, kernel: &KernelFeatures) -> Option<Value> {
    let mut out = Map::new();
    if resources.cpu_shares > 0 {
        out.insert("shares".into(), resources.cpu_shares.max(2).into());
    }
    if let Some((quota, period)) = cpu_quota(resources) {
        out.insert("quota".into(), quota.into());
        out.insert("period".into(), period.into());
    }
    if has_cgroup_controller(kernel, "cpuset") {
        for (name, set) in [("cpus", &resources.cpuset_cpus), ("mems", &resources.cpuset_mems)] {
            if !set.is_empty() {
                out.insert(name.into(), set.clone().into());
            }
        }
    }
    (!out.is_empty()).then_some(Value::Object(out))
}

fn oci_pids_limit(resources: &Resources) -> Option<Value> {
    (resources.pids_limit > 0).then(|| json!({"limit": resources.pids_limit}))
}

const OPEN_FILES: &str = "nofile";
/// The upper bound for a container's default `nofile` limit, equal to the kernel's default `fs.nr_open`.
///
/// The bound is needed because the daemon's own limit can be 2^30 under systemd's `LimitNOFILE=infinity`. With such a
/// limit, programs that allocate a table entry per descriptor use gigabytes, and programs that close every descriptor
/// hang. A container's default soft limit equals its hard limit, since many servers need more than 1024 files and never
/// raise it.
const OPEN_FILES_DEFAULT_MAX: u64 = 1 << 20;

/// Returns the OCI `process.rlimits`, clamped to the values that the daemon is permitted to set, with a warning for
/// each clamped limit.
///
/// # Errors
/// A limit's name is unknown, or its soft value exceeds its hard value.
pub(crate) fn oci_rlimits(ulimits: &[Ulimit], kernel: &KernelFeatures) -> Result<(Vec<Value>, Vec<String>)> {
    let mut warnings = Vec::new();
    let mut out = Vec::new();
    for ulimit in ulimits {
        let number = |value: i64| u64::try_from(value).unwrap_or(u64::MAX);
        let soft = number(ulimit.soft);
        let hard = number(ulimit.hard);
        if !kernel.hard_limits.iter().any(|(name, _)| *name == ulimit.name) {
            return Err(Error::invalid(format!("invalid ulimit type: {}", ulimit.name)));
        }
        if soft > hard {
            return Err(Error::invalid(format!(
                "ulimit soft limit must be less than or equal to hard limit: {} > {}",
                ulimit.soft, ulimit.hard
            )));
        }
        let most = kernel.hard_rlimit(&ulimit.name);
        if hard > most {
            warnings.push(format!(
                "This machine does not allow raising the {} limit to {}. Limited to {most}.",
                ulimit.name, ulimit.hard
            ));
        }
        out.push(json!({
            "type": format!("RLIMIT_{}", ulimit.name.to_ascii_uppercase()),
            "soft": soft.min(most),
            "hard": hard.min(most),
        }));
    }
    // The daemon raises its own limit, which is not meant for containers.
    if !ulimits.iter().any(|ulimit| ulimit.name == OPEN_FILES) {
        let most = kernel.hard_limits.iter().find(|(name, _)| name == OPEN_FILES).map_or(u64::MAX, |(_, hard)| *hard);
        let most = most.min(OPEN_FILES_DEFAULT_MAX);
        out.push(json!({ "type": "RLIMIT_NOFILE", "soft": kernel.open_files.min(most), "hard": most }));
    }
    Ok((out, warnings))
}

/// Returns the `oom_score_adj` to use for a container. If the daemon is not permitted to set a value as low as
/// `wanted`, returns the lowest permitted value and a warning.
pub(crate) fn clamp_oom_score_adj(wanted: i32, kernel: &KernelFeatures) -> (i32, Option<String>) {
    if wanted >= kernel.oom_score_adj || kernel.sys_resource {
        return (wanted, None);
    }
    let warning = format!("This machine does not allow an OOM score of {wanted}. Using {}.", kernel.oom_score_adj);
    (kernel.oom_score_adj, Some(warning))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn kernel() -> KernelFeatures {
        KernelFeatures {
            capabilities: ["CAP_CHOWN", "CAP_KILL"].iter().map(|&name| name.to_owned()).collect(),
            sys_resource: false,
            hard_limits: vec![("nofile".into(), 20_000), ("core".into(), u64::MAX)],
            open_files: 1024,
            oom_score_adj: 0,
            cgroup_v2: false,
            controllers: ["memory", "cpu", "devices"].iter().map(|&name| name.to_owned()).collect(),
            swap_limit: true,
            processors: ProcessorSet::parse("0-1").unwrap(),
            memory_nodes: ProcessorSet::parse("0").unwrap(),
            cpus: 2,
            memory_bytes: 1 << 30,
            thermal_counters: vec!["/sys/hot".into()],
        }
    }

    #[test]
    fn impossible_limits_are_refused_in_docker_words() {
        let check = |resources: Resources, text: &str| {
            assert_eq!(validate_resource_limits(&resources, &kernel()).unwrap_err().message, text);
        };
        check(Resources { memory_bytes: 1024, ..Default::default() }, "Minimum memory limit allowed is 6MB");
        check(
            Resources { nano_cpus: 3_000_000_000, ..Default::default() },
            "range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available",
        );
        check(
            Resources { cpuset_cpus: "0-7".into(), ..Default::default() },
            "Requested CPUs are not available - requested 0-7, available: 0-1",
        );
        check(
            Resources { cpuset_mems: "1".into(), ..Default::default() },
            "Requested memory nodes are not available - requested 1, available: 0",
        );
    }

    #[test]
    fn a_tiny_reservation_is_a_warning() {
        let resources = Resources { memory_reservation_bytes: 2048, ..Default::default() };
        let (_, warnings) = oci_resource_limits(&HostConfig { resources, ..Default::default() }, Vec::new(), &kernel());
        assert_eq!(warnings, ["A memory reservation below 6MB has almost no effect. Check its unit."]);
    }

    #[test]
    fn cpus_become_a_quota_and_missing_controllers_a_warning() {
        let host = HostConfig {
            resources: Resources { nano_cpus: 1_500_000_000, pids_limit: 10, ..Default::default() },
            ..Default::default()
        };
        let (value, warnings) = oci_resource_limits(&host, Vec::new(), &kernel());
        assert_eq!(value["cpu"]["quota"], 150_000);
        assert!(value.get("pids").is_none());
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn a_cpu_set_is_checked_against_the_numbers_and_not_their_count() {
        let available = ProcessorSet::parse("2-3,6").unwrap();
        assert!(validate_cpuset("cpus", "CPUs", "3,6", &available).is_ok());
        let refusal = validate_cpuset("cpus", "CPUs", "0", &available).unwrap_err().message;
        assert_eq!(refusal, "Requested CPUs are not available - requested 0, available: 2-3,6");
    }

    #[test]
    fn the_disk_weight_is_converted_for_each_file() {
        for (weight, expected) in [(10, "1"), (500, "4950"), (1000, "10000")] {
            let weights = io_weight_cgroup_values(weight, || vec!["io.weight", "io.bfq.weight"]);
            assert_eq!(weights, [("io.weight", expected.to_owned()), ("io.bfq.weight", weight.to_string())]);
        }
    }

    #[test]
    fn the_default_limit_of_open_files_is_bounded_and_an_explicit_one_is_not() {
        let unlimited = 1_073_741_816;
        let kernel =
            KernelFeatures { open_files: unlimited, hard_limits: vec![("nofile".into(), unlimited)], ..kernel() };
        let limit = |number: u64| [json!({ "type": "RLIMIT_NOFILE", "soft": number, "hard": number })];
        assert_eq!(oci_rlimits(&[], &kernel).unwrap().0, limit(1_048_576));
        let ulimit = Ulimit { name: "nofile".into(), soft: 2_000_000, hard: 2_000_000, unknown: Default::default() };
        assert_eq!(oci_rlimits(&[ulimit], &kernel).unwrap().0, limit(2_000_000));
    }

    #[test]
    fn limits_are_clamped_to_the_hard_limit() {
        let ulimit = Ulimit { name: "nofile".into(), soft: 65_536, hard: 65_536, unknown: Default::default() };
        let (limits, warnings) = oci_rlimits(&[ulimit], &kernel()).unwrap();
        assert_eq!(limits[0]["soft"], 20_000);
        assert_eq!((limits.len(), warnings.len()), (1, 1));
        let (limits, _) = oci_rlimits(&[], &kernel()).unwrap();
        assert_eq!(limits, [json!({ "type": "RLIMIT_NOFILE", "soft": 1024, "hard": 20_000 })]);
        assert_eq!(clamp_oom_score_adj(-500, &kernel()).0, 0);
        assert_eq!(clamp_oom_score_adj(500, &kernel()), (500, None));
    }
}
