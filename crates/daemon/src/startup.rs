//! Starts the daemon's components in order, serves requests, and stops them in reverse order.

use crate::advertise_address;
use crate::config::{ApiListenAddress, ApiTlsSettings, Config, DEFAULT_GROUP};
use crate::data_root_lock::{DataRootLock, PidFile};
use crate::host_info;
use crate::host_shutdown::{self, DaemonArgumentsFile};
use crate::membership::{AgentAndManagerDependencies, SwarmMembership};
use crate::netd_adapter::NetdAdapter;
use crate::netd_process::{NetdCommand, NetdProcess};
use crate::optional_components;
use crate::signals::SignalHandlers;
use crate::socket_activation::{self, ActivatedSocket};
use crate::swarm_settings::SwarmDirectory;
use crate::userns_remap;
use crate::watchdog::{self, ShutdownRequest, WatchedComponent};
use anyhow::{Context, Result};
use nix::unistd::{Gid, Group};
use sd_notify::NotifyState;
use skep_api::backend::SwarmLifecycle;
use skep_api::{ApiBackend, ApiListener};
use skep_engine::{Engine, EngineConfig, EngineDefaults};
use skep_model::network_state::LocalNetState;
use skep_netd::client::NetdClient;
use std::ffi::OsString;
use std::fs::{DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

/// Minimum shutdown timeout, regardless of the configured value.
const SHUTDOWN_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Mode of the data root. It is closed to other users because images contain setuid binaries and volumes contain
/// private data.
const DATA_ROOT_MODE: u32 = 0o710;
/// The directory in which Docker keeps registry certificates.
const REGISTRY_CERTIFICATES: &str = "/etc/docker/certs.d";
/// Mode of the exec root, which clients must traverse to reach the API socket.
const EXEC_ROOT_MODE: u32 = 0o711;

/// Handles to the tokio runtimes of the API, the swarm manager and the agent's session. Each has its own runtime so
/// that container operations cannot delay it.
pub(crate) struct RuntimeHandles {
    pub(crate) api: Handle,
    pub(crate) manager: Handle,
    pub(crate) session: Handle,
}

/// The reason for which a daemon is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DaemonRunMode {
    Serve,
    /// The daemon was started only to stop the containers, because the host is shutting down and no other daemon was
    /// running. It serves no API and exits afterwards.
    StopContainers,
}

/// The state that determines when and how the daemon shuts down.
struct ShutdownControl {
    purpose: DaemonRunMode,
    signals: SignalHandlers,
    asked: ShutdownRequest,
    arguments: DaemonArgumentsFile,
}

/// Runs the daemon until it is told to shut down.
///
/// # Errors
/// A component cannot be started. The components started before it are stopped again.
pub(crate) async fn run_until_shutdown(
    mut config: Config,
    runtimes: RuntimeHandles,
    args: Vec<OsString>,
    purpose: DaemonRunMode,
) -> Result<()> {
    let started = Instant::now();
    let asked = ShutdownRequest::install_signal_handler()?;
    watchdog::enforce_shutdown_timeout(asked.clone(), config.shutdown_timeout.max(SHUTDOWN_TIMEOUT_MIN))?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    // One crypto provider for every TLS user in the process; a second call is harmless.
    let _ = skep_tls::crypto_provider().install_default();
    if let Some(score) = config.oom_score_adj {
        std::fs::write("/proc/self/oom_score_adj", score.to_string()).context("cannot apply --oom-score-adjust")?;
    }
    let reloaded_args = args.clone();
    let signals = SignalHandlers::install(Box::new(move || crate::config::load(reloaded_args.clone())))?;
    crate::data_root_version::check_version(&config.data_root)?;
    ensure_directory_with_mode(&config.data_root, DATA_ROOT_MODE)?;
    ensure_directory_with_mode(&config.exec_root, EXEC_ROOT_MODE)?;
    let _lock = DataRootLock::acquire(&config.data_root)?;
    skep_os::disk_reserve::adopt(&config.data_root);
    crate::disk_defaults::apply(&mut config)?;
    // A full disk must not prevent startup, because the daemon is needed to free space.
    if let Err(error) = crate::data_root_version::write_version(&config.data_root) {
        tracing::warn!(%error, "cannot write the data root's format stamp");
    }
    let _pidfile = PidFile::create(&config.pidfile)?;
    let arguments = DaemonArgumentsFile::locate(&config.exec_root);
    if purpose == DaemonRunMode::Serve {
        arguments.write(&args);
    }
    let hosts = if purpose == DaemonRunMode::Serve { config.hosts.clone() } else { Vec::new() };
    // Bind on the API runtime, because a socket's readiness events go to the runtime that registered it.
    let listeners = runtimes.api.spawn(bind_api_listeners(hosts, config.tls.clone(), config.group.clone())).await??;
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let netd = NetdProcess::start(NetdCommand::new(&config, program.clone())).await?;
    let ending = ShutdownControl { purpose, signals, asked, arguments };
    let served = serve_until_shutdown(&config, program, &netd, listeners, ending, runtimes, started).await;
    // After a failed start, stop netd unless it was already running before.
    let leave_netd = served.as_ref().copied().unwrap_or_else(|_| !netd.was_started_by_this_daemon());
    if leave_netd {
        netd.leave_running().await;
    } else {
        netd.stop().await;
    }
    remove_sockets(&config);
    served.map(|_| ())
}

