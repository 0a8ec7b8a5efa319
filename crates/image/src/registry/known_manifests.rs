//! Fetches each manifest only once. Docker Hub counts a GET of one against its limit of pulls, but no HEAD.

use crate::store::ContentStore;
use skep_os::lock_ignoring_poison;
use skep_registry::{Digest, FetchedManifest, RegistryClient, RegistryError, RegistryResult};
use std::sync::Arc;

const RECENT_MAX: usize = 64;
const RECENT_BYTES_MAX: usize = 64 << 10;

/// Returns the digest of the manifest `wanted`, or `None` if only a GET can tell.
pub(super) async fn ask_for_digest(client: &RegistryClient, wanted: &str) -> RegistryResult<Option<Digest>> {
    match client.fetch_manifest_digest(wanted).await {
        Ok(stated) => Ok(Digest::parse(wanted).ok().or(stated)),
        Err(failure @ (RegistryError::Unreachable(_) | RegistryError::BadCredentials(_)))
            if !failure.lacks_reason() =>
        {
            Err(failure)
        }
        // Not every registry supports HEAD, and only a failed GET has a body with the reason.
        Err(_) => Ok(None),
    }
}

/// The registry is asked even for a known digest, because it decides whether this client may have the image.
pub(super) async fn fetch_manifest(
    store: &Arc<ContentStore>,
    client: &RegistryClient,
    wanted: &str,
) -> RegistryResult<FetchedManifest> {
    let is_new_digest = match Digest::parse(wanted) {
        Ok(digest) => find_known(store, digest).await.is_none(),
        Err(_tag) => false,
    };
    if !is_new_digest
        && let Some(digest) = ask_for_digest(client, wanted).await?
        && let Some(known) = find_known(store, digest).await
    {
        return Ok(known);
    }
    let found = client.fetch_manifest(wanted).await?;
    if found.body.len() <= RECENT_BYTES_MAX {
        let mut recent = lock_ignoring_poison(&store.recent_manifests);
        recent.retain(|other| other.digest != found.digest);
        recent.push_front(found.clone());
        recent.truncate(RECENT_MAX);
    }
    Ok(found)
}

async fn find_known(store: &Arc<ContentStore>, digest: Digest) -> Option<FetchedManifest> {
    let recent = lock_ignoring_poison(&store.recent_manifests).iter().find(|one| one.digest == digest).cloned();
    if recent.is_some() {
        return recent;
    }
    let store = Arc::clone(store);
    // A missing or damaged copy is fetched again.
    let body = tokio::task::spawn_blocking(move || store.read_json_blob(&digest)).await.ok()?.ok()?;
    FetchedManifest::from_stored(body)
}
