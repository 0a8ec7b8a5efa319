//! Tests repositories in a directory, with Debian's `restic` as the judge. They run as root.

use bytes::Bytes;
use skep_restic::{
    Backup, BackupReader, BackupSource, Canceller, Connection, DirectoryStorage, ExportProgress, NewBackup, Repository,
    RepositoryError, RetentionPolicy, Storage, StoredFile,
};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const PASSWORD: &str = "correct horse";
/// Makes a file of every kind, with unusual names, owners, modes and times.
const FILL_VOLUMES: &str = r#"
    mkdir -p data/a/empty data/a.b wal; cd data
    head -c 2500000 /dev/urandom >a/large; echo confidential >a.b/text; : >empty; echo 1 >../wal/log
    long=$(printf 'x%.0s' $(seq 150)); echo 2 >"a/$long"; ln "a/$long" hard; ln -s "a/./$long" soft
    echo 3 >"$(printf 'odd "\\\n\377 name')"; mkfifo pipe; mknod null c 1 3
    chown -h 999:70000 . a/large soft; chmod 4750 a/large; chmod 3775 a; chmod 700 .
    touch -d '1960-01-01 00:00:00.25' empty"#;
/// Prints what a restore must preserve.
const DESCRIBE: &str = r"
    find . -printf '%p %y %m %U:%G %n %l\n' | sort; find . ! -type l -printf '%p %T@\n' | sort
    stat -c %t:%T null; find . -type f -exec md5sum {} + | sort";

struct Fixture {
    directory: tempfile::TempDir,
    reads: Arc<AtomicUsize>,
}

/// The volumes `data` and `wal`, and what happens after each read of them.
struct Volumes(PathBuf, Box<dyn Fn() -> io::Result<()> + Send + Sync>);

impl BackupSource for Volumes {
    fn volumes(&self) -> BTreeMap<String, PathBuf> {
        ["data", "wal"].map(|name| (name.to_owned(), self.0.join(name))).into()
    }

    fn confirm_read(&self) -> io::Result<()> {
        self.1()
    }
}

/// A directory that refuses to write the paths with a prefix, and counts its reads.
struct Refusing(DirectoryStorage, &'static str, Arc<AtomicUsize>);

impl Storage for Refusing {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        self.0.list(directory)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        self.2.fetch_add(1, Ordering::SeqCst);
        self.0.read(path, range)
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        if path.starts_with(self.1) { Err(io::ErrorKind::StorageFull.into()) } else { self.0.write(path, content) }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }
}

/// A directory that counts down with each listing of snapshots or of the index, and returns an empty one at 1.
struct Forgetful(DirectoryStorage, Arc<AtomicIsize>);

impl Storage for Forgetful {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        let is_wrong = ["snapshots", "index"].contains(&directory) && self.1.fetch_sub(1, Ordering::SeqCst) == 1;
        if is_wrong { Ok(Vec::new()) } else { self.0.list(directory) }
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        self.0.read(path, range)
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        self.0.write(path, content)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }
}

