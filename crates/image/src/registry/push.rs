//! Pushes images to a registry (`docker push`).

use super::super::error::ImageError;
use super::super::index::{LayerRecord, StoredImage, normalize_reference};
use super::super::manifest::{
    DOCKER_CONFIG, DOCKER_LAYER, DOCKER_LIST, DOCKER_MANIFEST, Descriptor, Manifest, ManifestList, OCI_CONFIG,
    OCI_INDEX, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, OCI_MANIFEST, Platform, new_descriptor,
};
use super::super::store::{ContentStore, GcProtectionGuard};
use super::download::retry_delay;
use super::plugin::PLUGIN_CONFIG;
use super::{report_progress, run_on_blocking_pool};
use crate::progress::{Progress, ProgressSender};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use skep_model::image::ImageReference;
use skep_model::{Error, Result, Timestamp};
use skep_registry::{
    Digest, RegistryAuth, RegistryClient, RegistryError, RegistryResult, RegistrySettings, RequestedRepositoryScope,
    UploadIdleDeadline, UploadStartResponse,
};
use std::path::PathBuf;
use std::sync::Arc;
use tokio_util::io::ReaderStream;

const CHUNK_BYTES: usize = 128 * 1024;
const REPORTS_PER_LAYER: u64 = 50;

/// The state of one image push.
struct ImagePush<'a> {
    store: &'a Arc<ContentStore>,
    client: RegistryClient,
    reference: &'a ImageReference,
    progress: &'a ProgressSender,
}

/// Pushes a tag. If `images` is not empty, they are pushed as a manifest list with one image per platform; otherwise
/// the tag's image is pushed.
pub(crate) fn push_tag<'a>(
    store: &'a Arc<ContentStore>,
    registries: &'a RegistrySettings,
    (reference, images): (&'a ImageReference, &'a [String]),
    auth: Option<&'a RegistryAuth>,
    progress: &'a ProgressSender,
    now: Timestamp,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if reference.digest.is_some() {
            return Err(Error::invalid("cannot push a digest reference"));
        }
        let reference = &normalize_reference(reference.clone());
        let index = store.index();
        let image =
            index.image_id_for_reference(reference).and_then(|id| index.image(id)).cloned().ok_or_else(|| {
                Error::not_found(format!("An image does not exist locally with the tag: {}", reference.familiar_name()))
            })?;
        let images = images.iter().map(|id| index.find(id).cloned()).collect::<Result<Vec<_>>>()?;
        let repository = format!("{}/{}", reference.registry, reference.repository);
        report_progress(progress, None, &format!("The push refers to repository [{repository}]"), 0, 0).await?;
        let client = RegistryClient::open(
            &registries.endpoint_for_image(reference).await,
            reference,
            auth,
            RequestedRepositoryScope::Push,
        )
        .await?;
        let push = ImagePush { store, client, reference, progress };
        let tag = reference.tag.clone().unwrap_or_default();
        let pushed = match images.as_slice() {
            [] => push.push_image(&image, &ConfigBlob::for_image(store, &image)?, Some(&tag)).await,
            several => push.push_manifest_list(several, &tag).await,
        };
        let PushedManifest { digest, size, bodies, .. } =
            pushed.map_err(RegistryError::into_error_without_image_name)?;
        let name = ImageReference { tag: None, digest: Some(digest.to_string()), ..reference.clone() };
        record_digest(store, name, image.id.clone(), bodies, now).await?;
        report_progress(progress, None, &format!("{tag}: digest: {digest} size: {size}"), 0, 0).await?;
        let pushed = Progress::Pushed { tag, digest: digest.to_string(), size };
        progress.send(pushed).await.map_err(|_| RegistryError::Cancelled.into_error_without_image_name())
    })
}

/// Gives an image the reference by digest under which it was pushed. The manifests are stored too, because a node that
/// copies the image from this one needs them to prove that digest to a third node.
async fn record_digest(
    store: &Arc<ContentStore>,
    name: ImageReference,
    id: Digest,
    manifests: Vec<Vec<u8>>,
    now: Timestamp,
) -> RegistryResult<()> {
    let index = store.index();
    let is_stored =
        |body: &Vec<u8>| index.image(&id).is_some_and(|image| image.record.manifests.contains(&Digest::compute(body)));
    if index.image_id_for_reference(&name) == Some(&id) && manifests.iter().all(is_stored) {
        return Ok(());
    }
    let store = Arc::clone(store);
    run_on_blocking_pool(move || {
        match store.store_manifests(&id, &manifests, |index| index.set_reference(name, &id, now)) {
            // If the image was removed meanwhile, there is no need to record its digest.
            Err(_) if store.index().image(&id).is_none() => Ok(()),
            outcome => outcome,
        }
    })
    .await
}

