//! Reads a container's json-file log, including rotated files, with support for `--tail` and `--follow`.

use crate::container::log_joiner::LineJoiner;
use crate::container::{LogLine, LogOptions, OutputStreamKind};
use bytes::Bytes;
use serde::Deserialize;
use skep_fs::dedicated_thread;
use skep_model::Timestamp;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

/// Capacity of the channel of log lines to a client.
pub(super) const LINES_MAX: usize = 256;
/// Maximum number of rotated files to look for.
const ROTATED_MAX: u32 = 100;
/// The block size for reading a log backwards.
const BLOCK_LENGTH: u64 = 64 * 1024;
/// Maximum length of a log entry. A line has at most 16 KiB, and JSON escaping can expand it sixfold.
const ENTRY_LENGTH_MAX: usize = 256 * 1024;

#[derive(Deserialize)]
struct LogEntry {
    log: String,
    stream: String,
    time: String,
}

/// A read position in the log: the open file and any incomplete last line.
pub(super) struct LogReadCursor {
    file: File,
    rest: Unfinished,
}

#[derive(Default)]
struct Unfinished {
    entry: Vec<u8>,
    /// Used only with a pattern. Otherwise a long line is sent in its parts, as by Docker.
    lines: LineJoiner,
}

/// Sends the existing log lines to the client and returns the position reached. Returns `None` if the client
/// disconnected or a line is newer than the `until` option.
pub(super) async fn send_existing_lines(
    path: &Path,
    options: &LogOptions,
    sender: &mpsc::Sender<LogLine>,
) -> std::io::Result<Option<LogReadCursor>> {
    let path = path.to_owned();
    let sender = sender.clone();
    let options = options.clone();
    let work = move || {
        let (mut files, mut current) = open_all_files(&path)?;
        // Stop at the current end, because a container may write faster than the client reads.
        let end = current.metadata()?.len();
        let skip = match options.since {
            Some(since) => find_first_line_since(&mut files, &mut current, end, since)?,
            None => (0, 0),
        };
        let skip = match options.tail {
            Some(count) => find_tail_start(&mut files, &mut current, end, count, skip, &options)?,
            None => skip,
        };
        send_lines_from_offset(files, current, end, skip, &options, &sender)
    };
    dedicated_thread::spawn("log", work)?.await.map_err(std::io::Error::other)?
}

/// Lists the rotated files of a log that no longer grows, oldest first.
pub(super) fn rotated_files(path: &Path) -> Vec<PathBuf> {
    let paths = (1..ROTATED_MAX).map(|number| rotated_path(path, number));
    let mut files = Vec::from_iter(paths.take_while(|path| path.exists()));
    files.reverse();
    files
}

