//! Registry access through the oci-client crate.

use super::Entry;
use crate::docker_config::DockerConfig;
use anyhow::{Context, Result, anyhow, bail};
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// The accepted media types of manifests.
const TYPES: [&str; 4] = [
    "application/vnd.docker.distribution.manifest.v2+json",
    super::LIST_TYPE,
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
];
/// Docker's directory of per-registry certificates.
const CERTIFICATES: &str = "/etc/docker/certs.d";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A client for one registry, with the user's credentials.
pub(crate) struct Registry {
    client: Client,
    auth: RegistryAuth,
}

/// A manifest fetched from a registry, with its digest.
pub(crate) struct FetchedManifest {
    pub(crate) text: Vec<u8>,
    pub(crate) digest: String,
}

impl FetchedManifest {
    /// Whether this is a manifest list.
    pub(crate) fn is_list(&self) -> bool {
        serde_json::from_slice::<Value>(&self.text).is_ok_and(|manifest| manifest["manifests"].is_array())
    }
}

impl Registry {
    /// Creates a client for an image's registry. With `is_insecure`, falls back to HTTP if HTTPS gets no response.
    ///
    /// # Errors
    /// The certificates or credentials cannot be used.
    pub(crate) async fn of(image: &Reference, is_insecure: bool) -> Result<Self> {
        // Fails harmlessly if a crypto provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let auth = registry_auth(image.registry())?;
        let client = |protocol| {
            let config = ClientConfig {
                protocol,
                accept_invalid_certificates: is_insecure,
                extra_root_certificates: load_ca_certificates(image.registry()),
                connect_timeout: Some(CONNECT_TIMEOUT),
                user_agent: "skep",
                ..ClientConfig::default()
            };
            Client::try_from(config).context("cannot set up TLS")
        };
        let secure = client(ClientProtocol::Https)?;
        if is_insecure && !is_reachable(&secure, image, &auth).await {
            return Ok(Self { client: client(ClientProtocol::Http)?, auth });
        }
        Ok(Self { client: secure, auth })
    }

    /// Fetches an image's manifest.
    ///
    /// # Errors
    /// The manifest does not exist, or the registry returns an error.
    pub(crate) async fn manifest(&self, image: &Reference) -> Result<FetchedManifest> {
        match self.client.pull_manifest_raw(image, &self.auth, &TYPES).await {
            Ok((text, digest)) => Ok(FetchedManifest { text: text.to_vec(), digest }),
            Err(error) if is_not_found(&error) => bail!("no such manifest: {image}"),
            Err(error) => Err(anyhow!("cannot read the manifest of {image}: {error}")),
        }
    }

    /// Fetches an image's manifest and platform as a list entry.
    ///
    /// # Errors
    /// The reference is a manifest list, or the registry returns an error.
    pub(crate) async fn entry(&self, image: &Reference) -> Result<Entry> {
        let found = self.manifest(image).await?;
        if found.is_list() {
            bail!("{image} is a manifest list");
        }
        let manifest: Value = serde_json::from_slice(&found.text)?;
        let digest = manifest["config"]["digest"].as_str().context("the manifest has no configuration")?;
        let mut config = Vec::new();
        self.client.pull_blob(image, digest, &mut config).await.with_context(|| format!("configuration of {image}"))?;
        Entry::new(&image.whole(), &found.text, &found.digest, &serde_json::from_slice(&config)?)
    }

    /// Copies an image into the manifest list's repository, using cross-repository blob mounts instead of uploads.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn copy_to_repository(&self, entry: &Entry, from: &Reference, to: &Reference) -> Result<()> {
        self.log_in(to).await?;
        if from.repository() != to.repository() {
            for digest in entry.blobs() {
                let mounted = self.client.mount_blob(to, from, &digest).await;
                mounted.with_context(|| format!("cannot take {digest} of {from} into {}", to.repository()))?;
            }
        }
        let place = to.clone_with_digest(entry.digest().to_owned());
        self.put(&place, entry.manifest()?, entry.media_type()).await
    }

    /// Pushes a manifest list.
    ///
    /// # Errors
    /// The registry returns an error.
    pub(crate) async fn push_list(&self, to: &Reference, list: &str) -> Result<()> {
        self.log_in(to).await?;
        self.put(to, list.as_bytes().to_vec(), super::LIST_TYPE).await
    }

    async fn log_in(&self, to: &Reference) -> Result<()> {
        let token = self.client.auth(to, &self.auth, RegistryOperation::Push).await;
        token.map(drop).with_context(|| format!("{} does not let us in", to.registry()))
    }

    async fn put(&self, to: &Reference, text: Vec<u8>, kind: &str) -> Result<()> {
        let kind = http::HeaderValue::from_str(kind).context("the media type")?;
        self.client.push_manifest_raw(to, text, kind).await.map(drop).with_context(|| format!("cannot push {to}"))
    }
}

/// Whether the registry responds at all. An HTTP error counts as a response.
async fn is_reachable(client: &Client, image: &Reference, auth: &RegistryAuth) -> bool {
    let answer = client.pull_manifest_raw(image, auth, &TYPES).await;
    !matches!(answer, Err(OciDistributionError::RequestError(error)) if error.status().is_none())
}

fn is_not_found(error: &OciDistributionError) -> bool {
    match error {
        OciDistributionError::ImageManifestNotFoundError(_) => true,
        OciDistributionError::ServerError { code, .. } => *code == 404,
        OciDistributionError::RegistryError { envelope, .. } => envelope.errors.iter().any(|error| {
            matches!(error.code, OciErrorCode::ManifestUnknown | OciErrorCode::NameUnknown | OciErrorCode::NotFound)
        }),
        _ => false,
    }
}

fn registry_auth(registry: &str) -> Result<RegistryAuth> {
    let Some(login) = DockerConfig::read_or_warn().credentials(registry) else { return Ok(RegistryAuth::Anonymous) };
    match (login["username"].as_str(), login["password"].as_str()) {
        (Some(name), Some(password)) => Ok(RegistryAuth::Basic(name.to_owned(), password.to_owned())),
        _ => bail!("the login for {registry} is a token, which cannot be used here: log in with a password"),
    }
}

/// Loads the registry's CA certificates, which are trusted in addition to the system's.
fn load_ca_certificates(registry: &str) -> Vec<Certificate> {
    let entries = std::fs::read_dir(Path::new(CERTIFICATES).join(registry)).into_iter().flatten().flatten();
    let authorities = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "crt"));
    let read = |path: std::path::PathBuf| {
        std::fs::read(&path).inspect_err(|error| eprintln!("WARNING: cannot read {}: {error}", path.display())).ok()
    };
    authorities.filter_map(read).map(|data| Certificate { encoding: CertificateEncoding::Pem, data }).collect()
}
