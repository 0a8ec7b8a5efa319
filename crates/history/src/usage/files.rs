//! One file of fixed size for each service and one for the node, with a ring of records for each tier.
//!
//! A record is its period's number and the fields of [`Usage`], each in eight bytes, little-endian. It never spans two
//! sectors, so a power cut cannot tear it. A file is allocated when it is created, so recording goes on on a full disk.
//! An empty file marks a removed service, whose last tasks may still be running.

use super::{Periods, QUARTERS, TIERS, Tier, Usage};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Stands for the node itself. No service has so short an id.
pub const NODE_SUBJECT: &str = "node";

const FIELD_BYTES: usize = 8;
const RECORD_BYTES: usize = 8 * FIELD_BYTES;
const FILE_BYTES: usize = (QUARTERS.first_record + QUARTERS.periods) as usize * RECORD_BYTES;
const AGE_MAX: Duration = Duration::from_secs(QUARTERS.step_seconds * QUARTERS.periods);
/// Longer than the tasks of a removed service take to stop.
const MARK_AGE_MAX: Duration = Duration::from_secs(3600);

/// The files of one node. All calls block.
#[derive(Debug, Clone)]
pub struct UsageFiles {
    directory: PathBuf,
}

impl UsageFiles {
    pub fn new(data_root: &Path) -> Self {
        Self { directory: data_root.join("usage-history") }
    }

    /// Adds `usage` to the periods that contain the Unix time `at_seconds`.
    ///
    /// # Errors
    /// The file cannot be created or written.
    pub fn add(&self, subject: &str, at_seconds: u64, usage: &Usage) -> io::Result<()> {
        let path = self.path(subject)?;
        match unless_missing(path.metadata())?.map(|file| file.len()) {
            Some(0) => return Ok(()),
            Some(length) if length == FILE_BYTES as u64 => {}
            _ if skep_os::disk_reserve::lacks_room_for(FILE_BYTES as u64) => return Err(ErrorKind::StorageFull.into()),
            _ => self.replace(&path, &vec![0; FILE_BYTES])?,
        }
        let file = File::options().read(true).write(true).open(path)?;
        for tier in TIERS {
            let period = at_seconds / tier.step_seconds;
            let offset = offset_of(tier, period);
            let mut record = [0; RECORD_BYTES];
            file.read_exact_at(&mut record, offset as u64)?;
            let mut sum = decode(&record, period).unwrap_or_default();
            sum.add_later(usage);
            file.write_all_at(&encode(period, &sum), offset as u64)?;
        }
        Ok(())
    }

    /// Returns those of the `periods` that have a record, with their numbers.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(&self, subject: &str, periods: Periods) -> io::Result<Vec<(u64, Usage)>> {
        let tier = TIERS.into_iter().find(|tier| tier.step_seconds == periods.step_seconds);
        let tier = tier.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "no periods have this length"))?;
        let content = unless_missing(fs::read(self.path(subject)?))?.unwrap_or_default();
        let first = periods.first.max(periods.last.saturating_sub(tier.periods - 1));
        let usage_of = |period| Some((period, decode(content.get(offset_of(tier, period)..)?.first_chunk()?, period)?));
        Ok((first..=periods.last).filter_map(usage_of).collect())
    }

    /// Lists the ids of the services that have records.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list_services(&self) -> io::Result<BTreeSet<String>> {
        let files = self.list()?.into_iter().filter(|(_, file)| file.len() > 0);
        Ok(files.map(|(name, _)| name).filter(|name| is_subject(name) && name != NODE_SUBJECT).collect())
    }

    /// Removes a service's records, and accepts none for a while.
    ///
    /// # Errors
    /// The file cannot be replaced.
    pub fn forget(&self, service: &str) -> io::Result<()> {
        self.replace(&self.path(service)?, &[])
    }

    /// Removes all files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn clear(&self) -> io::Result<()> {
        unless_missing(skep_os::remove_directory_in_use(&self.directory)).map(drop)
    }

    /// Removes the files that hold nothing recent, such as that of a service which has moved to another node.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove_expired(&self, now: SystemTime) -> io::Result<()> {
        for (name, file) in self.list()? {
            let age_max = if file.len() == 0 { MARK_AGE_MAX } else { AGE_MAX };
            if now.duration_since(file.modified()?).is_ok_and(|age| age > age_max) {
                unless_missing(fs::remove_file(self.directory.join(name)))?;
            }
        }
        Ok(())
    }

    fn path(&self, subject: &str) -> io::Result<PathBuf> {
        if !is_subject(subject) {
            return Err(io::Error::new(ErrorKind::InvalidInput, format!("{subject:?} is not the id of a service")));
        }
        Ok(self.directory.join(subject))
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        // A file that a power cut leaves short is replaced, and one that it leaves empty expires.
        skep_os::AtomicFile::new(path).durability(skep_os::Durability::Volatile).write(content)
    }

    fn list(&self) -> io::Result<Vec<(String, fs::Metadata)>> {
        let mut files = Vec::new();
        for entry in unless_missing(fs::read_dir(&self.directory))?.into_iter().flatten() {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            files.extend(unless_missing(entry.metadata())?.map(|file| (name, file)));
        }
        Ok(files)
    }
}