/// Opens the rotated files, oldest first, and the current one. Their names change with each rotation, so a reader must
/// hold them all from its start.
fn open_all_files(path: &Path) -> std::io::Result<(Vec<File>, File)> {
    let current = open_log(path)?;
    let mut inodes = vec![current.metadata()?.ino()];
    let mut files = Vec::new();
    let mut is_after_gap = false;
    // A rotation moves each file to the next number. Going the same way may meet one twice, or a gap, but misses none.
    for number in 1..ROTATED_MAX {
        match File::open(rotated_path(path, number)) {
            Ok(file) => {
                is_after_gap = false;
                let inode = file.metadata()?.ino();
                if !inodes.contains(&inode) {
                    inodes.push(inode);
                    files.push(file);
                }
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(_) if is_after_gap => break,
            Err(_) => is_after_gap = true,
        }
    }
    files.reverse();
    Ok((files, current))
}

fn rotated_path(path: &Path, number: u32) -> PathBuf {
    PathBuf::from(format!("{}.{number}", path.display()))
}

/// Opens the log, creating an empty one if it does not exist yet.
fn open_log(path: &Path) -> std::io::Result<File> {
    std::fs::OpenOptions::new().read(true).append(true).create(true).open(path)
}

/// A position in a log that spans rotated files, as (file index, byte offset). The rotated files are numbered first,
/// and the current file last.
type LogFileIndexAndOffset = (usize, u64);

/// Finds the first line at or after `since`, relying on timestamps being in order.
fn find_first_line_since(
    files: &mut [File],
    current: &mut File,
    end: u64,
    since: Timestamp,
) -> std::io::Result<LogFileIndexAndOffset> {
    let mut place = (files.len(), binary_search_timestamp(current, end, since)?);
    for (index, file) in files.iter_mut().enumerate().rev() {
        if place.1 > 0 {
            break;
        }
        let end = file.metadata()?.len();
        let offset = binary_search_timestamp(file, end, since)?;
        if offset == end {
            break;
        }
        place = (index, offset);
    }
    Ok(place)
}

/// Binary-searches for the offset of the first line not older than `since`. Returns `end` if there is none.
fn binary_search_timestamp(file: &mut File, end: u64, since: Timestamp) -> std::io::Result<u64> {
    // Invariant: lines starting before `low` are older; those from `high` on are not.
    let mut low = 0;
    let mut high = end;
    while low < high {
        let middle = low + (high - low) / 2;
        file.seek(SeekFrom::Start(middle.saturating_sub(1)))?;
        let mut reader = BufReader::new(file.take(end - middle.saturating_sub(1)));
        let mut line = Vec::new();
        let mut start = middle;
        if middle > 0 {
            start = middle - 1 + reader.read_until(b'\n', &mut line)? as u64;
        }
        let found = loop {
            line.clear();
            let length = reader.read_until(b'\n', &mut line)? as u64;
            match parse_log_line(&line) {
                _ if length == 0 || start >= high => break None,
                Some(found) => break Some((found.at, start + length)),
                None => start += length,
            }
        };
        match found {
            Some((at, next)) if at < since => low = next,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Returns the position at which `--tail` output starts. This is the first of the last `count` log lines that match
/// `options`, or `first` if that is later. Searches the rotated `files` and the first `end` bytes of the `current`
/// file.
fn find_tail_start(
    files: &mut [File],
    current: &mut File,
    end: u64,
    count: u64,
    first: LogFileIndexAndOffset,
    options: &LogOptions,
) -> std::io::Result<LogFileIndexAndOffset> {
    let mut missing = count;
    if missing == 0 {
        return Ok((files.len(), end));
    }
    for index in (first.0..=files.len()).rev() {
        let begin = if index == first.0 { first.1 } else { 0 };
        let found = match files.get_mut(index) {
            Some(file) => {
                let end = file.metadata()?.len();
                find_tail_start_in_file(file, begin..end, missing, options)?
            }
            None => find_tail_start_in_file(current, begin..end, missing, options)?,
        };
        if found.1 >= missing {
            return Ok((index, found.0));
        }
        missing -= found.1;
    }
    Ok(first)
}

/// Searches the byte range `part` of a log file for the last `count` lines that match `options`. Returns the offset of
/// the first of them, and how many were found.
fn find_tail_start_in_file(
    file: &mut File,
    part: Range<u64>,
    count: u64,
    options: &LogOptions,
) -> std::io::Result<(u64, u64)> {
    let Range { start: begin, mut end } = part;
    let mut carried: Vec<u8> = Vec::new();
    let mut found = 0;
    while end > begin {
        let start = end.saturating_sub(BLOCK_LENGTH).max(begin);
        file.seek(SeekFrom::Start(start))?;
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.read_exact(&mut block)?;
        block.append(&mut carried);
        let first = if start == begin {
            0
        } else {
            block.iter().position(|&b| b == b'\n').map_or_else(|| block.len(), |i| i + 1)
        };
        let mut line_end = block.len();
        while line_end > first {
            let before = &block[first..line_end - 1];
            let line_start = before.iter().rposition(|&b| b == b'\n').map_or(first, |i| first + i + 1);
            if parse_log_line(&block[line_start..line_end]).is_some_and(|line| line_matches_log_options(&line, options))
            {
                found += 1;
                if found == count {
                    return Ok((start + line_start as u64, found));
                }
            }
            line_end = line_start;
        }
        block.truncate(first);
        carried = block;
        end = start;
        if carried.len() > ENTRY_LENGTH_MAX {
            carried.clear();
        }
    }
    Ok((begin, found))
}

fn send_lines_from_offset(
    files: Vec<File>,
    current: File,
    end: u64,
    (first, offset): (usize, u64),
    options: &LogOptions,
    sender: &mpsc::Sender<LogLine>,
) -> std::io::Result<Option<LogReadCursor>> {
    let mut rest = Unfinished::default();
    let begin = if first == files.len() { offset } else { 0 };
    for (index, mut file) in files.into_iter().enumerate().skip(first) {
        file.seek(SeekFrom::Start(if index == first { offset } else { 0 }))?;
        if send_lines(&mut BufReader::new(file), &mut rest, options, &mut LogLineSender::unlimited(sender))?
            == LogStreamEndReason::Enough
        {
            return Ok(None);
        }
        rest.entry.clear();
    }
    let mut file = current;
    file.seek(SeekFrom::Start(begin))?;
    let mut reader = BufReader::new(file.take(end.saturating_sub(begin)));
    if send_lines(&mut reader, &mut rest, options, &mut LogLineSender::unlimited(sender))? == LogStreamEndReason::Enough
    {
        return Ok(None);
    }
    while !options.follow
        && let Some(line) = rest.lines.take_unfinished()
    {
        if line_matches_log_options(&line, options) && sender.blocking_send(line).is_err() {
            return Ok(None);
        }
    }
    Ok(Some(LogReadCursor { file: reader.into_inner().into_inner(), rest }))
}

/// Sends log lines to a client, either blocking when its channel is full or stopping at that point.
struct LogLineSender<'a> {
    sender: &'a mpsc::Sender<LogLine>,
    /// The number of free places left in the client's channel; sending stops when it reaches 0. `None` means that
    /// sending blocks on a full channel instead.
    room: Option<usize>,
}

impl<'a> LogLineSender<'a> {
    fn unlimited(sender: &'a mpsc::Sender<LogLine>) -> Self {
        Self { sender, room: None }
    }
}

/// Why sending log lines to a client stopped.
#[derive(PartialEq, Eq)]
enum LogStreamEndReason {
    /// All available lines were sent.
    All,
    /// The client's channel is full.
    Full,
    /// No more lines are wanted: the client disconnected, or a line is newer than the `until` option.
    Enough,
}

/// Sends a log file's complete lines to the client, up to the end of the file. An incomplete last line is left in the
/// buffer `rest` for the next call.
fn send_lines(
    reader: &mut impl BufRead,
    rest: &mut Unfinished,
    options: &LogOptions,
    lines: &mut LogLineSender<'_>,
) -> std::io::Result<LogStreamEndReason> {
    loop {
        if lines.room == Some(0) {
            return Ok(LogStreamEndReason::Full);
        }
        if reader.read_until(b'\n', &mut rest.entry)? == 0 || !rest.entry.ends_with(b"\n") {
            return Ok(LogStreamEndReason::All);
        }
        let entry = parse_log_line(&rest.entry);
        if let Some(line) = if options.pattern.is_some() { entry.and_then(|it| rest.lines.push(it)) } else { entry } {
            if options.until.is_some_and(|until| line.at > until) {
                return Ok(LogStreamEndReason::Enough);
            }
            if line_matches_log_options(&line, options) {
                if lines.sender.blocking_send(line).is_err() {
                    return Ok(LogStreamEndReason::Enough);
                }
                lines.room = lines.room.map(|room| room - 1);
            } else if lines.sender.is_closed() {
                return Ok(LogStreamEndReason::Enough);
            }
        }
        rest.entry.clear();
    }
}

/// Reads the whole lines of one file that no longer grows.
pub(super) struct FinishedLog {
    reader: BufReader<File>,
    rest: Unfinished,
}

impl FinishedLog {
    pub(super) fn new(file: File) -> Self {
        Self { reader: BufReader::new(file), rest: Unfinished::default() }
    }

    /// Leaves out an entry that a power cut or a full disk has torn.
    pub(super) fn next_line(&mut self) -> std::io::Result<Option<LogLine>> {
        loop {
            self.rest.entry.clear();
            if self.reader.read_until(b'\n', &mut self.rest.entry)? == 0 {
                return Ok(self.rest.lines.take_unfinished());
            }
            if let Some(line) = parse_log_line(&self.rest.entry).and_then(|entry| self.rest.lines.push(entry)) {
                return Ok(Some(line));
            }
        }
    }
}

fn parse_log_line(bytes: &[u8]) -> Option<LogLine> {
    let entry: LogEntry = serde_json::from_slice(bytes).ok()?;
    let stream = if entry.stream == "stderr" { OutputStreamKind::Stderr } else { OutputStreamKind::Stdout };
    Some(LogLine { stream, at: Timestamp::parse_rfc3339(&entry.time)?, data: Bytes::from(entry.log) })
}

pub(super) fn line_matches_log_options(line: &LogLine, options: &LogOptions) -> bool {
    let stream = match line.stream {
        OutputStreamKind::Stdout => options.stdout,
        OutputStreamKind::Stderr => options.stderr,
    };
    stream
        && options.since.is_none_or(|since| line.at >= since)
        && options.until.is_none_or(|until| line.at <= until)
        && options.selects_text(&line.data)
}

/// Streams new log lines, across rotations, until the container exits.
pub(super) async fn follow_log(
    path: &Path,
    mut position: LogReadCursor,
    options: &LogOptions,
    sender: &mpsc::Sender<LogLine>,
    ended: impl Future<Output = ()>,
) -> std::io::Result<()> {
    use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let dir = path.parent().unwrap_or(path);
    // Watch the directory, to see rotations as well as writes.
    inotify.add_watch(dir, AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO)?;
    let events =
        crate::sys::process::register_async_fd(inotify.as_fd().try_clone_to_owned()?, tokio::io::Interest::READABLE)?;
    tokio::pin!(ended);
    let mut over = false;
    loop {
        // Blocking threads must not wait for clients, so read only as much as the channel can hold.
        if sender.reserve().await.is_err() {
            return Ok(());
        }
        let moved = path.to_owned();
        let options_now = options.clone();
        let sender_now = sender.clone();
        let step = tokio::task::spawn_blocking(move || {
            let room = Some(sender_now.capacity());
            send_new_lines(&moved, position, &options_now, &mut LogLineSender { sender: &sender_now, room })
        });
        let Some((reached, is_all)) = step.await.map_err(std::io::Error::other)?? else { return Ok(()) };
        position = reached;
        if !is_all {
            continue;
        }
        if over {
            return Ok(());
        }
        tokio::select! {
            // Read once more after the exit, to pick up the last lines.
            () = &mut ended => over = true,
            ready = events.readable() => {
                // The events only wake this loop. EAGAIN means that there were none.
                let _ = inotify.read_events();
                ready?.clear_ready();
            }
        }
    }
}

/// Sends the log lines after `position` until the client's channel is full. Returns the new position and whether the
/// end of the log was reached, or `None` if the client needs no more lines.
fn send_new_lines(
    path: &Path,
    mut position: LogReadCursor,
    options: &LogOptions,
    lines: &mut LogLineSender<'_>,
) -> std::io::Result<Option<(LogReadCursor, bool)>> {
    if position.file.metadata()?.len() < position.file.stream_position()? {
        // The file was truncated, which is how a single-file log rotates.
        position.file.seek(SeekFrom::Start(0))?;
        position.rest.entry.clear();
    }
    // Checked before reading, because a file is complete only once it has been rotated.
    let inode = position.file.metadata()?.ino();
    let is_rotated = std::fs::metadata(path).is_ok_and(|now| now.ino() != inode);
    let Some((position, is_all)) = send_lines_from_position(position, options, lines)? else { return Ok(None) };
    if !is_all || !is_rotated {
        return Ok(Some((position, is_all)));
    }
    // A slow client may be several rotations behind.
    let (rotated, current) = open_all_files(path)?;
    let newer = rotated.into_iter().rev().take_while(|file| !file.metadata().is_ok_and(|file| file.ino() == inode));
    let rest = Unfinished { entry: Vec::new(), ..position.rest };
    Ok(Some((LogReadCursor { file: newer.last().unwrap_or(current), rest }, false)))
}

fn send_lines_from_position(
    position: LogReadCursor,
    options: &LogOptions,
    lines: &mut LogLineSender<'_>,
) -> std::io::Result<Option<(LogReadCursor, bool)>> {
    let LogReadCursor { file, mut rest } = position;
    let mut reader = BufReader::new(file);
    let sent = send_lines(&mut reader, &mut rest, options, lines)?;
    // Rewind past the data that was buffered but not consumed.
    let at = reader.stream_position()?;
    let mut file = reader.into_inner();
    file.seek(SeekFrom::Start(at))?;
    Ok((sent != LogStreamEndReason::Enough).then_some((LogReadCursor { file, rest }, sent == LogStreamEndReason::All)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn write_log(path: &Path, numbers: std::ops::Range<u32>) {
        let mut file = File::create(path).unwrap();
        for number in numbers {
            let stream = if number % 2 == 0 { "stdout" } else { "stderr" };
            writeln!(
                file,
                "{{\"log\":\"{number}\\n\",\"stream\":\"{stream}\",\"time\":\"2017-07-14T02:40:{:02}Z\"}}",
                number % 60
            )
            .unwrap();
        }
    }

    async fn read(path: &Path, options: LogOptions) -> String {
        let (sender, mut receiver) = mpsc::channel(LINES_MAX);
        let path = path.to_owned();
        tokio::spawn(async move { send_existing_lines(&path, &options, &sender).await.unwrap() });
        let mut out = Vec::new();
        while let Some(line) = receiver.recv().await {
            out.extend_from_slice(&line.data);
        }
        String::from_utf8(out).unwrap().replace('\n', " ").trim().to_owned()
    }

    const BOTH: LogOptions =
        LogOptions { stdout: true, stderr: true, follow: false, since: None, until: None, tail: None, pattern: None };

    #[tokio::test]
    async fn tail_counts_wanted_lines_over_rotated_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        write_log(&path, 6..9);
        write_log(&dir.path().join("x.log.1"), 3..6);
        write_log(&dir.path().join("x.log.2"), 0..3);
        let check = |options: LogOptions, expect: &str| {
            let expect = expect.to_owned();
            let path = path.clone();
            async move { assert_eq!(read(&path, options.clone()).await, expect, "{options:?}") }
        };
        check(BOTH, "0 1 2 3 4 5 6 7 8").await;
        check(LogOptions { tail: Some(4), ..BOTH }, "5 6 7 8").await;
        check(LogOptions { tail: Some(2), stdout: false, ..BOTH }, "5 7").await;
        check(LogOptions { tail: Some(0), ..BOTH }, "").await;
        check(LogOptions { tail: Some(99), ..BOTH }, "0 1 2 3 4 5 6 7 8").await;
        let pattern = crate::container::LogPattern::new("^[0-47]$").ok();
        check(LogOptions { tail: Some(3), pattern, ..BOTH }, "3 4 7").await;
        let at = |text: &str| Timestamp::parse_rfc3339(text);
        check(LogOptions { since: at("2017-07-14T02:40:07Z"), ..BOTH }, "7 8").await;
        check(LogOptions { until: at("2017-07-14T02:40:01Z"), ..BOTH }, "0 1").await;
        for (since, expect) in [(0, "0 1 2 3 4 5 6 7 8"), (3, "3 4 5 6 7 8"), (5, "5 6 7 8"), (6, "6 7 8"), (9, "")] {
            let options = LogOptions { since: at(&format!("2017-07-14T02:40:{since:02}Z")), ..BOTH };
            check(options.clone(), expect).await;
            check(LogOptions { tail: Some(99), ..options.clone() }, expect).await;
            let last: Vec<&str> = expect.split(' ').rev().take(2).collect();
            let last = last.into_iter().rev().collect::<Vec<_>>().join(" ");
            check(LogOptions { tail: Some(2), ..options }, &last).await;
        }
    }

    #[tokio::test]
    async fn a_pattern_sees_the_whole_of_a_long_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        let entry = |text: &str| {
            format!("{}\n", serde_json::json!({"log": text, "stream": "stdout", "time": "2017-07-14T02:40:00Z"}))
        };
        let long = "a".repeat(16_384);
        std::fs::write(dir.path().join("x.log.1"), entry(&long)).unwrap();
        std::fs::write(&path, [entry("b\n"), entry("b\n"), entry(&long)].concat()).unwrap();
        let grep = |text| LogOptions { pattern: crate::container::LogPattern::new(text).ok(), ..BOTH };
        assert!(read(&path, grep("ab")).await == format!("{long}b"));
        assert!(read(&path, grep("^b")).await == "b");
        assert!(read(&path, grep("a$")).await == long);
    }

    #[tokio::test]
    async fn rotations_during_a_read_lose_and_repeat_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        // Each file has more lines than the channel holds, so the reader is still in the first one.
        let rotate_and_write = |part: u32| {
            for number in (1..=part).rev() {
                let from = if number == 1 { path.clone() } else { rotated_path(&path, number - 1) };
                std::fs::rename(from, rotated_path(&path, number)).unwrap();
            }
            write_log(&path, part * 1000..(part + 1) * 1000);
        };
        (0..3).for_each(rotate_and_write);
        let (sender, mut receiver) = mpsc::channel(LINES_MAX);
        let followed = path.clone();
        tokio::spawn(async move {
            let options = LogOptions { follow: true, ..BOTH };
            let position = send_existing_lines(&followed, &options, &sender).await.unwrap().unwrap();
            follow_log(&followed, position, &options, &sender, async {}).await.unwrap();
        });
        let mut numbers = Vec::new();
        while let Some(line) = receiver.recv().await {
            if numbers.is_empty() {
                (3..6).for_each(rotate_and_write);
            }
            numbers.push(std::str::from_utf8(&line.data).unwrap().trim().parse::<u32>().unwrap());
        }
        assert!(numbers.iter().copied().eq(0..6000), "{} lines", numbers.len());
    }

    #[tokio::test]
    async fn a_long_log_is_tailed_from_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        write_log(&path, 0..5000);
        assert_eq!(read(&path, LogOptions { tail: Some(3), ..BOTH }).await, "4997 4998 4999");
        assert_eq!(read(&path, LogOptions { tail: Some(2000), ..BOTH }).await.split(' ').count(), 2000);
    }

    #[tokio::test]
    async fn what_is_written_during_a_read_is_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        // More lines than the channel holds, so the reader is not done when the first line arrives.
        write_log(&path, 0..1000);
        let (sender, mut receiver) = mpsc::channel(LINES_MAX);
        let reading = tokio::spawn(async move { send_existing_lines(&path, &BOTH, &sender).await.unwrap().is_some() });
        assert!(receiver.recv().await.is_some());
        let mut log = File::options().append(true).open(dir.path().join("x.log")).unwrap();
        log.write_all(&std::fs::read(dir.path().join("x.log")).unwrap()).unwrap();
        let mut count = 1;
        while receiver.recv().await.is_some() {
            count += 1;
        }
        assert_eq!((count, reading.await.unwrap()), (1000, true));
    }
}