/// Pushes a managed plugin: the layers of the image that it runs from, and its own config.
pub(crate) async fn push_plugin(
    store: &Arc<ContentStore>,
    registries: &RegistrySettings,
    reference: &ImageReference,
    (image, config): (&str, Vec<u8>),
    auth: Option<&RegistryAuth>,
    progress: &ProgressSender,
) -> Result<()> {
    let image = Arc::clone(store.index().find(image)?);
    let repository = format!("{}/{}", reference.registry, reference.repository);
    report_progress(progress, None, &format!("The push refers to repository [{repository}]"), 0, 0).await?;
    let client = RegistryClient::open(
        &registries.endpoint_for_image(reference).await,
        reference,
        auth,
        RequestedRepositoryScope::Push,
    )
    .await?;
    let push = ImagePush { store, client, reference, progress };
    let config = ConfigBlob { blob: config, media_type: Some(PLUGIN_CONFIG) };
    let tag = reference.tag.clone().unwrap_or_default();
    let pushed = push.push_image(&image, &config, Some(&tag)).await;
    let PushedManifest { digest, size, .. } = pushed.map_err(RegistryError::into_error_without_image_name)?;
    report_progress(progress, None, &format!("{tag}: digest: {digest} size: {size}"), 0, 0).await?;
    Ok(())
}

/// The config blob of an image or a plugin.
struct ConfigBlob {
    blob: Vec<u8>,
    /// The config's media type; `None` for an image config.
    media_type: Option<&'static str>,
}

impl ConfigBlob {
    fn for_image(store: &ContentStore, image: &StoredImage) -> Result<Self> {
        Ok(Self { blob: store.read_json_blob(&image.id)?, media_type: None })
    }
}

/// The media type, digest and size of a pushed manifest.
struct PushedManifest {
    media_type: &'static str,
    digest: Digest,
    size: u64,
    /// The manifest itself and, if it is a list, the manifests that it names.
    bodies: Vec<Vec<u8>>,
}

