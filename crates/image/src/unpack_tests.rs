use super::*;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use tar::{Builder, Header};

/// A tar builder that can also write entries that `tar::Builder` rejects.
struct Tar(Builder<Vec<u8>>);

impl Tar {
    fn new() -> Self {
        Self(Builder::new(Vec::new()))
    }

    fn raw(mut self, name: &[u8], kind: EntryType, link: &[u8], data: &[u8], change: impl Fn(&mut Header)) -> Self {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name);
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link);
        header.set_entry_type(kind);
        header.set_size(data.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(1000);
        change(&mut header);
        header.set_cksum();
        self.0.append(&header, data).unwrap();
        self
    }

    fn file(self, name: &str, data: &str) -> Self {
        self.raw(name.as_bytes(), EntryType::Regular, b"", data.as_bytes(), |_| {})
    }

    fn dir(self, name: &str) -> Self {
        self.raw(name.as_bytes(), EntryType::Directory, b"", b"", |h| h.set_mode(0o750))
    }

    fn symlink(self, name: &str, target: &str) -> Self {
        self.raw(name.as_bytes(), EntryType::Symlink, target.as_bytes(), b"", |_| {})
    }

    fn hard_link(self, name: &str, target: &str) -> Self {
        self.raw(name.as_bytes(), EntryType::Link, target.as_bytes(), b"", |_| {})
    }

    fn pax<'a>(mut self, pairs: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Self {
        self.0.append_pax_extensions(pairs).unwrap();
        self
    }

    fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

/// An unpack root with a sibling directory that must never change.
struct Scratch {
    dir: tempfile::TempDir,
}

impl Scratch {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("root")).unwrap();
        std::fs::create_dir(dir.path().join("outside")).unwrap();
        std::fs::write(dir.path().join("outside/secret"), "untouched").unwrap();
        Self { dir }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.dir.path().join("root").join(path)
    }

    fn unpack(&self, tar: Tar) -> ImageResult<UnpackSummary> {
        let result = unpack_layer(&tar.bytes()[..], &self.at(""));
        let outside: Vec<_> = std::fs::read_dir(self.dir.path().join("outside")).unwrap().collect();
        assert_eq!(outside.len(), 1, "something was written outside of the root");
        assert_eq!(std::fs::read_to_string(self.dir.path().join("outside/secret")).unwrap(), "untouched");
        assert_eq!(std::fs::read_dir(self.dir.path()).unwrap().count(), 2);
        result
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.at(path)).unwrap()
    }
}

fn check_refused(tar: Tar, text: &str) {
    let scratch = Scratch::new();
    let error = scratch.unpack(tar).unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

#[test]
fn names_that_climb_out_are_refused() {
    for name in ["../x", "../outside/secret", "a/../../x", "/../x", "./../x"] {
        check_refused(Tar::new().file(name, "evil"), "is outside of the archive's root");
    }
    check_refused(Tar::new().raw(b"..", EntryType::Directory, b"", b"", |_| {}), "is outside");
    check_refused(Tar::new().pax([("path", &b"../../x"[..])]).file("a", "evil"), "is outside");
}

#[test]
fn hard_links_that_climb_out_are_refused() {
    check_refused(Tar::new().hard_link("a", "../outside/secret"), "is outside");
    check_refused(Tar::new().hard_link("a", "b/../../outside/secret"), "is outside");
}

#[test]
fn absolute_names_and_hard_link_targets_are_inside_the_root() {
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().file("/etc/passwd", "mine").hard_link("/b", "/etc/passwd")).unwrap();
    assert_eq!(scratch.read("etc/passwd"), "mine");
    assert_eq!(scratch.read("b"), "mine");
    assert_eq!(scratch.at("b").metadata().unwrap().nlink(), 2);
    check_refused(Tar::new().hard_link("a", "/etc/hostname"), "/");
}

#[test]
fn planted_symlinks_lead_nowhere_but_into_the_root() {
    let scratch = Scratch::new();
    let outside = scratch.dir.path().join("outside");
    let outside = outside.to_str().unwrap();
    // An absolute symlink resolves to the same path below the root.
    let tar = Tar::new().symlink("l", outside).file("l/secret", "evil");
    assert!(scratch.unpack(tar).is_err());
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().symlink("l", "../outside").dir("outside").file("l/secret", "evil")).unwrap();
    assert_eq!(scratch.read("outside/secret"), "evil");
    // A chain of symlinks, and one with many `..` components.
    let scratch = Scratch::new();
    let tar = Tar::new().symlink("a", "../../../../../../..").symlink("b", "a").file("b/x", "1");
    scratch.unpack(tar).unwrap();
    assert_eq!(scratch.read("x"), "1");
}

#[test]
fn writing_onto_a_symlink_replaces_the_link() {
    let scratch = Scratch::new();
    let target = scratch.dir.path().join("outside/secret");
    let tar = Tar::new().symlink("l", target.to_str().unwrap()).file("l", "evil");
    scratch.unpack(tar).unwrap();
    assert_eq!(scratch.read("l"), "evil");
    assert!(scratch.at("l").symlink_metadata().unwrap().is_file());
    // A directory entry with attributes replaces a symlink.
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().symlink("l", "../outside").dir("l").file("l/new", "1")).unwrap();
    assert!(scratch.at("l").symlink_metadata().unwrap().is_dir());
}

