use super::source::MirrorSource;
use super::target::receive_round;
use super::{StoredMirror, VolumeHeader};
use crate::volume::change_times::let_files_age;
use crate::volume::snapshot::tests::{CHANGES, FILE_SYSTEMS, FILES, Scratch, tar};
use proptest::prelude::*;
use skep_model::Timestamp;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A volume and its mirror in one directory.
struct Pair {
    scratch: Scratch,
    source: MirrorSource,
}

/// A connection that breaks after the target has read this many bytes, or before it sends its confirmation.
struct Breaking {
    stream: UnixStream,
    readable_bytes: usize,
    loses_confirmation: bool,
}

impl Read for Breaking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.readable_bytes);
        let count = self.stream.read(&mut buffer[..length])?;
        self.readable_bytes -= count;
        Ok(count)
    }
}

impl Write for Breaking {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.loses_confirmation && data.ends_with(b"committed") {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.stream.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Pair {
    fn new(file_system: &str) -> Self {
        let scratch = Scratch::new(file_system);
        Self { source: new_source(&scratch), scratch }
    }

    fn mirror_dir(&self) -> PathBuf {
        self.scratch.directory.path().join("mirror")
    }

    /// Runs a round, and returns the number of bytes sent.
    fn round(&mut self) -> u64 {
        self.try_round(usize::MAX, false).unwrap()
    }

    fn try_round(&mut self, readable_bytes: usize, loses_confirmation: bool) -> io::Result<u64> {
        if !self.source.prepare().unwrap() {
            self.source.capture(watch::Sender::default()).unwrap();
        }
        self.send(readable_bytes, loses_confirmation)
    }

    fn send(&mut self, readable_bytes: usize, loses_confirmation: bool) -> io::Result<u64> {
        let round = self.source.settle(true).unwrap();
        let (near, far) = UnixStream::pair().unwrap();
        let directory = self.mirror_dir();
        let stream = Breaking { stream: far, readable_bytes, loses_confirmation };
        let target = std::thread::spawn(move || receive_round(&directory, round, Timestamp(1), stream));
        let sent = self.source.send(round, near, |_| {});
        target.join().unwrap().and(sent)
    }

    /// Returns the archive of the volume that a promotion would create now.
    fn mirrored(&self) -> Vec<u8> {
        let work = tempfile::tempdir_in(self.scratch.directory.path()).unwrap();
        run(Command::new("cp").arg("-a").arg(self.mirror_dir()).arg(work.path()));
        let mut mirror = StoredMirror::open(&work.path().join("mirror")).unwrap();
        let volumes = mirror.read_volumes().unwrap();
        mirror.begin_promotion("test").unwrap();
        mirror.build_volume(&volumes[0].1, &work.path().join("volume")).unwrap();
        mirror.finish_promotion().unwrap();
        comparable(&work.path().join("volume"))
    }

