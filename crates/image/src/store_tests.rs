use super::super::create;
use super::*;
use crate::manifest::Platform;
use skep_model::container::ContainerConfig;

pub(crate) fn tar_of(files: &[(&str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, data) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, data.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

pub(crate) fn open(dir: &tempfile::TempDir) -> Arc<ContentStore> {
    Arc::new(ContentStore::open(dir.path().join("image")).unwrap())
}

pub(crate) fn import(store: &Arc<ContentStore>, name: &str, content: &str) -> ImageResult<String> {
    let tar = tar_of(&[("file", content)]);
    let name = Some(create::parse_tag(name).unwrap());
    create::import_rootfs_tar(
        store,
        &tar[..],
        name,
        "imported".into(),
        (&ContainerConfig::default(), &Platform::parse("").unwrap()),
        Timestamp(1),
        Timestamp(2),
    )
}

pub(crate) fn names_in(dir: &tempfile::TempDir, below: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dir.path().join("image").join(below)).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn an_import_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let id = import(&open(&dir), "a:1", "content").unwrap();
    let index = open(&dir).index();
    let image = index.find("a:1").unwrap();
    assert_eq!(image.id.to_string(), id);
    let info = index.image_info(image);
    assert_eq!((info.size, info.comment.as_str(), info.repo_tags), (7, "imported", vec!["a:1".to_owned()]));
    let file = open(&dir).layer_diff_dir(&image.chain[0]).join("file");
    assert_eq!(std::fs::read_to_string(file).unwrap(), "content");
}

#[test]
fn opening_drops_half_made_and_unused_things() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    import(&store, "a", "content").unwrap();
    let (unused, pin) = store.decompress_and_add_layer(&tar_of(&[("x", "y")])[..], None, None).unwrap();
    drop(pin);
    std::fs::create_dir_all(dir.path().join("image/tmp/7/diff")).unwrap();
    std::fs::create_dir_all(dir.path().join("image/layers/half/diff")).unwrap();
    std::fs::write(dir.path().join("image/blobs/sha256/half"), "x").unwrap();
    let store = open(&dir);
    assert!(store.index().layer(&unused.chain_id).is_none());
    assert_eq!(names_in(&dir, "layers").len(), 1);
    assert_eq!(names_in(&dir, "blobs/sha256").len(), 2);
    assert_eq!(names_in(&dir, "tmp").len(), 0);
}

#[test]
fn a_bad_tar_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let mut tar = tar_of(&[("file", "content")]);
    tar.truncate(515);
    let image = create::import_rootfs_tar(
        &store,
        &tar[..],
        None,
        String::new(),
        (&ContainerConfig::default(), &Platform::parse("").unwrap()),
        Timestamp(1),
        Timestamp(1),
    );
    assert!(image.is_err());
    for place in ["layers", "tmp", "blobs/sha256"] {
        assert_eq!(names_in(&dir, place), Vec::<String>::new(), "{place}");
    }
}

#[test]
fn the_digest_of_a_layer_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let wrong = Digest::compute(b"other");
    let error = store.decompress_and_add_layer(&tar_of(&[("x", "y")])[..], None, Some(&wrong)).unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert_eq!(names_in(&dir, "layers").len(), 0);
}

#[test]
fn a_damaged_image_is_left_out_and_others_stay() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let bad = import(&store, "bad", "1").unwrap();
    import(&store, "good", "2").unwrap();
    std::fs::write(store.blob_path(&Digest::parse(&bad).unwrap()), "{}").unwrap();
    let index = open(&dir).index();
    assert!(index.find("bad").is_err());
    assert!(index.find("good").is_ok());
}

#[test]
fn pinned_layers_are_not_collected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let (layer, pin) = store.decompress_and_add_layer(&tar_of(&[("x", "y")])[..], None, None).unwrap();
    assert_eq!(store.collect_garbage().unwrap(), []);
    drop(pin);
    assert_eq!(store.collect_garbage().unwrap(), std::slice::from_ref(&layer.chain_id));
    assert!(!store.layer_diff_dir(&layer.chain_id).exists());
    assert_eq!(names_in(&dir, "blobs/sha256").len(), 0);
    assert_eq!(names_in(&dir, "tmp").len(), 0);
}

#[test]
fn an_image_without_a_tag_records_when_it_was_added() {
    let dir = tempfile::tempdir().unwrap();
    let id = Digest::parse(&import(&open(&dir), "one", "1").unwrap()).unwrap();
    let config = open(&dir).read_json_blob(&id).unwrap();
    let added_after = |now| {
        open(&dir).add_image(&config, None, Vec::new(), now).unwrap();
        open(&dir).index().image(&id).unwrap().record.added_at
    };
    assert_eq!(added_after(Timestamp(7)), Timestamp(7));
    assert_eq!(added_after(Timestamp::NEVER), Timestamp(7), "another node's copy changes nothing");
}
