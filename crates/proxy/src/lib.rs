//! The HTTPS proxy. Listens on ports 80 and 443 of a node and forwards requests to tasks by host and path.
//!
//! It handles untrusted input, so it runs as a separate process under the user `nobody`, and it outlives the daemon.
//! Its only state is the routing table that the agent sends over [`control_protocol`]. It connects to local tasks
//! directly, and to remote tasks through their node's proxy over mutual TLS.

pub mod access_log;
mod backend;
mod basic_auth;
mod budget;
mod certificates;
mod client_address;
mod client_turns;
mod compression;
pub mod control_protocol;
mod encoded_body;
mod entity_tags;
mod error_response;
mod fork_login;
mod forward;
mod forward_auth;
mod fronts;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod headers;
mod http_server;
mod listener;
#[cfg(test)]
mod load_tests;
mod machine;
mod notices;
mod own_responses;
mod path_routing;
mod peer_addresses;
mod peer_monitor;
mod peer_stream;
mod proxy_state;
mod request_body;
mod request_counters;
mod request_samples;
mod response_body;
mod retries;
mod route_entry;
mod route_outages;
mod route_policy;
mod routing_table;
pub mod sample_socket;
mod service_load;
mod sticky_cookie;
mod stripped_prefix;
mod task_connection;
mod task_exit_watcher;
mod task_use;
mod upgrade;
mod worker_threads;

pub use listener::is_a_port_taken;

use access_log::writer::AccessLogs;
use nix::unistd::{Gid, Uid};
use proxy_state::ProxyState;
use skep_model::https_routing::{HTTP_PORT, HTTPS_PORT, ProxyRoutingTable, ProxyStatus};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// The line that the proxy prints on standard output once its ports are bound. Any other line is an error message.
pub const READY: &str = "ready";
const NOBODY: u32 = 65_534;
/// How long a proxy that shuts down keeps its routes and keys, for requests that are still on their way.
const RETIRED_TABLE_MAX: Duration = Duration::from_secs(60);
/// How long a new proxy waits for its first routing table before it exits. If none arrives, the daemon that started the
/// proxy has died.
const FIRST_TABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the HTTPS proxy until the agent shuts it down. If `replaces` is set, an old proxy process is still running, and
/// this one binds the same ports alongside it. The access logs are written to `log_directory`.
/// `release_memory` returns the allocator's free memory to the kernel.
///
/// # Errors
/// A port or the control socket cannot be bound.
pub fn main(socket: &Path, log_directory: &Path, replaces: bool, release_memory: fn()) -> io::Result<()> {
    let socket = &std::path::absolute(socket)?;
    // A full or read-only disk must not keep the routes down.
    let log_directory = enter_log_directory(log_directory).map_or_else(
        |error| {
            tracing::warn!(%error, directory = %log_directory.display(), "no access log can be written");
            log_directory
        },
        |()| Path::new("."),
    );
    let limits = machine::read_limits();
    machine::raise_oom_score();
    let prepared = bind_and_drop_privileges(socket, replaces);
    let said = prepared.as_ref().map_or_else(ToString::to_string, |_| READY.to_owned());
    writeln!(io::stdout(), "{said}")?;
    let Listeners { http, https, control, samples } = prepared?;
    let workers = worker_threads::WorkerThreads::start()?;
    let access_logs = AccessLogs::start(log_directory.to_owned())?;
    worker_threads::build_runtime()?.block_on(async {
        let state = Arc::new(ProxyState::new(access_logs, limits));
        tokio::spawn(state.clone().keep_within_budget(release_memory));
        tokio::spawn(serve_control_socket(state.clone(), UnixListener::from_std(control)?));
        tokio::spawn(sample_socket::serve(state.clone(), UnixListener::from_std(samples)?));
        // Until the first table arrives, clients wait in the kernel's listen backlog.
        let mut table = state.table.subscribe();
        drop(tokio::time::timeout(FIRST_TABLE_TIMEOUT, table.wait_for(Option::is_some)).await?);
        tokio::try_join!(
            listener::accept_connections(&state, &workers, http, false),
            listener::accept_connections(&state, &workers, https, true)
        )?;
        state.connections.close();
        // WebSockets, streams and downloads go on for as long as their tasks run, so that an upgrade cuts none.
        if tokio::time::timeout(RETIRED_TABLE_MAX, state.connections.wait()).await.is_err() {
            state.table.send_replace(None);
            tracing::info!(
                connections = state.connections.len(),
                "a replaced HTTPS proxy exits after its last connection"
            );
            state.connections.wait().await;
        }
        state.access_logs.flush();
        Ok(())
    })
}

