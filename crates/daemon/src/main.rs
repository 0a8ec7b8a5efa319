//! The `skep` binary, which acts as CLI, daemon, network daemon, HTTPS proxy, lease process or shim. This is the only crate that wires
//! the others together.
//!
//! [`startup`] starts the daemon's components in order and stops them in reverse, [`membership`] manages this node's
//! swarm membership, and [`netd_process`] supervises the network daemon.

mod advertise_address;
mod cloned_manager;
mod config;
mod data_root_lock;
mod data_root_version;
mod disk_defaults;
mod host_info;
mod host_shutdown;
mod housekeeping;
#[cfg(test)]
mod identity_tests;
mod leader_jobs;
mod logging;
mod manager_supervisor;
mod membership;
mod membership_api;
mod mirror_adapter;
mod netd_adapter;
mod netd_process;
mod optional_components;
mod options;
mod raft_dump;
mod signals;
mod socket_activation;
mod startup;
mod swarm_settings;
#[cfg(test)]
mod swarm_tests;
mod tokio_runtimes;
mod userns_remap;
mod watchdog;

use anyhow::{Context, Result};
use clap::{Arg, Command};
use skep_engine::container::THAW_WATCHDOG_ROLE;
use skep_netd::link::user_space;
use skep_netd::{LoadBalancerSetting, NetdConfig};
use startup::DaemonRunMode;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The daemon's umask: files are world-readable unless they are created with a stricter mode.
const UMASK: u32 = 0o022;

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    match args.get(1).and_then(|role| role.to_str()) {
        // The shim forks, so it must run before any thread is started.
        Some("shim") => run_shim(&args[2..]),
        Some(THAW_WATCHDOG_ROLE) => print_error_and_get_exit_code(run_thaw_watchdog(&args[2..])),
        Some("netd") => print_error_and_get_exit_code(run_netd(args[2..].to_vec())),
        Some(user_space::ROLE) => print_error_and_get_exit_code(run_wireguard(&args[2..])),
        Some("proxy") => print_error_and_get_exit_code(run_proxy(args[2..].to_vec())),
        Some("lease") => print_error_and_get_exit_code(run_lease_process(args[2..].to_vec())),
        Some("daemon") => print_error_and_get_exit_code(run_daemon(args[2..].to_vec(), DaemonRunMode::Serve)),
        Some("host-shutdown") => print_error_and_get_exit_code(run_host_shutdown(args[2..].to_vec())),
        Some("raft") => print_error_and_get_exit_code(raft_dump::run_raft_dump(args[2..].to_vec())),
        _ => run_cli(args),
    }
}

/// Makes a panic in any thread abort the process, so that its parent notices the failure.
///
/// Only helper processes such as the network daemon call this. The main daemon survives a panic: only the affected
/// operation fails, and a swarm manager that panicked is restarted.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn run_shim(args: &[OsString]) -> ExitCode {
    abort_on_panic();
    let [run_dir] = args else {
        print_error("usage: skep shim RUN_DIRECTORY");
        return ExitCode::from(2);
    };
    skep_shim::main(Path::new(run_dir)).into()
}

fn run_thaw_watchdog(args: &[OsString]) -> Result<()> {
    let [freezer_dir] = args else { anyhow::bail!("usage: skep {THAW_WATCHDOG_ROLE} CGROUP_DIRECTORY") };
    skep_engine::container::run_thaw_watchdog(Path::new(freezer_dir)).context("cannot resume a paused container")
}

fn run_netd(args: Vec<OsString>) -> Result<()> {
    abort_on_panic();
    let option = |name: &'static str| Arg::new(name).long(name).num_args(1);
    let matches = Command::new("skep netd")
        .bin_name("skep netd")
        .no_binary_name(true)
        .about("Runs the network daemon; started by skep daemon")
        .arg(option("socket").required(true).value_parser(clap::value_parser!(PathBuf)))
        .arg(option("state").required(true).value_parser(clap::value_parser!(PathBuf)))
        .arg(option("balancer").default_value("auto").value_parser(["auto", "ipvs", "nftables"]))
        .arg(option("log-level").default_value("info"))
        .arg(option("log-format").default_value("text"))
        .try_get_matches_from(args)?;
    let text = |name: &str| matches.get_one::<String>(name).map_or("", String::as_str);
    let path = |name: &str| matches.get_one::<PathBuf>(name).cloned().unwrap_or_default();
    logging::init_with_level(
        config::parse_log_level(text("log-level"))?,
        config::parse_log_format(text("log-format"))?,
    );
    let balancer: LoadBalancerSetting = text("balancer").parse()?;
    let swarm_directory = std::env::var_os(netd_process::SWARM_DIRECTORY_VARIABLE).unwrap_or_default().into();
    let parent_has_resolver_sockets = std::env::var_os(netd_process::RESOLVER_SOCKETS_VARIABLE).is_some();
    Ok(skep_netd::main(NetdConfig {
        socket: path("socket"),
        state: path("state"),
        swarm_directory,
        balancer,
        parent_has_resolver_sockets,
    })?)
}

fn run_wireguard(args: &[OsString]) -> Result<()> {
    abort_on_panic();
    match args {
        [socket] if Path::new(socket).extension().is_some() => Ok(user_space::run_process(Path::new(socket))?),
        _ => anyhow::bail!("usage: skep {} FILE.sock; started by skep netd", user_space::ROLE),
    }
}

