//! The image store's in-memory index of images, names and layers. This module does no I/O: the store modifies a copy of
//! the index, writes that to disk, and then makes it current.

use super::config::{self, ImageConfig};
use super::error::{ImageError, ImageResult};
use serde::{Deserialize, Serialize};
use skep_model::image::{ImageInfo, ImageReference};
use skep_model::{Error, Result, Timestamp};
use skep_registry::{Digest, chain_ids};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// The format version of the index file. Other versions are rejected.
const FILE_VERSION: u32 = 1;

/// The metadata of an unpacked layer, stored in its `layer.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LayerRecord {
    pub(crate) chain_id: Digest,
    pub(crate) diff_id: Digest,
    /// Total size of the layer's regular files, in bytes.
    pub(crate) size: u64,
    /// Size of the uncompressed tar, in bytes.
    pub(crate) tar_size: u64,
    /// The blob that holds the layer's compressed tar. `None` if no such blob is stored, because the tar can be rebuilt
    /// from the unpacked files.
    pub(crate) blob: Option<BlobRecord>,
    /// Whether the layer has a tar-split file, which holds the headers needed to rebuild its original tar from the
    /// unpacked files.
    #[serde(default)]
    pub(crate) tar_split: bool,
}

/// The digest, size and compression of a layer's blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlobRecord {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) zstd: bool,
}

/// An image's metadata besides its config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ImageRecord {
    /// The image a build step or commit started from.
    pub(crate) parent: Option<Digest>,
    pub(crate) last_tag_time: Timestamp,
    /// When each of the image's tags was added, by short name such as `nginx:latest`. The most recently added tags can
    /// be absent from this map, in which case their time is `last_tag_time`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tagged_at: BTreeMap<String, Timestamp>,
    /// When the image was last pulled, loaded, imported or committed, with or without a tag.
    pub(crate) added_at: Timestamp,
    /// The digests of the manifests that the image was pulled or pushed with. They are kept so that another node that
    /// copies the image from this one can verify the copy against the registry digest.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) manifests: BTreeSet<Digest>,
    /// Whether the image was removed by force, and is kept only for stopped containers. Versions that do not know this
    /// field list it as a dangling image.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_retained: bool,
}

/// An image in the index, with its parsed config and its names.
#[derive(Debug, Clone)]
pub(crate) struct StoredImage {
    pub(crate) id: Digest,
    pub(crate) record: ImageRecord,
    pub(crate) config: Arc<ImageConfig>,
    /// The chain IDs of the image's layers, bottom first.
    pub(crate) chain: Arc<Vec<Digest>>,
    /// The references to this image, tags before digests.
    pub(crate) names: Vec<ImageReference>,
    /// Whether the config is unreadable, in which case the image's layers are unknown.
    pub(crate) is_unreadable: bool,
}

/// The content of `repositories.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IndexFile {
    version: u32,
    images: BTreeMap<Digest, ImageRecord>,
    /// Image IDs by canonical reference (with a tag or a digest).
    references: BTreeMap<String, Digest>,
}

impl IndexFile {
    pub(crate) fn parse(bytes: &[u8]) -> ImageResult<Self> {
        let file: Self = serde_json::from_slice(bytes).map_err(|e| ImageError::Archive(e.to_string()))?;
        if file.version != FILE_VERSION {
            return Err(ImageError::Archive(format!("version {} is not supported", file.version)));
        }
        Ok(file)
    }

    pub(crate) fn images(&self) -> &BTreeMap<Digest, ImageRecord> {
        &self.images
    }

    /// Builds a replacement for a damaged index file. `images` are the images found on disk, and their names are
    /// recovered from the intact lines of `damaged`, the old file's content.
    pub(crate) fn from_recovered_images(images: Vec<(Digest, ImageRecord)>, damaged: &[u8]) -> Self {
        let images: BTreeMap<Digest, ImageRecord> = images.into_iter().collect();
        let mut references = BTreeMap::new();
        for line in damaged.split(|byte| *byte == b'\n') {
            let Ok(text) = std::str::from_utf8(line) else { continue };
            let pair = format!("{{{}}}", text.trim().trim_end_matches(','));
            for (name, id) in serde_json::from_str::<BTreeMap<String, Digest>>(&pair).unwrap_or_default() {
                if images.contains_key(&id)
                    && ImageReference::from_canonical(&name)
                        .is_some_and(|full| format_canonical_reference(&full) == name)
                {
                    references.insert(name, id);
                }
            }
        }
        Self { version: FILE_VERSION, images, references }
    }
}

