//! Starts the components that no other depends on: the recording of usage, image pruning, metrics and the console.

use crate::config::{ApiListenAddress, Config};
use anyhow::{Context, Result};
use skep_api::backend::LocalNodeState;
use skep_api::{ApiBackend, ApiListener};
use skep_recurring::{Backoff, LogLimiter};
use std::convert::Infallible;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// Starts the recording of usage, and those of automatic image pruning, the metrics endpoint and the web console that
/// the configuration enables. They stop when the returned set of tasks is dropped.
pub(crate) fn start_enabled_components(
    config: &Config,
    program: PathBuf,
    backend: &ApiBackend,
    listeners: &[ApiListener],
) -> Result<JoinSet<Infallible>> {
    let mut extras = JoinSet::new();
    extras.spawn(skep_api::record_usage(backend.clone()));
    if let Some(pruning) = config.image_pruning {
        let engine = backend.engine.clone();
        let data_root = config.data_root.clone();
        let swarm = backend.swarm.clone();
        // Until the node has resumed its swarm role, nothing protects the last copy of an image from pruning.
        let is_guarded = move || matches!(swarm.status().state, LocalNodeState::Inactive | LocalNodeState::Active);
        let swarm = backend.swarm.clone();
        let services = move || swarm.manager_handle().map(|control| control.services()).unwrap_or_default();
        extras.spawn(async move {
            skep_swarm_images::auto_prune_images(engine, &data_root, pruning, is_guarded, services).await
        });
    }
    if let Some(address) = &config.metrics_addr {
        extras.spawn(skep_metrics::serve(address.clone(), backend.clone()));
    }
    if let Some(address) = &config.console {
        let path = |listener: &ApiListener| match listener {
            ApiListener::Unix(unix) => Some(unix.local_addr().ok()?.as_pathname()?.display().to_string()),
            ApiListener::Tcp(_) | ApiListener::Tls(..) => None,
        };
        // Only systemd's sockets report their real path. The daemon binds its own under a temporary name and renames
        // them.
        let own = |host: &ApiListenAddress| {
            if let ApiListenAddress::Unix(path) = host { Some(path.display().to_string()) } else { None }
        };
        let socket = config
            .hosts
            .iter()
            .find_map(own)
            .or_else(|| listeners.iter().find_map(path))
            .context("console needs a unix socket among the hosts")?;
        let certificate = config.console_cert.clone().unwrap_or_else(|| config.data_root.join("console.pem"));
        let mut command = Command::new(program);
        command.args(["--host", &format!("unix://{socket}"), "console", "--until-eof", "--listen", address]);
        // The daemon's environment may hold an HTTP proxy password, which a compose file could read by interpolation.
        command.arg("--cert").arg(certificate).env_clear().stdin(Stdio::piped()).kill_on_drop(true);
        extras.spawn(supervise_console(command));
    }
    Ok(extras)
}

async fn supervise_console(mut command: Command) -> Infallible {
    let mut backoff = RESTART_BACKOFF;
    let ends = LogLimiter::default();
    loop {
        let run = async {
            let mut console = command.spawn()?;
            // The kernel closes this pipe when the daemon dies, which makes the console exit.
            let _life_line = console.stdin.take();
            console.wait().await
        };
        let reason = run.await.map_or_else(|error| error.to_string(), |status| status.to_string());
        if ends.record_failure(&reason, Instant::now()).is_some() {
            tracing::warn!(reason, "the console exited; restarting it");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
