//! Fuzzing entry points, which expose this crate's private parsers of untrusted input.

use crate::{config, decompress, index, manifest, unpack};
use skep_model::image::ImageReference;

/// Parses the input as the JSON documents of registries and image archives.
pub fn fuzz_image_json(bytes: &[u8]) {
    if let Ok(manifest::ManifestOrList::List(list)) = manifest::parse_manifest_or_list(bytes) {
        let _ =
            manifest::Platform::parse("linux/arm64/v8").map(|wanted| list.best_match_for_platform(&wanted).is_some());
    }
    let _ = config::ImageConfig::parse(bytes);
    let _ = index::IndexFile::parse(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = ImageReference::parse(text);
        let _ = skep_registry::Digest::parse(text);
        let _ = manifest::Platform::parse(text);
    }
}

/// Unpacks the input as an image layer from a registry.
///
/// # Panics
///
/// If the layer escapes its directory, or no directory to unpack into can be created.
#[expect(clippy::expect_used, reason = "a fuzzer ends at what it does not expect")]
pub fn fuzz_layer_unpacking(bytes: &[u8]) {
    let place = tempfile::tempdir_in("/dev/shm").expect("a directory of memory");
    let root = place.path().join("root");
    std::fs::create_dir(&root).expect("an empty directory");
    if let Ok((compression, stream)) = decompress::detect_compression(bytes)
        && let Ok(content) = decompress::decompressing_reader(compression, stream)
    {
        // Limit the input, because highly compressible data would fill memory.
        let _ = unpack::unpack_layer(std::io::Read::take(content, 1 << 20), &root);
    }
    let beside = std::fs::read_dir(place.path()).expect("the directory is there").count();
    assert_eq!(beside, 1, "a layer left its directory");
}
