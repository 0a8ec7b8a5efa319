//! Brings the images of a task to this node: from another node if one has them, else from their registry.

use crate::image_sharing::{ImageFetchOutcome, ImageSharing, SwarmLayerSource};
use crate::pull_backoff::PullBackoff;
use skep_engine::Engine;
use skep_image::progress::Progress;
use skep_image::{PeerLayerSource, RegistryAuth};
use skep_model::container::MountKind;
use skep_model::image::ImageReference;
use skep_model::node_images_and_volumes::PinnedImageRef;
use skep_model::service::PullCredentials;
use skep_model::task::Task;
use skep_model::{Error, ErrorKind, Result};
use skep_recurring::KeyedLogLimiter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Timeout for asking the registry whether a tag now points to a different image. After the timeout, the local image is
/// used.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);
const PULL_PROGRESS_QUEUE: usize = 64;

pub(crate) struct TaskImageFetcher {
    engine: Engine,
    /// Image sharing with other nodes; `None` outside a swarm.
    pub(crate) sharing: Option<Arc<ImageSharing>>,
    /// Rate-limits the logging of failed pulls per image, since tasks are recreated repeatedly.
    pulls: KeyedLogLimiter<String>,
    pub(crate) backoff: PullBackoff,
}

fn pull_cancelled_error() -> Error {
    Error::unavailable("the pull was given up")
}

/// The registry's advice is `docker login`, which the user has usually done: the login only did not reach the swarm.
fn suggest_login(mut error: Error, task: &Task, image: &str) -> Error {
    if error.message.contains("pull access denied") && registry_auth_for_image(task, image).is_none() {
        error.message.push_str("; for a private image, give --with-registry-auth");
    }
    error
}

