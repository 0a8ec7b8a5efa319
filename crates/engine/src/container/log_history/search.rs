//! Merges the files of the history in time order. A piece is opened only when the merge reaches its first line, so the
//! memory depends on how many tasks ran at once, and not on how much they wrote.

use super::files::{LogOrigin, NEW_DIRECTORY, Part, Piece, is_id, list_names, unless_removed};
use super::{failure, pieces};
use crate::container::log_file::{FinishedLog, line_matches_log_options};
use crate::container::{LogLine, LogOptions};
use skep_model::{Result, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A line of a task whose container is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptLine {
    pub origin: Arc<LogOrigin>,
    pub line: LogLine,
}

pub(super) struct Search<'a> {
    pub(super) directory: &'a Path,
    pub(super) services: &'a [String],
    pub(super) task: Option<&'a str>,
}

/// Orders the lines that have the same time as they were written: by part, and then by piece.
type FileOrder = (Part, usize);

struct Cursor {
    origin: Arc<LogOrigin>,
    path: PathBuf,
    reader: Reader,
}

enum Reader {
    Part(Box<FinishedLog>),
    Piece { lines: Box<dyn BufRead>, buffer: Vec<u8> },
}

impl Search<'_> {
    /// Calls `send` with each line, for as long as it and `is_wanted` return `true`.
    ///
    /// # Errors
    /// A file cannot be read. The lines of the others have been sent.
    pub(super) fn run(
        &self,
        options: &LogOptions,
        is_wanted: &dyn Fn() -> bool,
        mut send: impl FnMut(KeptLine) -> bool,
    ) -> Result<()> {
        let mut surplus = 0;
        if let Some(tail) = options.tail {
            // Counting takes a second pass, but no memory.
            let mut count = 0_u64;
            let _reported_below = self.merge(options, is_wanted, &mut |_| {
                count += 1;
                true
            });
            surplus = count.saturating_sub(tail);
        }
        self.merge(options, is_wanted, &mut |line| {
            let is_skipped = surplus > 0;
            surplus = surplus.saturating_sub(1);
            is_skipped || send(line)
        })
    }

    fn merge(
        &self,
        options: &LogOptions,
        is_wanted: &dyn Fn() -> bool,
        send: &mut dyn FnMut(KeptLine) -> bool,
    ) -> Result<()> {
        let mut merge = Merge { options, next_lines: BTreeMap::new(), outcome: Ok(()) };
        let mut waiting = Vec::new();
        for service in self.services.iter().filter(|service| is_id(service)) {
            let directory = self.directory.join(service);
            let found =
                self.find_files(service, &directory, &mut merge).map_err(|error| failure(&directory, &error))?;
            waiting.extend(found);
        }
        waiting.sort_by_key(|piece| std::cmp::Reverse(*piece.times.start()));
        while is_wanted() {
            let next_time = merge.next_lines.first_key_value().map(|((at, _), _)| *at);
            if let Some(piece) = waiting.pop_if(|piece| next_time.is_none_or(|at| *piece.times.start() <= at)) {
                let path = self.directory.join(&piece.part.origin.service).join(piece.name());
                merge.open(path, piece.part, Some(piece.number));
                continue;
            }
            let Some(((_, order), (line, cursor))) = merge.next_lines.pop_first() else { break };
            if !send(KeptLine { origin: Arc::clone(&cursor.origin), line }) {
                break;
            }
            merge.advance(order, cursor);
        }
        merge.outcome
    }

    /// Opens the service's new parts, and returns the pieces of the others. The pieces are listed last, because a part
    /// is removed only once all its pieces exist.
    fn find_files(&self, service: &str, directory: &Path, merge: &mut Merge<'_>) -> io::Result<Vec<Piece>> {
        let is_asked_for = |part: &Part| self.task.is_none_or(|task| part.origin.task == task);
        let mut opened = BTreeSet::new();
        for name in list_names(&directory.join(NEW_DIRECTORY))? {
            if let Some(part) = Part::parse(service, &name).filter(is_asked_for)
                && merge.open(directory.join(NEW_DIRECTORY).join(name), part.clone(), None)
            {
                opened.insert(part);
            }
        }
        let LogOptions { since, until, .. } = merge.options;
        let is_in_time = |piece: &Piece| {
            since.is_none_or(|since| *piece.times.end() >= since)
                && until.is_none_or(|until| *piece.times.start() <= until)
        };
        let pieces = list_names(directory)?.into_iter().filter_map(|name| Piece::parse(service, &name));
        Ok(pieces.filter(|it| is_asked_for(&it.part) && is_in_time(it) && !opened.contains(&it.part)).collect())
    }
}

struct Merge<'a> {
    options: &'a LogOptions,
    /// The next line of each open file.
    next_lines: BTreeMap<(Timestamp, FileOrder), (LogLine, Cursor)>,
    outcome: Result<()>,
}

impl Merge<'_> {
    /// Adds a part, or the `piece` of it with that number. Returns whether the file could be opened.
    fn open(&mut self, path: PathBuf, part: Part, piece: Option<usize>) -> bool {
        let opened = File::open(&path).and_then(|file| match piece {
            Some(_) => Ok(Reader::Piece { lines: Box::new(pieces::open(file)?), buffer: Vec::new() }),
            None => Ok(Reader::Part(Box::new(FinishedLog::new(file)))),
        });
        match unless_removed(opened) {
            Ok(Some(reader)) => {
                let origin = Arc::new(part.origin.clone());
                let cursor = Cursor { origin, path, reader };
                self.advance((part, piece.unwrap_or(0)), cursor);
                return true;
            }
            Ok(None) => {}
            Err(error) => self.outcome = Err(failure(&path, &error)),
        }
        false
    }

    fn advance(&mut self, order: FileOrder, mut cursor: Cursor) {
        match cursor.reader.next_line(self.options) {
            Ok(Some(line)) => drop(self.next_lines.insert((line.at, order), (line, cursor))),
            Ok(None) => {}
            Err(error) => self.outcome = Err(failure(&cursor.path, &error)),
        }
    }
}

impl Reader {
    fn next_line(&mut self, options: &LogOptions) -> io::Result<Option<LogLine>> {
        loop {
            let line = match self {
                Self::Part(log) => match log.next_line()? {
                    None => return Ok(None),
                    line => line,
                },
                Self::Piece { lines, buffer } => {
                    buffer.clear();
                    if lines.read_until(b'\n', buffer)? == 0 {
                        return Ok(None);
                    }
                    // Most lines of a search end here, before their time is parsed and their text is copied.
                    let text = pieces::text_of(buffer).filter(|text| options.selects_text(text));
                    text.and_then(|_| pieces::parse_line(buffer))
                }
            };
            if let Some(line) = line.filter(|line| line_matches_log_options(line, options)) {
                return Ok(Some(line));
            }
        }
    }
}
