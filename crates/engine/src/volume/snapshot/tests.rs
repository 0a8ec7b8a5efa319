use super::*;
use crate::volume::change_times::let_files_age;
use skep_image::tar_packer::{VolumePackOptions, pack_volume};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

/// A file system that tracks writes through `mmap`, and one that does not.
pub(in crate::volume) const FILE_SYSTEMS: [&str; 2] = ["/var/tmp", "/dev/shm"];

pub(in crate::volume) const FILES: &str =
    "mkdir -p a/b gone swapped; head -c 700000 /dev/urandom >a/big; ln a/big a/b/link
    for name in same renamed shrunk grown removed punched chmodded; do head -c 300000 /dev/urandom >$name; done
    echo x >gone/x; truncate -s 9M sparse; ln -s nowhere dangling; mkfifo pipe; mknod null c 1 3
    chown 70:71 same a; chmod 4751 same; chown -h 5:6 dangling; touch -d 1960-01-01 a/b
    python3 -c \"import os; [os.setxattr(path, 'trusted.a', b'1') for path in ('a', 'same', 'chmodded')]\"";
pub(in crate::volume) const CHANGES: &str =
    "printf changed | dd of=a/big bs=1 seek=500000 conv=notrunc; mv renamed a/new-name
    truncate -s 1000 shrunk; head -c 400000 /dev/urandom >>grown; rm -r removed gone; echo new >created
    fallocate --punch-hole -o 65536 -l 131072 punched; printf data | dd of=sparse bs=1 seek=5000000 conv=notrunc
    rmdir swapped; ln -s a swapped; ln same same-again; chmod 600 chmodded; chmod 750 .
    python3 -c \"import os; os.removexattr('chmodded', 'trusted.a')\"";
/// Writes each line of its input to the start of a mapped file, and echoes it.
const MAPPED_WRITER: &str = "import mmap, sys
file = open('mapped', 'r+b')
mapped = mmap.mmap(file.fileno(), 0)
for line in sys.stdin:
    mapped[:len(line)] = line.encode()
    print(line, end='', flush=True)";

pub(in crate::volume) struct Scratch {
    pub(in crate::volume) directory: tempfile::TempDir,
    pub(in crate::volume) volumes: [PathBuf; 1],
}

impl Scratch {
    pub(in crate::volume) fn new(file_system: &str) -> Self {
        let directory = tempfile::tempdir_in(file_system).unwrap();
        let volumes = [directory.path().join("volume")];
        std::fs::create_dir(&volumes[0]).unwrap();
        Self { directory, volumes }
    }

    pub(in crate::volume) fn shell(&self, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.volumes[0]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn begin(&self, cancelled: CancellationToken) -> ImageResult<SnapshotBuilder> {
        SnapshotBuilder::copy_while_running(&self.directory.path().join("snapshots"), &self.volumes, 1, cancelled)
    }

    fn snapshots(&self) -> usize {
        std::fs::read_dir(self.directory.path().join("snapshots")).unwrap().count()
    }
}

pub(in crate::volume) fn tar(directory: &Path) -> Vec<u8> {
    pack_volume(directory, VolumePackOptions::default(), Vec::new()).unwrap()
}

#[test]
fn a_snapshot_equals_the_volume_at_the_capture_whatever_changes_before_and_after() {
    for file_system in FILE_SYSTEMS {
        let scratch = Scratch::new(file_system);
        scratch.shell(FILES);
        let_files_age();
        let mut builder = scratch.begin(CancellationToken::new()).unwrap();
        scratch.shell(CHANGES);
        builder.capture(&scratch.volumes, watch::Sender::default()).unwrap();
        let expected = tar(&scratch.volumes[0]);
        scratch.shell("echo later | tee same a/big created; rm grown");

        let snapshot = builder.finish().unwrap();
        assert!(tar(&snapshot.volume_dir(0)) == expected, "{file_system}");
        assert!(snapshot.volume_dir(0).join("sparse").metadata().unwrap().blocks() < 8192);
        drop(snapshot);
        assert_eq!(scratch.snapshots(), 0);
    }
}

#[test]
fn a_write_through_mmap_to_a_page_that_was_dirty_is_not_missed() {
    for file_system in FILE_SYSTEMS {
        let scratch = Scratch::new(file_system);
        scratch.shell("printf 'zero\\n' >mapped");
        let mut python = Command::new("python3");
        python.args(["-c", MAPPED_WRITER]).current_dir(&scratch.volumes[0]);
        let mut writer = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = writer.stdin.take().unwrap();
        let mut echoed = BufReader::new(writer.stdout.take().unwrap()).lines();
        let mut write = move |text: &str| {
            writeln!(input, "{text}").unwrap();
            assert_eq!(echoed.next().unwrap().unwrap(), text);
        };
        write("1111");
        let_files_age();
        let mut builder = scratch.begin(CancellationToken::new()).unwrap();
        write("2222");
        builder.capture(&scratch.volumes, watch::Sender::default()).unwrap();
        let snapshot = builder.finish().unwrap();
        drop(write);
        writer.wait().unwrap();
        assert_eq!(std::fs::read_to_string(snapshot.volume_dir(0).join("mapped")).unwrap(), "2222\n", "{file_system}");
    }
}

#[test]
fn a_cancelled_snapshot_leaves_nothing() {
    let scratch = Scratch::new(FILE_SYSTEMS[1]);
    scratch.shell("echo 1 >file");
    let cancelled = CancellationToken::new();
    cancelled.cancel();
    assert!(scratch.begin(cancelled).is_err());
    assert_eq!(scratch.snapshots(), 0);
}