impl ImagePush<'_> {
    /// Pushes one image per platform and then their manifest list.
    async fn push_manifest_list(&self, images: &[Arc<StoredImage>], tag: &str) -> RegistryResult<PushedManifest> {
        let mut list = ManifestList { schema_version: 2, media_type: DOCKER_LIST.into(), manifests: Vec::new() };
        let mut media_type = DOCKER_LIST;
        let mut bodies = Vec::new();
        for image in images {
            let pushed = self.push_image(image, &ConfigBlob::for_image(self.store, image)?, None).await?;
            if pushed.media_type == OCI_MANIFEST {
                media_type = OCI_INDEX;
            }
            let found = Descriptor {
                platform: Some(Platform::from_image_config(&image.config)),
                ..new_descriptor(pushed.media_type, &pushed.digest, pushed.size)
            };
            list.manifests.push(found);
            bodies.extend(pushed.bodies);
        }
        media_type.clone_into(&mut list.media_type);
        let mut pushed = self.push_manifest(media_type, &list, Some(tag)).await?;
        pushed.bodies.extend(bodies);
        Ok(pushed)
    }

    /// Uploads a manifest under `tag`, or under its digest if there is no tag.
    async fn push_manifest(
        &self,
        media_type: &'static str,
        manifest: &impl Serialize,
        tag: Option<&str>,
    ) -> RegistryResult<PushedManifest> {
        let body = serde_json::to_vec(manifest).map_err(|e| ImageError::Archive(e.to_string()))?;
        let digest = Digest::compute(&body);
        let name = tag.map_or_else(|| digest.to_string(), str::to_owned);
        let mut attempt = 0;
        while let Err(failure) = self.client.put_manifest(&name, media_type, &body).await {
            attempt += 1;
            self.pause_or_give_up(None, attempt, failure).await?;
        }
        Ok(PushedManifest { media_type, digest, size: body.len() as u64, bodies: vec![body] })
    }

    /// Pushes an image's layers, then its config, then its manifest.
    async fn push_image(
        &self,
        image: &StoredImage,
        config: &ConfigBlob,
        tag: Option<&str>,
    ) -> RegistryResult<PushedManifest> {
        let mut layers = Vec::new();
        let mut pins = vec![self.store.protect_from_gc(&image.id)];
        for chain_id in image.chain.iter() {
            pins.push(self.store.protect_from_gc(chain_id));
            let layer = self.store.index().layer(chain_id).cloned();
            layers.push(layer.ok_or_else(|| RegistryError::Other(Error::not_found("the image was removed")))?);
        }
        // Docker shows the topmost layer first.
        for layer in layers.iter().rev() {
            report_progress(self.progress, Some(layer.diff_id.short_hex()), "Preparing", 0, 0).await?;
        }
        // Collect the futures first: a closure over references is not `Send` for every lifetime.
        let work: Vec<_> = layers.iter().map(|layer| self.push_layer(layer)).collect();
        let uploads = stream::iter(work).buffered(self.client.transfers.uploads_max).try_collect::<Vec<_>>();
        let id = Digest::compute(&config.blob);
        let size = config.blob.len() as u64;
        let (sent, has_config) = tokio::try_join!(uploads, self.client.has_blob(&id))?;
        if !has_config {
            let config = BlobToPush { digest: &id, size, content: BlobContent::Here(&config.blob), mount_source: None };
            self.upload_blob_with_retries(id.short_hex(), &config).await?;
        }
        let (media_type, mut manifest) = build_image_manifest(&id, size, sent.iter().map(|(sent, _)| sent));
        if let Some(kind) = config.media_type {
            kind.clone_into(&mut manifest.config.media_type);
        }
        self.push_manifest(media_type, &manifest, tag).await
    }

    async fn push_layer(&self, layer: &Arc<LayerRecord>) -> RegistryResult<(PushedLayer, GcProtectionGuard)> {
        let id = layer.diff_id.short_hex();
        // Two pushes must not compress the same layer twice.
        let work_lock = self.store.per_digest_mutex(&layer.chain_id);
        let turn = work_lock.lock().await;
        let store = Arc::clone(self.store);
        let chain_id = layer.chain_id.clone();
        let missing = || ImageError::Archive("the image was removed while it was pushed".into());
        let (blob, pin) = run_on_blocking_pool(move || {
            let layer = store.index().layer(&chain_id).cloned().ok_or_else(missing)?;
            store.ensure_compressed_blob(&layer)
        })
        .await?;
        drop(turn);
        let sent = PushedLayer { digest: blob.digest, size: blob.size, zstd: blob.zstd };
        if self.client.has_blob(&sent.digest).await? {
            report_progress(self.progress, Some(id), "Layer already exists", 0, 0).await?;
            return Ok((sent, pin));
        }
        let mount_source = self.cross_repo_mount_source(&layer.chain_id);
        let content = BlobContent::File(self.store.blob_path(&sent.digest));
        let blob = BlobToPush { digest: &sent.digest, size: sent.size, content, mount_source: mount_source.as_deref() };
        let status = match (self.upload_blob_with_retries(id, &blob).await?, &mount_source) {
            (UploadOutcome::Mounted, Some(other)) => format!("Mounted from {other}"),
            _ => "Pushed".to_owned(),
        };
        report_progress(self.progress, Some(id), &status, 0, 0).await?;
        Ok((sent, pin))
    }

    /// Returns another repository of this registry that has the layer, according to earlier pulls and pushes. The
    /// registry can then mount the blob from there, which saves the upload.
    fn cross_repo_mount_source(&self, chain_id: &Digest) -> Option<String> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.chain.contains(chain_id));
        let mut names = images.flat_map(|image| image.names.iter()).filter(|name| name.digest.is_some());
        let found = names
            .find(|name| name.registry == self.reference.registry && name.repository != self.reference.repository)?;
        Some(found.repository.clone())
    }

    /// Uploads a blob, retrying transient failures.
    async fn upload_blob_with_retries(&self, id: &str, blob: &BlobToPush<'_>) -> RegistryResult<UploadOutcome> {
        let mut attempt = 0;
        loop {
            let failure = match self.try_upload_blob(id, blob).await {
                Ok(sending) => return Ok(sending),
                Err(failure) => failure,
            };
            attempt += 1;
            if attempt == 1 && matches!(failure, RegistryError::Denied(_)) {
                // The token may have expired between the two requests of the upload.
                continue;
            }
            self.pause_or_give_up(Some(id), attempt, failure).await?;
        }
    }

    /// Waits until the next attempt is due, or returns `failure` if there is to be none. `id` names the progress line.
    async fn pause_or_give_up(&self, id: Option<&str>, attempt: u32, failure: RegistryError) -> RegistryResult<()> {
        if !failure.is_transient() || attempt >= self.client.transfers.attempts_max {
            return Err(failure);
        }
        let pause = retry_delay(attempt).max(failure.retry_after());
        report_progress(self.progress, id, &format!("Retrying in {} seconds", pause.as_secs().max(1)), 0, 0).await?;
        tokio::time::sleep(pause).await;
        Ok(())
    }

    async fn try_upload_blob(&self, id: &str, blob: &BlobToPush<'_>) -> RegistryResult<UploadOutcome> {
        let UploadStartResponse::At(location) = self.client.start_upload(blob.digest, blob.mount_source).await? else {
            return Ok(UploadOutcome::Mounted);
        };
        let flow = UploadIdleDeadline::new();
        let body = match &blob.content {
            BlobContent::Here(bytes) => bytes.to_vec().into(),
            BlobContent::File(path) => {
                file_to_request_body(path.clone(), id.to_owned(), blob.size, self.progress.clone(), flow.clone())
                    .await?
            }
        };
        self.client.finish_upload(&location, (blob.digest, blob.size), body, &flow).await?;
        Ok(UploadOutcome::Sent)
    }
}

