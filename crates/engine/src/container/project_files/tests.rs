use super::Owner;
use super::archive::{Content, Entries, Entry};
use super::merge::merge;
use super::tree::Tree;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

struct Volume(tempfile::TempDir);

impl Volume {
    fn new() -> Self {
        let volume = Self(tempfile::tempdir().unwrap());
        fs::create_dir(volume.path("")).unwrap();
        volume
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("_data").join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|_| "missing".into())
    }

    /// Merges `files` into the mount `c`, and returns the kept ones. The text `/` stands for a directory.
    fn deploy(&self, files: &[(&str, &str)]) -> Vec<PathBuf> {
        let mut entries = Entries::new();
        for (name, text) in files {
            let content = if *text == "/" { Content::Directory } else { Content::File(text.as_bytes().into()) };
            entries.insert(
                name.into(),
                Entry {
                    content,
                    mode: 0o755,
                    owner: Owner { uid: 0, gid: 0 },
                    is_of_checkout: name.contains("ignored"),
                },
            );
        }
        merge(&Tree::lock(&self.path("")).unwrap(), Path::new("c"), &entries).unwrap()
    }
}

#[test]
fn a_release_changes_only_what_no_container_has_written() {
    let volume = Volume::new();
    let first = [("c", "/"), ("c/edited", "1"), ("c/both", "1"), ("c/old", "/"), ("c/old/a", "1"), ("c/old/b", "1")];
    volume.deploy(&first);
    for name in ["c/both", "c/old/b", "c/own"] {
        fs::write(volume.path(name), "written").unwrap();
    }
    assert!(volume.deploy(&first).is_empty());
    assert_eq!(volume.deploy(&[("c", "/"), ("c/edited", "2"), ("c/both", "2")]), ["c/old/b", "c/both"].map(Path::new));
    let all = || ["c/edited", "c/old/a", "c/both", "c/old/b", "c/own"].map(|name| volume.read(name));
    assert_eq!(all(), ["2", "missing", "written", "written", "written"]);
    volume.deploy(&first);
    assert_eq!(all(), ["1", "1", "written", "written", "written"]);
}

#[test]
fn a_mounted_file_keeps_its_inode() {
    let volume = Volume::new();
    volume.deploy(&[("c", "first")]);
    fs::hard_link(volume.path("c"), volume.path("mounted")).unwrap();
    volume.deploy(&[("c", "2")]);
    assert_eq!(volume.read("mounted"), "2");
}

#[test]
fn a_containers_symlink_is_not_followed() {
    let volume = Volume::new();
    volume.deploy(&[("c", "/")]);
    std::os::unix::fs::symlink(volume.0.path(), volume.path("c/out")).unwrap();
    assert_eq!(volume.deploy(&[("c", "/"), ("c/out", "/"), ("c/out/file", "1")]).len(), 2);
    assert!(!volume.0.path().join("file").exists());
}

#[test]
fn a_file_that_a_crash_left_incomplete_is_written_again() {
    let volume = Volume::new();
    fs::write(volume.path("c"), "sec").unwrap();
    fs::write(volume.path(".skep-files"), r#"{"pending": {"c": {"mount": "c"}}, "torn": "c"}"#).unwrap();
    assert!(volume.deploy(&[("c", "first")]).is_empty());
    assert_eq!(volume.read("c"), "first");
}

#[test]
fn no_release_removes_a_file_that_was_there_before() {
    let volume = Volume::new();
    volume.deploy(&[("c", "/")]);
    fs::write(volume.path("c/photo"), "1").unwrap();
    volume.deploy(&[("c", "/"), ("c/photo", "1")]);
    volume.deploy(&[("c", "/")]);
    assert_eq!(volume.read("c/photo"), "1");
}

#[test]
fn what_only_one_checkout_has_is_neither_removed_nor_replaced() {
    let volume = Volume::new();
    volume.deploy(&[("c", "/"), ("c/ignored", "1")]);
    assert!(volume.deploy(&[("c", "/")]).is_empty());
    assert_eq!(volume.read("c/ignored"), "1");
    assert_eq!(volume.deploy(&[("c", "/"), ("c/ignored", "2")]), [Path::new("c/ignored")]);
    volume.deploy(&[("c", "/"), ("c/ignored", "")]);
    assert_eq!(volume.read("c/ignored"), "1");
}

#[test]
fn copying_the_releases_version_in_ends_a_conflict() {
    let volume = Volume::new();
    fs::write(volume.path("c"), "the node's").unwrap();
    assert_eq!(volume.deploy(&[("c", "1")]).len(), 1);
    fs::write(volume.path("c"), "1").unwrap();
    assert!(volume.deploy(&[("c", "2")]).is_empty());
    assert_eq!(volume.read("c"), "2");
}

#[test]
fn a_writer_gets_the_directories_that_other_mounts_have_created_but_no_data() {
    let volume = Volume::new();
    for name in ["empty", "used"] {
        fs::create_dir(volume.path(name)).unwrap();
    }
    fs::write(volume.path("used/row"), "1").unwrap();
    fs::write(volume.path("code"), "1").unwrap();
    let tree = Tree::lock(&volume.path("")).unwrap();
    for (is_of_release, owners) in [(false, [0, 0, 0]), (true, [7, 7, 0])] {
        tree.give_away_if_new(Path::new(""), Owner { uid: 7, gid: 7 }, is_of_release).unwrap();
        assert_eq!(["", "empty", "used"].map(|name| volume.path(name).metadata().unwrap().uid()), owners);
    }
}

#[test]
fn a_rollback_keeps_a_containers_version_that_the_project_has_taken_over() {
    let volume = Volume::new();
    volume.deploy(&[("c", "seed")]);
    fs::write(volume.path("c"), "written").unwrap();
    assert!(volume.deploy(&[("c", "written")]).is_empty());
    assert_eq!(volume.deploy(&[("c", "seed")]).len(), 1);
    assert_eq!(volume.read("c"), "written");
    assert!(volume.deploy(&[("c", "edited")]).is_empty());
    assert_eq!(volume.read("c"), "edited");
}
