use super::*;
use change_times::let_files_age;
use std::fs;
use std::process::Command;

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn listing(directory: &Path) -> String {
    shell(directory, "find . -printf '%p %y %m %U %n %T@ %l\\n' | sort; find . -type f | sort | xargs sha256sum")
}

#[test]
fn the_second_pass_sends_every_file_where_change_times_miss_mapped_writes() {
    let from = tempfile::tempdir_in("/dev/shm").unwrap();
    shell(from.path(), "head -c 100000 /dev/urandom >large");
    let_files_age();
    let copies = VolumeTransfers::new(from.path().to_owned());
    for is_last in [false, true] {
        let pass = VolumeTransferOptions { move_id: "move".into(), is_last, has_no_sparse_limit: true };
        let sent = copies.send_volume_copy_pass(("v", from.path()), &VolumeMoveHeader::default(), &pass, Vec::new());
        assert!(sent.unwrap().len() > 100_000);
    }
}

#[test]
fn the_second_pass_sends_only_changes_and_the_copy_is_exact() {
    // `/tmp` may be a tmpfs.
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
    [&from, &to].into_iter().for_each(|path| fs::create_dir(path).unwrap());
    shell(
            &from,
            "mkdir -p a/b gone old; head -c 1000000 /dev/urandom >a/b/large; echo 1 >same-size; echo x >gone/x; echo r >old/r
             echo w >.wh.name; ln -s /etc link; echo h >one; ln one two; mkfifo pipe; ln pipe pipe2; ln -P link link2; chown 70:70 . a/b/large; chmod 700 .",
        );
    xattr::set(from.join("a"), "trusted.overlay.opaque", b"y").unwrap();
    let_files_age();
    let copies = VolumeTransfers::new(directory.path().to_owned());
    let pass = |is_last| {
        let pass = VolumeTransferOptions { move_id: "move".into(), is_last, has_no_sparse_limit: true };
        copies.send_volume_copy_pass(("v", &from), &VolumeMoveHeader::default(), &pass, Vec::new()).unwrap()
    };
    copies.receive_volume_copy_pass("v", &pass(false)[..]).unwrap();
    shell(
        &from,
        "touch -r same-size time; echo 2 >same-size; touch -r time same-size; rm -r gone; mv old new; echo f >gone",
    );
    let second = pass(true);
    assert!(second.len() < 10_000, "{}", second.len());
    copies.receive_volume_copy_pass("v", &second[..]).unwrap();
    copies.swap_in_staged_content("v", &to).unwrap();
    assert_eq!(listing(&to), listing(&from));
    assert_eq!(xattr::get(to.join("a"), "trusted.overlay.opaque").unwrap().unwrap(), b"y");

    assert!(copies.receive_volume_copy_pass("v", &second[..]).unwrap_err().to_string().contains("first pass"));
    let whole = pass(true);
    assert!(copies.receive_volume_copy_pass("v", &whole[..whole.len() - 2]).is_err());
    assert_eq!(fs::read_dir(&copies.incoming).unwrap().count(), 0);
}

/// Creates a directory with a volume `from` and a `VolumeTransfers` next to it.
fn volume_with(script: &str) -> (tempfile::TempDir, PathBuf, VolumeTransfers) {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("from");
    fs::create_dir(&from).unwrap();
    shell(&from, script);
    let copies = VolumeTransfers::new(directory.path().to_owned());
    (directory, from, copies)
}

fn plain_archive(from: &Path, options: VolumePackOptions) -> Vec<u8> {
    pack_volume(from, options, Vec::new()).unwrap()
}

#[test]
fn an_archive_that_is_cut_anywhere_is_refused() {
    let (_directory, from, copies) = volume_with("echo one >a; head -c 1024 /dev/zero >b; mkdir c");
    let plain = plain_archive(&from, VolumePackOptions::default());
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&plain).unwrap();
    let xz = Command::new("tar").args(["-cJ", "."]).current_dir(&from).output().unwrap().stdout;
    let zstd = write_volume_archive(&from, VolumePackOptions::default(), Vec::new()).unwrap();
    let archives = [(plain, 64), (gzip.finish().unwrap(), 1), (bzip2.finish().unwrap(), 1), (xz, 1), (zstd, 1)];
    for (number, (archive, step)) in archives.into_iter().enumerate() {
        copies.unpack_to_staging_dir("v", &BTreeSet::new(), &archive[..]).unwrap();
        for length in (0..archive.len()).step_by(step) {
            let unpacked = copies.unpack_to_staging_dir("v", &BTreeSet::new(), &archive[..length]);
            assert!(unpacked.is_err(), "archive {number} was taken with {length} of {} bytes", archive.len());
            assert!(!copies.incoming.join("v").exists());
        }
    }
}

#[test]
fn entries_after_the_end_marker_are_not_dropped_silently() {
    let (_directory, from, copies) = volume_with("echo one >a");
    let twice = plain_archive(&from, VolumePackOptions::default()).repeat(2);
    let error = copies.unpack_to_staging_dir("v", &BTreeSet::new(), &twice[..]).unwrap_err();
    assert!(error.to_string().contains("data follows its end marker"), "{error}");
}

#[test]
fn an_archive_without_a_root_entry_leaves_the_root_as_it_was() {
    let (_directory, from, copies) = volume_with("echo one >a; chown 999:998 .; chmod 2700 .");
    xattr::set(&from, "trusted.kept", b"yes").unwrap();
    let tar = |names: &str| Command::new("tar").args(["-c", names]).current_dir(&from).output().unwrap().stdout;
    assert!(copies.unpack_to_staging_dir("v", &BTreeSet::new(), &tar(".")[..]).unwrap().has_root);
    assert!(!copies.unpack_to_staging_dir("v", &BTreeSet::new(), &tar("a")[..]).unwrap().has_root);
    copies.copy_root_dir_attributes("v", &from).unwrap();
    copies.swap_in_staged_content("v", &from).unwrap();
    assert_eq!(shell(&from, "stat -c '%u:%g %a' ."), "999:998 2700\n");
    assert_eq!(xattr::get(&from, "trusted.kept").unwrap().unwrap(), b"yes");
}

#[test]
fn sparse_files_stay_sparse_with_us_and_with_gnu_tar() {
    let (directory, from, copies) = volume_with(
        "long=$(printf %0150d 7); truncate -s 3M hole; echo start >$long; truncate -s 2M $long; echo end >>$long
         truncate -s 1M middle; echo data >>middle; truncate -s 4M middle; ln middle second; echo last >z",
    );
    let sparse = plain_archive(&from, VolumePackOptions::default());
    assert!(sparse.len() < 100_000, "{}", sparse.len());
    // Version 0.3 writes this form, and a 0.3 receiver gets it beyond its sparse limit.
    let with_zeros = plain_archive(&from, VolumePackOptions { sparse_bytes_max: 0, ..VolumePackOptions::default() });
    assert!(with_zeros.len() > 9 << 20);
    for archive in [&sparse, &with_zeros] {
        copies.unpack_to_staging_dir("v", &BTreeSet::new(), &archive[..]).unwrap();
        assert_eq!(listing(&copies.incoming.join("v")), listing(&from));
        assert!(size_on_disk(&copies.incoming.join("v")).unwrap() < 100_000);
    }
    fs::write(directory.path().join("sparse.tar"), sparse).unwrap();
    shell(directory.path(), "mkdir gnu; tar -C gnu -xf sparse.tar");
    assert_eq!(listing(&directory.path().join("gnu")), listing(&from));
}
