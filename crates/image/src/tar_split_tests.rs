use super::super::layer::OriginalTarStorageMode;
use super::super::store::ContentStore;
use skep_registry::Digest;
use std::io::Read;
use std::sync::Arc;
use tar::{Builder, EntryType, Header};

fn entry(tar: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, link: &str, data: &[u8]) {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(if kind == EntryType::Directory { 0o755 } else { 0o640 });
    header.set_mtime(1_234_567);
    header.set_size(data.len() as u64);
    header.set_path(name).unwrap();
    if !link.is_empty() {
        header.set_link_name(link).unwrap();
    }
    header.set_cksum();
    tar.append(&header, data).unwrap();
}

/// Unpacks a tar and reassembles it. `split` is whether it should need no compressed copy.
fn check(tar: &[u8], split: bool) {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(ContentStore::open(dir.path().join("image")).unwrap());
    let (layer, _pin) = store.add_layer_from_tar(tar, None, None, OriginalTarStorageMode::Split).unwrap();
    assert_eq!((layer.tar_split, layer.blob.is_none()), (split, split));
    let mut again = Vec::new();
    store.write_layer_tar(&layer, &mut again).unwrap();
    assert!(again == tar, "{} bytes became {}", tar.len(), again.len());
    // Also check the pushed blob and a copy on another parent.
    let (blob, _pin) = store.ensure_compressed_blob(&layer).unwrap();
    let blob = std::fs::File::open(store.blob_path(&blob.digest)).unwrap();
    let mut inflated = Vec::new();
    flate2::read::GzDecoder::new(blob).read_to_end(&mut inflated).unwrap();
    assert!(inflated == tar);
    let (copy, _pin) = store.copy_layer_with_new_parent(&layer, Some(&Digest::compute(b"below"))).unwrap();
    assert_eq!(copy.diff_id, layer.diff_id);
}

#[test]
fn a_foreign_tar_is_made_again_byte_for_byte() {
    let mut tar = Builder::new(Vec::new());
    entry(&mut tar, EntryType::Directory, "z/", "", b"");
    entry(&mut tar, EntryType::Regular, "z/long", "", &[7; 300_000]);
    entry(&mut tar, EntryType::Regular, "z/empty", "", b"");
    entry(&mut tar, EntryType::Symlink, "to-z", "/z", b"");
    entry(&mut tar, EntryType::Regular, "to-z/through-a-link", "", b"odd length");
    entry(&mut tar, EntryType::Link, "a", "z/long", b"");
    entry(&mut tar, EntryType::Regular, "z/.wh.gone", "", b"");
    entry(&mut tar, EntryType::Regular, ".wh..wh.plnk", "", b"of no meaning, but of the tar");
    entry(&mut tar, EntryType::Directory, "z/", "", b"");
    let mut sparse = Header::new_gnu();
    sparse.set_entry_type(EntryType::GNUSparse);
    sparse.set_path("sparse").unwrap();
    sparse.set_size(512);
    let gnu = sparse.as_gnu_mut().unwrap();
    gnu.sparse[0].set_offset(1 << 16);
    gnu.sparse[0].set_length(512);
    gnu.set_real_size((1 << 16) + 512);
    sparse.set_cksum();
    tar.append(&sparse, &[9; 512][..]).unwrap();
    let mut header = Header::new_gnu();
    header.set_size(4);
    tar.append_data(&mut header, "n".repeat(200), &b"name"[..]).unwrap();
    let mut tar = tar.into_inner().unwrap();
    tar.extend([0; 8192]);
    tar.extend(b"what some programs leave behind the end");
    check(&tar, true);
}

#[test]
fn a_tar_that_removes_its_own_files_is_kept_whole() {
    let mut tar = Builder::new(Vec::new());
    entry(&mut tar, EntryType::Regular, "d/first", "", b"1");
    entry(&mut tar, EntryType::Regular, "twice", "", &[1; 5000]);
    entry(&mut tar, EntryType::Regular, "twice", "", &[2; 700]);
    entry(&mut tar, EntryType::Regular, "d", "", b"a file where a directory was");
    entry(&mut tar, EntryType::Regular, "last", "", b"3");
    check(&tar.into_inner().unwrap(), false);
}

#[test]
fn a_changed_file_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(ContentStore::open(dir.path().join("image")).unwrap());
    let mut tar = Builder::new(Vec::new());
    entry(&mut tar, EntryType::Regular, "file", "", b"content");
    let (layer, _pin) =
        store.add_layer_from_tar(&tar.into_inner().unwrap()[..], None, None, OriginalTarStorageMode::Split).unwrap();
    for content in ["changed", "short", "much longer"] {
        std::fs::write(store.layer_diff_dir(&layer.chain_id).join("file"), content).unwrap();
        assert!(store.write_layer_tar(&layer, std::io::sink()).is_err(), "{content}");
    }
}

mod random {
    use super::*;
    use proptest::prelude::*;

    const NAMES: [&str; 6] = ["a", "b", "a/b", "a/c", "b/a/c", ".wh.a"];
    const KINDS: [EntryType; 4] = [EntryType::Regular, EntryType::Directory, EntryType::Symlink, EntryType::Link];

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

        /// Generates entries that replace, traverse and link to each other in arbitrary ways.
        #[test]
        fn any_tar_that_unpacks_is_made_again(
            entries in proptest::collection::vec((0..KINDS.len(), 0..NAMES.len(), 0..NAMES.len(), 0_usize..1500), 1..9),
        ) {
            let mut tar = Builder::new(Vec::new());
            for (number, (kind, name, target, size)) in entries.into_iter().enumerate() {
                let kind = KINDS[kind];
                let content = vec![number as u8; size];
                let is_file = kind == EntryType::Regular;
                let (link, content) = if is_file { ("", &content[..]) } else { (NAMES[target], &[][..]) };
                entry(&mut tar, kind, NAMES[name], link, content);
            }
            let tar = tar.into_inner().unwrap();
            let dir = tempfile::tempdir().unwrap();
            let store = Arc::new(ContentStore::open(dir.path().join("image")).unwrap());
            if let Ok((layer, _pin)) = store.add_layer_from_tar(&tar[..], None, None, OriginalTarStorageMode::Split) {
                let mut again = Vec::new();
                store.write_layer_tar(&layer, &mut again).unwrap();
                prop_assert!(again == tar);
            }
        }
    }
}
