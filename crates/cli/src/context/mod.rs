//! Contexts: named daemon endpoints, kept in the store shared with Docker clients (`~/.docker/contexts`). skep tracks
//! its current context separately from Docker, so that a user with both daemons does not reach the wrong one by
//! accident.

mod archive;
mod store;
mod tls_connector;

pub(crate) use archive::{read_context_tar, write_context_tar};
pub(crate) use store::{ContextStore, DEFAULT, DockerContext, TlsFile, validate_context_name};

use crate::client::tls;
use crate::flags::{SkepCli, TlsFlags};
use anyhow::{Result, anyhow, bail};
use tokio_rustls::TlsConnector;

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

/// Resolves the daemon's address and TLS connector from the Docker context, flags and environment. The address is
/// `None` if the client should use `SKEP_HOST`, `DOCKER_HOST` or the default socket.
///
/// # Errors
/// The context does not exist, or a TLS key cannot be used.
pub(crate) fn resolve_daemon_endpoint(
    said: &ConnectionSettings,
    flags: &TlsFlags,
) -> Result<(Option<String>, Option<TlsConnector>)> {
    if !said.host.is_empty() && !said.context.is_empty() {
        bail!("conflicting options: cannot specify both --host and --context");
    }
    let name = said.current_context_name();
    if name == DEFAULT {
        return Ok((Some(said.host.clone()).filter(|host| !host.is_empty()), tls::connector_from_flags(flags)?));
    }
    let context = match ContextStore::open()?.get(name) {
        Ok(context) => context,
        // The stored context was not requested for this command, so fall back to the local daemon.
        Err(error) if name == said.used && said.context.is_empty() && said.context_variable.is_empty() => {
            eprintln!("WARNING: the default context is used: {error:#}");
            return Ok((None, None));
        }
        Err(error) => return Err(error.context("unable to resolve docker endpoint")),
    };
    let host = context
        .host()
        .ok_or_else(|| anyhow!("context \"{name}\" has no docker endpoint: update it with --docker host="))?;
    Ok((Some(host), tls_connector::tls_connector(&context)?))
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
        for (said, expect) in [
            (ConnectionSettings::default(), DEFAULT),
            (used, "used"),
            (variable, "variable"),
            (host, DEFAULT),
            (typed, "typed"),
        ] {
            assert_eq!(said.current_context_name(), expect, "{said:?}");
        }
        let both =
            ConnectionSettings { host: "unix:///x".into(), context: "typed".into(), ..ConnectionSettings::default() };
        assert!(super::resolve_daemon_endpoint(&both, &TlsFlags::default()).is_err());
    }
}