#[test]
fn a_hard_link_through_a_planted_symlink_stays_inside() {
    check_refused(Tar::new().symlink("l", "../outside").hard_link("x", "l/secret"), "l/secret");
    // A hard link to a symlink links the symlink itself, not its target.
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().symlink("l", "../outside/secret").hard_link("x", "l").file("x", "1")).unwrap();
    assert_eq!(scratch.read("x"), "1");
}

#[test]
fn magic_links_and_loops_are_errors() {
    check_refused(Tar::new().symlink("a", "b").symlink("b", "a").file("a/x", "1"), "a/x");
    check_refused(Tar::new().symlink("p", "/proc/self/root/tmp").file("p/x", "1"), "p/x");
}

#[test]
fn overlay_attributes_in_a_tar_are_not_taken_over() {
    let scratch = Scratch::new();
    let pairs = [("SCHILY.xattr.trusted.overlay.redirect", &b"/etc"[..]), ("SCHILY.xattr.user.a", b"1\0\n=")];
    scratch.unpack(Tar::new().pax(pairs).dir("d")).unwrap();
    assert_eq!(xattr::get(scratch.at("d"), "trusted.overlay.redirect").unwrap(), None);
    assert_eq!(xattr::get(scratch.at("d"), "user.a").unwrap().as_deref(), Some(&b"1\0\n="[..]));
}

#[test]
fn truncated_and_garbage_tars_are_errors() {
    let whole = Tar::new().file("a", &"x".repeat(2000)).bytes();
    for length in [1, 100, 511, 513, 1000, 2511] {
        let scratch = Scratch::new();
        assert!(unpack_layer(&whole[..length], &scratch.at("")).is_err(), "{length}");
    }
    let scratch = Scratch::new();
    assert!(unpack_layer(&[7_u8; 4096][..], &scratch.at("")).is_err());
}

#[test]
fn oversized_metadata_is_refused_before_it_fills_memory() {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::GNULongName);
    header.set_size(1 << 40);
    header.set_cksum();
    let stream = io::Cursor::new(header.as_bytes().to_vec()).chain(io::repeat(b'a'));
    let scratch = Scratch::new();
    let error = unpack_layer(stream, &scratch.at("")).unwrap_err().to_string();
    assert!(error.contains("metadata of one entry is too large"), "{error}");
}

#[test]
fn a_sparse_bomb_is_refused() {
    let tar = Tar::new().raw(b"bomb", EntryType::GNUSparse, b"", b"", |header| {
        let gnu = header.as_gnu_mut().unwrap();
        gnu.sparse[0].set_offset(1 << 50);
        gnu.sparse[0].set_length(0);
        gnu.set_real_size(1 << 50);
    });
    check_refused(tar, "larger than");
    let tar = Tar::new().raw(b"bomb", EntryType::GNUSparse, b"", b"", |header| {
        let gnu = header.as_gnu_mut().unwrap();
        gnu.sparse[0].set_offset(100 << 30);
        gnu.sparse[0].set_length(0);
        gnu.set_real_size(100 << 30);
    });
    check_refused(tar, "sparse files are larger than");
}

#[test]
fn sparse_files_keep_their_holes() {
    let tar = Tar::new().raw(b"holes", EntryType::GNUSparse, b"", &[1_u8; 512], |header| {
        let gnu = header.as_gnu_mut().unwrap();
        gnu.sparse[0].set_offset(64 << 20);
        gnu.sparse[0].set_length(512);
        gnu.set_real_size((64 << 20) + 512);
    });
    let scratch = Scratch::new();
    scratch.unpack(tar).unwrap();
    let metadata = scratch.at("holes").metadata().unwrap();
    assert_eq!(metadata.len(), (64 << 20) + 512);
    assert!(metadata.blocks() * 512 < 1 << 20, "{} blocks", metadata.blocks());
}

