//! Contexts: named daemon endpoints, kept in the store shared with Docker clients (`~/.docker/contexts`). skep tracks
//! its current context separately from Docker, so that a user with both daemons does not reach the wrong one by
//! accident.

mod archive;
mod store;
mod swarm_servers;
mod tls_connector;

pub(crate) use archive::{read_context_tar, write_context_tar};
pub(crate) use store::{ContextStore, DEFAULT, DockerContext, TlsFile, validate_context_name};
pub(crate) use swarm_servers::{SwarmServer, SwarmServers};

use crate::Client;
use crate::client::{Endpoint, tls};
use crate::flags::{SkepCli, TlsFlags};
use anyhow::{Result, anyhow, bail};

/// The settings that select the daemon, each empty if unset.
#[derive(Debug, Default, Clone)]
pub(crate) struct ConnectionSettings {
    /// The `--host` flag.
    pub(crate) host: String,
    /// The `--context` flag.
    pub(crate) context: String,
    /// The `SKEP_HOST` or `DOCKER_HOST` environment variable.
    pub(crate) host_variable: String,
    /// The `SKEP_CONTEXT` environment variable.
    pub(crate) context_variable: String,
    /// The context selected with `context use`.
    pub(crate) used: String,
}

impl ConnectionSettings {
    /// Reads the settings from the command line, the environment and the user's configuration.
    pub(crate) fn from_flags_and_env(flags: &SkepCli) -> Self {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self {
            host: flags.host.clone().unwrap_or_default(),
            context: flags.context.clone().unwrap_or_default(),
            host_variable: variable("SKEP_HOST").or_else(|| variable("DOCKER_HOST")).unwrap_or_default(),
            context_variable: variable("SKEP_CONTEXT").unwrap_or_default(),
            used: ContextStore::open().map(|store| store.current_context_name()).unwrap_or_default(),
        }
    }

    /// Returns the name of the active context. Flags take precedence over the environment, which takes precedence over
    /// `context use`.
    pub(crate) fn current_context_name(&self) -> &str {
        let names = match (self.context.as_str(), self.host.as_str(), self.host_variable.as_str()) {
            ("", "", "") => [self.context_variable.as_str(), &self.used],
            ("", ..) => [DEFAULT, ""],
            (typed, ..) => [typed, ""],
        };
        names.into_iter().find(|name| !name.is_empty()).unwrap_or(DEFAULT)
    }
}

/// Creates the client for the daemon that the Docker context, flags and environment select.
///
/// # Errors
/// The context does not exist, or a TLS key cannot be used.
pub(crate) fn create_client(connection: &ConnectionSettings, flags: &TlsFlags) -> Result<Client> {
    if !connection.host.is_empty() && !connection.context.is_empty() {
        bail!("conflicting options: cannot specify both --host and --context");
    }
    let name = connection.current_context_name();
    if name == DEFAULT {
        return Client::new(
            Some(connection.host.as_str()).filter(|host| !host.is_empty()),
            tls::connector_from_flags(flags)?,
        );
    }
    let context = match ContextStore::open()?.get(name) {
        Ok(context) => context,
        // The stored context was not requested for this command, so fall back to the local daemon.
        Err(error)
            if name == connection.used && connection.context.is_empty() && connection.context_variable.is_empty() =>
        {
            eprintln!("WARNING: the default context is used: {error:#}");
            return Client::new(None, None);
        }
        Err(error) => return Err(error.context("unable to resolve docker endpoint")),
    };
    create_client_for_context(&context)
}

/// Creates the client for a stored context. It fails over between the managers that the context lists.
///
/// # Errors
/// An address or a TLS key cannot be used.
pub(crate) fn create_client_for_context(context: &DockerContext) -> Result<Client> {
    let name = context.name.clone();
    let host = context
        .host()
        .ok_or_else(|| anyhow!("context \"{name}\" has no docker endpoint: update it with --docker host="))?;
    let tls = tls_connector::tls_connector(context)?;
    let Some(swarm) = SwarmServers::from_context(context) else { return Client::new(Some(&host), tls) };
    let endpoint = |host: &str| Ok(Endpoint::parse(host, tls.clone())?.with_sudo(swarm.uses_sudo(host)));
    let others = swarm.servers.iter().filter(|server| server.manager && server.host != host);
    let others = others.map(|server| endpoint(&server.host)).collect::<Result<_>>()?;
    // Later commands, also those of Docker's CLI, then start with the manager that works.
    let remember = move |host: &str| {
        if let Err(error) = ContextStore::open().and_then(|store| store.set_host(&name, host)) {
            eprintln!("WARNING: cannot save {host} as the endpoint of context \"{name}\": {error:#}");
        }
    };
    Ok(Client::for_swarm(endpoint(&host)?, others, swarm.swarm_id.clone(), remember))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_nearest_to_the_command_chooses() {
        let used = ConnectionSettings { used: "used".into(), ..ConnectionSettings::default() };
        let variable = ConnectionSettings { context_variable: "variable".into(), ..used.clone() };
        let host = ConnectionSettings { host_variable: "unix:///x".into(), ..variable.clone() };
        let typed = ConnectionSettings { context: "typed".into(), ..host.clone() };
        for (connection, expect) in [
            (ConnectionSettings::default(), DEFAULT),
            (used, "used"),
            (variable, "variable"),
            (host, DEFAULT),
            (typed, "typed"),
        ] {
            assert_eq!(connection.current_context_name(), expect, "{connection:?}");
        }
        let both =
            ConnectionSettings { host: "unix:///x".into(), context: "typed".into(), ..ConnectionSettings::default() };
        assert!(super::create_client(&both, &TlsFlags::default()).is_err());
    }
}
