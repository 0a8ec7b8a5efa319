//! Tests that a receiver verifies every byte from the sender.

use super::*;
use crate::create;
use crate::manifest::{Manifest, OCI_CONFIG, OCI_MANIFEST, new_descriptor};
use std::io::Cursor;

/// A stream that replays recorded input and captures output.
struct ReplayStream {
    heard: Cursor<Vec<u8>>,
    said: Vec<u8>,
}

impl Read for ReplayStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.heard.read(buffer)
    }
}

impl Write for ReplayStream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.said.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn hearing(bytes: &[u8]) -> ReplayStream {
    ReplayStream { heard: Cursor::new(bytes.to_vec()), said: Vec::new() }
}

fn store() -> (Arc<ContentStore>, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    (Arc::new(ContentStore::open(directory.path().join("image")).unwrap()), directory)
}

fn import(store: &Arc<ContentStore>, text: &[u8]) -> Digest {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    tar.append_data(&mut header, "file", text).unwrap();
    let tar = tar.into_inner().unwrap();
    let name = create::parse_tag("web").ok();
    let settings = (&Default::default(), &Platform::parse("").unwrap());
    Digest::parse(
        &create::import_rootfs_tar(store, &tar[..], name, String::new(), settings, Timestamp(1), Timestamp(1)).unwrap(),
    )
    .unwrap()
}

/// Returns an image's ID, its registry digest, and the bytes that its sender writes.
fn sent() -> (Digest, Digest, Vec<u8>) {
    let (store, _directory) = store();
    let id = import(&store, b"content");
    let config = new_descriptor(OCI_CONFIG, &id, 1);
    let manifest = Manifest { schema_version: 2, media_type: OCI_MANIFEST.into(), config, layers: Vec::new() };
    let manifest = serde_json::to_vec(&manifest).unwrap();
    store.store_manifests(&id, std::slice::from_ref(&manifest), |_| {}).unwrap();
    store.collect_garbage().unwrap();
    let mut stream = hearing(&0_u32.to_be_bytes());
    send_image(&store, &id, &mut stream).unwrap();
    (id, Digest::compute(&manifest), stream.said)
}

fn offered(id: &Digest, name: &str) -> ImageOfferedByPeer {
    ImageOfferedByPeer { id: id.to_string(), name: name.into(), is_trusted: false }
}

#[test]
fn a_digest_is_believed_with_its_manifest_or_from_a_manager() {
    let (id, digest, said) = sent();
    let (store, _directory) = store();
    let other = format!("web@{}", Digest::compute(b"another manifest"));
    let refusal = receive_image(&store, &offered(&id, &other), hearing(&said)).unwrap_err();
    assert!(refusal.to_string().contains("no manifest that leads") && store.index().images().count() == 0);
    receive_image(&store, &offered(&id, &format!("web@{digest}")), hearing(&said)).unwrap();
    receive_image(&store, &ImageOfferedByPeer { is_trusted: true, ..offered(&id, &other) }, hearing(&said)).unwrap();
    assert_eq!(store.index().find(&other).unwrap().record.manifests, [digest].into());
}

#[test]
fn a_copy_leaves_the_tag_with_a_build_and_asks_only_for_what_it_lacks() {
    let (id, _, said) = sent();
    let (store, _directory) = store();
    let own = import(&store, b"built here");
    for asked in [4, 0] {
        let mut stream = hearing(&said);
        receive_image(&store, &offered(&id, "web"), &mut stream).unwrap();
        assert_eq!((stream.said.len(), &store.index().find("web").unwrap().id), (asked, &own));
    }
    receive_image(&store, &offered(&id, "other"), hearing(&said)).unwrap();
    assert!(!store.index().find("other").unwrap().record.last_tag_time.is_set());
}

#[test]
fn changed_or_missing_bytes_never_become_another_image() {
    let (id, _, said) = sent();
    let mut refused = 0;
    for at in (0..said.len()).step_by(7) {
        let mut changed = said.clone();
        changed[at] ^= 0x10;
        let (store, _directory) = store();
        assert!(receive_image(&store, &offered(&id, "web"), hearing(&said[..at])).is_err(), "cut at {at}");
        match receive_image(&store, &offered(&id, "web"), hearing(&changed)) {
            Err(_) => refused += 1,
            // The changed byte was in a manifest, which is then dropped, or in a compression header.
            Ok(()) => {
                let layer = store.layer_diff_dir(&store.index().find("web").unwrap().chain[0]);
                assert_eq!(std::fs::read(layer.join("file")).unwrap(), b"content", "changed at {at}");
            }
        }
    }
    assert!(refused > 20, "{refused}");
}

#[test]
fn layers_go_only_to_a_node_that_proves_them_to_be_of_its_image() {
    let (holder, _holders) = store();
    let (puller, _pullers) = store();
    let id = import(&holder, b"content");
    let config = holder.read_json_blob(&id).unwrap();
    let media_type = OCI_MANIFEST.into();
    let layers = Vec::new();
    let manifest = Manifest { schema_version: 2, media_type, config: new_descriptor(OCI_CONFIG, &id, 1), layers };
    let manifest = serde_json::to_vec(&manifest).unwrap();
    let diff_ids = ImageConfig::parse(&config).unwrap().rootfs.diff_ids;
    let digest = Digest::compute(&manifest);
    let top = abbreviate_chain_id(&diff_ids[0]);
    let image = ImageConfigAndManifests { config, manifests: vec![manifest], diff_ids };
    let mut asking = hearing(&[]);
    assert!(receive_layers(&puller, &image, top, &mut asking).is_err());

    let mut refusing = hearing(&asking.said);
    let refusal = send_layers_of_image(&holder, &Digest::compute(b"the task's manifest"), &mut refusing).unwrap_err();
    assert!(refusal.to_string().contains("no manifest that leads") && refusing.said.is_empty());

    let mut serving = hearing(&asking.said);
    send_layers_of_image(&holder, &digest, &mut serving).unwrap();
    receive_layers(&puller, &image, top, hearing(&serving.said)).unwrap();
    assert_eq!(std::fs::read(puller.layer_diff_dir(&image.diff_ids[0]).join("file")).unwrap(), b"content");
}
