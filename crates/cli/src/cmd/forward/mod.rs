//! `skep forward`: listens on this machine's loopback addresses, and carries each connection to a task of a service.

mod session;
mod target;

use super::stack::stack_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::forward::{ForwardFlags, ForwardedPorts};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use futures_util::future::select_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skep_api_types::ports::STREAMS_MAX;
use skep_api_types::service::Service;
use skep_framing::RELAY_BUFFER_BYTES;
use skep_settings::STACK_LABEL;
use skep_settings::stack_names::name_in_stack;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;
use target::{Target, is_final};
use tokio::net::{TcpListener, TcpStream};

/// Pause after a failed `accept`, as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Runs until it is interrupted or loses its access.
pub(super) async fn forward_port(client: &Client, flags: &ForwardFlags) -> CommandResult {
    let service = find_service_name(client, &flags.service).await?;
    super::forks::while_awake(client, &service, Box::pin(forward_to_service(client, &service, flags))).await
}

async fn forward_to_service(client: &Client, service: &str, flags: &ForwardFlags) -> CommandResult {
    let port = flags.ports.target;
    let listeners = listen(flags.ports.local).await.map_err(|error| {
        let ForwardedPorts { local, target } = flags.ports;
        anyhow!("cannot listen on port {local} of this machine: {error}; name another, or 0 for any: skep forward {service} 0:{target}")
    })?;
    let target = Target::new(client, service, port);
    Box::pin(target.session()).await?;
    raise_open_file_limit();
    println!("Forwarding {} to port {port} of {service}. Press Control-C to stop", listeners[0].local_addr()?);
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            local = accept(&listeners), if connections.len() < STREAMS_MAX as usize => {
                connections.push(carry_connection(&target, local));
            }
            Some(ended) = connections.next() => match ended {
                Ok(()) => {}
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => eprintln!("WARNING: a connection has failed: {error}"),
            },
        }
    }
}

/// Prefers a service of the project in the working directory, also by an alias, such as a name with a dot.
async fn find_service_name(client: &Client, word: &str) -> CommandResult<String> {
    // A full name must also work beside a broken compose file.
    if let Ok(stack) = stack_name::given_or_of_project(None) {
        let filters = encode_filters(&[format!("label={STACK_LABEL}={stack}")])?;
        let services: Vec<Service> =
            client.get_decoded(&format!("/services{}", build_query_string(&[("filters", &filters)]))).await?;
        let named = services.iter().find(|service| service.spec.name == name_in_stack(&stack, word));
        if let Some(service) = named.or_else(|| services.iter().find(|service| has_alias(service, word))) {
            return Ok(service.spec.name.clone());
        }
    }
    let service: Box<Service> = client.get_decoded(&format!("/services/{}", encode_path_segment(word))).await?;
    Ok(service.spec.name)
}

fn has_alias(service: &Service, word: &str) -> bool {
    service.spec.task_template.networks.iter().flat_map(|network| &network.aliases).any(|alias| alias == word)
}

/// Listens on 127.0.0.1, and on ::1 if this machine has it.
async fn listen(port: u16) -> io::Result<Vec<TcpListener>> {
    let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    match TcpListener::bind((Ipv6Addr::LOCALHOST, ipv4.local_addr()?.port())).await {
        Ok(ipv6) => Ok(vec![ipv4, ipv6]),
        // Clients of `localhost` would reach the other program.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        Err(_no_ipv6) => Ok(vec![ipv4]),
    }
}

fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let needed = (2 * u64::from(STREAMS_MAX)).min(limit.maximum.unwrap_or(u64::MAX));
    // If this fails, `accept` reports the limit once it is reached.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.current.map(|current| current.max(needed)), ..limit });
}

async fn accept(listeners: &[TcpListener]) -> TcpStream {
    loop {
        match select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await.0 {
            Ok((local, _)) => return local,
            Err(error) => eprintln!("WARNING: cannot accept a connection: {error}"),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

async fn carry_connection(target: &Target<'_>, mut local: TcpStream) -> CommandResult {
    local.set_nodelay(true)?;
    // The session stays open for this connection even after newer ones go to another task.
    let (_session, mut remote) = Box::pin(target.connect()).await?;
    let copied =
        tokio::io::copy_bidirectional_with_sizes(&mut local, &mut remote, RELAY_BUFFER_BYTES, RELAY_BUFFER_BYTES).await;
    if copied.is_err() {
        // A reset tells the local program that what it has received may be incomplete.
        local.set_zero_linger()?;
    }
    Ok(())
}