fn is_subject(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn offset_of(tier: Tier, period: u64) -> usize {
    (tier.first_record + period % tier.periods) as usize * RECORD_BYTES
}

fn encode(period: u64, usage: &Usage) -> Vec<u8> {
    let Usage { cpu_seconds, memory_bytes, disk_bytes, task_starts, requests, errors, wait_seconds } = *usage;
    let fields = [cpu_seconds, memory_bytes, disk_bytes, task_starts, requests, errors, wait_seconds];
    [period.to_le_bytes()].into_iter().chain(fields.map(f64::to_le_bytes)).flatten().collect()
}

/// Returns `None` if the record is of another period, or damaged.
fn decode(record: &[u8; RECORD_BYTES], period: u64) -> Option<Usage> {
    let (number, fields) = record.as_chunks::<FIELD_BYTES>().0.split_first()?;
    let fields = <[[u8; FIELD_BYTES]; 7]>::try_from(fields).ok()?.map(f64::from_le_bytes);
    let [cpu_seconds, memory_bytes, disk_bytes, task_starts, requests, errors, wait_seconds] = fields;
    let is_valid = u64::from_le_bytes(*number) == period && fields.iter().all(|field| field.is_finite());
    is_valid.then_some(Usage { cpu_seconds, memory_bytes, disk_bytes, task_starts, requests, errors, wait_seconds })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;
    const START: u64 = 20_000 * DAY;

    fn read(files: &UsageFiles, since: u64, until: u64, now: u64) -> Vec<(u64, Usage)> {
        files.read("web", Periods::covering(since, until, now)).unwrap()
    }

    #[test]
    fn a_month_leaves_two_days_of_minutes_and_two_weeks_of_quarters_in_the_same_size() {
        let root = tempfile::tempdir().unwrap();
        let files = UsageFiles::new(root.path());
        let end = START + 30 * DAY;
        for at in (START..end).step_by(60) {
            let usage = Usage { requests: 1.0, memory_bytes: (at % 900) as f64, ..Usage::default() };
            files.add("web", at, &usage).unwrap();
        }
        assert_eq!(root.path().join("usage-history/web").metadata().unwrap().len(), 270_336);
        let now = end + 30;
        let minutes = read(&files, end - DAY, end, now);
        assert!(minutes.iter().map(|(period, _)| period * 60).eq((end - DAY..end).step_by(60)));
        assert!(minutes.iter().all(|(_, usage)| usage.requests == 1.0));
        let quarters = read(&files, START, end, now);
        assert!(quarters.iter().map(|(period, _)| period * 900).eq((end - 14 * DAY..end).step_by(900)));
        assert!(quarters.iter().all(|(_, usage)| (usage.requests, usage.memory_bytes) == (15.0, 840.0)));
        assert_eq!(read(&files, end, end + 3600, end + 7200), [], "the ring's previous turn is not the present");
    }

    #[test]
    fn a_truncated_file_is_replaced_and_a_forgotten_one_stays_empty() {
        let root = tempfile::tempdir().unwrap();
        let files = UsageFiles::new(root.path());
        let path = root.path().join("usage-history/web");
        let add_and_count = || {
            files.add("web", START, &Usage::default()).unwrap();
            read(&files, START, START + 60, START + 600).len()
        };
        assert_eq!(add_and_count(), 1);
        fs::write(&path, "short").unwrap();
        assert_eq!(add_and_count(), 1);
        files.add(NODE_SUBJECT, START, &Usage::default()).unwrap();
        assert_eq!(files.list_services().unwrap(), ["web".to_owned()].into());
        files.forget("web").unwrap();
        assert_eq!((add_and_count(), files.list_services().unwrap().len()), (0, 0));
        files.remove_expired(SystemTime::now() + 2 * MARK_AGE_MAX).unwrap();
        assert_eq!((path.exists(), path.with_file_name(NODE_SUBJECT).exists()), (false, true));
        assert!(files.forget("../web").is_err());
    }
}