/// A blob to push.
struct BlobToPush<'a> {
    digest: &'a Digest,
    size: u64,
    content: BlobContent<'a>,
    /// Another repository from which the registry may be able to mount the blob.
    mount_source: Option<&'a str>,
}

enum BlobContent<'a> {
    Here(&'a [u8]),
    File(PathBuf),
}

enum UploadOutcome {
    Sent,
    Mounted,
}

/// The digest, size and compression of a pushed layer.
struct PushedLayer {
    digest: Digest,
    size: u64,
    zstd: bool,
}

/// Streams a file as a request body and reports upload progress.
async fn file_to_request_body(
    path: PathBuf,
    id: String,
    size: u64,
    progress: ProgressSender,
    flow: UploadIdleDeadline,
) -> RegistryResult<reqwest::Body> {
    let file = tokio::fs::File::open(&path).await.map_err(ImageError::wrap_file_error("opening", &path))?;
    let step = size / REPORTS_PER_LAYER + 1;
    let state = (ReaderStream::with_capacity(file, CHUNK_BYTES), 0_u64, 0_u64);
    let chunks = stream::try_unfold(state, move |(mut file, mut sent, mut reported)| {
        let id = id.clone();
        let progress = progress.clone();
        let flow = flow.clone();
        async move {
            let Some(chunk) = file.try_next().await? else { return Ok(None) };
            sent += chunk.len() as u64;
            flow.record_progress(sent >= size);
            if sent >= reported + step || sent == size {
                reported = sent;
                let gone = |_| std::io::Error::other("the client stopped reading the progress");
                report_progress(&progress, Some(&id), "Pushing", sent, size).await.map_err(gone)?;
            }
            Ok::<_, std::io::Error>(Some((chunk, (file, sent, reported))))
        }
    });
    Ok(reqwest::Body::wrap_stream(chunks))
}

/// Builds the image manifest: in OCI format if a layer uses zstd, otherwise in Docker's.
fn build_image_manifest<'a>(
    config: &Digest,
    config_size: u64,
    layers: impl Iterator<Item = &'a PushedLayer> + Clone,
) -> (&'static str, Manifest) {
    let is_oci = layers.clone().any(|layer| layer.zstd);
    let (media_type, config_type) = if is_oci { (OCI_MANIFEST, OCI_CONFIG) } else { (DOCKER_MANIFEST, DOCKER_CONFIG) };
    let layer_type = |layer: &PushedLayer| match (is_oci, layer.zstd) {
        (false, _) => DOCKER_LAYER,
        (true, false) => OCI_LAYER_GZIP,
        (true, true) => OCI_LAYER_ZSTD,
    };
    let manifest = Manifest {
        schema_version: 2,
        media_type: media_type.to_owned(),
        config: new_descriptor(config_type, config, config_size),
        layers: layers.map(|layer| new_descriptor(layer_type(layer), &layer.digest, layer.size)).collect(),
    };
    (media_type, manifest)
}