#[test]
fn owners_modes_times_and_kinds_are_kept() {
    let tar = Tar::new()
        .raw(b"d", EntryType::Directory, b"", b"", |h| h.set_mode(0o1777))
        .pax([("mtime", &b"1234.5"[..])])
        .raw(b"d/suid", EntryType::Regular, b"", b"x", |h| {
            h.set_mode(0o6755);
            h.set_uid(1001);
            h.set_gid(1002);
        })
        .raw(b"d/null", EntryType::Char, b"", b"", |h| {
            h.set_device_major(1).unwrap();
            h.set_device_minor(3).unwrap();
            h.set_mode(0o666);
        })
        .raw(b"d/fifo", EntryType::Fifo, b"", b"", |h| h.set_mode(0o622))
        .symlink("d/l", "/nowhere");
    let scratch = Scratch::new();
    let unpacked = scratch.unpack(tar).unwrap();
    assert_eq!((unpacked.size, unpacked.entries), (1, 5));
    let suid = scratch.at("d/suid").metadata().unwrap();
    assert_eq!((suid.mode() & 0o7777, suid.uid(), suid.gid()), (0o6755, 1001, 1002));
    assert_eq!((suid.mtime(), suid.mtime_nsec()), (1234, 500_000_000));
    let null = scratch.at("d/null").metadata().unwrap();
    assert!(null.file_type().is_char_device());
    assert_eq!((null.rdev(), null.mode() & 0o777), (0x103, 0o666));
    assert!(scratch.at("d/fifo").metadata().unwrap().file_type().is_fifo());
    assert_eq!(scratch.at("d/l").symlink_metadata().unwrap().mtime(), 1000);
    let d = scratch.at("d").metadata().unwrap();
    assert_eq!((d.permissions().mode() & 0o7777, d.mtime()), (0o1777, 1000));
}

#[test]
fn whiteouts_become_overlay_marks() {
    let tar = Tar::new().dir("d").file("d/.wh.gone", "").file("d/.wh..wh..opq", "").file(".wh..wh.plnk", "");
    let scratch = Scratch::new();
    scratch.unpack(tar).unwrap();
    let gone = scratch.at("d/gone").symlink_metadata().unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    assert_eq!(xattr::get(scratch.at("d"), whiteout::OPAQUE_XATTR).unwrap().as_deref(), Some(&b"y"[..]));
    assert_eq!(std::fs::read_dir(scratch.at("")).unwrap().count(), 1);
    check_refused(Tar::new().file(".wh...", ""), "not a legal whiteout");
}

#[test]
fn a_whiteout_hides_only_the_layers_below() {
    for tar in [
        Tar::new().file("f", "new").file(".wh.f", "").dir("d").file("d/x", "1").file(".wh.d", ""),
        Tar::new().file(".wh.f", "").file("f", "new").file(".wh.d", "").dir("d").file("d/x", "1"),
    ] {
        let scratch = Scratch::new();
        scratch.unpack(tar).unwrap();
        assert_eq!((scratch.read("f"), scratch.read("d/x")), ("new".into(), "1".into()));
        assert_eq!(xattr::get(scratch.at("d"), whiteout::OPAQUE_XATTR).unwrap().as_deref(), Some(&b"y"[..]));
    }
}

#[test]
fn later_entries_replace_earlier_ones() {
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().dir("d").file("d/x", "1").file("d", "now a file").file("d", "again")).unwrap();
    assert_eq!(scratch.read("d"), "again");
    let scratch = Scratch::new();
    scratch.unpack(Tar::new().dir("d").file("d/x", "1").dir("d").file("d/y", "2")).unwrap();
    assert_eq!((scratch.read("d/x"), scratch.read("d/y")), ("1".into(), "2".into()));
}

#[test]
fn an_empty_archive_is_an_empty_layer() {
    let scratch = Scratch::new();
    assert_eq!(scratch.unpack(Tar::new()).unwrap(), UnpackSummary::default());
    assert_eq!(unpack_layer(&b""[..], &scratch.at("")).unwrap(), UnpackSummary::default());
}

mod random {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_random_header_is_refused(bytes in proptest::collection::vec(any::<u8>(), 512..4096)) {
            let scratch = Scratch::new();
            prop_assert!(unpack_layer(&bytes[..], &scratch.at("")).is_err());
        }

        #[test]
        fn damaged_tars_never_panic_nor_leave_the_root(
            changes in proptest::collection::vec((0_usize..4096, any::<u8>()), 1..12),
        ) {
            let tar = Tar::new().pax([("mtime", &b"1.5"[..])]).dir("d").symlink("d/l", "../outside").file("d/f", "x");
            let mut bytes = tar.hard_link("h", "d/f").file("d/.wh.x", "").bytes();
            for (at, byte) in changes {
                let at = at % bytes.len();
                bytes[at] = byte;
                // Fix the checksum so that the corruption reaches the code behind that check.
                let block = at / 512 * 512;
                let sum: u32 = bytes[block..block + 512]
                    .iter()
                    .enumerate()
                    .map(|(n, b)| if (148..156).contains(&n) { 32 } else { u32::from(*b) })
                    .sum();
                bytes[block + 148..block + 156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
            }
            let scratch = Scratch::new();
            let _ = unpack_layer(&bytes[..], &scratch.at(""));
            prop_assert_eq!(std::fs::read_dir(scratch.dir.path().join("outside")).unwrap().count(), 1);
            prop_assert_eq!(std::fs::read_dir(scratch.dir.path()).unwrap().count(), 2);
        }
    }
}

#[test]
fn a_directory_of_the_oldest_format_is_unpacked() {
    let scratch = Scratch::new();
    let tar = Tar::new().raw(b"old/", EntryType::Regular, b"", b"", |header| header.as_old_mut().linkflag = [0]);
    scratch.unpack(tar.file("old/file", "text")).unwrap();
    assert_eq!(scratch.read("old/file"), "text");
}