/// A directory that acknowledges the writes of the paths with a prefix, and keeps only this many of their bytes.
struct Losing(DirectoryStorage, &'static str, usize);

impl Storage for Losing {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        self.0.list(directory)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        self.0.read(path, range)
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        match self.2 {
            _ if !path.starts_with(self.1) => self.0.write(path, content),
            0 => Ok(()),
            kept => self.0.write(path, content.slice(..kept)),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }
}

#[derive(Default)]
struct WorkLeft(Cell<(u64, u64)>);

impl ExportProgress for WorkLeft {
    fn set_total(&self, files: u64, bytes: u64) {
        self.0.set((files, bytes));
    }

    fn advance(&self, files: u64, bytes: u64) {
        let (files_left, bytes_left) = self.0.get();
        self.0.set((files_left - files, bytes_left - bytes));
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("the process is our own");
    }
}

#[cfg(test)]
impl Fixture {
    fn new() -> Self {
        let fixture = Self { directory: tempfile::tempdir().unwrap(), reads: Arc::default() };
        fixture.shell(FILL_VOLUMES);
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.directory).env("LC_ALL", "C");
        command.env("RESTIC_REPOSITORY", self.path("repository")).env("RESTIC_PASSWORD", PASSWORD);
        command.env("RESTIC_CACHE_DIR", self.path("cache"));
        command
    }

    fn shell(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The storage fails to write the paths that start with `refused`.
    fn open_refusing(&self, refused: &'static str) -> Result<(Repository, Canceller), RepositoryError> {
        let canceller = Canceller::default();
        let storage =
            Box::new(Refusing(DirectoryStorage::new(self.path("repository")), refused, Arc::clone(&self.reads)));
        Ok((Repository::open_or_create(Connection::new(storage, &canceller), PASSWORD)?, canceller))
    }

    fn open(&self) -> (Repository, Canceller) {
        self.open_refusing("nothing").unwrap()
    }

    fn try_back_up(
        &self,
        repository: &Repository,
        after_read: impl Fn() -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Backup, RepositoryError> {
        let backup =
            NewBackup { time: skep_os::now(), replica: "db.1".into(), series: "first".into(), swarm: "own".into() };
        repository.begin_backup()?.write(Arc::new(Volumes(self.path(""), Box::new(after_read))), &backup)
    }

    /// Writes a volume to the directory `restored`.
    fn restore(&self, reader: &BackupReader, backup: &Backup, volume: &str) -> Result<(), RepositoryError> {
        let left = WorkLeft::default();
        let large = reader.export_volume(backup, volume, &mut File::create(self.path("tar"))?, &left)?;
        self.shell("mkdir -p restored; tar --xattrs --numeric-owner -C restored -xpf tar");
        reader.export_large_files(large, &mut |path, offset, content| {
            left.advance(0, content.len() as u64);
            File::options().write(true).open(self.path("restored").join(path))?.write_all_at(content, offset)
        })?;
        assert_eq!(left.0.get(), (0, 0));
        Ok(())
    }

    fn back_up(&self, repository: &Repository) -> Backup {
        self.try_back_up(repository, || Ok(())).unwrap()
    }

    fn assert_equals_data(&self, restored: &str) {
        assert_eq!(self.shell(&format!("cd {restored}; {DESCRIBE}")), self.shell(&format!("cd data; {DESCRIBE}")));
        for name in ["a", "a/large"] {
            assert_eq!(xattr::get(self.path(restored).join(name), "user.no=te").unwrap().unwrap(), b"\0\n\xff");
        }
    }
}

fn file_count(directory: &Path) -> usize {
    std::fs::read_dir(directory).map_or(0, Iterator::count)
}

#[test]
fn restic_checks_and_restores_what_is_left_after_a_prune() {
    let fixture = Fixture::new();
    for name in ["data/a", "data/a/large"] {
        xattr::set(fixture.path(name), "user.no=te", b"\0\n\xff").unwrap();
    }
    let (repository, _running) = fixture.open();
    fixture.shell("head -c 3000000 /dev/urandom >wal/old");
    let first = fixture.back_up(&repository);
    // The new content has the same size and time as the old.
    fixture.shell(
        "rm wal/old; touch -r data/a.b/text time; echo CONFIDENTIAL >data/a.b/text; touch -r time data/a.b/text",
    );
    let second = fixture.back_up(&repository);
    assert!(first.added_bytes > 5_500_000 && second.added_bytes < 10_000, "{first:?}, {second:?}");
    assert_eq!(repository.list().unwrap().backups, [first, second.clone()]);

    repository.remove_expired(&RetentionPolicy::default(), &second).unwrap();
    assert_eq!(repository.list().unwrap().backups, std::slice::from_ref(&second));
    assert!(fixture.shell("du -sk repository | cut -f1").trim().parse::<u32>().unwrap() < 4000);
    fixture.shell("! grep -ril -e confidential -e horse repository");
    repository.check().unwrap();
    let checked =
        fixture.shell("restic check --read-data --check-unused 2>&1; restic restore latest --target by-restic");
    assert!(checked.contains("no errors were found") && !checked.contains("not referenced"), "{checked}");
    fixture.assert_equals_data("by-restic/data");
    assert_eq!(fixture.shell("cat by-restic/wal/log"), "1\n");

    // A restore needs no write access.
    let (read_only, _running) = fixture.open_refusing("").unwrap();
    fixture.restore(&read_only.begin_reading().unwrap(), &second, "data").unwrap();
    fixture.assert_equals_data("restored");
}

#[test]
fn a_backup_that_cannot_read_or_write_something_leaves_no_snapshot() {
    let fixture = Fixture::new();
    // An interrupted creation leaves a key without a config.
    assert!(fixture.open_refusing("config").is_err());
    let fails = |repository: &Repository, after_read: Box<dyn Fn() -> io::Result<()> + Send + Sync>, reason: &str| {
        let error = fixture.try_back_up(repository, after_read).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(["snapshots", "locks"].map(|name| file_count(&fixture.path("repository").join(name))), [0, 0]);
    };
    let (repository, canceller) = fixture.open();
    let canceller = Mutex::new(Some(canceller));
    let cancel = move || {
        drop(canceller.lock().unwrap().take());
        Ok(())
    };
    fails(&repository, Box::new(cancel), "cancelled");
    let (repository, _running) = fixture.open_refusing("data/").unwrap();
    fails(&repository, Box::new(|| Ok(())), "no storage space");

    let (repository, _running) = fixture.open();
    let locks = fixture.path("repository/locks");
    let unlock = move || std::fs::read_dir(&locks)?.try_for_each(|lock| std::fs::remove_file(lock?.path()).or(Ok(())));
    fails(&repository, Box::new(unlock), "has removed its lock");

    // Not even root can read these attributes of the loopback interface, which are regular files.
    fixture.shell("mv wal kept; ln -s /sys/class/net/lo wal");
    let (repository, _running) = fixture.open();
    fails(&repository, Box::new(|| Ok(())), "cannot read \"/wal/");

    fixture.shell("rm wal; mv kept wal");
    let (repository, _running) = fixture.open();
    fixture.back_up(&repository);
    repository.check().unwrap();
}

#[test]
fn skep_and_restic_respect_each_others_locks() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    fixture.back_up(&repository);
    let writer = repository.begin_backup().unwrap();
    let refusal = fixture.shell("! restic prune 2>&1");
    assert!(refusal.contains(&format!("already locked by PID {}", std::process::id())), "{refusal}");
    drop(writer);

    let mut restic =
        KillOnDrop(fixture.command("exec restic backup -q --stdin").stdin(Stdio::piped()).spawn().unwrap());
    let deadline = Instant::now() + Duration::from_secs(60);
    while fixture.shell("ls repository/locks | grep -v tmp || true").is_empty() {
        assert!(Instant::now() < deadline, "restic has taken no lock");
    }
    let second = fixture.back_up(&repository);
    let error = repository.remove_expired(&RetentionPolicy::default(), &second).unwrap_err().to_string();
    assert!(error.contains(&format!("locked by process {}", restic.0.id())), "{error}");
    assert_eq!(repository.list().unwrap().backups.len(), 2);

    // Restic's own snapshot is not ours to remove.
    io::Write::write_all(&mut restic.0.stdin.take().unwrap(), b"content").unwrap();
    assert!(restic.0.wait().unwrap().success());
    repository.remove_expired(&RetentionPolicy::default(), &second).unwrap();
    let series: Vec<Option<String>> =
        repository.list().unwrap().backups.into_iter().map(|backup| backup.series).collect();
    assert!(series.len() == 2 && series.contains(&None) && series.contains(&second.series), "{series:?}");
}

#[test]
fn damage_fails_the_check_and_the_export() {
    let fixture = Fixture::new();
    let (repository, canceller) = fixture.open();
    let backup = fixture.back_up(&repository);
    let storage = Box::new(DirectoryStorage::new(fixture.path("repository")));
    assert_eq!(
        Repository::open(Connection::new(storage, &canceller), "wrong").err(),
        Some(RepositoryError::WrongPassword)
    );

    fixture.shell("printf damage | dd of=$(find repository/data -size +1M) bs=1 seek=1000000 conv=notrunc");
    let checked = repository.check().unwrap_err().to_string();
    assert!(checked.starts_with("it is damaged: ") && !checked.contains("rustic"), "{checked}");
    let exported = fixture.restore(&repository.begin_reading().unwrap(), &backup, "data");
    assert!(matches!(exported, Err(RepositoryError::Damaged(_))), "{exported:?}");

    fixture.shell("rm $(find repository/data -size +1M)");
    let refused = fixture.try_back_up(&fixture.open().0, || Ok(())).unwrap_err().to_string();
    assert!(refused.contains("is missing or truncated"), "{refused}");

    // A new key would make the remaining files unreadable for good.
    fixture.shell("rm repository/config");
    assert!(matches!(fixture.open_refusing("nothing"), Err(RepositoryError::Damaged(_))));
}

#[test]
fn a_damaged_snapshot_file_costs_only_its_own_backup() {
    let fixture = Fixture::new();
    let (repository, _canceller) = fixture.open();
    let first = fixture.back_up(&repository);
    let second = fixture.back_up(&repository);
    fixture.shell(&format!("truncate -s 0 repository/snapshots/{}", second.id));
    let third = fixture.back_up(&repository);

    let list = repository.list().unwrap();
    assert_eq!(list.backups, [first.clone(), third.clone()]);
    assert_eq!(list.damaged, [format!("snapshots/{}", second.id)]);
    assert!(list.select(&"latest".parse().unwrap(), "data", "").unwrap_err().to_string().contains("give the ID"));
    assert_eq!(list.select(&first.id.parse().unwrap(), "data", ""), Ok(&first));
    fixture.restore(&repository.begin_reading().unwrap(), &first, "data").unwrap();
    let pruned = repository.remove_expired(&RetentionPolicy::default(), &third);
    assert!(matches!(pruned, Err(RepositoryError::DamagedBackup(_))), "{pruned:?}");
    assert!(repository.check().is_err());
}

#[test]
fn only_the_known_repository_is_opened() {
    let fixture = Fixture::new();
    let id = fixture.open().0.id();
    let canceller = Canceller::default();
    let open = || {
        let storage = Box::new(DirectoryStorage::new(fixture.path("repository")));
        Repository::open_known(Connection::new(storage, &canceller), PASSWORD, &id).err()
    };
    assert_eq!(open(), None);
    fixture.shell("rm -r repository");
    assert_eq!(open(), Some(RepositoryError::Missing));
    fixture.open();
    assert_eq!(open(), Some(RepositoryError::Different));
}

#[test]
fn a_dead_lock_stops_no_restore_and_can_be_removed() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    let backup = fixture.back_up(&repository);
    // Restic locks the repository, and then blocks on this index file.
    let index = format!("repository/index/{}", "0".repeat(64));
    fixture.shell(&format!("mkfifo {index}"));
    let restic = KillOnDrop(fixture.command("exec restic check -q").spawn().unwrap());
    let deadline = Instant::now() + Duration::from_secs(60);
    while fixture.shell("ls repository/locks | grep -v tmp || true").is_empty() {
        assert!(Instant::now() < deadline, "restic has taken no lock");
    }
    drop(restic);
    fixture.shell(&format!("rm {index}"));

    let reader = repository.begin_reading().unwrap();
    assert!(reader.ignored_lock().is_some());
    assert!(reader.verify_presence(&backup).unwrap() > 2_500_000);
    fixture.restore(&reader, &backup, "data").unwrap();
    assert!(matches!(repository.begin_backup(), Err(RepositoryError::Locked(_))));
    assert_eq!(repository.unlock(), Ok(1));
    let _writer = repository.begin_backup().unwrap();
    assert!(matches!(repository.unlock(), Err(RepositoryError::Locked(_))));
}