/// The in-memory index of all images, references and layers.
#[derive(Debug, Clone, Default)]
pub(crate) struct ImageIndex {
    images: BTreeMap<Digest, Arc<StoredImage>>,
    /// Removed images that stopped containers still need. Users can neither see nor use them.
    retained: BTreeMap<Digest, Arc<StoredImage>>,
    references: BTreeMap<ImageReference, Digest>,
    /// Layers by chain ID.
    layers: HashMap<Digest, Arc<LayerRecord>>,
}

impl ImageIndex {
    /// Adds the references from an index file. References to images that are not in the index are dropped.
    pub(crate) fn load_references_from_file(&mut self, file: &IndexFile) {
        for (name, id) in &file.references {
            match ImageReference::from_canonical(name) {
                Some(reference) if self.images.contains_key(id) => {
                    self.references.insert(reference, id.clone());
                }
                _ => tracing::error!(name, image = %id, "dropping an image name that refers to a missing image"),
            }
        }
        self.recompute_image_names();
    }

    pub(crate) fn to_index_file(&self) -> IndexFile {
        IndexFile {
            version: FILE_VERSION,
            images: self.with_retained().map(|image| (image.id.clone(), image.record.clone())).collect(),
            references: self
                .references
                .iter()
                .map(|(name, id)| (format_canonical_reference(name), id.clone()))
                .collect(),
        }
    }

    // --- layers ---

    pub(crate) fn chain_ids(&self) -> impl Iterator<Item = &Digest> {
        self.layers.keys()
    }

    pub(crate) fn layer(&self, chain_id: &Digest) -> Option<&Arc<LayerRecord>> {
        self.layers.get(chain_id)
    }

    /// Returns the layers with this diff ID, regardless of their parent.
    pub(crate) fn layers_with_diff_id(&self, diff_id: &Digest) -> impl Iterator<Item = &Arc<LayerRecord>> {
        self.layers.values().filter(move |layer| layer.diff_id == *diff_id)
    }

    pub(crate) fn insert_layer(&mut self, layer: LayerRecord) {
        self.layers.insert(layer.chain_id.clone(), Arc::new(layer));
    }

    /// Removes and returns the layers that no image uses, except those for which `keep` returns `true`. Removes nothing
    /// while any image's config is unreadable, because that image could use any layer.
    pub(crate) fn take_unused_layers(&mut self, keep: impl Fn(&Digest) -> bool) -> Vec<Arc<LayerRecord>> {
        if self.has_unreadable_image() {
            return Vec::new();
        }
        let used: BTreeSet<&Digest> = self.with_retained().flat_map(|image| image.chain.iter()).collect();
        let unused: Vec<Digest> = self.layers.keys().filter(|id| !used.contains(id) && !keep(id)).cloned().collect();
        unused.iter().filter_map(|id| self.layers.remove(id)).collect()
    }

    /// Returns all referenced blobs: configs, manifests and compressed layers.
    pub(crate) fn used_blobs(&self) -> BTreeSet<Digest> {
        let layers = self.layers.values().filter_map(|layer| layer.blob.as_ref()).map(|blob| blob.digest.clone());
        let manifests = self.images.values().flat_map(|image| &image.record.manifests);
        self.images.keys().chain(self.retained.keys()).chain(manifests).cloned().chain(layers).collect()
    }

    // --- images ---

    pub(crate) fn image(&self, id: &Digest) -> Option<&Arc<StoredImage>> {
        self.images.get(id)
    }

    /// Returns the image if its config is readable and all its layers are present.
    pub(crate) fn image_if_complete(&self, id: &Digest) -> Option<&Arc<StoredImage>> {
        self.images.get(id).filter(|image| self.is_image_complete(image))
    }

    fn is_image_complete(&self, image: &StoredImage) -> bool {
        !image.is_unreadable && image.chain.iter().all(|layer| self.layers.contains_key(layer))
    }

    pub(crate) fn has_unreadable_image(&self) -> bool {
        self.images.values().any(|image| image.is_unreadable)
    }

    /// Logs an error for each image that is missing a layer.
    pub(crate) fn log_incomplete_images(&self) {
        for image in self.images.values().filter(|image| !image.is_unreadable && !self.is_image_complete(image)) {
            tracing::error!(image = %image.id, names = ?image.names, "an image lacks a layer: pull or load it again");
        }
    }

