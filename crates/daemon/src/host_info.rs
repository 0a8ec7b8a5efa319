//! Collects information about this host and its engine.

use crate::config::Config;
use anyhow::{Context, Result};
use procfs::{Current, Meminfo};
use skep_agent::ProxyCommand;
use skep_api::backend::SystemInfo;
use skep_engine::Engine;
use skep_engine::container::LOG_DRIVERS;
use skep_model::Timestamp;
use skep_model::host_privileges::{GPU_RESOURCE, GPUS_GRANT};
use skep_model::node::{ENCRYPTION_PLUGIN, NodeDescription, Platform};
use skep_model::stored::UnknownFields;
use skep_os::{AtomicFile, Durability};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::{OnceCell, watch};

const ID_FILE: &str = "engine-id";
/// Interval at which the node refreshes the description that it reports to the swarm.
const DESCRIBE_PERIOD: Duration = Duration::from_secs(20);
const HOSTNAME_PERIOD: Duration = Duration::from_secs(10);
/// Built-in plugins, reported in addition to the log drivers and installed plugins.
const PLUGINS: [(&str, &str); 10] = [
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "ipvlan"),
    ("Network", "macvlan"),
    ("Network", "null"),
    ("Network", "overlay"),
    ("Volume", "local"),
    ("Volume", "sshfs"),
    ("Volume", "vieux/sshfs"),
    ("Volume", "vieux/sshfs:latest"),
];

/// The start of the first process, which unlike that of the kernel also holds for a host in a container. It is read once,
/// because the kernel derives it from the clock, which may be set.
static BOOTED_AT: LazyLock<Timestamp> = LazyLock::new(|| {
    let first_process = procfs::process::Process::new(1).and_then(|process| process.stat());
    let seconds =
        procfs::boot_time_secs().and_then(|boot| Ok(boot + first_process?.starttime / procfs::ticks_per_second()));
    seconds.map_or(Timestamp::NEVER, |seconds| Timestamp(0).saturating_add(Duration::from_secs(seconds)))
});

/// Collects the host and configuration details that the daemon reports in `GET /info`.
///
/// # Errors
/// The engine ID can be neither read nor created.
pub(crate) fn collect_system_info(config: &Config) -> Result<SystemInfo> {
    Ok(SystemInfo {
        id: load_or_create_engine_id(&config.data_root)?,
        hostname: hostname(),
        access_address: config.access_addr,
        data_root: config.data_root.clone(),
        labels: config.labels.clone(),
        counted_resources: config.counted_resources.clone(),
        named_resources: config.named_resources.clone(),
        allowed: config.allowed.clone(),
        insecure_registries: config.insecure_registries.clone(),
        registry_mirrors: config.registry_mirrors.clone(),
        log_driver: config.defaults.log.driver.clone(),
        debug: config.debug,
        cdi_directories: skep_engine::container::cdi_directories(&config.defaults.cdi_spec_directories),
        maps_users: config.users.is_some(),
        shutting_down: false,
        disk_pressure: crate::housekeeping::measure_disk_pressure(&config.data_root, 0),
        lacks_image_pruning: config.image_pruning.is_none(),
    })
}

/// Updates `system`, the information that the daemon reports about itself, after a configuration reload. Only the
/// settings in `config` that take effect without a restart are copied.
pub(crate) fn apply_reloaded_config(system: &mut SystemInfo, config: &Config) {
    system.labels.clone_from(&config.labels);
    system.insecure_registries.clone_from(&config.insecure_registries);
    system.registry_mirrors.clone_from(&config.registry_mirrors);
    system.allowed.clone_from(&config.allowed);
    system.debug = config.debug;
}

/// Keeps the host name in `system` up to date, until the future is dropped.
pub(crate) async fn follow_hostname(system: &watch::Sender<SystemInfo>) {
    loop {
        tokio::time::sleep(HOSTNAME_PERIOD).await;
        system.send_if_modified(|system| std::mem::replace(&mut system.hostname, hostname()) != system.hostname);
    }
}

/// Returns a watch channel with this node's description. A background task updates it until all receivers are dropped.
pub(crate) async fn watch_node_description(
    mut system: watch::Receiver<SystemInfo>,
    engine: Engine,
    mut link_key: watch::Receiver<Vec<u8>>,
    proxy: ProxyCommand,
) -> watch::Receiver<NodeDescription> {
    let mut proxy_failure = proxy.failure.subscribe();
    let describe = async move |system: SystemInfo, link_key: Vec<u8>| NodeDescription {
        link_key,
        is_proxy_blocked: proxy.is_blocked().await,
        ..build_node_description(system, &engine.volume_plugin_names()).await
    };
    let first = system.borrow_and_update().clone();
    let key = link_key.borrow_and_update().clone();
    let (sender, receiver) = watch::channel(describe(first, key).await);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = system.changed() => {}
                Ok(()) = link_key.changed() => {}
                Ok(()) = proxy_failure.changed() => {}
                () = tokio::time::sleep(DESCRIBE_PERIOD) => {}
            }
            let facts = system.borrow_and_update().clone();
            let key = link_key.borrow_and_update().clone();
            let now = describe(facts, key).await;
            sender.send_if_modified(|reported| std::mem::replace(reported, now) != *reported);
        }
    });
    receiver
}