/// Makes `directory` the working directory, because `nobody` cannot reach it through the data root.
fn enter_log_directory(directory: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    std::os::unix::fs::chown(directory, Some(NOBODY), Some(NOBODY))?;
    std::env::set_current_dir(directory)
}

struct Listeners {
    http: std::net::TcpListener,
    https: std::net::TcpListener,
    control: std::os::unix::net::UnixListener,
    samples: std::os::unix::net::UnixListener,
}

/// Binds the ports and the sockets, then drops root privileges. Runs before any other thread exists.
fn bind_and_drop_privileges(socket: &Path, replaces: bool) -> io::Result<Listeners> {
    let http = listener::bind_port(HTTP_PORT, replaces)?;
    let https = listener::bind_port(HTTPS_PORT, replaces)?;
    let control = bind_socket(socket)?;
    let samples = bind_socket(&sample_socket::path_beside(socket))?;
    nix::unistd::setgroups(&[])?;
    nix::unistd::setgid(Gid::from_raw(NOBODY))?;
    nix::unistd::setuid(Uid::from_raw(NOBODY))?;
    nix::sys::prctl::set_no_new_privs()?;
    // Neither another process of `nobody` nor a core dump may read the keys.
    nix::sys::prctl::set_dumpable(false)?;
    Ok(Listeners { http, https, control, samples })
}

fn bind_socket(path: &Path) -> io::Result<std::os::unix::net::UnixListener> {
    // Remove the previous proxy's socket file.
    let _ = std::fs::remove_file(path);
    let listener = std::os::unix::net::UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Accepts connections on the control socket. They come from the agent, which reconnects after each restart, and from
/// clients that only read the proxy's status once.
async fn serve_control_socket(state: Arc<ProxyState>, control: UnixListener) {
    loop {
        match control.accept().await {
            Ok((agent, _)) => {
                tokio::spawn(handle_control_connection(state.clone(), agent));
            }
            Err(_) => tokio::time::sleep(listener::ACCEPT_PAUSE).await,
        }
    }
}

async fn handle_control_connection(state: Arc<ProxyState>, agent: UnixStream) -> io::Result<()> {
    let (mut orders, mut reports) = agent.into_split();
    let obeying = async {
        loop {
            let given: ProxyRoutingTable = control_protocol::read_message(&mut orders).await?;
            match given.sites.is_empty() {
                true => state.retired.cancel(),
                false => state.replace_routing_table(given),
            }
        }
    };
    let reporting = async {
        let mut in_use = state.in_use.subscribe();
        let mut held = state.held.subscribe();
        loop {
            let awaited = held.borrow_and_update().keys().cloned().collect();
            let tasks = in_use.borrow_and_update().keys().cloned().collect();
            let status = ProxyStatus { in_use: tasks, awaited, watches_tasks: true, ..state.request_statistics() };
            control_protocol::write_message(&mut reports, &status).await?;
            tokio::select! {
                changed = in_use.changed() => changed.map_err(io::Error::other)?,
                changed = held.changed() => changed.map_err(io::Error::other)?,
            }
        }
    };
    // An agent that shuts the proxy down reads no status, so a write error must not stop its message from being read.
    let reporting = async {
        let _: io::Result<()> = reporting.await;
        std::future::pending().await
    };
    tokio::select! {
        ended = obeying => ended,
        never = reporting => never,
    }
}