    fn original(&self) -> Vec<u8> {
        comparable(&self.scratch.volumes[0])
    }
}

/// Archives a directory, with holes wherever a block has only zeros.
fn comparable(directory: &std::path::Path) -> Vec<u8> {
    let work = tempfile::tempdir_in("/dev/shm").unwrap();
    run(Command::new("cp").args(["-a", "--sparse=always"]).arg(directory).arg(work.path().join("copy")));
    tar(&work.path().join("copy"))
}

fn new_source(scratch: &Scratch) -> MirrorSource {
    let volumes = vec![(VolumeHeader { name: "data".into(), ..VolumeHeader::default() }, scratch.volumes[0].clone())];
    MirrorSource::create(&scratch.directory.path().join("snapshots"), volumes, CancellationToken::new()).unwrap()
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// A file system with reflinks, mounted from a sparse image.
struct XfsMount(tempfile::TempDir);

impl XfsMount {
    fn new() -> Self {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let script = "truncate -s 400M image; mkfs.xfs -q -m reflink=1 image; mkdir xfs; mount -o loop image xfs";
        run(Command::new("sh").args(["-ec", script]).current_dir(directory.path()));
        Self(directory)
    }

    fn path(&self) -> String {
        self.0.path().join("xfs").display().to_string()
    }
}

impl Drop for XfsMount {
    fn drop(&mut self) {
        run(Command::new("umount").args(["--lazy", &self.path()]));
    }
}

fn on_each_file_system(test: impl Fn(&str)) {
    let xfs = XfsMount::new();
    FILE_SYSTEMS.into_iter().chain([xfs.path().as_str()]).for_each(test);
}

#[test]
fn a_mirror_equals_the_volume_after_each_round_also_after_a_restart_of_the_source() {
    on_each_file_system(|file_system| {
        for restarts in [false, true] {
            let mut pair = Pair::new(file_system);
            pair.scratch.shell(FILES);
            pair.round();
            assert!(pair.mirrored() == pair.original(), "{file_system}");
            pair.scratch.shell(CHANGES);
            if restarts {
                pair.source = new_source(&pair.scratch);
            }
            let sent = pair.round();
            assert!(pair.mirrored() == pair.original(), "{file_system}, {restarts}");
            // 400,000 random bytes were appended. After a restart, a renamed file is new to the target.
            assert!(sent < if restarts { 850_000 } else { 450_000 }, "{file_system}, {restarts}: {sent}");
        }
    });
}

#[test]
fn only_changed_blocks_are_sent_and_an_idle_volume_needs_no_pause() {
    on_each_file_system(|file_system| {
        let mut pair = Pair::new(file_system);
        pair.scratch.shell("head -c 20M /dev/urandom >table");
        assert!(pair.round() > 20 << 20);
        pair.scratch
            .shell("for at in 3 900 4000; do dd if=/dev/urandom of=table bs=4k count=1 seek=$at conv=notrunc; done");
        let_files_age();
        let sent = pair.round();
        assert!((3 * 4096..4 * 4096).contains(&sent), "{file_system}: {sent}");
        assert_eq!(pair.source.prepare().unwrap(), file_system != "/dev/shm", "{file_system}");
        assert!(pair.round() < 500);
        assert!(pair.mirrored() == pair.original(), "{file_system}");
    });
}

#[test]
fn an_interrupted_round_leaves_the_previous_one_and_the_next_makes_up_for_it() {
    let mut pair = Pair::new(FILE_SYSTEMS[0]);
    pair.scratch.shell(FILES);
    pair.round();
    let previous = pair.original();
    pair.scratch.shell(CHANGES);
    for readable_bytes in [0, 20, 5000, 200_000, 400_000] {
        assert!(pair.try_round(readable_bytes, false).is_err());
        assert!(pair.mirrored() == previous, "after {readable_bytes} bytes");
    }
    assert!(pair.try_round(usize::MAX, true).is_err());
    assert!(pair.mirrored() == pair.original());
    pair.scratch.shell("echo more >>created; echo other >later");
    pair.round();
    assert!(pair.mirrored() == pair.original());
}

#[test]
fn a_promoted_mirror_takes_no_round_and_a_damaged_one_is_made_again() {
    let mut pair = Pair::new(FILE_SYSTEMS[1]);
    pair.scratch.shell(FILES);
    pair.round();
    for damage in ["echo { >state.json", "rm files/1", "rm listing-*", "truncate -s -3 listing-*"] {
        run(Command::new("sh").args(["-ec", damage]).current_dir(pair.mirror_dir()));
        pair.round();
        assert!(pair.mirrored() == pair.original(), "{damage}");
    }
    StoredMirror::open(&pair.mirror_dir()).unwrap().begin_promotion("test").unwrap();
    assert!(pair.try_round(usize::MAX, false).unwrap_err().to_string().contains("has been made a volume"));
}

#[test]
fn what_is_written_during_the_preparation_or_through_mmap_reaches_the_mirror() {
    const MAPPED_WRITES: &str = "python3 -c \"import mmap, random
file = open('table', 'r+b'); mapped = mmap.mmap(file.fileno(), 0)
for _ in range(50): mapped[random.randrange(len(mapped))] ^= 1\"";
    on_each_file_system(|file_system| {
        let mut pair = Pair::new(file_system);
        pair.scratch.shell("head -c 4M /dev/urandom >table");
        let table = File::options().write(true).open(pair.scratch.volumes[0].join("table")).unwrap();
        for _ in 0..5 {
            std::thread::scope(|scope| {
                let preparation = scope.spawn(|| pair.source.prepare().unwrap());
                while !preparation.is_finished() {
                    let size = table.metadata().unwrap().len();
                    table.write_all_at(&rand::random::<[u8; 32]>(), rand::random_range(0..size)).unwrap();
                    table.write_all_at(b"appended", size).unwrap();
                }
            });
            pair.scratch.shell(MAPPED_WRITES);
            pair.source.capture(watch::Sender::default()).unwrap();
            pair.send(usize::MAX, false).unwrap();
            assert!(pair.mirrored() == pair.original(), "{file_system}");
        }
    });
}

#[derive(Debug, Clone)]
enum Step {
    Write(u64, usize, u8),
    Resize(u64),
    Punch(u64, u64),
    Reserve(u64, u64),
    /// The copies are updated as before a pause.
    Prepare,
    /// The copies are updated, but no round is sent.
    Snapshot,
    Round,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let offset = || 0..700_000_u64;
    prop_oneof![
        4 => (offset(), 1..70_000_usize, 0..3_u8).prop_map(|(at, length, byte)| Step::Write(at, length, byte)),
        2 => offset().prop_map(Step::Resize),
        1 => (offset(), 1..300_000_u64).prop_map(|(at, length)| Step::Punch(at, length)),
        1 => (offset(), 1..300_000_u64).prop_map(|(at, length)| Step::Reserve(at, length)),
        2 => Just(Step::Prepare),
        2 => Just(Step::Snapshot),
        2 => Just(Step::Round),
        1 => Just(Step::Restart),
    ]
}

#[test]
fn any_sequence_of_changes_to_a_file_reaches_the_mirror() {
    on_each_file_system(|file_system| {
        proptest!(ProptestConfig::with_cases(24), |(steps in prop::collection::vec(step(), 1..30))| {
            let mut pair = Pair::new(file_system);
            let path = pair.scratch.volumes[0].join("file");
            let file = File::create(&path).unwrap();
            for step in steps.into_iter().chain([Step::Round]) {
                match step {
                    Step::Write(at, length, byte) => file.write_all_at(&vec![byte; length], at).unwrap(),
                    Step::Resize(size) => file.set_len(size).unwrap(),
                    Step::Punch(at, length) => crate::volume::snapshot::file_content::punch_hole(&file, at..at + length).unwrap(),
                    Step::Reserve(at, length) => rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), at, length).unwrap(),
                    Step::Prepare => _ = pair.source.prepare().unwrap(),
                    Step::Snapshot => pair.source.capture(watch::Sender::default()).unwrap(),
                    Step::Restart => pair.source = new_source(&pair.scratch),
                    Step::Round => {
                        pair.round();
                        let mirrored = std::fs::read_dir(pair.mirror_dir().join("files")).unwrap().next().unwrap().unwrap();
                        prop_assert!(std::fs::read(mirrored.path()).unwrap() == std::fs::read(&path).unwrap(), "{file_system}");
                    }
                }
            }
        });
    });
}

proptest! {
    #[test]
    fn arbitrary_input_never_commits_a_round(records in prop::collection::vec(any::<u8>(), 0..200)) {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let (mut near, far) = UnixStream::pair().unwrap();
        super::protocol::write_message(&mut near, &0_u64).unwrap();
        let mut framed = Vec::new();
        skep_framing::blocking::write_frame(&mut framed, &records).unwrap();
        near.write_all(&zstd::encode_all(framed.as_slice(), 1).unwrap()).unwrap();
        let mirror = directory.path().join("mirror");
        prop_assert!(receive_round(&mirror, 1, Timestamp(1), far).is_err());
        prop_assert!(StoredMirror::open(&mirror).unwrap().read_volumes().is_err());
    }
}
