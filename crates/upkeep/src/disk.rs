//! Removes unused images while the data root's disk is fuller than its operator wants.

use skep_engine::Engine;
use skep_engine::image::Removed;
use skep_model::Timestamp;
use skep_model::image::ImageInfo;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

const LOOK_PERIOD: Duration = Duration::from_secs(10);
/// Pause after a round that removed nothing: each asks the leader about every unused image.
const REST: Duration = Duration::from_secs(60);
/// An image that was built, loaded or pulled less than this ago is probably about to be used.
const YOUNG_FOR: Duration = Duration::from_secs(3600);

/// Prunes the oldest unused images whenever `percent` of the disk is used, until less is; but only
/// while it `may`.
pub async fn keep_room(engine: Engine, data_root: &Path, percent: u8, may: impl Fn() -> bool) -> Infallible {
    let is_full = || {
        rustix::fs::statvfs(data_root).is_ok_and(|disk| is_over(disk.f_blocks - disk.f_bfree, disk.f_bavail, percent))
    };
    loop {
        let (mut has_tried, mut has_removed) = (false, false);
        for image in if may() && is_full() { unused(&engine) } else { Vec::new() } {
            let names = if image.repo_tags.is_empty() { vec![image.id] } else { image.repo_tags };
            has_tried = true;
            match engine.image_prune(names.clone()).await {
                Ok(removed) if removed.iter().any(|one| matches!(one, Removed::Deleted(_))) => {
                    tracing::info!(?names, "removed an unused image, because the disk is {percent} % full");
                    has_removed = true;
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(?names, %error, "cannot remove an unused image"),
            }
            if !(may() && is_full()) {
                break;
            }
        }
        tokio::time::sleep(if has_tried && !has_removed { REST } else { LOOK_PERIOD }).await;
    }
}

/// Counts as `df` does: blocks reserved for root are not there.
fn is_over(used: u64, available: u64, percent: u8) -> bool {
    u128::from(used) * 100 >= u128::from(used + available) * u128::from(percent)
}

/// Lists the images that no container and no other image needs, oldest first.
fn unused(engine: &Engine) -> Vec<ImageInfo> {
    let (all, containers, now) = (engine.images().list(), engine.list(), skep_os::now());
    // A step of a build that goes on has no name yet.
    let touched = |image: &ImageInfo| {
        image.last_tag_time.max(if image.repo_tags.is_empty() { image.created } else { Timestamp::NEVER })
    };
    let is_needed = |image: &ImageInfo| {
        let mounted =
            containers.iter().flat_map(|info| &info.mounts).filter_map(|mount| Some(&mount.image.as_ref()?.id));
        let mut ids =
            containers.iter().map(|info| &info.image_id).chain(mounted).chain(all.iter().map(|child| &child.parent));
        ids.any(|id| *id == image.id)
    };
    let mut unused: Vec<ImageInfo> =
        all.iter().filter(|image| now.since(touched(image)) >= YOUNG_FOR && !is_needed(image)).cloned().collect();
    unused.sort_by_key(|image| image.last_tag_time.max(image.created));
    unused
}
