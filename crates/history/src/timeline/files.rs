//! One file for each stack, with one event in JSON on each line.
//!
//! Each line begins with its line break, so one that a crash or a full disk has cut short spoils no other.

use super::merge;
use skep_model::Timestamp;
use skep_model::history::TimelineEvent;
use skep_model::task::HEALTH_OUTPUT_SEPARATOR;
use skep_os::lock_ignoring_poison;
use skep_units::text::truncate_with_ellipsis;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

const AGE_MAX: Duration = Duration::from_secs(14 * 24 * 3600);
/// A larger file is rewritten with the newest events of each kind, so that crashes displace no release.
const FILE_BYTES_MAX: u64 = 1 << 20;
const KIND_BYTES_MAX: usize = 96 << 10;
const MESSAGE_LENGTH_MAX: usize = 700;
const NAME_LENGTH_MAX: usize = 200;
const ENDING: &str = ".jsonl";

/// Keeps an append from getting lost in a rewrite.
static WRITING: Mutex<()> = Mutex::new(());

/// The files of one manager. All calls block.
#[derive(Debug, Clone)]
pub struct TimelineFiles {
    directory: PathBuf,
}

impl TimelineFiles {
    pub fn new(data_root: &Path) -> Self {
        Self { directory: data_root.join("timelines") }
    }

    /// Appends durably. A stack whose label is no file name has no timeline.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn add(&self, stack: &str, events: &[TimelineEvent], now: Timestamp) -> io::Result<()> {
        let Some(path) = self.path(stack) else { return Ok(()) };
        let _writing = lock_ignoring_poison(&WRITING);
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let mut file = File::options().create(true).append(true).mode(0o600).open(&path)?;
        file.write_all(events.iter().map(encode).collect::<io::Result<String>>()?.as_bytes())?;
        file.sync_data()?;
        if file.metadata()?.len() > FILE_BYTES_MAX {
            skep_os::AtomicFile::new(&path).write(encode_newest(self.read(stack, now)?)?.as_bytes())?;
        }
        Ok(())
    }

    /// Returns the events of the last 14 days, in time order.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(&self, stack: &str, now: Timestamp) -> io::Result<Vec<TimelineEvent>> {
        let Some(path) = self.path(stack) else { return Ok(Vec::new()) };
        let content = or_empty(fs::read(path))?;
        let lines = content.split(|byte| *byte == b'\n');
        let events = lines.filter_map(|line| serde_json::from_slice::<TimelineEvent>(line).ok());
        Ok(merge(events.filter(|event| now.duration_since(event.at) <= AGE_MAX).collect()))
    }

    /// # Errors
    /// The directory cannot be read.
    pub fn list_stacks(&self) -> io::Result<BTreeSet<String>> {
        let entries: Vec<fs::DirEntry> = or_empty(fs::read_dir(&self.directory).and_then(Iterator::collect))?;
        let names =
            entries.iter().filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(ENDING)?.to_owned()));
        Ok(names.collect())
    }

    /// # Errors
    /// The file cannot be removed.
    pub fn forget(&self, stack: &str) -> io::Result<()> {
        let _writing = lock_ignoring_poison(&WRITING);
        self.path(stack).map_or(Ok(()), |path| or_empty(fs::remove_file(path)))
    }

    /// Removes all files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn clear(&self) -> io::Result<()> {
        let _writing = lock_ignoring_poison(&WRITING);
        or_empty(fs::remove_dir_all(&self.directory))
    }

    fn path(&self, stack: &str) -> Option<PathBuf> {
        let is_name = (1..=NAME_LENGTH_MAX).contains(&stack.len())
            && stack.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        is_name.then(|| self.directory.join(format!("{stack}{ENDING}")))
    }
}

fn encode(event: &TimelineEvent) -> io::Result<String> {
    // A health check may print a password, and terminals will print the rest.
    let message = event.message.split(HEALTH_OUTPUT_SEPARATOR).next().unwrap_or_default();
    let message = truncate_with_ellipsis(&message.replace(char::is_control, " "), MESSAGE_LENGTH_MAX);
    Ok(format!("\n{}", serde_json::to_string(&TimelineEvent { message, ..event.clone() })?))
}

fn encode_newest(events: Vec<TimelineEvent>) -> io::Result<String> {
    let mut bytes_of_kind = BTreeMap::<String, usize>::new();
    let mut lines = Vec::new();
    for event in events.into_iter().rev() {
        let line = encode(&event)?;
        let bytes = bytes_of_kind.entry(event.kind).or_default();
        *bytes += line.len();
        lines.extend((*bytes <= KIND_BYTES_MAX).then_some(line));
    }
    Ok(lines.into_iter().rev().collect())
}

fn or_empty<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(T::default()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn at(minute: u64) -> Timestamp {
        Timestamp(1_800_000_000_000_000_000).saturating_add(Duration::from_secs(minute * 60))
    }

    fn event(kind: &str, minute: u64) -> TimelineEvent {
        TimelineEvent::new(kind, &minute.to_string(), at(minute), "x".repeat(300))
    }

    #[test]
    fn a_month_of_crashes_stays_within_the_limit_and_displaces_no_release() {
        let root = tempfile::tempdir().unwrap();
        let files = TimelineFiles::new(root.path());
        let path = files.path("shop").unwrap();
        let days = 30;
        for day in 0..days {
            let mut events = Vec::from_iter((day * 1440..(day + 1) * 1440).map(|minute| event("crash", minute)));
            events.push(event("release", day * 1440));
            files.add("shop", &events, at((day + 1) * 1440)).unwrap();
            assert!(path.metadata().unwrap().len() <= FILE_BYTES_MAX, "day {day}");
        }
        let kept = files.read("shop", at(days * 1440)).unwrap();
        assert_eq!(kept.iter().filter(|event| event.kind == "release").count(), 14);
        assert_eq!(kept.last(), Some(&event("crash", days * 1440 - 1)));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0);
    }

    #[test]
    fn a_torn_line_and_a_repeated_event_change_nothing() {
        let root = tempfile::tempdir().unwrap();
        let files = TimelineFiles::new(root.path());
        files.add("shop", &[event("crash", 1)], at(1)).unwrap();
        File::options().append(true).open(files.path("shop").unwrap()).unwrap().write_all(b"\n{\"key\": \"cr").unwrap();
        files.add("shop", &[event("crash", 2), event("crash", 1)], at(2)).unwrap();
        assert_eq!(files.read("shop", at(2)).unwrap(), [event("crash", 1), event("crash", 2)]);
        files.add("../other", &[event("crash", 1)], at(1)).unwrap();
        assert_eq!(files.list_stacks().unwrap(), ["shop".to_owned()].into());
    }
}
