//! `login` and `logout`: manage registry credentials in Docker's config.

use super::passphrase_file::strip_bom_and_newlines;
use crate::docker_config::{CredentialsLocation, DockerConfig, normalize_registry_address};
use crate::flags::image::{LoginFlags, LogoutFlags};
use crate::table_cell::format_cell;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use serde_json::json;
use std::io::Read;

pub(crate) async fn login(client: &Client, flags: &LoginFlags) -> CommandResult {
    let password = if flags.password_stdin {
        let mut text = String::new();
        std::io::stdin().lock().read_to_string(&mut text)?;
        strip_bom_and_newlines(&text).to_owned()
    } else {
        flags.password.clone().unwrap_or_default()
    };
    let username = flags.username.clone().unwrap_or_default();
    if username.is_empty() || password.is_empty() {
        return Err(anyhow!("a username and a password are needed: give --username and --password-stdin").into());
    }
    let server = normalize_registry_address(&flags.server);
    // Read the config first, since the login could not be stored if it is unreadable.
    let mut config = DockerConfig::read()?;
    let body = json!({"username": username, "password": password, "serveraddress": server});
    let response = client.post("/auth", body).await?;
    if let CredentialsLocation::InFile(path) = config.log_in(&server, &username, &password)? {
        eprintln!(
            "WARNING! Your credentials are stored unencrypted in '{}'.\n\
             Configure a credential helper (\"credsStore\" there) to remove this warning.\n",
            path.display()
        );
    }
    println!("{}", format_cell(&response["Status"]));
    Ok(())
}

pub(crate) fn logout(flags: &LogoutFlags) -> CommandResult {
    let server = normalize_registry_address(&flags.server);
    if DockerConfig::read()?.log_out(&server)? {
        println!("Removing login credentials for {server}");
    } else {
        println!("Not logged in to {server}");
    }
    Ok(())
}