/// Builds this node's description, including the given volume plugins.
pub(crate) async fn build_node_description(system: SystemInfo, volume_plugins: &[String]) -> NodeDescription {
    // The probe loads kernel modules, which can be slow. If it fails, this node gets no work that needs encryption.
    static ENCRYPTS: OnceCell<bool> = OnceCell::const_new();
    let ask = || async { tokio::task::spawn_blocking(skep_netd::kernel::xfrm::is_ipsec_usable).await.unwrap_or(false) };
    let encrypts = *ENCRYPTS.get_or_init(ask).await;
    let cpus = skep_engine::sys::kernel_features::processor_count();
    let log_drivers = LOG_DRIVERS.into_iter().map(|name| ("Log", name));
    // The `:latest` tag may be omitted from a plugin's name.
    let names = volume_plugins.iter().flat_map(|name| [Some(name.as_str()), name.strip_suffix(":latest")]);
    let volume_drivers = names.flatten().map(|name| ("Volume", name));
    let plugins = log_drivers.chain(PLUGINS).chain(encrypts.then_some(ENCRYPTION_PLUGIN)).chain(volume_drivers);
    let (grants, gpus) = available_host_privileges(system.allowed, &system.cdi_directories);
    let gpus = (!gpus.is_empty()).then(|| (GPU_RESOURCE.to_owned(), gpus));
    NodeDescription {
        grants,
        shutting_down: system.shutting_down,
        booted_at: *BOOTED_AT,
        disk_pressure: system.disk_pressure,
        hostname: system.hostname,
        platform: platform(),
        nano_cpus: i64::try_from(cpus).unwrap_or(1).saturating_mul(1_000_000_000),
        memory_bytes: total_memory_bytes(),
        oldest_peer: skep_model::feature_level::FeatureLevel::OLDEST_PEER,
        engine_version: skep_api::SERVER_VERSION.to_owned(),
        addresses: crate::advertise_address::node_addresses(),
        subnets: crate::advertise_address::node_subnets(),
        engine_labels: system.labels,
        generic_resources: system.counted_resources,
        named_resources: system.named_resources.into_iter().chain(gpus).collect(),
        plugins: plugins.map(|(kind, name)| (kind.to_owned(), name.to_owned())).collect(),
        ..NodeDescription::default()
    }
}

/// Takes `allowed`, the host privileges that `--allow-service` grants to services, and removes the devices that this
/// host does not have. Returns the remaining privileges and the GPUs that services are allowed to use. `cdi` holds the
/// directories to search for CDI device specs.
fn available_host_privileges(mut allowed: BTreeSet<String>, cdi: &[PathBuf]) -> (BTreeSet<String>, BTreeSet<String>) {
    let (described, gpus) =
        if allowed.is_empty() { Default::default() } else { skep_engine::container::cdi_devices(cdi) };
    allowed.retain(|grant| match grant.as_str() {
        GPUS_GRANT => !gpus.is_empty(),
        path if path.starts_with('/') => Path::new(path).exists(),
        name => !name.contains('=') || described.contains(grant),
    });
    let gpus = gpus.into_iter().filter(|_| allowed.contains(GPUS_GRANT)).collect();
    (allowed, gpus)
}

pub(crate) fn platform() -> Platform {
    Platform {
        architecture: std::env::consts::ARCH.into(),
        os: std::env::consts::OS.into(),
        unknown: UnknownFields::NONE,
    }
}

fn hostname() -> String {
    nix::unistd::gethostname().map_or_else(|_| "localhost".into(), |name| name.to_string_lossy().into_owned())
}

/// Returns the host's total memory, or 0 if it is unknown.
fn total_memory_bytes() -> i64 {
    match Meminfo::current() {
        Ok(memory) => i64::try_from(memory.mem_total).unwrap_or(i64::MAX),
        Err(error) => {
            tracing::warn!(%error, "cannot read /proc/meminfo; the node reports no memory");
            0
        }
    }
}

/// Returns the engine ID, which is generated randomly once per data root.
fn load_or_create_engine_id(data_root: &Path) -> Result<String> {
    let path = data_root.join(ID_FILE);
    if let Ok(id) = std::fs::read_to_string(&path)
        && !id.trim().is_empty()
    {
        return Ok(id.trim().to_owned());
    }
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid").context("cannot generate an engine id")?;
    let file = AtomicFile::new(&path).mode(0o666).durability(Durability::Whole);
    file.write(id.as_bytes()).with_context(|| path.display().to_string())?;
    Ok(id.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_keeps_its_id() {
        let directory = std::env::temp_dir().join(format!("skep-facts-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let id = load_or_create_engine_id(&directory).unwrap();
        assert_eq!(id.len(), 36);
        assert_eq!(load_or_create_engine_id(&directory).unwrap(), id);
        std::fs::remove_dir_all(directory).unwrap();
    }

    #[tokio::test]
    async fn this_machine_has_memory() {
        assert!(total_memory_bytes() > 0);
        assert!(build_node_description(SystemInfo::default(), &[]).await.nano_cpus >= 1_000_000_000);
    }

    #[tokio::test]
    async fn installed_plugins_are_reported_by_every_name_that_a_mount_may_use() {
        let installed = ["acme/vol:latest".to_owned(), "acme/vol:2".to_owned()];
        let reported = build_node_description(SystemInfo::default(), &installed).await.plugins;
        for name in ["local", "acme/vol", "acme/vol:latest", "acme/vol:2"] {
            assert!(reported.contains(&("Volume".to_owned(), name.to_owned())), "{name}");
        }
    }
}