    /// Returns the diff ID of the layer with this chain ID, by looking it up in the config of an image that uses the
    /// layer.
    pub(crate) fn chain_id_to_diff_id(&self, chain_id: &Digest) -> Option<Digest> {
        self.with_retained().find_map(|image| {
            let at = image.chain.iter().position(|layer| layer == chain_id)?;
            image.config.rootfs.diff_ids.get(at).cloned()
        })
    }

    /// Adds a placeholder for an image with an unreadable config, preserving its names until it is pulled again or
    /// removed.
    pub(crate) fn add_unreadable_image(&mut self, id: &Digest, record: ImageRecord) {
        self.add_image(id, Arc::default(), ImageRecord { is_retained: false, ..record });
        if let Some(image) = self.images.get_mut(id) {
            Arc::make_mut(image).is_unreadable = true;
        }
    }

    pub(crate) fn images(&self) -> impl Iterator<Item = &Arc<StoredImage>> {
        self.images.values()
    }

    /// Adds an image to the index. If the image is already there but has no parent, it gets the parent from `record`.
    pub(crate) fn add_image(&mut self, id: &Digest, config: Arc<ImageConfig>, record: ImageRecord) {
        let chain = Arc::new(chain_ids(&config.rootfs.diff_ids));
        if let Some(known) = self.images.get_mut(id) {
            let known = Arc::make_mut(known);
            known.record.parent = known.record.parent.take().or(record.parent);
            known.config = config;
            known.chain = chain;
            known.is_unreadable = false;
            return;
        }
        let image = StoredImage { id: id.clone(), record, config, chain, names: Vec::new(), is_unreadable: false };
        self.retained.remove(id);
        let images = if image.record.is_retained { &mut self.retained } else { &mut self.images };
        images.insert(id.clone(), Arc::new(image));
    }

    /// Records that an image was pulled, loaded, imported or committed.
    pub(crate) fn set_image_added_time(&mut self, id: &Digest, now: Timestamp) {
        if let Some(image) = self.images.get_mut(id) {
            let record = &mut Arc::make_mut(image).record;
            record.added_at = record.added_at.max(now);
        }
    }

    pub(crate) fn add_manifests(&mut self, id: &Digest, digests: Vec<Digest>) {
        if let Some(image) = self.images.get_mut(id) {
            Arc::make_mut(image).record.manifests.extend(digests);
        }
    }

    pub(crate) fn remove_image(&mut self, id: &Digest) {
        self.images.remove(id);
        self.references.retain(|_, target| target != id);
    }

    /// Keeps the config and layers of a removed image until [`ImageIndex::release_retained_images`] drops them.
    pub(crate) fn retain_removed_image(&mut self, image: &StoredImage) {
        self.add_image(
            &image.id,
            Arc::clone(&image.config),
            ImageRecord { is_retained: true, ..ImageRecord::default() },
        );
    }

    pub(crate) fn release_retained_images(&mut self, is_needed: impl Fn(&Digest) -> bool) {
        self.retained.retain(|id, _| is_needed(id));
    }

    pub(crate) fn retained_image_ids(&self) -> impl Iterator<Item = &Digest> {
        self.retained.keys()
    }

    fn with_retained(&self) -> impl Iterator<Item = &Arc<StoredImage>> {
        self.images.values().chain(self.retained.values())
    }

    /// Finds the image of an existing container like [`ImageIndex::find`], also if it was removed by force.
    pub(crate) fn find_including_retained(&self, name: &str) -> Result<&Arc<StoredImage>> {
        let retained = Digest::parse(name).ok().and_then(|id| self.retained.get(&id));
        retained.filter(|image| self.is_image_complete(image)).map_or_else(|| self.find(name), Ok)
    }

    pub(crate) fn has_children(&self, id: &Digest) -> bool {
        self.images.values().any(|image| image.record.parent.as_ref() == Some(id))
    }

    /// Finds a usable image like [`ImageIndex::find_image_including_damaged`]. A damaged image is reported as missing, so
    /// that clients pull it again.
    pub(crate) fn find(&self, name: &str) -> Result<&Arc<StoredImage>> {
        let image = self.find_image_including_damaged(name)?;
        if self.is_image_complete(image) { Ok(image) } else { Err(Error::not_found(format!("No such image: {name}"))) }
    }