/// Serves the API until a shutdown signal arrives. Returns `true` if the network daemon must outlive this process,
/// because containers are still running or the node is in a swarm.
async fn serve_until_shutdown(
    config: &Config,
    program: PathBuf,
    netd: &NetdProcess,
    listeners: Vec<ApiListener>,
    ending: ShutdownControl,
    runtimes: RuntimeHandles,
    started: Instant,
) -> Result<bool> {
    let proxy = https_proxy_command(config, program.clone());
    let network = Arc::new(NetdAdapter(netd.client(), proxy.clone()));
    let serves = ending.purpose == DaemonRunMode::Serve;
    let open = if serves { Engine::open } else { Engine::open_for_host_shutdown };
    let engine =
        open(build_engine_config(config, program.clone())?, network.clone()).await.context("cannot open the engine")?;
    engine.remount_api_sockets(&socket_paths(config)).await;
    // Do this after the engine has read the original limit, which containers inherit.
    raise_descriptor_limit();
    let (facts, system) = watch::channel(host_info::collect_system_info(config)?);
    let roles = SwarmMembership::new(AgentAndManagerDependencies {
        engine: engine.clone(),
        netd: netd.client(),
        system: system.clone(),
        store: SwarmDirectory::new(config.data_root.join("swarm")),
        default_advertise_addr: config.swarm_default_advertise_addr.clone(),
        proxy,
        lease: lease_command(config, program.clone()),
        bind_mount_uses_file: config.data_root.join("bind-mount-uses"),
        job_settings: crate::leader_jobs::JobSettings { acme: config.acme.clone(), console: config.console.clone() },
        manager_runtime: runtimes.manager,
        session_runtime: runtimes.session,
        agent_runtime: Handle::current(),
    });
    roles.resume_in_background();
    let backend = ApiBackend { engine: engine.clone(), swarm: Arc::new(roles.clone()), network, system, limits: None };
    let extras = serves
        .then(|| optional_components::start_enabled_components(config, program, &backend, &listeners))
        .transpose()?;
    watchdog::spawn_watchdog_thread(components_probed_by_watchdog(&runtimes.api, &engine, &roles))?;
    tracing::info!(after = ?started.elapsed(), "the daemon is ready");
    watchdog::notify_systemd(&[NotifyState::Ready]);
    let (end, ended) = oneshot::channel::<()>();
    let serving = runtimes.api.spawn(skep_api::serve_api(backend, listeners, ended));
    let reloaded = |config: &Config| {
        engine.images().set_registry_config(&config.insecure_registries, &config.registry_mirrors);
        facts.send_modify(|facts| host_info::apply_reloaded_config(facts, config));
    };
    if serves {
        tokio::select! {
            () = ending.signals.handle_until_shutdown(reloaded) => {}
            () = host_info::follow_hostname(&facts) => {}
            () = resync_network_on_netd_restart(netd, &roles) => {}
            never = crate::housekeeping::run(&config.data_root, &facts) => match never {},
        }
    }
    // Containers have their own stop timeouts, which the daemon's shutdown timeout must not cut short.
    let postponed = ending.asked.pause_timeout();
    let host_goes_down = !serves || host_shutdown::is_host_shutting_down().await == Some(true);
    if host_goes_down {
        host_shutdown::stop_containers(&engine, &roles, &facts).await;
    } else {
        tracing::info!("stopping; containers keep running");
    }
    drop(postponed);
    let asked = Instant::now();
    drop(end);
    drop(extras);
    serving.await??;
    // Reserve the remaining time for netd and the final cleanup.
    let deadline = asked + config.shutdown_timeout * 4 / 5;
    let needs_netd = shut_down(&engine, &roles, netd, &ending.arguments, deadline).await;
    // netd would rebuild the links and mounts that the rest of the shutdown removes.
    Ok(needs_netd && !host_goes_down)
}

