//! `login` and `logout`: manage registry credentials in Docker's config.

use super::secret_text::without_line_end;
use crate::cell::text;
use crate::docker_config::{DockerConfig, LoginStorage, registry_key};
use crate::flags::image::{Login, Logout};
use crate::{Client, Outcome};
use anyhow::anyhow;
use serde_json::json;
use std::io::Read;

pub(crate) async fn login(client: &Client, flags: &Login) -> Outcome {
    let password = if flags.password_stdin {
        let mut text = String::new();
        std::io::stdin().lock().read_to_string(&mut text)?;
        without_line_end(&text).to_owned()
    } else {
        flags.password.clone().unwrap_or_default()
    };
    let username = flags.username.clone().unwrap_or_default();
    if username.is_empty() || password.is_empty() {
        return Err(anyhow!("a username and a password are needed: give --username and --password-stdin").into());
    }
    let server = registry_key(&flags.server);
    // Read the config first, since the login could not be stored if it is unreadable.
    let mut config = DockerConfig::read()?;
    let body = json!({"username": username, "password": password, "serveraddress": server});
    let response = client.post("/auth", body).await?;
    if let LoginStorage::InFile(path) = config.log_in(&server, &username, &password)? {
        eprintln!(
            "WARNING! Your credentials are stored unencrypted in '{}'.\n\
             Configure a credential helper (\"credsStore\" there) to remove this warning.\n",
            path.display()
        );
    }
    println!("{}", text(&response["Status"]));
    Ok(())
}

pub(crate) fn logout(flags: &Logout) -> Outcome {
    let server = registry_key(&flags.server);
    if DockerConfig::read()?.log_out(&server)? {
        println!("Removing login credentials for {server}");
    } else {
        println!("Not logged in to {server}");
    }
    Ok(())
}
