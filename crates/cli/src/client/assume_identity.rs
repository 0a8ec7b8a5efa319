//! Makes a connection of root act as an identity, before anything else is sent on it.

use super::build_query_string;
use super::daemon_address::Transport;
use anyhow::{Result, ensure};
use skep_api_types::access::ASSUME_PATH;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const RESPONSE_BYTES_MAX: usize = 4096;

/// sshd runs the proxy of a restricted key instead of any command that the client has asked for. Without this check,
/// that command would seem to succeed.
pub(super) fn refuse_other_ssh_command() -> anyhow::Result<()> {
    let wanted = std::env::var_os("SSH_ORIGINAL_COMMAND");
    anyhow::ensure!(
        wanted.is_none_or(|command| command.to_string_lossy().contains("dial-stdio")),
        "this SSH key reaches only skep's API, and cannot run commands on the server: use a key of root for that"
    );
    Ok(())
}

/// Returns the request with which a connection becomes that of `actor`.
pub(super) fn build_request(actor: &str, from: Option<&str>) -> String {
    let ssh_client = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let from = from.or_else(|| ssh_client.split(' ').next()).unwrap_or_default();
    format!("POST {ASSUME_PATH}{} HTTP/1.1\r\nHost: skep\r\n\r\n", build_query_string(&[("as", actor), ("from", from)]))
}

/// Reads the response byte by byte, so that nothing of what follows it is consumed.
pub(super) async fn send_request(connection: &mut Box<dyn Transport>, request: &str) -> Result<()> {
    connection.write_all(request.as_bytes()).await?;
    connection.flush().await?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") && response.len() < RESPONSE_BYTES_MAX {
        response.push(connection.read_u8().await?);
    }
    ensure!(response.starts_with(b"HTTP/1.1 204 "), "the daemon does not accept --as: it needs skep 0.4, and root");
    Ok(())
}