/// Sends the swarm's network state to the network daemon (netd) each time netd restarts, in case netd cannot read its
/// own saved copy. Never returns.
async fn resync_network_on_netd_restart(netd: &NetdProcess, roles: &SwarmMembership) {
    loop {
        netd.wait_for_restart().await;
        roles.resync_network().await;
    }
}

/// Stops the agent, the manager and the engine. Returns whether the network daemon must be left running, which is the
/// case if containers still run or the node is in a swarm.
async fn shut_down(
    engine: &Engine,
    roles: &SwarmMembership,
    netd: &NetdProcess,
    arguments: &DaemonArgumentsFile,
    deadline: Instant,
) -> bool {
    await_shutdown_until_deadline(deadline, "the swarm's part", roles.shutdown()).await;
    await_shutdown_until_deadline(deadline, "the engine", engine.shutdown()).await;
    let runs = engine.list_containers().iter().any(|container| container.state.status.is_running());
    if !runs {
        arguments.remove();
    }
    let needs_network = runs || roles.is_in_swarm();
    if !needs_network && let Err(error) = remove_bridges_and_rules(&netd.client()).await {
        tracing::warn!(%error, "the network's kernel objects stay until the next start");
    }
    needs_network
}

/// Returns the options that make a helper process log like the daemon.
fn log_options(config: &Config) -> Vec<String> {
    let format = if config.log_format == crate::config::LogFormat::Json { "json" } else { "text" };
    ["--log-level", &config.log_level.to_string(), "--log-format", format].map(str::to_owned).into()
}

fn lease_command(config: &Config, program: PathBuf) -> skep_agent::LeaseCommand {
    skep_agent::LeaseCommand {
        program,
        options: log_options(config),
        run_dir: config.exec_root.join("lease"),
        promises_file: config.data_root.join("leases.json"),
    }
}

fn https_proxy_command(config: &Config, program: PathBuf) -> skep_agent::ProxyCommand {
    skep_agent::ProxyCommand {
        program,
        directory: config.exec_root.join("proxy"),
        log_directory: config.data_root.join("access-logs"),
        options: log_options(config),
        failure: Default::default(),
    }
}

/// Raises the soft limit on open files to the hard limit, because a leader keeps a connection to every node.
fn raise_descriptor_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Removes all bridges and rules, so that an idle daemon leaves no kernel state behind when it exits.
async fn remove_bridges_and_rules(netd: &NetdClient) -> skep_model::Result<()> {
    netd.clear_cluster_state().await?;
    netd.replace_local_state(LocalNetState::default()).await
}

async fn await_shutdown_until_deadline(deadline: Instant, what: &str, end: impl Future<Output = ()>) {
    if tokio::time::timeout_at(deadline.into(), end).await.is_err() {
        tracing::warn!("{what} did not stop in time");
    }
}

fn build_engine_config(config: &Config, program: PathBuf) -> Result<EngineConfig> {
    let users = config.users.as_deref().map(userns_remap::resolve_subid_range).transpose()?;
    Ok(EngineConfig {
        data_root: config.data_root.clone(),
        exec_root: config.exec_root.clone(),
        program,
        monitor: skep_shim::MONITOR,
        insecure_registries: config.insecure_registries.clone(),
        registry_mirrors: config.registry_mirrors.clone(),
        transfers: config.transfers,
        registry_certificates: REGISTRY_CERTIFICATES.into(),
        cgroup_parent: config.cgroup_parent.clone(),
        dns: config.dns.clone(),
        dns_search: config.dns_search.clone(),
        dns_options: config.dns_options.clone(),
        bridge_address: match (&config.defaults.bridge.link, config.bridge_address) {
            (Some(link), None) => Some(advertise_address::existing_bridge_subnet(link)?),
            (_, given) => given,
        },
        defaults: EngineDefaults { users, ..config.defaults.clone() },
    })
}

