//! Configuration of the API's listen addresses and of client authentication.

use super::absolute_option_path;
use crate::options::OptionValues;
use anyhow::{Context, Result, bail, ensure};
use rustls::ServerConfig;
use skep_tls::TlsIdentity;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory under the user's home in which dockerd looks for `ca.pem`, `cert.pem` and `key.pem`.
const CERT_DIR: &str = ".docker";
const PORT: u16 = 2375;
const TLS_PORT: u16 = 2376;

/// An address on which the API listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ApiListenAddress {
    Unix(PathBuf),
    Tcp(SocketAddr),
    /// Sockets from systemd socket activation, selected by name or number. An empty string selects all.
    Systemd(String),
}

/// TLS settings for the API's TCP listeners.
#[derive(Debug, Clone)]
pub(crate) struct ApiTlsSettings {
    pub(crate) server: Arc<ServerConfig>,
    /// Whether clients must present a certificate.
    checks_clients: bool,
}

/// Reads the listen addresses and the TLS settings for TCP listeners.
pub(super) fn read_listener_options(
    values: &OptionValues,
    exec_root: &Path,
) -> Result<(Vec<ApiListenAddress>, Option<ApiTlsSettings>)> {
    let tls = read_tls_options(values)?;
    let hosts = match values.get("host") {
        Some(hosts) if !hosts.is_empty() => {
            hosts.iter().map(|host| parse_host_flag(host, exec_root, tls.as_ref())).collect::<Result<_>>()?
        }
        Some(_) | None => vec![ApiListenAddress::Unix(exec_root.join("skep.sock"))],
    };
    Ok((hosts, tls))
}

/// Reads the TLS options. As in dockerd, clients must present a certificate unless `tlsverify` is false.
fn read_tls_options(values: &OptionValues) -> Result<Option<ApiTlsSettings>> {
    let text = |name: &str| values.get(name).and_then(|given| given.last()).map(String::as_str);
    let names_files = ["tlscacert", "tlscert", "tlskey"].into_iter().any(|name| text(name).is_some());
    let is_wanted = text("tls") == Some("true") || text("tlsverify") == Some("true");
    if !is_wanted && (text("tls") == Some("false") || !names_files) {
        return Ok(None);
    }
    let directory = match std::env::var_os("DOCKER_CERT_PATH").filter(|directory| !directory.is_empty()) {
        Some(directory) => PathBuf::from(directory),
        None => std::env::home_dir().unwrap_or_else(|| "/root".into()).join(CERT_DIR),
    };
    let file = |option: &str, usual: &str| text(option).map_or_else(|| directory.join(usual), PathBuf::from);
    let checks_clients = text("tlsverify") != Some("false");
    let hint = "TLS for the API, by --tlscacert, --tlscert and --tlskey";
    let own = TlsIdentity::from_pem_files(&file("tlscert", "cert.pem"), &file("tlskey", "key.pem")).context(hint)?;
    let authorities = checks_clients
        .then(|| skep_tls::read_pem_certificates(&file("tlscacert", "ca.pem")))
        .transpose()
        .context(hint)?;
    let server = skep_tls::build_server_config(own, authorities).context(hint)?;
    Ok(Some(ApiTlsSettings { server: Arc::new(server), checks_clients }))
}

/// Parses a `--host` value. API access is equivalent to root on this host, so a non-loopback TCP address requires
/// client certificates.
fn parse_host_flag(text: &str, exec_root: &Path, tls: Option<&ApiTlsSettings>) -> Result<ApiListenAddress> {
    // As with dockerd, an address with a port needs no scheme.
    let Some((scheme, rest)) = text.split_once("://").or_else(|| text.contains(':').then_some(("tcp", text))) else {
        bail!("unable to parse host {text}: want unix://PATH, tcp://ADDRESS:PORT or fd://")
    };
    match scheme {
        "unix" if rest.is_empty() => Ok(ApiListenAddress::Unix(exec_root.join("skep.sock"))),
        "unix" => Ok(ApiListenAddress::Unix(absolute_option_path("host", rest)?)),
        "fd" => Ok(ApiListenAddress::Systemd(rest.trim_matches('*').to_owned())),
        "tcp" => {
            let address = resolve_address(rest, if tls.is_some() { TLS_PORT } else { PORT })
                .with_context(|| format!("unable to parse host {text}: want tcp://ADDRESS:PORT"))?;
            let is_guarded = tls.is_some_and(|tls| tls.checks_clients);
            ensure!(
                is_guarded || address.ip().is_loopback(),
                "{text}: everybody who reaches this port would be root on this machine. Add --tlsverify with \
                 --tlscacert, --tlscert and --tlskey; without them TCP is served on loopback addresses only"
            );
            Ok(ApiListenAddress::Tcp(address))
        }
        _ => bail!("unable to parse host {text}: only unix://, tcp:// and fd:// are supported"),
    }
}

