use super::super::unpack::unpack_layer;
use super::*;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

fn entries(tar: &[u8]) -> Vec<(String, EntryType)> {
    let mut archive = tar::Archive::new(tar);
    let entries = archive.entries().unwrap().map(|entry| {
        let entry = entry.unwrap();
        (String::from_utf8_lossy(&entry.path_bytes()).into_owned(), entry.header().entry_type())
    });
    entries.collect()
}

fn packed(directory: &Path) -> Vec<u8> {
    pack_layer(directory, Vec::new()).unwrap()
}

/// Packs a directory as a container's files.
fn files(directory: &Path, name: &str) -> Vec<u8> {
    let files = ContainerPackOptions { name: name.into(), place: "/there".into(), without_mounts: false, users: None };
    pack_container_dir(&dir_walk::open_root_dir(directory).unwrap(), files, Vec::new()).unwrap()
}

fn unpacked(tar: &[u8]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    unpack_layer(tar, dir.path()).unwrap();
    dir
}

fn whiteout_at(path: &Path) {
    rustix::fs::mknodat(rustix::fs::CWD, path, FileType::CharacterDevice, Mode::empty(), 0).unwrap();
}

/// Creates a directory with every kind of file.
fn zoo() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    std::fs::create_dir_all(at("d/opaque")).unwrap();
    std::fs::write(at("d/file"), "content").unwrap();
    std::fs::set_permissions(at("d/file"), std::fs::Permissions::from_mode(0o6751)).unwrap();
    std::os::unix::fs::chown(at("d/file"), Some(3_000_000), Some(7)).unwrap();
    std::fs::set_permissions(at("d/file"), std::fs::Permissions::from_mode(0o6751)).unwrap();
    std::fs::hard_link(at("d/file"), at("a-second-name")).unwrap();
    xattr::set(at("d/file"), "user.binary", b"\n\0=x\n").unwrap();
    xattr::set(at("d/file"), "user.a", b"").unwrap();
    symlink("../odd//target/.", at("d/link")).unwrap();
    symlink("t".repeat(300), at(&"l".repeat(200))).unwrap();
    std::fs::write(at(&format!("d/{}\n", "n".repeat(150))), "long").unwrap();
    whiteout_at(&at("d/gone"));
    // Default ACL: user::rwx, user 1001: r-x, group::r-x, mask::r-x, other::---.
    let entry = |tag: u16, permissions: u16, id: u32| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    let none = u32::MAX;
    let list = [(1, 7, none), (2, 5, 1001), (4, 5, none), (16, 5, none), (32, 0, none)];
    let list: Vec<u8> = list.iter().flat_map(|(tag, permissions, id)| entry(*tag, *permissions, *id)).collect();
    xattr::set(at("d"), "system.posix_acl_default", &[&2_u32.to_le_bytes()[..], &list].concat()).unwrap();
    xattr::set(at("d/opaque"), whiteout::OPAQUE_XATTR, b"y").unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    dir
}

#[test]
fn packing_the_unpacked_gives_the_same_bytes() {
    let zoo = zoo();
    let first = packed(zoo.path());
    let copy = unpacked(&first);
    // A whiteout has different times in the two copies.
    let times = rustix::fs::Timestamps {
        last_access: rustix::fs::Timespec { tv_sec: 5, tv_nsec: 0 },
        last_modification: rustix::fs::Timespec { tv_sec: 5, tv_nsec: 0 },
    };
    let flags = rustix::fs::AtFlags::SYMLINK_NOFOLLOW;
    rustix::fs::utimensat(rustix::fs::CWD, copy.path().join("d/gone"), &times, flags).unwrap();
    assert_eq!(packed(copy.path()), first);
    let file = copy.path().join("d/file").metadata().unwrap();
    assert_eq!((file.mode() & 0o7777, file.uid(), file.gid(), file.nlink()), (0o6751, 3_000_000, 7, 2));
    assert_eq!(xattr::get(copy.path().join("d/file"), "user.binary").unwrap().as_deref(), Some(&b"\n\0=x\n"[..]));
    assert_eq!(std::fs::read_link(copy.path().join("d/link")).unwrap().as_os_str(), "../odd//target/.");
}

