//! API types for images: the responses of list, inspect, history, removal and disk usage.

use super::container::{GraphDriver, STORAGE_DRIVER};
use super::container_config::Config;
use super::{is_default, none_if_empty_map, wrapper};
use crate::filters::Filters;
use crate::version::ApiVersion;
use regex::Regex;
use serde::Serialize;
use serde_json::{Value, json};
use skep_api_types::image as shared;
use skep_image::{RegistryManifestSummary, UntaggedOrDeletedImage};
use skep_model::image::{HistoryEntry, ImageInfo, ImageReference};
use skep_model::{Error, Result, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

pub(crate) const FILTERS: [&str; 7] = ["before", "dangling", "label", "label!", "reference", "since", "until"];

wrapper!(Summary(shared::ImageSummary));

impl Summary {
    pub(crate) fn from_model(image: &ImageInfo, version: ApiVersion) -> Self {
        let mut repo_tags = image.repo_tags.clone();
        let mut repo_digests = image.repo_digests.clone();
        if !version.is_at_least(43) && repo_tags.is_empty() && repo_digests.is_empty() {
            repo_tags.push("<none>:<none>".into());
            repo_digests.push("<none>@<none>".into());
        }
        let size = i64::try_from(image.size).unwrap_or(i64::MAX);
        Self(shared::ImageSummary {
            containers: -1,
            created: image.created.as_secs(),
            id: image.id.clone(),
            labels: none_if_empty_map(image.config.labels.clone()),
            parent_id: image.parent.clone(),
            repo_digests,
            repo_tags,
            shared_size: -1,
            size,
            virtual_size: if version.is_at_least(44) { 0 } else { size },
        })
    }
}

/// Filters `images` and sorts them newest first. Unnamed intermediate images are only included with `all`. `find`
/// resolves the names in the `before` and `since` filters.
///
/// # Errors
/// A filter value is invalid or names an image that does not exist.
pub(crate) fn filter_images(
    images: Vec<ImageInfo>,
    all: bool,
    filters: &Filters,
    until: Option<Timestamp>,
    find: impl Fn(&str) -> Result<ImageInfo>,
) -> Result<Vec<ImageInfo>> {
    let dangling = filters.parse_bool("dangling")?;
    let bound = |key: &str| filters.values(key).next().map(&find).transpose();
    let before = bound("before")?;
    let since = bound("since")?;
    let patterns = filters.values("reference").map(ReferencePattern::new).collect::<Result<Vec<_>>>()?;
    let parents: BTreeSet<String> = images.iter().map(|image| image.parent.clone()).collect();
    let mut chosen: Vec<ImageInfo> = images
        .into_iter()
        .filter(|image| {
            let named = !image.repo_tags.is_empty() || !image.repo_digests.is_empty();
            let leaf = !parents.contains(&image.id);
            let tagged = !image.repo_tags.is_empty();
            (all || named || leaf)
                && dangling.is_none_or(|wanted| wanted == (!tagged && leaf))
                && before.as_ref().is_none_or(|other| image.created < other.created)
                && since.as_ref().is_none_or(|other| image.created > other.created)
                && until.is_none_or(|until| image.created < until)
                && filters.matches_label_filters(&image.config.labels)
        })
        .collect();
    if !patterns.is_empty() {
        chosen.retain_mut(|image| {
            image.repo_tags.retain(|name| patterns.iter().any(|pattern| pattern.matches(name)));
            image.repo_digests.retain(|name| patterns.iter().any(|pattern| pattern.matches(name)));
            !image.repo_tags.is_empty() || !image.repo_digests.is_empty()
        });
    }
    chosen.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.id.cmp(&b.id)));
    Ok(chosen)
}

/// A `reference` filter: a glob pattern in which `*` does not match slashes.
struct ReferencePattern {
    regex: Regex,
    has_tag: bool,
}

impl ReferencePattern {
    fn new(text: &str) -> Result<Self> {
        let mut regex = String::from("^");
        for c in text.chars() {
            match c {
                '*' => regex.push_str("[^/]*"),
                '?' => regex.push_str("[^/]"),
                other => regex.push_str(&regex::escape(&other.to_string())),
            }
        }
        regex.push('$');
        let has_tag = text.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
        let regex = Regex::new(&regex).map_err(|_| Error::invalid(format!("invalid filter 'reference={text}'")))?;
        Ok(Self { regex, has_tag })
    }

    fn matches(&self, reference: &str) -> bool {
        if self.has_tag {
            return self.regex.is_match(reference);
        }
        ImageReference::parse(reference).is_ok_and(|parsed| self.regex.is_match(&parsed.familiar_name()))
    }
}

/// Response of `GET /images/NAME/json`, with fields in Docker's order.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ImageInspect {
    id: String,
    repo_tags: Vec<String>,
    repo_digests: Vec<String>,
    parent: String,
    comment: String,
    created: String,
    docker_version: &'static str,
    author: String,
    config: Config,
    /// The legacy `ContainerConfig` field, which Docker removed in API 1.45. skep still sends it, because
    /// docker-compose 1.29 uses whatever API version the daemon reports and needs this field to recreate a container.
    container_config: Config,
    architecture: String,
    #[serde(skip_serializing_if = "is_default")]
    variant: String,
    os: String,
    size: u64,
    #[serde(skip_serializing_if = "is_default")]
    virtual_size: u64,
    graph_driver: GraphDriver,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    metadata: Value,
}