/// Parses `ADDRESS:PORT`, where either part may be missing, and resolves a host name.
fn resolve_address(text: &str, port: u16) -> Result<SocketAddr> {
    let text = text.trim_end_matches('/');
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if let Ok(address) = text.trim_matches(['[', ']']).parse() {
        return Ok(SocketAddr::new(address, port));
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, number)) => (name, number.parse().with_context(|| format!("{number} is not a port"))?),
        None => (text, port),
    };
    let name = if name.is_empty() { "localhost" } else { name };
    let mut found: Vec<SocketAddr> = (name, port).to_socket_addrs()?.collect();
    // dockerd also listens on the first address only.
    found.sort_by_key(SocketAddr::is_ipv6);
    found.into_iter().next().context("it has no address")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options;

    fn parse_line(line: &str) -> Result<(Vec<ApiListenAddress>, Option<ApiTlsSettings>)> {
        let matches = options::build_clap_command().try_get_matches_from(line.split_whitespace())?;
        read_listener_options(&options::values_from_command_line(&matches), Path::new("/run/skep"))
    }

    fn refused(line: &str, expect: &str) {
        let error = format!("{:#}", parse_line(line).unwrap_err());
        assert!(error.contains(expect), "{line}: {error}");
    }

    #[test]
    fn hosts_are_sockets_addresses_or_systemds() {
        for (host, expect) in [
            ("unix://", ApiListenAddress::Unix("/run/skep/skep.sock".into())),
            ("unix:///a.sock", ApiListenAddress::Unix("/a.sock".into())),
            ("fd://", ApiListenAddress::Systemd(String::new())),
            ("fd://*", ApiListenAddress::Systemd(String::new())),
            ("fd://api", ApiListenAddress::Systemd("api".into())),
            ("tcp://127.0.0.1:1", ApiListenAddress::Tcp("127.0.0.1:1".parse().unwrap())),
            ("tcp://127.0.0.1", ApiListenAddress::Tcp("127.0.0.1:2375".parse().unwrap())),
            ("tcp://:2375", ApiListenAddress::Tcp("127.0.0.1:2375".parse().unwrap())),
            ("tcp://localhost:1/", ApiListenAddress::Tcp("127.0.0.1:1".parse().unwrap())),
            ("tcp://[::1]:1", ApiListenAddress::Tcp("[::1]:1".parse().unwrap())),
            ("tcp://[::1]", ApiListenAddress::Tcp("[::1]:2375".parse().unwrap())),
        ] {
            assert_eq!(parse_line(&format!("-H {host}")).unwrap().0, [expect], "{host}");
        }
        refused("-H tcp://127.0.0.1:x", "x is not a port");
        refused("-H npipe:////./pipe/x", "only unix://, tcp:// and fd://");
        refused("-H /run/x.sock", "want unix://PATH");
    }

    #[test]
    fn the_network_is_served_only_where_clients_show_a_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(vec!["host.lan".into()]).unwrap().self_signed(&key).unwrap();
        let [pem, key_pem] = [("cert.pem", certificate.pem()), ("key.pem", key.serialize_pem())].map(|(name, text)| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        });
        let files = format!("--tlscacert {pem} --tlscert {pem} --tlskey {key_pem}");
        refused("-H tcp://0.0.0.0:2375", "would be root on this machine");
        refused(&format!("-H tcp://0.0.0.0 --tlsverify=false --tls {files}"), "would be root on this machine");
        for flags in ["--tlsverify", "--tls", ""] {
            let (hosts, tls) = parse_line(&format!("-H tcp://0.0.0.0 {flags} {files}")).unwrap();
            assert_eq!(hosts, [ApiListenAddress::Tcp("0.0.0.0:2376".parse().unwrap())], "{flags}");
            assert!(tls.unwrap().checks_clients);
        }
        refused(&format!("--tlsverify {files} --tlskey /nowhere"), "/nowhere cannot be used");
        assert!(parse_line("--tls=false").unwrap().1.is_none());
        assert!(parse_line("--tlsverify=false").unwrap().1.is_none(), "what is never on can be switched off");
    }
}
