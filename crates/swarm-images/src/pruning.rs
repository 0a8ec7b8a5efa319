//! Removes unused images while the disk usage of the data root is above the configured threshold.

use crate::replaceable_images::ReplaceableImages;
use skep_engine::Engine;
use skep_image::UntaggedOrDeletedImage;
use skep_model::Timestamp;
use skep_model::container::ContainerInfo;
use skep_model::image::ImageInfo;
use skep_model::service::Service;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before trying to prune images again after an attempt that removed none. It is long because each attempt asks
/// the swarm leader whether the unused images also exist elsewhere.
const IDLE_DELAY: Duration = Duration::from_secs(60);
/// Minimum age of an image before it is pruned, because an image that was just built, loaded or pulled is probably
/// about to be used.
const PRUNE_AGE_MIN: Duration = Duration::from_secs(3600);
const DEFAULT_PERCENT: u8 = 80;
/// The default leaves a disk with this much free space alone.
const PLENTY_BYTES: u64 = 10 << 30;
const BUILD_CACHE_AGE_MIN: Duration = Duration::from_secs(24 * 3600);
const BUILD_CACHE_INTERVAL: Duration = Duration::from_secs(3600);

/// When unused images are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImagePruning {
    Never,
    /// The default. Nobody has asked for it, so it removes only what is known to be replaceable.
    Cautious,
    AtPercent(u8),
}

/// Prunes the oldest unused images whenever the usage of bytes or inodes reaches the threshold, until it falls below
/// that. The caller can suspend pruning by returning `false` from the callback `may`. `services` lists those that this
/// node knows.
pub async fn auto_prune_images(
    engine: Engine,
    data_root: &Path,
    pruning: ImagePruning,
    may: impl Fn() -> bool,
    services: impl Fn() -> Vec<Arc<Service>>,
) -> Infallible {
    let (percent, mut replaceable) = match pruning {
        ImagePruning::Never => match std::future::pending::<Infallible>().await {},
        ImagePruning::Cautious => (DEFAULT_PERCENT, Some(ReplaceableImages::default())),
        ImagePruning::AtPercent(percent) => (percent, None),
    };
    let is_full = || {
        let Ok(disk) = rustix::fs::statvfs(data_root) else { return false };
        let used_inodes = disk.f_files.saturating_sub(disk.f_ffree);
        is_disk_usage_over_threshold(disk.f_blocks - disk.f_bfree, disk.f_bavail, percent)
            && (pruning != ImagePruning::Cautious || disk.f_bavail.saturating_mul(disk.f_frsize) < PLENTY_BYTES)
            || used_inodes > 0 && is_disk_usage_over_threshold(used_inodes, disk.f_ffree, percent)
    };
    let mut logged = Vec::new();
    let mut caches_due_at = Instant::now();
    loop {
        let is_due = || may() && is_full();
        let round = prune_images_while_disk_full(&engine, percent, is_due, replaceable.as_mut(), &services).await;
        if pruning == ImagePruning::Cautious && Instant::now() >= caches_due_at && is_full() {
            prune_build_caches(&engine).await;
            caches_due_at = Instant::now() + BUILD_CACHE_INTERVAL;
        }
        let spared = if is_full() { round.spared } else { Vec::new() };
        if !spared.is_empty() && spared != logged {
            tracing::warn!(
                images = spared.join(", "),
                "the disk stays at least {percent} % full: these unused images are kept, because no registry and \
                 no other node is known to have them. Push them, or remove them with skep rmi"
            );
        }
        logged = spared;
        tokio::time::sleep(if round.has_tried && !round.has_removed { IDLE_DELAY } else { POLL_INTERVAL }).await;
    }
}

async fn prune_build_caches(engine: &Engine) {
    let since = Timestamp::from_chrono(skep_os::now().to_chrono() - BUILD_CACHE_AGE_MIN);
    match engine.prune_stale_build_caches(since).await {
        Ok(pruned) if pruned.ids.is_empty() => {}
        Ok(pruned) => tracing::info!(bytes = pruned.bytes, "removed old build caches, because the disk is filling up"),
        Err(error) => tracing::warn!(%error, "cannot remove old build caches"),
    }
}

/// The result of one pass over the unused images.
#[derive(Default)]
struct PruneResult {
    has_tried: bool,
    has_removed: bool,
    /// Tags of the unused images that were not pruned because neither a registry nor another node is known to have
    /// them.
    spared: Vec<String>,
}