#[derive(Debug, Serialize)]
struct RootFs {
    #[serde(rename = "Type")]
    kind: &'static str,
    #[serde(rename = "Layers")]
    layers: Vec<String>,
}

impl ImageInspect {
    /// Builds the inspect response. `layers` are the image's unpacked layer directories, topmost first.
    pub(crate) fn from_model(image: &ImageInfo, layers: &[PathBuf], version: ApiVersion) -> Self {
        let paths: Vec<String> = layers.iter().map(|path| path.display().to_string()).collect();
        let mut data = BTreeMap::new();
        if let Some((top, below)) = paths.split_first() {
            data.insert("UpperDir", top.clone());
            if !below.is_empty() {
                data.insert("LowerDir", below.join(":"));
            }
        }
        Self {
            id: image.id.clone(),
            repo_tags: image.repo_tags.clone(),
            repo_digests: image.repo_digests.clone(),
            parent: image.parent.clone(),
            comment: image.comment.clone(),
            created: image.created.to_rfc3339(),
            docker_version: "",
            author: image.author.clone(),
            config: Config::from_image_config(&image.config),
            container_config: Config::from_image_config(&image.config),
            architecture: image.architecture.clone(),
            variant: image.variant.clone(),
            os: image.os.clone(),
            size: image.size,
            virtual_size: if version.is_at_least(44) { 0 } else { image.size },
            graph_driver: GraphDriver { data, name: STORAGE_DRIVER },
            root_fs: RootFs { kind: "layers", layers: image.diff_ids.clone() },
            metadata: json!({ "LastTagTime": image.last_tag_time.to_rfc3339() }),
        }
    }
}

wrapper!(History(shared::HistoryEntry));

impl History {
    pub(crate) fn from_model(entry: &HistoryEntry) -> Self {
        Self(shared::HistoryEntry {
            comment: entry.comment.clone(),
            created: entry.created.as_secs(),
            created_by: entry.created_by.clone(),
            id: if entry.id.is_empty() { "<missing>".into() } else { entry.id.clone() },
            size: entry.size,
            tags: super::none_if_empty_list(entry.tags.clone()),
        })
    }
}

/// Builds the image removal response, with one entry per untagged or deleted image.
pub(crate) fn image_delete_response_json(done: &[UntaggedOrDeletedImage]) -> Vec<Value> {
    let line = |one: &UntaggedOrDeletedImage| match one {
        UntaggedOrDeletedImage::Untagged(name) => json!({ "Untagged": name }),
        UntaggedOrDeletedImage::Deleted(id) => json!({ "Deleted": id }),
    };
    done.iter().map(line).collect()
}

/// Builds the response of `GET /distribution/NAME/json`.
pub(crate) fn distribution_inspect_json(remote: &RegistryManifestSummary) -> Value {
    let platforms: Vec<Value> =
        remote.platforms.iter().map(|(arch, os)| json!({ "architecture": arch, "os": os })).collect();
    json!({
        "Descriptor": { "mediaType": remote.media_type, "digest": remote.digest, "size": remote.size },
        "Platforms": platforms
    })
}

/// Disk usage of image layers in bytes: the total, and the shared part of each image.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LayerDiskUsage {
    pub(crate) total: u64,
    /// The number of bytes that each image has in layers shared with other images. The order is that of the images
    /// passed to [`compute_layer_disk_usage`].
    pub(crate) shared: Vec<u64>,
}

/// Computes the total and shared disk usage of image layers. `images` pairs each image with the sizes of its layers,
/// bottom layer first.
pub(crate) fn compute_layer_disk_usage(images: &[(ImageInfo, Vec<u64>)]) -> LayerDiskUsage {
    // A layer is identified by its whole chain of diff IDs, not by its own alone.
    let mut users: BTreeMap<&[String], (u64, usize)> = BTreeMap::new();
    for (image, sizes) in images {
        for (index, size) in sizes.iter().take(image.diff_ids.len()).enumerate() {
            users.entry(&image.diff_ids[..=index]).or_insert((*size, 0)).1 += 1;
        }
    }
    let shared = images.iter().map(|(image, _)| {
        let chains = (0..image.diff_ids.len()).filter_map(|index| users.get(&image.diff_ids[..=index]));
        chains.filter(|(_, count)| *count > 1).map(|(size, _)| size).sum()
    });
    LayerDiskUsage { shared: shared.collect(), total: users.values().map(|(size, _)| size).sum() }
}

/// Extracts the layer sizes from an image's history, bottom layer first.
pub(crate) fn layer_sizes(history: &[HistoryEntry]) -> Vec<u64> {
    history.iter().rev().filter(|entry| !entry.empty_layer).map(|entry| entry.size).collect()
}

#[cfg(test)]
#[path = "image_tests.rs"]
mod tests;