#[test]
fn a_full_storage_loses_the_packs_of_failed_backups_and_no_others() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    let backup = fixture.back_up(&repository);
    let packs = || fixture.shell("find repository/data -type f | sort");
    let needed = packs();
    fixture.shell("head -c 3000000 /dev/urandom >wal/new");
    assert!(fixture.try_back_up(&fixture.open_refusing("index/").unwrap().0, || Ok(())).is_err());
    let (full, _running) = fixture.open_refusing("").unwrap();
    let with_leftovers = packs();
    assert_ne!(with_leftovers, needed);

    let writer = repository.begin_backup().unwrap();
    assert!(matches!(full.remove_unindexed_packs(), Err(RepositoryError::Locked(_))));
    drop(writer);
    fixture.shell("mv repository/index lost");
    assert!(full.remove_unindexed_packs().is_err());
    assert_eq!(packs(), with_leftovers);
    fixture.shell("mv lost repository/index");
    let policy = RetentionPolicy { last: 1, ..RetentionPolicy::default() };
    assert_eq!(full.free_space(&policy, "own", false), Ok(0));
    assert_eq!(packs(), needed);

    let newer = fixture.back_up(&repository);
    assert_eq!(repository.free_space(&policy, "own", false), Ok(1));
    assert_eq!(repository.list().unwrap().backups, std::slice::from_ref(&newer), "{backup:?} has not expired");
    repository.check().unwrap();
    fixture.shell("rm $(find repository/data -size +1M)");
    let verified = repository.begin_reading().unwrap().verify_presence(&newer);
    assert!(matches!(verified, Err(RepositoryError::Damaged(_))), "{verified:?}");
}

