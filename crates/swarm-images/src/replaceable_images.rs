//! Finds out whether an unused image can be had again. That it once came from a registry does not prove that.

use crate::node_built::pull_credentials_to_registry_auth;
use skep_engine::Engine;
use skep_model::image::{ImageInfo, ImageReference};
use skep_model::service::Service;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct ReplaceableImages {
    /// When the registry was last asked in vain, by reference.
    missing: BTreeMap<String, Instant>,
}

impl ReplaceableImages {
    /// Whether a registry still serves the image, or it is a nameless leftover of a build or of a task. The logins of
    /// `services` are used for their own repositories.
    pub(crate) async fn contains(&mut self, engine: &Engine, image: &ImageInfo, services: &[Arc<Service>]) -> bool {
        if image.repo_tags.is_empty() && image.repo_digests.is_empty() {
            let is_copy = !engine.images().image_added_time(&image.id).is_set();
            return is_copy || engine.image_builder().cached_images().contains(&image.id);
        }
        if has_local_name(image) {
            return false;
        }
        self.missing.retain(|_, asked_at| asked_at.elapsed() < ASK_AGAIN_AFTER);
        for reference in &image.repo_digests {
            if self.missing.contains_key(reference) {
                continue;
            }
            if is_in_registry(engine, reference, services).await {
                return true;
            }
            self.missing.insert(reference.clone(), Instant::now());
        }
        false
    }
}

/// Whether the image has a tag in a repository from which it cannot be pulled.
fn has_local_name(image: &ImageInfo) -> bool {
    image.repo_tags.iter().any(|tag| !image.repo_digests.iter().any(|digest| is_same_repository(tag, digest)))
}

async fn is_in_registry(engine: &Engine, reference: &str, services: &[Arc<Service>]) -> bool {
    let containers = services.iter().map(|service| &service.spec.task.container);
    let mut users = containers.filter(|container| is_same_repository(&container.image, reference));
    let auth = users.find_map(|container| pull_credentials_to_registry_auth(&container.pull_auth));
    matches!(timeout(REGISTRY_TIMEOUT, engine.images().fetch_tag_digest(reference, auth)).await, Ok(Ok(_)))
}

fn is_same_repository(one: &str, other: &str) -> bool {
    match (ImageReference::parse(one), ImageReference::parse(other)) {
        (Ok(one), Ok(other)) => one.registry == other.registry && one.repository == other.repository,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_was_given_here_keeps_a_pulled_image() {
        let repo_digests = vec![format!("nginx@sha256:{}", "a".repeat(64))];
        let mut image = ImageInfo { repo_tags: vec!["nginx:1".into()], repo_digests, ..ImageInfo::default() };
        assert!(!has_local_name(&image));
        image.repo_tags.push("base:latest".into());
        assert!(has_local_name(&image));
    }
}