#[test]
fn deletions_become_whiteout_names_and_come_back() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("d")).unwrap();
    whiteout_at(&dir.path().join("d/gone"));
    xattr::set(dir.path().join("d"), whiteout::OPAQUE_XATTR, b"y").unwrap();
    let tar = packed(dir.path());
    let names: Vec<String> = entries(&tar).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["d/", "d/.wh..wh..opq", "d/.wh.gone"]);
    let copy = unpacked(&tar);
    assert_eq!(copy.path().join("d/gone").symlink_metadata().unwrap().rdev(), 0);
    assert_eq!(xattr::get(copy.path().join("d"), whiteout::OPAQUE_XATTR).unwrap().as_deref(), Some(&b"y"[..]));
}

#[test]
fn the_first_name_is_the_file_and_others_are_links() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("b"), "x").unwrap();
    std::fs::hard_link(dir.path().join("b"), dir.path().join("a")).unwrap();
    let expect = [("a".to_owned(), EntryType::Regular), ("b".to_owned(), EntryType::Link)];
    assert_eq!(entries(&packed(dir.path())), expect);
}

#[test]
fn names_that_would_mean_deletion_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(".wh.x"), "").unwrap();
    let error = pack_layer(dir.path(), Vec::new()).unwrap_err().to_string();
    assert!(error.contains(".wh.x"), "{error}");
    assert_eq!(entries(&files(dir.path(), "x")).len(), 2);
}

#[test]
fn half_directories_of_overlayfs_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("renamed")).unwrap();
    xattr::set(dir.path().join("renamed"), "trusted.overlay.redirect", b"/old").unwrap();
    assert!(pack_layer(dir.path(), Vec::new()).is_err());
}

#[test]
fn sockets_are_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("s")).unwrap();
    assert_eq!(entries(&packed(dir.path())), []);
}

#[test]
fn a_containers_files_are_named_by_what_was_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("d")).unwrap();
    std::fs::write(dir.path().join("d/one"), "1").unwrap();
    for (name, expect) in
        [("x", ["x/", "x/d/", "x/d/one"]), (".", ["./", "./d/", "./d/one"]), ("/", ["/", "/d/", "/d/one"])]
    {
        let found: Vec<String> = entries(&files(dir.path(), name)).into_iter().map(|(name, _)| name).collect();
        assert_eq!(found, expect);
    }
}

#[test]
fn a_containers_old_files_links_and_capabilities_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    std::fs::write(at("program"), "1").unwrap();
    std::fs::hard_link(at("program"), at("same")).unwrap();
    let capability: &[u8] = &[1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    xattr::set(at("program"), CAPABILITY_XATTR, capability).unwrap();
    let old = filetime(-315_619_200);
    std::fs::File::open(at("program")).unwrap().set_modified(old).unwrap();
    let link: &[u8] = b"\xe9";
    symlink(OsStr::from_bytes(link), at("latin")).unwrap();
    let copy = unpacked(&files(dir.path(), "."));
    let at = |name: &str| copy.path().join(name);
    assert_eq!(std::fs::metadata(at("same")).unwrap().nlink(), 2);
    assert_eq!(std::fs::metadata(at("program")).unwrap().modified().unwrap(), old);
    assert_eq!(xattr::get(at("same"), CAPABILITY_XATTR).unwrap().as_deref(), Some(capability));
    assert_eq!(std::fs::read_link(at("latin")).unwrap().as_os_str().as_bytes(), link);
}

fn filetime(seconds: i64) -> std::time::SystemTime {
    std::time::UNIX_EPOCH - std::time::Duration::from_secs(seconds.unsigned_abs())
}

#[test]
fn an_archive_that_is_not_whole_has_no_end() {
    struct Full(usize);
    impl Write for &mut Full {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 = self.0.checked_sub(bytes.len()).ok_or_else(|| std::io::Error::other("full"))?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let zoo = zoo();
    let mut disk = Full(2000);
    let files = ContainerPackOptions { name: "x".into(), place: "/x".into(), without_mounts: false, users: None };
    assert!(pack_container_dir(&dir_walk::open_root_dir(zoo.path()).unwrap(), files, &mut disk).is_err());
    assert!(disk.0 > 0 && disk.0 < 1000, "{} bytes were left, and nothing was written after the error", disk.0);
}
