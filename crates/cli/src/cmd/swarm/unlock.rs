//! The `swarm unlock` and `swarm unlock-key` subcommands, for swarms with autolock enabled.

use crate::client::build_query_string;
use crate::cmd::passphrase_file::strip_bom_and_newlines;
use crate::flags::swarm::UnlockKeyFlags;
use crate::{Client, CommandResult, terminal};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::swarm::{self as api, ClusterInfo};
use std::io::{BufRead, Write};

/// Maximum length of a key that is read from input.
const KEY_BYTES_MAX: u64 = 1024;

pub(crate) async fn unlock_manager(client: &Client) -> CommandResult {
    match client.fetch_system_info().await?.swarm.local_node_state.as_str() {
        "locked" => {}
        "inactive" => return Err(anyhow!("Error: This node is not part of a swarm").into()),
        _ => return Err(anyhow!("Error: swarm is not locked").into()),
    }
    let key =
        tokio::task::spawn_blocking(|| prompt_secret("Enter unlock key: ")).await.map_err(anyhow::Error::from)??;
    client.post("/swarm/unlock", json!({ "UnlockKey": key })).await?;
    Ok(())
}

pub(crate) async fn show_or_rotate_unlock_key(client: &Client, flags: &UnlockKeyFlags) -> CommandResult {
    if flags.rotate {
        let swarm = client.get_lossless::<ClusterInfo>("/swarm").await?;
        if !swarm.spec.encryption_config.auto_lock_managers {
            return Err(anyhow!("cannot rotate because autolock is not turned on").into());
        }
        let version = swarm.meta.version.index.to_string();
        let path = format!(
            "/swarm/update{}",
            build_query_string(&[("version", &version), ("rotateManagerUnlockKey", "true")])
        );
        client.post(&path, swarm.editable_spec()).await?;
        if !flags.quiet {
            println!("Successfully rotated manager unlock key.\n");
        }
    }
    let key = fetch_unlock_key(client).await?;
    if flags.quiet {
        println!("{key}");
    } else {
        print_unlock_key(&key);
    }
    Ok(())
}

/// Fetches the swarm's unlock key.
///
/// # Errors
/// No unlock key is set, or the daemon returns an error.
pub(crate) async fn fetch_unlock_key(client: &Client) -> CommandResult<String> {
    let key = client.get_decoded::<api::UnlockKey>("/swarm/unlockkey").await?.unlock_key.0;
    if key.is_empty() { Err(anyhow!("no unlock key is set").into()) } else { Ok(key) }
}

pub(crate) fn print_unlock_key(key: &str) {
    println!(
        "To unlock a swarm manager after it restarts, run the `skep swarm unlock`\ncommand and provide the following \
         key:\n\n    {key}\n\nPlease remember to store this key in a password manager, since without it you\nwill \
         not be able to restart the manager."
    );
}

/// Reads a line from stdin, without echo on a terminal.
///
/// # Errors
/// The input is empty.
pub(crate) fn prompt_secret(prompt: &str) -> anyhow::Result<String> {
    let hidden = terminal::NoEchoGuard::enter();
    if hidden.is_some() {
        eprint!("{prompt}");
        std::io::stderr().flush()?;
    }
    let mut line = String::new();
    std::io::Read::take(std::io::stdin().lock(), KEY_BYTES_MAX).read_line(&mut line)?;
    if hidden.is_some() {
        eprintln!();
    }
    // Input redirected from a file may start with a byte order mark.
    let line = strip_bom_and_newlines(&line).to_owned();
    if line.is_empty() { Err(anyhow!("nothing was given")) } else { Ok(line) }
}