fn run_proxy(args: Vec<OsString>) -> Result<()> {
    let option = |name: &'static str| Arg::new(name).long(name).num_args(1);
    let matches = Command::new("skep proxy")
        .bin_name("skep proxy")
        .no_binary_name(true)
        .about("Runs the HTTPS proxy; started by skep daemon")
        .arg(option("socket").required(true))
        .arg(option("access-logs").required(true))
        .arg(Arg::new("replace").long("replace").action(clap::ArgAction::SetTrue))
        .arg(option("log-level").default_value("info"))
        .arg(option("log-format").default_value("text"))
        .try_get_matches_from(args)?;
    let text = |name: &str| matches.get_one::<String>(name).map_or("", String::as_str);
    logging::init_with_level(
        config::parse_log_level(text("log-level"))?,
        config::parse_log_format(text("log-format"))?,
    );
    Ok(skep_proxy::main(
        Path::new(text("socket")),
        Path::new(text("access-logs")),
        matches.get_flag("replace"),
        skep_engine::sys::allocator::release_free_memory,
    )?)
}

fn run_lease_process(args: Vec<OsString>) -> Result<()> {
    abort_on_panic();
    let option = |name: &'static str| Arg::new(name).long(name).num_args(1);
    let matches = Command::new("skep lease")
        .bin_name("skep lease")
        .no_binary_name(true)
        .about("Holds and renews the leases for automatic failover; started by skep daemon")
        .arg(option("state").required(true).value_parser(clap::value_parser!(PathBuf)))
        .arg(option("run-dir").required(true).value_parser(clap::value_parser!(PathBuf)))
        .arg(option("log-level").default_value("info"))
        .arg(option("log-format").default_value("text"))
        .try_get_matches_from(args)?;
    let text = |name: &str| matches.get_one::<String>(name).map_or("", String::as_str);
    let path = |name: &str| matches.get_one::<PathBuf>(name).cloned().unwrap_or_default();
    logging::init_with_level(
        config::parse_log_level(text("log-level"))?,
        config::parse_log_format(text("log-format"))?,
    );
    Ok(skep_lease::main(&path("state"), &path("run-dir"))?)
}

fn run_host_shutdown(args: Vec<OsString>) -> Result<()> {
    let directory = Arg::new("exec-root").long("exec-root").value_name("DIRECTORY").default_value("/run/skep");
    let matches = Command::new("skep host-shutdown")
        .bin_name("skep host-shutdown")
        .no_binary_name(true)
        .about("Stops all containers for a shutdown of the host, after the daemon has ended; run by the init system")
        .arg(directory.help("The daemon's exec root").value_parser(clap::value_parser!(PathBuf)))
        .try_get_matches_from(args)?;
    let directory = matches.get_one::<PathBuf>("exec-root").cloned().unwrap_or_default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if runtime.block_on(host_shutdown::is_host_shutting_down()) == Some(false) {
        print_error("skep: systemd is not shutting the host down, so no container is stopped");
        return Ok(());
    }
    drop(runtime);
    let Some((directory, args)) = host_shutdown::DaemonArgumentsFile::in_directory(&directory).read()? else {
        let shown = directory.display();
        print_error(&format!(
            "skep: nothing to stop: no daemon with the exec root {shown} has left containers running"
        ));
        return Ok(());
    };
    std::env::set_current_dir(&directory).with_context(|| directory.display().to_string())?;
    run_daemon(args, DaemonRunMode::StopContainers)
        .context("cannot stop the containers (the daemon must have ended first)")
}

fn run_daemon(args: Vec<OsString>, purpose: DaemonRunMode) -> Result<()> {
    // The inherited umask must not affect the permissions of the files that the daemon creates.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(UMASK));
    let config = config::load(args.clone())?;
    if config.validate {
        return Ok(writeln!(std::io::stdout(), "configuration OK")?);
    }
    skep_engine::sys::kernel_features::require_supported_kernel()?;
    reexec_with_proxy_env(&config.proxies)?;
    logging::init_from_config(&config);
    let runtimes = tokio_runtimes::DaemonRuntimes::start()?;
    let others = startup::RuntimeHandles {
        api: runtimes.api.handle().clone(),
        manager: runtimes.manager.handle().clone(),
        session: runtimes.session.handle().clone(),
    };
    let outcome = runtimes.containers.block_on(startup::run_until_shutdown(config, others, args, purpose));
    runtimes.shut_down();
    outcome
}

/// Re-executes the process with the configured HTTP proxy environment variables, unless they are already set. This is
/// needed because HTTP libraries take their proxy from the environment, which a running process cannot safely change.
fn reexec_with_proxy_env(proxies: &[(String, String)]) -> Result<()> {
    if proxies.iter().all(|(name, value)| std::env::var(name).as_ref() == Ok(value)) {
        return Ok(());
    }
    let program = std::env::current_exe()?;
    let args = std::env::args_os().skip(1);
    let error = std::process::Command::new(program).args(args).envs(proxies.iter().cloned()).exec();
    Err(error).context("cannot re-execute the daemon with the configured proxies")
}

fn run_cli(args: Vec<OsString>) -> ExitCode {
    to_exit_code(skep_cli::main(args, skep_cli::Edition::Complete))
}

/// Reports an error and returns the exit code. clap prints its own messages, including help; other errors go to
/// standard error.
fn print_error_and_get_exit_code(outcome: Result<()>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    if let Some(usage) = error.downcast_ref::<clap::Error>() {
        // A write error cannot be reported if the terminal is closed.
        let _ = usage.print();
        return to_exit_code(usage.exit_code());
    }
    print_error(&format!("skep: {error:#}"));
    ExitCode::FAILURE
}

fn to_exit_code(code: i32) -> ExitCode {
    u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from)
}

fn print_error(text: &str) {
    // A write error cannot be reported if the terminal is closed.
    let _ = writeln!(std::io::stderr(), "{text}");
}
