//! Opens the image store at startup and repairs damaged files.
//!
//! A damaged index is rebuilt from the stored configs. A damaged layer record is rebuilt from the layer's content and
//! the image that uses it. If it remains uncertain which content is in use, nothing is garbage-collected.

use super::config::ImageConfig;
use super::decompress::{self, Compression};
use super::error::{ImageError, ImageResult};
use super::index::{BlobRecord, ImageIndex, ImageRecord, IndexFile, LayerRecord};
use super::store::{ContentStore, LAYER_FILE, make_world_readable, write_layer_json};
use super::{create, dir_walk, partial_downloads, tar_split};
use serde_json::{Map, Value};
use skep_fs::state_file::{self, UnreadableFileError, take_field_or_default};
use skep_os::Durability;
use skep_registry::{Digest, HashingStream, JSON_BYTES_MAX, chain_ids};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl ContentStore {
    /// Opens or creates the store below `root` and removes unreferenced content. Blocking.
    pub(crate) fn open(root: PathBuf) -> ImageResult<Self> {
        if let Err(error) = dir_walk::remove_path_recursively(&root.join("tmp")) {
            tracing::warn!(%error, "cannot remove temporary files of the image store");
        }
        for directory in ["blobs/sha256", "layers", "tmp", "empty"] {
            let path = root.join(directory);
            std::fs::create_dir_all(&path).map_err(ImageError::wrap_file_error("making", &path))?;
        }
        // Containers of an image without layers see this directory.
        make_world_readable(&root.join("empty"))?;
        let store = Self::new(root);
        let mut index = ImageIndex::default();
        let (unreadable, all_layers) = store.load_layers(&mut index);
        let all_images = store.load_images(&mut index)?;
        let is_certain = all_layers && all_images && !index.has_unreadable_image();
        store.repair_layers(&mut index, unreadable, is_certain);
        index.log_incomplete_images();
        if is_certain {
            store.remove_unused_content(&mut index);
        } else {
            store.protect_unused_content_from_gc(&index);
        }
        store.replace_index(index);
        Ok(store)
    }

    /// Loads each layer's `layer.json` into `index`. Returns the directories of the layers for which that failed, and
    /// whether all layer directories could be listed.
    fn load_layers(&self, index: &mut ImageIndex) -> (Vec<PathBuf>, bool) {
        let (directories, complete) = list_directory(&self.root_dir().join("layers"));
        let mut unreadable = Vec::new();
        for path in directories {
            match state_file::read_json::<LayerRecord>(&path.join(LAYER_FILE)) {
                Ok(Some(mut record)) if self.layer_path(&record.chain_id) == path => {
                    record.blob = record.blob.filter(|blob| self.blob_path(&blob.digest).exists());
                    index.insert_layer(record);
                }
                _ => unreadable.push(path),
            }
        }
        (unreadable, complete)
    }

    /// Loads the images from the index file into `index`. Returns `false` if the list of images could be incomplete,
    /// because the file was damaged and had to be rebuilt, either now or at an earlier daemon start.
    fn load_images(&self, index: &mut ImageIndex) -> ImageResult<bool> {
        let path = self.index_path();
        let parse = |bytes: Vec<u8>| match IndexFile::parse(&bytes) {
            Ok(file) => Ok(file),
            Err(error) => Err(UnreadableFileError::new(&path, error, bytes)),
        };
        let aside = state_file::find_quarantined_copy(&path);
        let file = match state_file::read_bytes(&path).and_then(|bytes| bytes.map(parse).transpose()) {
            Ok(Some(file)) => file,
            Ok(None) if list_directory(&self.root_dir().join("layers")).0.is_empty() => return Ok(true),
            Ok(None) => {
                let bytes = aside.and_then(|aside| std::fs::read(aside).ok()).unwrap_or_default();
                self.rebuild_index(index, &UnreadableFileError::new(&path, "it is missing", bytes))?;
                return Ok(false);
            }
            Err(error) => {
                self.rebuild_index(index, &error)?;
                return Ok(false);
            }
        };
        self.add_images_from_index_file(index, &file);
        if let Some(aside) = &aside {
            tracing::warn!(
                file = %aside.display(),
                "unused image content is kept while this damaged image index exists: delete the file when you no longer need it"
            );
        }
        Ok(aside.is_none())
    }

    fn add_images_from_index_file(&self, index: &mut ImageIndex, file: &IndexFile) {
        for (id, record) in file.images() {
            match self.read_json_blob(id).and_then(|blob| ImageConfig::parse(&blob)) {
                Ok(config) => index.add_image(id, Arc::new(config), record.clone()),
                Err(error) => {
                    tracing::error!(image = %id, %error, "the config of an image cannot be read: pull or load the image again");
                    index.add_unreadable_image(id, record.clone());
                }
            }
        }
        index.load_references_from_file(file);
    }

    /// Rebuilds a damaged image index from the stored configs and renames the damaged file aside.
    fn rebuild_index(&self, index: &mut ImageIndex, error: &UnreadableFileError) -> ImageResult<()> {
        let file = IndexFile::from_recovered_images(self.scan_blobs_for_images(index, &error.bytes), &error.bytes);
        self.add_images_from_index_file(index, &file);
        let aside = match state_file::quarantine_damaged_file(&error.path) {
            Err(failed) if failed.kind() == std::io::ErrorKind::NotFound => None,
            other => Some(other.map_err(ImageError::wrap_file_error("renaming", &error.path))?),
        };
        let images = file.images().len();
        let names = index.images().map(|image| image.names.len()).sum::<usize>();
        tracing::error!(
            file = %error.path.display(), reason = error.why, put_aside = ?aside, images, names,
            "the list of images is damaged: the images were found again, perhaps without names; \
             pull them again, or name them with `tag`"
        );
        let written = serde_json::to_vec_pretty(&index.to_index_file()).map_err(std::io::Error::from);
        let written =
            written.and_then(|bytes| state_file::write_json_atomically(&error.path, &bytes, Durability::Durable));
        if let Err(error) = written {
            // The next startup rebuilds the index again.
            tracing::error!(%error, "cannot write the list of images");
        }
        Ok(())
    }

    /// Finds images by scanning the blobs for configs whose layers all exist.
    fn scan_blobs_for_images(&self, index: &ImageIndex, bytes: &[u8]) -> Vec<(Digest, ImageRecord)> {
        let mut known: Map<String, Value> =
            take_field_or_default(&mut state_file::recover_json_object_fields(bytes), "images");
        let compressed = index.used_blobs();
        let (blobs, _) = list_directory(&self.root_dir().join("blobs/sha256"));
        let is_small = |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.len() <= JSON_BYTES_MAX);
        let digests = blobs.iter().filter(|path| is_small(path)).filter_map(|path| digest_from_file_name(path));
        let is_image = |id: &Digest| {
            let config = self.read_json_blob(id).and_then(|blob| ImageConfig::parse(&blob));
            config.is_ok_and(|config| {
                config.rootfs.kind == create::ROOTFS_KIND
                    && chain_ids(&config.rootfs.diff_ids).iter().all(|layer| self.layer_diff_dir(layer).is_dir())
            })
        };
        let images = digests.filter(|digest| !compressed.contains(digest) && is_image(digest));
        images.map(|id| (id.clone(), take_field_or_default(&mut known, &id.to_string()))).collect()
    }

    /// Repairs the layers in `directories`, whose `layer.json` is unreadable. If an image uses the layer, that file is
    /// rebuilt. Otherwise the layer was never finished and is removed, but only if `is_certain` says that the list of
    /// images is complete.
    fn repair_layers(&self, index: &mut ImageIndex, directories: Vec<PathBuf>, is_certain: bool) {
        for path in directories {
            let used = digest_from_file_name(&path)
                .and_then(|chain_id| Some((index.chain_id_to_diff_id(&chain_id)?, chain_id)));
            let outcome = match used {
                Some((diff_id, chain_id)) => {
                    let mended = self.repair_layer(index, &path, chain_id, diff_id);
                    mended.map(|layer| index.insert_layer(layer))
                }
                None if is_certain => {
                    tracing::warn!(path = %path.display(), "removing an incomplete layer");
                    dir_walk::remove_path_recursively(&path)
                }
                None => Ok(()),
            };
            if let Err(error) = outcome {
                tracing::error!(path = %path.display(), %error, "cannot rebuild the record of a layer");
            }
        }
    }

    fn repair_layer(
        &self,
        index: &ImageIndex,
        path: &Path,
        chain_id: Digest,
        diff_id: Digest,
    ) -> ImageResult<LayerRecord> {
        tracing::warn!(path = %path.display(), "rebuilding the damaged record of a layer");
        let size = dir_walk::total_file_size(&self.layer_diff_dir(&chain_id))?;
        let tar_split = tar_split::has_tar_split_data(path);
        let mut layer = LayerRecord { chain_id, diff_id, size, tar_size: 0, blob: None, tar_split };
        let mut tar = HashingStream::new(std::io::sink());
        if self.write_layer_tar(&layer, &mut tar).is_err() {
            layer.blob = self.find_compressed_layer_blob(index, &layer.diff_id);
            tar = HashingStream::new(std::io::sink());
            // A layer whose tar cannot be reproduced still works for containers; a push will report the mismatch.
            let _ = self.write_layer_tar(&layer, &mut tar);
        }
        layer.tar_size = tar.byte_count();
        match state_file::quarantine_damaged_file(&path.join(LAYER_FILE)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(ImageError::wrap_file_error("renaming", path)(error));
            }
            _ => {}
        }
        write_layer_json(path, &layer)?;
        Ok(layer)
    }

    /// Finds the blob that a layer was unpacked from, by hashing the content of unreferenced blobs.
    fn find_compressed_layer_blob(&self, index: &ImageIndex, diff_id: &Digest) -> Option<BlobRecord> {
        let used = index.used_blobs();
        let content = |path: &Path| -> Option<(Digest, bool)> {
            let (compression, stream) = decompress::detect_compression(std::fs::File::open(path).ok()?).ok()?;
            let is_zstd = matches!(compression, Compression::Zstd);
            let mut tar = HashingStream::new(decompress::decompressing_reader(compression, stream).ok()?);
            std::io::copy(&mut tar, &mut std::io::sink()).ok()?;
            Some((tar.finish().1, is_zstd))
        };
        list_directory(&self.root_dir().join("blobs/sha256")).0.iter().find_map(|path| {
            let digest = digest_from_file_name(path).filter(|digest| !used.contains(digest))?;
            let (_, zstd) = content(path).filter(|(found, _)| found == diff_id)?;
            Some(BlobRecord { digest, size: path.metadata().ok()?.len(), zstd })
        })
    }

    /// Removes the layers and blobs that no image uses. Any that cannot be removed are tried again at the next daemon
    /// start.
    fn remove_unused_content(&self, index: &mut ImageIndex) {
        for layer in index.take_unused_layers(|_| false) {
            if let Err(error) = dir_walk::remove_path_recursively(&self.layer_path(&layer.chain_id)) {
                tracing::warn!(%error, "cannot remove an unused layer");
            }
        }
        let used: BTreeSet<PathBuf> = index.used_blobs().iter().map(|digest| self.blob_path(digest)).collect();
        for path in list_directory(&self.root_dir().join("blobs/sha256")).0.iter().filter(|path| !used.contains(*path))
        {
            if let Err(error) = partial_downloads::keep_blob_for_pull_retry(self.root_dir(), path) {
                tracing::warn!(%error, "cannot remove an unused blob");
            }
        }
    }

    /// Exempts from garbage collection all layers and blobs that no known image uses. This is done when the image store
    /// is damaged, because an image that could not be loaded may still need them.
    fn protect_unused_content_from_gc(&self, index: &ImageIndex) {
        index.clone().take_unused_layers(|_| false).iter().for_each(|layer| self.add_gc_protection(&layer.chain_id));
        let used = index.used_blobs();
        let blobs = list_directory(&self.root_dir().join("blobs/sha256")).0;
        blobs
            .iter()
            .filter_map(|path| digest_from_file_name(path))
            .filter(|blob| !used.contains(blob))
            .for_each(|b| self.add_gc_protection(&b));
    }
}

/// Returns the digest that a blob or layer path is named after.
fn digest_from_file_name(path: &Path) -> Option<Digest> {
    Digest::parse(&format!("sha256:{}", path.file_name()?.to_str()?)).ok()
}

/// Lists a directory, and returns whether the list is complete.
fn list_directory(directory: &Path) -> (Vec<PathBuf>, bool) {
    let mut complete = true;
    let mut note = |error: std::io::Error| {
        tracing::error!(directory = %directory.display(), %error, "cannot list the directory: skipping its garbage collection");
        complete = false;
    };
    let entries = std::fs::read_dir(directory).map_err(&mut note).into_iter().flatten();
    let found = entries.filter_map(|entry| entry.map_err(&mut note).ok()).map(|entry| entry.path()).collect();
    (found, complete)
}

#[cfg(test)]
#[path = "open_and_repair_tests.rs"]
mod tests;
