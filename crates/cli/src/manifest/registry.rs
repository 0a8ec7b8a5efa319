//! Reads and pushes manifests with the user's credentials.

use super::{Entry, full_name};
use crate::docker_config::DockerConfig;
use anyhow::{Context, Result, bail};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use skep_model::image::Reference;
use skep_registry::media_type::DOCKER_LIST;
use skep_registry::{
    Access, Client, Digest, FetchedManifest, Registries, RegistryAuth, RegistryError, Trust, tag_or_digest,
};
use std::path::Path;

/// Docker's directory of per-registry certificates.
const CERTIFICATES: &str = "/etc/docker/certs.d";

/// A client for one image or manifest list in its registry.
pub(crate) struct Registry {
    client: Client,
    image: Reference,
}

impl Registry {
    /// Creates a client for an image. With `is_insecure`, accepts any certificate, and falls back to HTTP if HTTPS gets
    /// no response.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub(crate) async fn open(image: &Reference, access: Access, is_insecure: bool) -> Result<Self> {
        let login = DockerConfig::read_or_warn().credentials(&image.registry);
        let auth = login.as_ref().map(registry_auth);
        let trust = if is_insecure { Trust::Any } else { Trust::Known };
        let endpoint = Registries::default().origin_with_trust(image, trust);
        let tls = tls_config(&image.registry, is_insecure)?;
        let client = Client::open_with_tls(&endpoint, tls, image, auth.as_ref(), access).await?;
        Ok(Self { client, image: image.clone() })
    }

    /// Fetches the image's manifest.
    ///
    /// # Errors
    /// The manifest does not exist, or the registry returns an error.
    pub(crate) async fn manifest(&self) -> Result<FetchedManifest> {
        let name = full_name(&self.image);
        match self.client.manifest(&tag_or_digest(&self.image)).await {
            Ok(manifest) => Ok(manifest),
            Err(RegistryError::NotFound { .. }) => bail!("no such manifest: {name}"),
            Err(error) => bail!("cannot read the manifest of {name}: {error}"),
        }
    }

    /// Fetches the image's manifest and platform as a list entry.
    ///
    /// # Errors
    /// The reference is a manifest list, or the registry returns an error.
    pub(crate) async fn entry(&self) -> Result<Entry> {
        let name = full_name(&self.image);
        let fetched = self.manifest().await?;
        if is_list(&fetched) {
            bail!("{name} is a manifest list");
        }
        let manifest: Value = serde_json::from_slice(&fetched.body)?;
        let digest = manifest["config"]["digest"].as_str().context("the manifest has no configuration")?;
        let config = self.client.fetch_small_blob(&Digest::parse(digest)?).await;
        let config = config.with_context(|| format!("cannot read the configuration of {name}"))?;
        Entry::new(&name, &fetched.body, &fetched.digest.to_string(), &serde_json::from_slice(&config)?)
    }

    /// Copies the image `from` into this repository, using cross-repository blob mounts instead of uploads.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn copy_image(&self, entry: &Entry, from: &Reference) -> Result<()> {
        let repository = &self.image.repository;
        if from.repository != *repository {
            for digest in entry.blobs() {
                let mounted = self.client.mount_blob(&Digest::parse(&digest)?, &from.repository).await;
                mounted.with_context(|| format!("cannot mount {digest} of {} in {repository}", full_name(from)))?;
            }
        }
        let digest = Digest::parse(entry.digest())?.to_string();
        let target = Reference { tag: None, digest: Some(digest), ..self.image.clone() };
        self.put(&target, entry.media_type(), &entry.manifest()?).await
    }

    /// Pushes a manifest list under this client's reference.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn push_list(&self, list: &str) -> Result<()> {
        self.put(&self.image, DOCKER_LIST, list.as_bytes()).await
    }

    async fn put(&self, target: &Reference, media_type: &str, manifest: &[u8]) -> Result<()> {
        let pushed = self.client.put_manifest(&tag_or_digest(target), media_type, manifest).await;
        pushed.with_context(|| format!("cannot push {}", full_name(target)))
    }
}

/// Whether a fetched manifest is a manifest list.
pub(crate) fn is_list(manifest: &FetchedManifest) -> bool {
    serde_json::from_slice::<Value>(&manifest.body).is_ok_and(|manifest| manifest["manifests"].is_array())
}

/// Converts a login from Docker's config to the registry client's credentials. A login has either a username and a
/// password, or an identity token.
fn registry_auth(login: &Value) -> RegistryAuth {
    let field = |name: &str| login[name].as_str().unwrap_or_default().to_owned();
    RegistryAuth { username: field("username"), password: field("password"), identity_token: field("identitytoken") }
}

fn tls_config(registry: &str, is_insecure: bool) -> Result<ClientConfig> {
    let trust = match is_insecure {
        true => skep_tls::Trust::AnyServer,
        false => skep_tls::Trust::SystemAnd(load_ca_certificates(registry)),
    };
    skep_tls::client(trust, None).context("cannot set up TLS")
}

/// Loads the registry's CA certificates, which are trusted in addition to the system's. Unlike the daemon, the client
/// may lack the permission to read some of the files, so it skips them with a warning.
fn load_ca_certificates(registry: &str) -> Vec<CertificateDer<'static>> {
    // Most registries have no such directory.
    let entries = std::fs::read_dir(Path::new(CERTIFICATES).join(registry)).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "crt"));
    let mut certificates = Vec::new();
    for path in paths {
        match skep_tls::certificates(&path) {
            Ok(found) => certificates.extend(found),
            Err(error) => eprintln!("WARNING: {error}"),
        }
    }
    certificates
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn both_passwords_and_identity_tokens_are_logins() {
        let password = registry_auth(&json!({"username": "u", "password": "p"}));
        assert_eq!([password.username, password.password, password.identity_token], ["u", "p", ""]);
        let token = registry_auth(&json!({"identitytoken": "t"}));
        assert_eq!([token.username, token.password, token.identity_token], ["", "", "t"]);
    }
}
