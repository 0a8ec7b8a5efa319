//! Reads and pushes manifests with the user's credentials.

use super::{ManifestListEntry, format_full_reference};
use crate::docker_config::DockerConfig;
use anyhow::{Context, Result, bail};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use skep_model::image::ImageReference;
use skep_registry::media_type::DOCKER_LIST;
use skep_registry::{
    Digest, FetchedManifest, RegistryAuth, RegistryClient, RegistryError, RegistrySettings, RegistryTlsPolicy,
    RequestedRepositoryScope, tag_or_digest,
};
use std::path::Path;

/// A client for one image or manifest list in its registry.
pub(crate) struct ManifestClient {
    client: RegistryClient,
    image: ImageReference,
}

impl ManifestClient {
    /// Creates a client for an image. With `is_insecure`, accepts any certificate, and falls back to HTTP if HTTPS gets
    /// no response.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub(crate) async fn open(
        image: &ImageReference,
        access: RequestedRepositoryScope,
        is_insecure: bool,
    ) -> Result<Self> {
        let login = DockerConfig::read_or_default_with_warning().credentials(&image.registry);
        let auth = login.as_ref().map(credentials_to_registry_auth);
        let trust = if is_insecure { RegistryTlsPolicy::Any } else { RegistryTlsPolicy::Known };
        let endpoint = RegistrySettings::default().endpoint_with_tls_policy(image, trust);
        let tls = tls_config(&image.registry, is_insecure)?;
        let client = RegistryClient::open_with_tls(&endpoint, tls, image, auth.as_ref(), access).await?;
        Ok(Self { client, image: image.clone() })
    }

    /// Fetches the image's manifest.
    ///
    /// # Errors
    /// The manifest does not exist, or the registry returns an error.
    pub(crate) async fn fetch_manifest(&self) -> Result<FetchedManifest> {
        let name = format_full_reference(&self.image);
        match self.client.fetch_manifest(&tag_or_digest(&self.image)).await {
            Ok(manifest) => Ok(manifest),
            Err(RegistryError::NotFound { .. }) => bail!("no such manifest: {name}"),
            Err(error) => bail!("cannot read the manifest of {name}: {error}"),
        }
    }

    /// Fetches the image's manifest and platform as a list entry.
    ///
    /// # Errors
    /// The reference is a manifest list, or the registry returns an error.
    pub(crate) async fn fetch_list_entry(&self) -> Result<ManifestListEntry> {
        let name = format_full_reference(&self.image);
        let fetched = self.fetch_manifest().await?;
        if is_manifest_list(&fetched) {
            bail!("{name} is a manifest list");
        }
        let manifest: Value = serde_json::from_slice(&fetched.body)?;
        let digest = manifest["config"]["digest"].as_str().context("the manifest has no configuration")?;
        let config = self.client.fetch_small_blob(&Digest::parse(digest)?).await;
        let config = config.with_context(|| format!("cannot read the configuration of {name}"))?;
        ManifestListEntry::new(&name, &fetched.body, &fetched.digest.to_string(), &serde_json::from_slice(&config)?)
    }

    /// Copies the image `from` into this repository, using cross-repository blob mounts instead of uploads.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn copy_image(&self, entry: &ManifestListEntry, from: &ImageReference) -> Result<()> {
        let repository = &self.image.repository;
        if from.repository != *repository {
            for digest in entry.blob_digests() {
                let mounted = self.client.mount_blob(&Digest::parse(&digest)?, &from.repository).await;
                mounted.with_context(|| {
                    format!("cannot mount {digest} of {} in {repository}", format_full_reference(from))
                })?;
            }
        }
        let digest = Digest::parse(entry.digest())?.to_string();
        let target = ImageReference { tag: None, digest: Some(digest), ..self.image.clone() };
        self.put_manifest(&target, entry.media_type(), &entry.manifest_bytes()?).await
    }

    /// Pushes a manifest list under this client's reference.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn push_manifest_list(&self, list: &str) -> Result<()> {
        self.put_manifest(&self.image, DOCKER_LIST, list.as_bytes()).await
    }

    async fn put_manifest(&self, target: &ImageReference, media_type: &str, manifest: &[u8]) -> Result<()> {
        let pushed = self.client.put_manifest(&tag_or_digest(target), media_type, manifest).await;
        pushed.with_context(|| format!("cannot push {}", format_full_reference(target)))
    }
}

/// Whether a fetched manifest is a manifest list.
pub(crate) fn is_manifest_list(manifest: &FetchedManifest) -> bool {
    serde_json::from_slice::<Value>(&manifest.body).is_ok_and(|manifest| manifest["manifests"].is_array())
}

/// Converts a login from Docker's config to the registry client's credentials. A login has either a username and a
/// password, or an identity token.
fn credentials_to_registry_auth(login: &Value) -> RegistryAuth {
    let field = |name: &str| login[name].as_str().unwrap_or_default().to_owned();
    RegistryAuth { username: field("username"), password: field("password"), identity_token: field("identitytoken") }
}

fn tls_config(registry: &str, is_insecure: bool) -> Result<ClientConfig> {
    let trust = match is_insecure {
        true => skep_tls::ServerTrustPolicy::AnyServer,
        false => skep_tls::ServerTrustPolicy::SystemAnd(load_ca_certificates(registry)),
    };
    skep_tls::build_client_config(trust, None).context("cannot set up TLS")
}

/// Loads the registry's CA certificates, which are trusted in addition to the system's. Unlike the daemon, the client
/// may lack the permission to read some of the files, so it skips them with a warning.
fn load_ca_certificates(registry: &str) -> Vec<CertificateDer<'static>> {
    // Most registries have no such directory.
    let entries = std::fs::read_dir(Path::new(skep_http_client::CERTIFICATES_DIRECTORY).join(registry))
        .into_iter()
        .flatten()
        .flatten();
    let paths = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "crt"));
    let mut certificates = Vec::new();
    for path in paths {
        match skep_tls::read_pem_certificates(&path) {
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
        let password = credentials_to_registry_auth(&json!({"username": "u", "password": "p"}));
        assert_eq!([password.username, password.password, password.identity_token], ["u", "p", ""]);
        let token = credentials_to_registry_auth(&json!({"identitytoken": "t"}));
        assert_eq!([token.username, token.password, token.identity_token], ["", "", "t"]);
    }
}
