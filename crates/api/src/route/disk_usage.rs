//! Disk usage: `GET /system/df`.

use crate::backend::ApiBackend;
use crate::error::HandlerResult;
use crate::extractors::QueryParams;
use crate::json::container_list::Summary as ContainerSummary;
use crate::json::disk_usage_summary::add_summaries;
use crate::json::image::{Summary as ImageSummary, compute_layer_disk_usage};
use crate::json::volume::{Volume, VolumeUsageData};
use crate::route::images::images_with_layer_sizes;
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::State;
use serde_json::{Value, json};
use skep_build::CacheMountInfo;
use skep_model::{Error, Result};
use skep_os::now;
use std::path::{Path, PathBuf};

const TYPES: [&str; 4] = ["container", "image", "volume", "build-cache"];
/// Maximum number of directory entries scanned per volume. Larger volumes report an unknown size.
const VOLUME_ENTRIES_MAX: usize = 1_000_000;

pub(crate) async fn get_disk_usage(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let types = query.get_all("type");
    if let Some(unknown) = types.iter().find(|kind| !TYPES.contains(&kind.as_str())) {
        return Err(Error::invalid(format!("unknown object type: {unknown}")).into());
    }
    let wanted = |kind: &str| types.is_empty() || types.iter().any(|t| t == kind);
    let mut report = serde_json::Map::new();
    if wanted("image") {
        let (layers, images) = image_usage(&backend, version);
        report.insert("LayersSize".into(), layers.into());
        report.insert("Images".into(), images);
    }
    if wanted("container") {
        report.insert("Containers".into(), container_usage(&backend).await);
    }
    if wanted("volume") {
        report.insert("Volumes".into(), volume_usage(&backend).await?);
    }
    if wanted("build-cache") {
        // Cached build steps are stored as images and counted with those.
        let caches = backend.engine.image_builder().list_cache_mounts().await?;
        report.insert("BuilderSize".into(), json!(caches.iter().map(|cache| cache.size).sum::<u64>()));
        report.insert("BuildCache".into(), caches.iter().map(build_cache_json).collect());
    }
    if version.is_at_least(52) {
        add_summaries(&mut report, query.get_bool("verbose"));
    }
    // Clients read these fields even if they have not asked for them.
    report.entry("LayersSize").or_insert_with(|| 0.into());
    for list in ["Images", "Containers", "Volumes", "BuildCache"] {
        report.entry(list).or_insert(Value::Null);
    }
    crate::error::ok_json(&report)
}

fn build_cache_json(cache: &CacheMountInfo) -> Value {
    json!({
        "ID": cache.id,
        "Parent": "",
        "Type": "exec.cachemount",
        "Description": cache.description,
        "InUse": cache.in_use,
        "Shared": false,
        "Size": cache.size,
        "CreatedAt": cache.created.to_rfc3339(),
        "LastUsedAt": cache.last_used.to_rfc3339(),
        "UsageCount": cache.uses,
    })
}

fn image_usage(backend: &ApiBackend, version: ApiVersion) -> (u64, Value) {
    let containers = backend.engine.list_containers();
    let sized = images_with_layer_sizes(backend);
    let layers = compute_layer_disk_usage(&sized);
    let summaries = sized.iter().zip(&layers.shared).map(|((image, _), shared)| {
        let mut summary = ImageSummary::from_model(image, version);
        let users = containers.iter().filter(|info| info.image_id == image.id).count();
        summary.containers = i64::try_from(users).unwrap_or(i64::MAX);
        summary.shared_size = i64::try_from(*shared).unwrap_or(i64::MAX);
        summary
    });
    (layers.total, json!(summaries.collect::<Vec<_>>()))
}

async fn container_usage(backend: &ApiBackend) -> Value {
    let mut summaries = Vec::new();
    for info in backend.engine.list_containers() {
        // A container that was removed in the meantime is listed without a size.
        let size = backend.engine.container_disk_usage(info.id.as_str()).await.ok();
        summaries.push(ContainerSummary::from_model(&info, size, now()));
    }
    json!(summaries)
}

async fn volume_usage(backend: &ApiBackend) -> Result<Value> {
    let containers = backend.engine.list_containers();
    let mut all = Vec::new();
    for volume in backend.engine.volume_list() {
        let users = containers.iter().filter(|info| info.mounts.iter().any(|mount| mount.name == volume.name)).count();
        let path = PathBuf::from(&volume.mountpoint);
        let size = match volume.is_stored_in_data_root() {
            true => tokio::task::spawn_blocking(move || directory_size(&path))
                .await
                .map_err(|error| Error::internal(format!("cannot measure a volume: {error}")))?,
            false => None,
        };
        let mut wire = Volume::from_model(&volume);
        wire.usage_data =
            Some(VolumeUsageData { ref_count: i64::try_from(users).unwrap_or(i64::MAX), size: size.unwrap_or(-1) });
        all.push(wire);
    }
    Ok(json!(all))
}

/// Sums the sizes of all regular files under `root`, without following symlinks. Unreadable entries are skipped.
/// Returns `None` if there are too many entries.
pub(crate) fn directory_size(root: &Path) -> Option<i64> {
    let mut pending = vec![root.to_owned()];
    let mut total: u64 = 0;
    let mut entries = 0;
    while let Some(directory) = pending.pop() {
        let Ok(children) = std::fs::read_dir(directory) else { continue };
        for child in children.flatten() {
            entries += 1;
            if entries > VOLUME_ENTRIES_MAX {
                return None;
            }
            match child.metadata() {
                Ok(meta) if meta.is_dir() => pending.push(child.path()),
                Ok(meta) if meta.is_file() => total += meta.len(),
                _ => {}
            }
        }
    }
    i64::try_from(total).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_as_large_as_its_files() {
        let root = std::env::temp_dir().join(format!("skep-api-df-{}", std::process::id()));
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::fs::write(root.join("a/x"), [0; 100]).unwrap();
        std::fs::write(root.join("a/b/y"), [0; 11]).unwrap();
        std::os::unix::fs::symlink("/", root.join("link")).unwrap();
        let size = directory_size(&root);
        std::fs::remove_dir_all(&root).unwrap();
        assert_eq!(size, Some(111));
        assert_eq!(directory_size(Path::new("/nonexistent")), Some(0));
    }
}