async fn prune_images_while_disk_full(
    engine: &Engine,
    percent: u8,
    is_due: impl Fn() -> bool,
    mut replaceable: Option<&mut ReplaceableImages>,
    services: impl Fn() -> Vec<Arc<Service>>,
) -> PruneResult {
    let mut round = PruneResult::default();
    for image in if is_due() { unused_images(engine) } else { Vec::new() } {
        round.has_tried = true;
        let is_replaceable = match &mut replaceable {
            Some(replaceable) => replaceable.contains(engine, &image, &services()).await,
            None => !is_local_only_image(&image),
        };
        if !is_replaceable && !engine.is_image_kept_on_another_node(&image.id).await {
            round.spared.extend(image.repo_tags);
            continue;
        }
        // A pass takes a while, and a build or pull may have moved a tag to another image since it began.
        if !engine.images().resolve(&image.id).is_ok_and(|present| present == image) {
            continue;
        }
        let names = if image.repo_tags.is_empty() { vec![image.id] } else { image.repo_tags };
        match engine.image_prune(names.clone()).await {
            Ok(removed) if removed.iter().any(|one| matches!(one, UntaggedOrDeletedImage::Deleted(_))) => {
                tracing::info!(?names, "removed an unused image, because the disk is {percent} % full");
                round.has_removed = true;
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(?names, %error, "cannot remove an unused image"),
        }
        if !is_due() {
            break;
        }
    }
    round
}

/// Returns whether an image is tagged but has no registry digest, so it cannot be pulled again.
fn is_local_only_image(image: &ImageInfo) -> bool {
    !image.repo_tags.is_empty() && image.repo_digests.is_empty()
}

/// Returns when an image was last built, tagged or added on this node.
fn image_last_modified(image: &ImageInfo, added_at: Timestamp) -> Timestamp {
    // An intermediate image of a running build has no tag yet.
    let built_at = if image.repo_tags.is_empty() { image.created } else { Timestamp::NEVER };
    image.last_tag_time.max(added_at).max(built_at)
}

/// Returns whether usage is at least `percent`. Like `df`, this excludes the blocks reserved for root.
fn is_disk_usage_over_threshold(used: u64, available: u64, percent: u8) -> bool {
    u128::from(used) * 100 >= u128::from(used + available) * u128::from(percent)
}

/// Lists the images that no container and no other image needs, oldest first.
fn unused_images(engine: &Engine) -> Vec<ImageInfo> {
    let all = engine.images().list();
    let containers = engine.list_containers();
    let now = skep_os::now();
    let mut unused = Vec::new();
    for image in &all {
        let age = now.duration_since(last_touched(engine, image));
        let is_parent = all.iter().any(|child| child.parent == image.id);
        let is_used = containers.iter().any(|container| uses_image(container, image));
        if age >= PRUNE_AGE_MIN && !is_parent && !is_used {
            unused.push(image.clone());
        }
    }
    unused.sort_by_cached_key(|image| last_touched(engine, image).max(image.created));
    unused
}

fn last_touched(engine: &Engine, image: &ImageInfo) -> Timestamp {
    image_last_modified(image, engine.images().image_added_time(&image.id))
}

/// Whether the container runs or mounts the image.
fn uses_image(container: &ContainerInfo, image: &ImageInfo) -> bool {
    let mut mounted = container.mounts.iter().filter_map(|mount| mount.image.as_ref());
    container.image_id == image.id || mounted.any(|mounted| mounted.id == image.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_image_without_a_tag_is_as_young_as_its_pull() {
        let image = ImageInfo { created: Timestamp(1), ..ImageInfo::default() };
        assert_eq!(image_last_modified(&image, Timestamp(9)), Timestamp(9));
        assert_eq!(image_last_modified(&image, Timestamp::NEVER), Timestamp(1));
    }

    #[test]
    fn only_a_tagged_image_that_no_registry_has_is_irreplaceable() {
        let built = ImageInfo { repo_tags: vec!["web:1".into()], ..ImageInfo::default() };
        let pushed = ImageInfo { repo_digests: vec!["web@sha256:1".into()], ..built.clone() };
        assert_eq!([built, pushed, ImageInfo::default()].each_ref().map(is_local_only_image), [true, false, false]);
    }
}