#[test]
fn making_room_rewrites_no_pack_that_is_fully_used() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    for number in 0..3 {
        fixture.shell(&format!("head -c 2000000 /dev/urandom >wal/{number}"));
        fixture.back_up(&repository);
    }
    let (full, _running) = fixture.open_refusing("data/").unwrap();
    let policy = RetentionPolicy { last: 3, ..RetentionPolicy::default() };
    assert_eq!(full.free_space(&policy, "own", true), Ok(0));
    repository.check().unwrap();
}

#[test]
fn a_restore_reads_many_files_of_several_backups_with_few_requests() {
    let fixture = Fixture::new();
    fixture.shell("for n in $(seq 50); do mkdir wal/$n; head -c 40000 /dev/urandom | split -b 2000 - wal/$n/; done");
    let (repository, _running) = fixture.open();
    fixture.back_up(&repository);
    fixture.shell("for n in $(seq 25); do echo $n >>wal/$n/ac; cp wal/1/aa wal/$n/copy; done");
    let backup = fixture.back_up(&repository);
    let reader = repository.begin_reading().unwrap();
    fixture.reads.store(0, Ordering::SeqCst);
    reader.verify_presence(&backup).unwrap();
    fixture.restore(&reader, &backup, "wal").unwrap();
    fixture.shell("diff -r wal restored");
    let reads = fixture.reads.load(Ordering::SeqCst);
    assert!(reads < 50, "{reads} reads for 1,000 files");
}

