//! Verifies credentials against a registry.

use crate::auth::RegistryAuth;
use crate::client::{RegistryClient, RequestedRepositoryScope};
use crate::endpoint::RegistrySettings;
use crate::error::RegistryError;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};

/// The server names that clients use for Docker Hub at login.
const DOCKER_HUB_LOGIN: [&str; 4] = ["", "docker.io", "index.docker.io", "registry-1.docker.io"];

/// Verifies credentials against `server`, which is `host[:port]` or, from old clients, a URL.
///
/// # Errors
/// `Unauthenticated` if the credentials are rejected.
pub async fn verify_credentials(registries: &RegistrySettings, server: &str, auth: &RegistryAuth) -> Result<()> {
    let reference = placeholder_image_reference(server)?;
    let endpoint = registries.endpoint_for_image(&reference).await;
    let client = RegistryClient::open(&endpoint, &reference, Some(auth), RequestedRepositoryScope::Login).await?;
    client.ping().await.map_err(|failure: RegistryError| match failure {
        RegistryError::Denied(_) | RegistryError::BadCredentials(_) => Error::unauthenticated(format!(
            "login attempt to {}/v2/ failed with status: 401 Unauthorized",
            client.base_url()
        )),
        other => other.into_error_without_image_name(),
    })
}

/// Returns a dummy image reference in the registry `server`, because creating a client requires a reference even for a
/// login.
fn placeholder_image_reference(server: &str) -> Result<ImageReference> {
    let host = server.strip_prefix("https://").or_else(|| server.strip_prefix("http://")).unwrap_or(server);
    let host = host.split('/').next().unwrap_or_default();
    if DOCKER_HUB_LOGIN.contains(&host) {
        return ImageReference::parse("login");
    }
    let parsed = ImageReference::parse(&format!("{host}/login"))?;
    if parsed.registry == host {
        Ok(parsed)
    } else {
        Err(Error::invalid(format!("invalid registry address {server:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_hosts_or_urls() {
        let check = |server: &str, expect: Option<&str>| {
            assert_eq!(placeholder_image_reference(server).ok().map(|r| r.registry).as_deref(), expect, "{server}");
        };
        check("127.0.0.1:5000", Some("127.0.0.1:5000"));
        check("http://registry.lan:5000/v2/", Some("registry.lan:5000"));
        check("https://index.docker.io/v1/", Some("docker.io"));
        check("", Some("docker.io"));
        check("plainword", None);
        check("a b:1", None);
    }
}
