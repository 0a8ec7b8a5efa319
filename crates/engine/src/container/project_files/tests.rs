use super::Owner;
use super::archive::{Content, Entries, Entry};
use super::manifest::ServiceUser;
use super::merge::merge;
use super::owners::{admit_other_writers, assign_merged_files, assign_new_directories};
use super::sharers::Sharers;
use super::tree::Tree;
use skep_model::project_paths::Permissions;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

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
        self.deploy_beside("c", files, &[])
    }

    /// Merges `files` into `mount`, while containers of a newer spec have the mounts `newer`.
    fn deploy_beside(&self, mount: &str, files: &[(&str, &str)], newer: &[&str]) -> Vec<PathBuf> {
        let newer: BTreeSet<PathBuf> = newer.iter().map(PathBuf::from).collect();
        merge(&self.lock(), Path::new(mount), &entries(files, 0), &Sharers { mounted: newer.clone(), newer }).unwrap()
    }

    fn lock(&self) -> Tree {
        Tree::lock(&self.path("")).unwrap()
    }

    fn attributes(&self, name: &str) -> String {
        let metadata = self.path(name).metadata().unwrap();
        format!("{}:{} {:o}", metadata.uid(), metadata.gid(), metadata.mode() & 0o777)
    }
}

const fn user(id: u32) -> Owner {
    Owner { uid: id, gid: id }
}

fn entries(files: &[(&str, &str)], owner: u32) -> Entries {
    let mut entries = Entries::new();
    for (name, text) in files {
        let content = if *text == "/" { Content::Directory } else { Content::File(text.as_bytes().into()) };
        let entry = Entry { is_of_checkout: name.contains("ignored"), ..Entry::new(content, 0o755, user(owner)) };
        entries.insert(name.into(), entry);
    }
    entries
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
    assign_new_directories(&volume.lock(), Path::new(""), None, user(7)).unwrap();
    assert_eq!(["", "empty", "used"].map(|name| volume.path(name).metadata().unwrap().uid()), [7, 7, 0]);
}

#[test]
fn a_new_data_directory_suits_the_checkouts_user_and_its_writers() {
    for (of_checkout, writers, expected) in [
        ("1000:1000 755", [0, 0], "1000:1000 755"),
        ("501:20 755", [999, 0], "999:999 775"),
        ("0:0 777 chosen", [0, 0], "0:0 777"),
        ("472:0 700 chosen", [33, 472], "472:0 700"),
        ("1000:1000 755", [1000, 33], "1000:1000 775"),
        ("1000:1000 755", [33, 1000], "1000:1000 775"),
    ] {
        let volume = Volume::new();
        for writer in writers {
            assign_new_directories(&volume.lock(), Path::new(""), Permissions::parse(of_checkout), user(writer))
                .unwrap();
        }
        assert_eq!(volume.attributes(""), expected, "{of_checkout} {writers:?}");
    }
}

#[test]
fn no_start_takes_the_merged_files_from_an_earlier_writer() {
    // Each start has the container's user, the user as which it works, and the owner of the checkout.
    for starts in [
        [(0, 1000, 1000), (65534, 65534, 1000), (0, 1000, 1001)],
        [(65534, 65534, 1000), (0, 1000, 1000), (1000, 1000, 1000)],
        [(2000, 2000, 501), (1000, 1000, 501), (1000, 1000, 1000)],
    ] {
        let volume = Volume::new();
        fs::set_permissions(volume.0.path(), PermissionsExt::from_mode(0o755)).unwrap();
        for (number, (id, _, checkout)) in starts.into_iter().enumerate() {
            let mut entries = entries(&[("c", "/"), ("c/same", "1"), ("c/edited", &number.to_string())], checkout);
            let starting = ServiceUser { service: id.to_string(), user: user(id) };
            assign_merged_files(&volume.lock(), Path::new("c"), &mut entries, &starting, true).unwrap();
            merge(&volume.lock(), Path::new("c"), &entries, &Sharers::default()).unwrap();
            admit_other_writers(&volume.lock()).unwrap();
            let may_write = |id: u32| {
                let paths = ["c", "c/same", "c/edited"].map(|name| volume.path(name));
                Command::new("touch").args(paths).uid(id).gid(id).output().unwrap().status.success()
            };
            assert!(starts[..=number].iter().all(|(_, id, _)| may_write(*id)), "start {number} of {starts:?}");
            assert!(!may_write(7));
        }
    }
}

#[test]
fn another_checkout_keeps_the_owners_and_what_a_container_has_set() {
    let volume = Volume::new();
    let deploy = |files: &[(&str, &str)], owner| {
        let mut entries = entries(files, owner);
        let root = ServiceUser { service: "app".into(), user: Owner::ROOT };
        assign_merged_files(&volume.lock(), Path::new("c"), &mut entries, &root, true).unwrap();
        merge(&volume.lock(), Path::new("c"), &entries, &Sharers::default()).unwrap();
    };
    deploy(&[("c", "/"), ("c/same", "1"), ("c/closed", "1")], 1000);
    volume.lock().set_attributes(Path::new("c/closed"), user(33), 0o600).unwrap();
    deploy(&[("c", "/"), ("c/same", "1"), ("c/closed", "2"), ("c/new", "2")], 1001);
    let found = ["c/same", "c/new", "c/closed"].map(|name| volume.attributes(name));
    assert_eq!(found, ["1000:1000 755", "1000:1000 755", "33:33 600"]);
}

#[test]
fn chown_and_chmod_of_a_directory_deploy_and_another_checkout_does_not_undo_them() {
    let volume = Volume::new();
    for (owner, has_chosen_owner, mode, expected) in
        [(1000, false, 0o755, "1000:1000 755"), (33, true, 0o777, "33:33 777"), (1001, false, 0o755, "33:33 777")]
    {
        let entry = Entry { has_chosen_owner, ..Entry::new(Content::Directory, mode, user(owner)) };
        merge(&volume.lock(), Path::new("c"), &[("c".into(), entry)].into(), &Sharers::default()).unwrap();
        assert_eq!(volume.attributes("c"), expected);
    }
}

#[test]
fn an_older_spec_leaves_the_files_of_a_newer_container() {
    let old = [("c", "/"), ("c/in", "/"), ("c/in/code", "1"), ("c/in/dropped", "1")];
    let new = [("c", "/"), ("c/in", "/"), ("c/in/code", "2"), ("c/in/added", "2")];
    for (old_start, new_start) in [(0, 0), (0, 1), (1, 0)] {
        let volume = Volume::new();
        let newer = new[new_start].0;
        volume.deploy(&old);
        volume.deploy_beside(newer, &new[new_start..], &[]);
        volume.deploy_beside(old[old_start].0, &old[old_start..], &[newer]);
        assert_eq!(["c/in/code", "c/in/added", "c/in/dropped"].map(|name| volume.read(name)), ["2", "2", "missing"]);
    }
}

#[test]
fn a_release_without_files_removes_those_of_others_and_leaves_no_record_in_data() {
    let volume = Volume::new();
    volume.deploy(&[]);
    assert_eq!(volume.read(".skep-files"), "missing");
    volume.deploy(&[("c", "/"), ("c/first", "1")]);
    volume.deploy(&[]);
    assert_eq!(fs::read_dir(volume.path("c")).unwrap().count(), 0);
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
