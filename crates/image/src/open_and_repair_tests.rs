use super::super::store::tests::{import, names_in, open};
use super::*;
use std::fs;

const LIST: &str = "image/repositories.json";

/// Ways to damage a file: deleted, empty, truncated, corrupted, written by a newer version, unreadable.
fn damages() -> [fn(&Path); 6] {
    [
        |path| fs::remove_file(path).unwrap(),
        |path| fs::write(path, "").unwrap(),
        |path| {
            let whole = fs::read(path).unwrap();
            fs::write(path, &whole[..whole.len() / 2]).unwrap();
        },
        |path| {
            let mut bytes = fs::read(path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle..middle + 16].copy_from_slice(b"\x9c\x01\xf2%\x0b\xe7\x88\xff\x00k\xd1\"\x97\xaa\x1f\xc4");
            fs::write(path, bytes).unwrap();
        },
        |path| {
            let text = fs::read_to_string(path).unwrap();
            fs::write(path, text.replacen(": 1", ": \"new\"", 1).replacen("\"sha256:", "\"sha999:", 1)).unwrap();
        },
        |path| {
            fs::remove_file(path).unwrap();
            fs::create_dir(path).unwrap();
        },
    ]
}

#[test]
fn images_outlive_their_list() {
    for damage in damages() {
        let dir = tempfile::tempdir().unwrap();
        let ids = ["a:1", "b:2", "c:3"].map(|name| import(&open(&dir), name, name).unwrap());
        damage(&dir.path().join(LIST));
        for _ in 0..2 {
            let store = open(&dir);
            let index = store.index();
            for id in &ids {
                let image = index.find(id).unwrap();
                assert!(store.layer_diff_dir(&image.chain[0]).join("file").exists());
            }
            assert_eq!(names_in(&dir, "layers").len(), 3);
            store.collect_garbage().unwrap();
        }
        assert_eq!(names_in(&dir, "layers").len(), 3);
    }
}

#[test]
fn names_in_whole_lines_are_found_again() {
    let dir = tempfile::tempdir().unwrap();
    import(&open(&dir), "first:1", "1").unwrap();
    import(&open(&dir), "second:2", "2").unwrap();
    let text = fs::read_to_string(dir.path().join(LIST)).unwrap();
    let cut = text.find("second:2").unwrap();
    fs::write(dir.path().join(LIST), &text[..cut]).unwrap();
    let index = open(&dir).index();
    assert!(index.find("first:1").is_ok() && index.find("second:2").is_err());
    assert_eq!(fs::read_to_string(dir.path().join("image/repositories.json.damaged")).unwrap(), &text[..cut]);
    assert!(open(&dir).index().find("first:1").is_ok(), "the new list is written");
}

#[test]
fn nothing_counts_as_unused_while_a_damaged_list_is_there() {
    let dir = tempfile::tempdir().unwrap();
    import(&open(&dir), "a", "1").unwrap();
    // Simulates a layer whose image config was lost along with the index.
    let store = open(&dir);
    drop(store.decompress_and_add_layer(&super::super::store::tests::tar_of(&[("x", "y")])[..], None, None).unwrap());
    fs::write(dir.path().join(LIST), "{").unwrap();
    for _ in 0..2 {
        open(&dir).collect_garbage().unwrap();
        assert_eq!(names_in(&dir, "layers").len(), 2);
    }
    fs::remove_file(dir.path().join("image/repositories.json.damaged")).unwrap();
    drop(open(&dir));
    assert_eq!(names_in(&dir, "layers").len(), 1);
}

#[test]
fn an_image_with_a_damaged_config_keeps_its_name_and_layers_until_it_comes_again() {
    let dir = tempfile::tempdir().unwrap();
    let id = Digest::parse(&import(&open(&dir), "bad", "1").unwrap()).unwrap();
    import(&open(&dir), "good", "2").unwrap();
    let config = open(&dir).read_json_blob(&id).unwrap();
    fs::write(open(&dir).blob_path(&id), "{}").unwrap();
    let store = open(&dir);
    assert!(store.index().find("bad").is_err(), "clients pull what is missing");
    let none = |_: &str| Vec::new();
    crate::remove::remove_image_or_tag(&store, "good", false, &none).unwrap();
    assert_eq!(names_in(&dir, "layers").len(), 2, "it may need any of them");
    let store = open(&dir);
    assert!(store.index().image_if_complete(&id).is_none());
    store.add_image(&config, None, Vec::new(), skep_model::Timestamp(3)).unwrap();
    assert_eq!(store.index().find("bad").unwrap().id, id);
    crate::remove::remove_image_or_tag(&store, "bad", false, &none).unwrap();
    assert_eq!(names_in(&dir, "layers").len(), 0);
}

#[test]
fn an_image_that_cannot_be_read_can_be_removed() {
    let dir = tempfile::tempdir().unwrap();
    let id = Digest::parse(&import(&open(&dir), "bad", "1").unwrap()).unwrap();
    fs::write(open(&dir).blob_path(&id), "").unwrap();
    let store = open(&dir);
    crate::remove::remove_image_or_tag(&store, "bad", false, &|_| Vec::new()).unwrap();
    assert_eq!((names_in(&dir, "layers").len(), names_in(&dir, "blobs/sha256").len()), (0, 0));
}

#[test]
fn the_record_of_a_layer_is_rebuilt() {
    for damage in damages() {
        let dir = tempfile::tempdir().unwrap();
        import(&open(&dir), "a", "content").unwrap();
        let store = open(&dir);
        let chain_id = store.index().find("a").unwrap().chain[0].clone();
        let before = store.index().layer(&chain_id).cloned().unwrap();
        damage(&store.layer_path(&chain_id).join(LAYER_FILE));
        let store = open(&dir);
        assert_eq!(store.index().layer(&chain_id), Some(&before));
        store.write_layer_tar(&before, std::io::sink()).unwrap();
        assert_eq!(open(&dir).index().layer(&chain_id), Some(&before), "it is written");
    }
}
