//! The names of the history's files, which are all that says what a file holds.
//!
//! A *part* is one file of a container's log, named `TASK.SLOT.PART`. Its *pieces* are named
//! `TASK.SLOT.PART.PIECE.FIRST.LAST.zst`, with the times of their lines in Unix nanoseconds. Both count from the oldest.

use skep_model::Timestamp;
use skep_model::container::ContainerInfo;
use skep_model::task::{SERVICE_ID_LABEL, TASK_NAME_LABEL};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

/// Holds the parts of a service that are not compressed yet.
pub(super) const NEW_DIRECTORY: &str = "new";
const ID_LENGTH_MAX: usize = 64;

/// The task that wrote a log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogOrigin {
    pub service: String,
    pub task: String,
    /// The replica's number, or the node's id for a global service.
    pub slot: String,
}

impl LogOrigin {
    pub(super) fn of_container(info: &ContainerInfo) -> Option<Self> {
        let labels = &info.config.labels;
        let mut words = labels.get(TASK_NAME_LABEL)?.rsplit('.');
        Self::new(labels.get(SERVICE_ID_LABEL)?, words.next()?, words.next()?)
    }

    /// Returns `None` unless all three are ids, because they become parts of paths and anyone can set labels.
    pub fn new(service: &str, task: &str, slot: &str) -> Option<Self> {
        let origin = || Self { service: service.to_owned(), task: task.to_owned(), slot: slot.to_owned() };
        [service, task, slot].into_iter().all(is_id).then(origin)
    }

    pub(super) fn part_name(&self, part: usize) -> String {
        format!("{}.{}.{part}", self.task, self.slot)
    }
}

pub(super) fn is_id(text: &str) -> bool {
    (1..=ID_LENGTH_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Part {
    pub(super) origin: LogOrigin,
    pub(super) number: usize,
}

impl Part {
    pub(super) fn parse(service: &str, name: &str) -> Option<Self> {
        let [task, slot, number] = *Vec::from_iter(name.split('.')) else { return None };
        Some(Self { origin: LogOrigin::new(service, task, slot)?, number: number.parse().ok()? })
    }

    pub(super) fn name(&self) -> String {
        self.origin.part_name(self.number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) part: Part,
    pub(super) number: usize,
    pub(super) times: RangeInclusive<Timestamp>,
}

impl Piece {
    pub(super) fn parse(service: &str, name: &str) -> Option<Self> {
        let [last, first, number, part] = *Vec::from_iter(name.strip_suffix(".zst")?.rsplitn(4, '.')) else {
            return None;
        };
        let times = Timestamp(first.parse().ok()?)..=Timestamp(last.parse().ok()?);
        Some(Self { part: Part::parse(service, part)?, number: number.parse().ok()?, times })
    }

    pub(super) fn name(&self) -> String {
        format!("{}.{}.{}.{}.zst", self.part.name(), self.number, self.times.start().0, self.times.end().0)
    }
}

/// Lists a directory. One that does not exist, or a file in its place, is empty.
pub(super) fn list_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => None,
        listed => unless_removed(listed)?,
    };
    entries.into_iter().flatten().map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Any file may vanish at any time: it expires, is compressed, or its service is forgotten.
pub(super) fn unless_removed<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