impl TaskImageFetcher {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine, sharing: None, pulls: KeyedLogLimiter::default(), backoff: PullBackoff::default() }
    }

    /// Returns the id of the local image that has the id or the content digest given in `pin`, if there is one.
    pub(crate) fn find_pinned_image_locally(&self, pin: &PinnedImageRef) -> Option<String> {
        let images = self.engine.images();
        let equal =
            || images.image_inventory().into_iter().find(|held| held.content == pin.content).map(|held| held.id);
        images.resolve(&pin.id).ok().map(|image| image.id).or_else(equal)
    }

    /// Makes the task's image and the images that it mounts available locally. Returns the first pull error, like
    /// [`TaskImageFetcher::ensure_image`].
    pub(crate) async fn ensure_all_task_images(
        &self,
        task: &Task,
        cancel: &CancellationToken,
    ) -> Result<Option<Error>> {
        let mut not_pulled = self.ensure_task_image(task, cancel).await?;
        for mount in task.spec.container.mounts.iter().filter(|mount| mount.kind == MountKind::Image) {
            let failed = self.ensure_image(task, &mount.source, cancel).await?;
            not_pulled = not_pulled.or(failed);
        }
        Ok(not_pulled)
    }

    /// Makes the image in the task's spec available locally, like [`TaskImageFetcher::ensure_image`]. If the task is
    /// pinned to an exact image build, another image of the same name is never used instead.
    pub(crate) async fn ensure_task_image(&self, task: &Task, cancel: &CancellationToken) -> Result<Option<Error>> {
        let container = &task.spec.container;
        let (Some(pin), Some(sharing)) = (&container.image_pin, &self.sharing) else {
            return self.ensure_image(task, &container.image, cancel).await;
        };
        let is_here = || self.find_pinned_image_locally(pin).is_some();
        let fetch = Box::pin(sharing.fetch_image(task, &container.image, Some(pin), false, &is_here));
        match cancel.run_until_cancelled(fetch).await.ok_or_else(pull_cancelled_error)? {
            ImageFetchOutcome::Here => Ok(None),
            ImageFetchOutcome::OldLeader => self.ensure_image(task, &container.image, cancel).await,
            ImageFetchOutcome::Pull(_) => Err(Error::internal("the leader asked this node to pull a pinned image")),
            ImageFetchOutcome::Failed(error) => {
                let name = ImageReference::parse(&container.image)?.with_default_tag().to_familiar_string();
                Err(error.context(format!("No such image: {name} ({})", pin.id.get(7..19).unwrap_or(&pin.id))))
            }
        }
    }

    /// Makes `image` available locally.
    ///
    /// If `image` has a digest, any local copy is enough. If it is a tag, the registry is asked, because the tag may
    /// point to a new image. The task can still start with the registry unreachable, provided that a manager has an
    /// image of that name. Locally built images are used as they are.
    ///
    /// Returns the pull error, if any, so that the caller can report it if the image turns out to be missing.
    pub(crate) async fn ensure_image(
        &self,
        task: &Task,
        image: &str,
        cancel: &CancellationToken,
    ) -> Result<Option<Error>> {
        let reference = ImageReference::parse(image)?.with_default_tag();
        let brought =
            cancel.run_until_cancelled(Box::pin(self.fetch_from_node_or_registry(task, image, reference))).await;
        let failed = brought.unwrap_or_else(|| Err(pull_cancelled_error())).err();
        if let Some(error) = &failed
            && self.pulls.record_failure(&image.to_owned(), error, Instant::now()).is_some()
        {
            tracing::warn!(image, %error, "pulling the image of a task failed");
        }
        cancel
            .run_until_cancelled(Box::pin(self.verify_same_image_as_on_managers(task, image)))
            .await
            .ok_or_else(pull_cancelled_error)??;
        Ok(failed.map(|error| suggest_login(error, task, image)))
    }

    /// Verifies that the tag `image` means the same image on this node as on a manager.
    ///
    /// This node's copy could have been built on a worker node and fetched for a different service, for which the user
    /// chose to trust that worker's builds. That trust does not extend to `task`.
    async fn verify_same_image_as_on_managers(&self, task: &Task, image: &str) -> Result<()> {
        let local = self.engine.images().resolve(image).ok().filter(|_| !image.contains('@'));
        let is_unproven = local.is_some_and(|local| {
            !local.last_tag_time.is_set() && !local.repo_tags.is_empty() && local.repo_digests.is_empty()
        });
        let Some(sharing) = self.sharing.as_ref().filter(|_| is_unproven) else { return Ok(()) };
        // Only missing layers are transferred, so this is cheap if the copy is the right one.
        match sharing.fetch_image(task, image, None, false, &|| false).await {
            ImageFetchOutcome::Failed(error) if error.kind == ErrorKind::Forbidden => {
                Err(error.context(format!("No such image: {image}")))
            }
            // If a manager has the tag but cannot send it now, the copy keeps the task running.
            _ => Ok(()),
        }
    }

    async fn fetch_from_node_or_registry(&self, task: &Task, image: &str, mut reference: ImageReference) -> Result<()> {
        let images = self.engine.images();
        let local = images.resolve(image).ok();
        let is_tag = reference.digest.is_none();
        if let Some(local) = &local {
            let is_copy = !local.last_tag_time.is_set() && !local.repo_tags.is_empty();
            if !is_tag || (local.repo_digests.is_empty() && !is_copy) {
                return Ok(());
            }
        }
        if is_tag && !self.backoff.is_waiting(task, image) {
            let auth = registry_auth_for_image(task, image);
            let asked = tokio::time::timeout(REGISTRY_TIMEOUT, images.fetch_tag_digest(image, auth)).await;
            reference.digest = asked.ok().and_then(Result::ok);
        }
        let is_current =
            |digest: &String| local.iter().flat_map(|local| &local.repo_digests).any(|known| known.ends_with(digest));
        if local.is_some() && reference.digest.as_ref().is_none_or(is_current) {
            return Ok(());
        }
        let Some(sharing) = &self.sharing else { return self.pull(task, image, None).await };
        let exact = reference.to_familiar_string();
        let is_here = || images.resolve(&exact).is_ok();
        if reference.digest.is_none() {
            // The registry may just be slow, and it is more authoritative about the tag than any node.
            let Err(error) = self.pull(task, image, None).await else { return Ok(()) };
            return match sharing.fetch_image(task, &exact, None, false, &is_here).await {
                ImageFetchOutcome::Here => Ok(()),
                _ => Err(error),
            };
        }
        match sharing.fetch_image(task, &exact, None, true, &is_here).await {
            ImageFetchOutcome::Here if is_tag => {
                let images = images.clone();
                let exact = exact.clone();
                let tag = image.to_owned();
                let tagged = tokio::task::spawn_blocking(move || images.tag(&exact, &tag)).await;
                tagged.map_err(|error| Error::internal(error.to_string()))?
            }
            ImageFetchOutcome::Here => Ok(()),
            ImageFetchOutcome::Pull(_turn) => {
                let layers = SwarmLayerSource::new(sharing, task, &exact);
                self.pull(task, image, (!is_tag).then_some(&layers)).await?;
                // Report before releasing the turn, or the next node would pull too.
                sharing.report_inventory_now().await;
                Ok(())
            }
            ImageFetchOutcome::OldLeader | ImageFetchOutcome::Failed(_) => self.pull(task, image, None).await,
        }
    }

    async fn pull(&self, task: &Task, image: &str, nearer: Option<&dyn PeerLayerSource>) -> Result<()> {
        let (sender, mut progress) = mpsc::channel(PULL_PROGRESS_QUEUE);
        let drain = async move {
            while let Some(step) = progress.recv().await {
                let is_unpacked = matches!(step, Progress::Status { status, .. } if status == "Pull complete");
                if let Some(sharing) = self.sharing.as_ref().filter(|_| is_unpacked) {
                    sharing.layer_came.notify_one();
                }
            }
        };
        let auth = registry_auth_for_image(task, image);
        let pull = self.engine.images().pull_preferring_peer_layers(image, nearer, auth, sender);
        self.backoff.run(task, image, async { tokio::join!(pull, drain).0 }).await
    }
}

/// Returns the task's registry credentials, unless `image` is in a different registry than they were given for.
fn registry_auth_for_image(task: &Task, image: &str) -> Option<RegistryAuth> {
    let container = &task.spec.container;
    let PullCredentials { username, password, identity_token, .. } = container.pull_auth.clone();
    let registry = |image| ImageReference::parse(image).ok().map(|reference| reference.registry);
    let given = !container.pull_auth.is_empty() && registry(image) == registry(&container.image);
    given.then_some(RegistryAuth { username, password, identity_token })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_go_to_their_own_registry_only() {
        let mut task = Task::default();
        let container = &mut Arc::make_mut(&mut task.spec).container;
        container.image = "a.example/web".into();
        container.pull_auth.password = "p".into();
        assert!(
            registry_auth_for_image(&task, "a.example/tools").is_some()
                && registry_auth_for_image(&task, "b.example/tools").is_none()
        );
    }

    #[test]
    fn a_denied_pull_names_the_flag_only_if_the_task_has_no_login() {
        let suggests = |task: &Task, message: &str| {
            suggest_login(Error::not_found(message), task, "a.example/web").message.ends_with("--with-registry-auth")
        };
        let mut task = Task::default();
        assert!(suggests(&task, "pull access denied for a.example/web") && !suggests(&task, "manifest unknown"));
        let container = &mut Arc::make_mut(&mut task.spec).container;
        container.image = "a.example/web".into();
        container.pull_auth.password = "p".into();
        assert!(!suggests(&task, "pull access denied for a.example/web"));
    }
}
