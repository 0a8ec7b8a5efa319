//! Binds the port on which a manager serves the other nodes, and derives the address that it advertises.

use crate::config::ManagerConfig;
use skep_identity::tokio_or_simulated_tcp::TcpListener;
use skep_model::{Error, Result};
use std::net::{IpAddr, SocketAddr};

pub(crate) async fn bind_cluster_port(config: &ManagerConfig) -> Result<(TcpListener, SocketAddr, String)> {
    let failed = |e: std::io::Error| Error::internal(format!("cannot listen on {}: {e}", config.listen_addr));
    let listener = TcpListener::bind(config.listen_addr).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let advertise_addr = resolve_advertise_addr(&config.advertise_addr, address)?;
    Ok((listener, address, advertise_addr))
}

/// Returns the address to advertise: the configured one, with the listening port if it has none.
fn resolve_advertise_addr(configured: &str, address: SocketAddr) -> Result<String> {
    if configured.is_empty() {
        if address.ip().is_unspecified() {
            return Err(Error::invalid(
                "could not choose an IP address to advertise: specify one with --advertise-addr",
            ));
        }
        return Ok(address.to_string());
    }
    if let Ok(ip) = configured.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, address.port()).to_string());
    }
    match configured.rsplit_once(':') {
        Some((host, "0")) => Ok(format!("{host}:{}", address.port())),
        Some((_, port)) if port.parse::<u16>().is_ok() => Ok(configured.to_owned()),
        Some(_) => Err(Error::invalid(format!("invalid advertise address {configured:?}"))),
        None => Ok(format!("{configured}:{}", address.port())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_address_gets_the_port_listened_on() {
        let check = |configured: &str, listen: &str, expect: Option<&str>| {
            let got = resolve_advertise_addr(configured, listen.parse().unwrap());
            assert_eq!(got.ok().as_deref(), expect, "{configured}");
        };
        check("", "10.0.0.1:2377", Some("10.0.0.1:2377"));
        check("", "0.0.0.0:2377", None);
        check("10.0.0.2", "0.0.0.0:2377", Some("10.0.0.2:2377"));
        check("10.0.0.2:0", "0.0.0.0:2377", Some("10.0.0.2:2377"));
        check("10.0.0.2:99", "0.0.0.0:2377", Some("10.0.0.2:99"));
        check("fd00::1", "[::]:2377", Some("[fd00::1]:2377"));
        check("node1", "0.0.0.0:2377", Some("node1:2377"));
        check("node1:x", "0.0.0.0:2377", None);
    }
}