    /// Finds an image by reference, ID, `sha256:id` or unique ID prefix, even if it is damaged.
    pub(crate) fn find_image_including_damaged(&self, name: &str) -> Result<&Arc<StoredImage>> {
        let missing = || Error::not_found(format!("No such image: {name}"));
        if let Ok(id) = Digest::parse(name) {
            return self.images.get(&id).ok_or_else(missing);
        }
        if let Some(image) = self.find_by_reference(name) {
            return Ok(image);
        }
        let prefix = name.strip_prefix("sha256:").unwrap_or(name);
        let is_hex = !prefix.is_empty() && prefix.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !is_hex {
            // Clients pull on "not found", so report an invalid name as such.
            let is_name = name.is_empty() || name.starts_with("sha256:");
            return Err(if is_name { missing() } else { ImageReference::parse(name).err().unwrap_or_else(missing) });
        }
        let mut matches = self.images.values().filter(|image| image.id.hex().starts_with(prefix));
        match (matches.next(), matches.next()) {
            (Some(image), None) => Ok(image),
            // Report "not found", because this may also be the name of a remote image.
            (Some(_), Some(_)) => Err(Error::not_found(format!("No such image: {name} (several ids begin with it)"))),
            (None, _) => Err(missing()),
        }
    }

    pub(super) fn find_by_reference(&self, name: &str) -> Option<&Arc<StoredImage>> {
        let reference = normalize_reference(ImageReference::parse(name).ok()?);
        self.images.get(self.references.get(&reference)?)
    }

    /// Whether `name` is the image's ID or a prefix of it.
    pub(crate) fn is_id_prefix(image: &StoredImage, name: &str) -> bool {
        let text = image.id.to_string();
        text.starts_with(name) || image.id.hex().starts_with(name)
    }

    // --- names ---

    pub(crate) fn image_id_for_reference(&self, reference: &ImageReference) -> Option<&Digest> {
        self.references.get(reference)
    }

    /// Points a tag or digest reference at an image, moving it from another image if necessary.
    pub(crate) fn set_reference(&mut self, reference: ImageReference, id: &Digest, now: Timestamp) {
        if reference.digest.is_none()
            && let Some(image) = self.images.get_mut(id)
        {
            let image = Arc::make_mut(image);
            // Keep the other tags' times; otherwise adding a tag would make an old build the newest under all of them.
            let record = &mut image.record;
            let others = image.names.iter().filter(|name| name.digest.is_none() && **name != reference);
            let with_time = |name: String| {
                let at = record.tagged_at.get(&name).copied().unwrap_or(record.last_tag_time);
                (name, at)
            };
            record.tagged_at =
                others.map(ImageReference::to_familiar_string).map(with_time).filter(|(_, at)| *at != now).collect();
            record.last_tag_time = now;
        }
        self.references.insert(reference, id.clone());
        self.recompute_image_names();
    }

    pub(crate) fn remove_reference(&mut self, reference: &ImageReference) {
        self.references.remove(reference);
        self.recompute_image_names();
    }

    fn recompute_image_names(&mut self) {
        let mut names: HashMap<&Digest, Vec<ImageReference>> = HashMap::new();
        for (reference, id) in &self.references {
            names.entry(id).or_default().push(reference.clone());
        }
        for image in self.images.values_mut() {
            let mut wanted = names.remove(&image.id).unwrap_or_default();
            wanted.sort_by_key(|reference| reference.digest.is_some());
            if image.names != wanted {
                Arc::make_mut(image).names = wanted;
            }
        }
    }

    /// Describes an image for `inspect`.
    pub(crate) fn image_info(&self, image: &StoredImage) -> ImageInfo {
        let (digests, tags): (Vec<_>, Vec<_>) = image.names.iter().partition(|name| name.digest.is_some());
        let config = &image.config;
        ImageInfo {
            id: image.id.to_string(),
            repo_tags: tags.into_iter().map(ImageReference::to_familiar_string).collect(),
            repo_digests: digests.into_iter().map(ImageReference::to_familiar_string).collect(),
            parent: image.record.parent.as_ref().map(ToString::to_string).unwrap_or_default(),
            comment: if config.comment.is_empty() {
                config.history.last().map(|entry| entry.comment.clone()).unwrap_or_default()
            } else {
                config.comment.clone()
            },
            author: config.author.clone(),
            created: config::parse_creation_time(config.created.as_deref()),
            config: config.config.to_container_config(),
            architecture: config.architecture.clone(),
            variant: config.variant.clone(),
            os: config.os.clone(),
            size: image.chain.iter().filter_map(|id| self.layers.get(id)).map(|layer| layer.size).sum(),
            diff_ids: config.rootfs.diff_ids.iter().map(ToString::to_string).collect(),
            last_tag_time: image.record.last_tag_time,
        }
    }
}