#[test]
fn large_files_that_share_a_pack_are_restored_with_one_request() {
    let fixture = Fixture::new();
    fixture.shell("cd wal; rm log; head -c 10000000 /dev/urandom | split -b 5000000; cp xaa copy; ln xab link");
    fixture.shell("truncate -s 20M wal/zeros");
    let (repository, _running) = fixture.open();
    fixture.shell("rm -r data/*");
    let backup = fixture.back_up(&repository);
    let reader = repository.begin_reading().unwrap();
    fixture.restore(&reader, &backup, "wal").unwrap();
    fixture.shell("diff -r wal restored");
    let large = reader.export_volume(&backup, "wal", &mut io::sink(), &WorkLeft::default()).unwrap();
    fixture.reads.store(0, Ordering::SeqCst);
    reader.export_large_files(large, &mut |_, _, _| Ok(())).unwrap();
    assert_eq!(fixture.reads.load(Ordering::SeqCst), 1);
}

#[test]
fn a_write_that_the_storage_loses_fails_the_backup_or_the_prune_and_costs_no_data() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    fixture.back_up(&repository);
    fixture.shell("echo 2 >wal/log");
    let newest = fixture.back_up(&repository);
    fixture.shell("cp -a repository intact; echo 3 >wal/log");
    for (lost, kept) in [("snapshots/", 0), ("snapshots/", 9), ("index/", 0), ("index/", 9), ("data/", 0), ("data/", 9)]
    {
        fixture.shell("rm -r repository; cp -a intact repository");
        let cancellers = [Canceller::default(), Canceller::default()];
        let [for_backup, for_prune] = cancellers.each_ref().map(|canceller| {
            let storage = Box::new(Losing(DirectoryStorage::new(fixture.path("repository")), lost, kept));
            Repository::open(Connection::new(storage, canceller), PASSWORD).unwrap()
        });
        let error = fixture.try_back_up(&for_backup, || Ok(())).unwrap_err();
        assert!(error.to_string().contains("has not kept it"), "{lost}: {error}");
        let pruned = for_prune.remove_expired(&RetentionPolicy::default(), &newest);
        let (repository, _running) = fixture.open();
        assert_eq!(repository.list().unwrap().backups.last(), Some(&newest), "{lost}");
        assert_eq!(repository.check(), Ok(()), "{lost}: {pruned:?}");
    }
}

#[test]
fn no_wrong_listing_costs_the_data_of_a_backup() {
    let fixture = Fixture::new();
    let (repository, _running) = fixture.open();
    fixture.back_up(&repository);
    fixture.shell("echo 2 >wal/log");
    let newest = fixture.back_up(&repository);
    fixture.shell("cp -a repository intact");
    let policy = RetentionPolicy::default();
    for wrong_listing in 1.. {
        fixture.shell("rm -r repository; cp -a intact repository");
        let countdown = Arc::new(AtomicIsize::new(wrong_listing));
        let storage = Box::new(Forgetful(DirectoryStorage::new(fixture.path("repository")), Arc::clone(&countdown)));
        let canceller = Canceller::default();
        let misled = Repository::open(Connection::new(storage, &canceller), PASSWORD).unwrap();
        let pruned = misled.remove_unindexed_packs().and_then(|()| misled.remove_expired(&policy, &newest));
        let (repository, _running) = fixture.open();
        assert!(repository.list().unwrap().backups.contains(&newest), "listing {wrong_listing}");
        assert_eq!(repository.check(), Ok(()), "listing {wrong_listing}: {pruned:?}");
        if countdown.load(Ordering::SeqCst) > 0 {
            assert_eq!((pruned, repository.list().unwrap().backups.len()), (Ok(()), 1));
            break;
        }
    }
}