/// Creates a directory with the permissions `mode`. An existing directory is set to `mode` too, because an older skep
/// version or the user may have left it too permissive.
fn ensure_directory_with_mode(path: &Path, mode: u32) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(path);
    let closed = made.and_then(|()| std::fs::set_permissions(path, Permissions::from_mode(mode)));
    closed.with_context(|| path.display().to_string())
}

async fn bind_api_listeners(
    hosts: Vec<ApiListenAddress>,
    tls: Option<ApiTlsSettings>,
    group: Option<String>,
) -> Result<Vec<ApiListener>> {
    let over_tcp = |listener: TcpListener| match &tls {
        Some(tls) => ApiListener::Tls(listener, tls.server.clone().into()),
        None => ApiListener::Tcp(listener),
    };
    let mut listeners = Vec::new();
    for host in hosts {
        match host {
            ApiListenAddress::Unix(path) => listeners.push(bind_unix_socket(&path, group.as_deref())?),
            ApiListenAddress::Tcp(address) => {
                if tls.is_none() {
                    tracing::warn!(%address, "serving the API without TLS: every user of this machine can become root");
                }
                let bound = TcpListener::bind(address).await;
                listeners.push(over_tcp(bound.with_context(|| format!("cannot listen on {address}"))?));
            }
            ApiListenAddress::Systemd(name) => {
                for socket in socket_activation::take_activated_sockets(&name)? {
                    listeners.push(match socket {
                        ActivatedSocket::Unix(unix) => ApiListener::Unix(UnixListener::from_std(unix)?),
                        ActivatedSocket::Tcp(tcp) => over_tcp(TcpListener::from_std(tcp)?),
                    });
                }
            }
        }
    }
    Ok(listeners)
}

fn bind_unix_socket(path: &Path, group: Option<&str>) -> Result<ApiListener> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
    }
    let group = find_socket_group(group)?;
    let listener = ApiListener::bind_unix(path)?;
    if let Some(group) = group {
        nix::unistd::chown(path, None, Some(group))
            .with_context(|| format!("cannot give {} to group {group}", path.display()))?;
    }
    Ok(listener)
}

/// Looks up the socket's group. An explicitly named group must exist; the default group is optional.
fn find_socket_group(wanted: Option<&str>) -> Result<Option<Gid>> {
    let name = wanted.unwrap_or(DEFAULT_GROUP);
    if let Ok(number) = name.parse::<u32>() {
        anyhow::ensure!(number != u32::MAX, "invalid group {number}: the kernel reserves that id");
        return Ok(Some(Gid::from_raw(number)));
    }
    let found = Group::from_name(name).with_context(|| format!("cannot look up group {name}"))?;
    if found.is_none() && wanted.is_some_and(|name| !name.is_empty()) {
        anyhow::bail!("group {name} not found");
    }
    Ok(found.map(|group| group.gid))
}

fn socket_paths(config: &Config) -> Vec<PathBuf> {
    let paths =
        config.hosts.iter().filter_map(|host| if let ApiListenAddress::Unix(path) = host { Some(path) } else { None });
    paths.cloned().collect()
}

fn remove_sockets(config: &Config) {
    for path in socket_paths(config) {
        // If removal fails, the next start replaces the stale socket.
        let _ = std::fs::remove_file(path);
    }
}

/// Returns the essential components that the watchdog probes.
fn components_probed_by_watchdog(api: &Handle, engine: &Engine, roles: &SwarmMembership) -> Vec<WatchedComponent> {
    let acknowledge = |flag: watchdog::LivenessProbeAck| flag.store(true, Ordering::Relaxed);
    let api = api.clone();
    let containers = Handle::current();
    let engine = engine.clone();
    let swarm = Handle::current();
    let manager = roles.manager_runtime();
    let roles = roles.clone();
    vec![
        WatchedComponent::new("the API's threads", move |flag| {
            api.spawn(async move { acknowledge(flag) });
        }),
        WatchedComponent::new("the containers", move |flag| {
            let engine = engine.clone();
            containers.spawn(async move {
                engine.list_containers();
                acknowledge(flag);
            });
        }),
        WatchedComponent::new("the manager's threads", move |flag| {
            manager.spawn(async move { acknowledge(flag) });
        }),
        WatchedComponent::new("this node's part in the swarm", move |flag| {
            let roles = roles.clone();
            swarm.spawn(async move {
                roles.status();
                acknowledge(flag);
            });
        }),
    ]
}