/// Normalizes an image reference for storage. If it has a digest, its tag is dropped; if it has neither a digest nor a
/// tag, it gets the tag `latest`.
pub(crate) fn normalize_reference(reference: ImageReference) -> ImageReference {
    let mut reference = reference.with_default_tag();
    if reference.digest.is_some() {
        reference.tag = None;
    }
    reference
}

/// Formats a reference in full, with registry, repository and tag or digest.
pub(crate) fn format_canonical_reference(reference: &ImageReference) -> String {
    let mut text = format!("{}/{}", reference.registry, reference.repository);
    if let Some(tag) = &reference.tag {
        text.push(':');
        text.push_str(tag);
    }
    if let Some(digest) = &reference.digest {
        text.push('@');
        text.push_str(digest);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index() -> (ImageIndex, Vec<Digest>) {
        let mut index = ImageIndex::default();
        let mut ids = Vec::new();
        for word in ["one", "two"] {
            let id = Digest::compute(word.as_bytes());
            index.add_image(&id, Arc::default(), ImageRecord::default());
            let reference = ImageReference::parse(word).unwrap().with_default_tag();
            index.set_reference(reference, &id, Timestamp(1));
            ids.push(id);
        }
        (index, ids)
    }

    fn check(name: &str, expect: Result<usize, &str>) {
        let (index, ids) = index();
        let found = index.find(name).map(|image| image.id.clone()).map_err(|e| e.message);
        assert_eq!(found, expect.map(|n| ids[n].clone()).map_err(str::to_owned), "{name}");
    }

    #[test]
    fn images_are_found_by_reference_id_and_unique_prefix() {
        let (_, ids) = index();
        check("one", Ok(0));
        check("docker.io/library/two:latest", Ok(1));
        check(&ids[0].to_string(), Ok(0));
        check(ids[1].hex(), Ok(1));
        check(&ids[1].hex()[..4], Ok(1));
        check(&format!("sha256:{}", &ids[0].hex()[..6]), Ok(0));
        check("nosuch", Err("No such image: nosuch"));
        check("one:2", Err("No such image: one:2"));
        check("", Err("No such image: "));
        check("sha256:", Err("No such image: sha256:"));
    }

    #[test]
    fn an_ambiguous_prefix_is_said_so() {
        let mut index = ImageIndex::default();
        for n in 0..40_u8 {
            index.add_image(&Digest::compute(&[n]), Arc::default(), ImageRecord::default());
        }
        // With forty IDs and sixteen digits, two IDs must share a first digit.
        let ambiguous = "0123456789abcdef"
            .chars()
            .any(|c| index.find(&c.to_string()).is_err_and(|e| e.message.contains("several ids begin with it")));
        assert!(ambiguous);
    }

    #[test]
    fn a_name_moves_to_the_image_it_was_set_to_last() {
        let (mut index, ids) = index();
        index.set_reference(ImageReference::parse("one:latest").unwrap(), &ids[1], Timestamp(2));
        assert_eq!(index.find("one").unwrap().id, ids[1]);
        let info = index.image_info(index.image(&ids[1]).unwrap());
        assert_eq!(info.repo_tags, ["one:latest", "two:latest"]);
        assert_eq!(info.last_tag_time, Timestamp(2));
        assert!(index.image_info(index.image(&ids[0]).unwrap()).repo_tags.is_empty());
    }

    #[test]
    fn the_file_keeps_names_and_records() {
        let (index, ids) = index();
        let bytes = serde_json::to_vec(&index.to_index_file()).unwrap();
        let file = IndexFile::parse(&bytes).unwrap();
        let mut again = ImageIndex::default();
        for (id, record) in file.images() {
            again.add_image(id, Arc::default(), record.clone());
        }
        again.load_references_from_file(&file);
        assert_eq!(again.find("two").unwrap().id, ids[1]);
        assert!(IndexFile::parse(br#"{"version":2,"images":{},"references":{}}"#).is_err());
    }

    #[test]
    fn each_tag_keeps_its_own_time() {
        let (mut index, ids) = index();
        let mut tag = |name: &str, at| {
            index.set_reference(ImageReference::parse(name).unwrap(), &ids[0], Timestamp(at));
            index.image(&ids[0]).unwrap().record.tagged_at.clone()
        };
        assert_eq!(tag("one:backup", 5), [("one:latest".to_owned(), Timestamp(1))].into());
        assert_eq!(tag("one:latest", 7), [("one:backup".to_owned(), Timestamp(5))].into());
    }
}
