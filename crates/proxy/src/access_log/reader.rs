//! Reads the access log in pages. This runs in the daemon, which must not trust the files: the proxy owns them.

use super::{file_path, list_generations};
use serde::Deserialize;
use skep_model::Timestamp;
use skep_model::access_log::{AccessLogPage, AccessLogPosition, AccessLogQuery};
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A page ends with the line that reaches this size.
const PAGE_BYTES: usize = 512 * 1024;
/// No more is read of one file, which the writer keeps far smaller.
const FILE_BYTES_MAX: u64 = 32 << 20;

#[derive(Deserialize)]
struct TimedLine<'a> {
    time: &'a str,
}

/// Returns the next lines of a service's log. A log that does not exist is empty.
///
/// # Errors
/// A file cannot be read.
pub fn read_page(directory: &Path, query: &AccessLogQuery) -> io::Result<AccessLogPage> {
    let generations = match list_generations(directory, &query.service_id) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    let log = LogFiles { directory, service_id: &query.service_id, generations };
    let start = match (query.position, query.tail) {
        (Some(position), _) => position,
        (None, Some(count)) => log.find_last_lines(count)?,
        (None, None) => AccessLogPosition::default(),
    };
    let mut lines = Vec::new();
    let mut bytes = 0;
    let next = log.visit_lines(start, |_, line| {
        // A line that a power cut or a full disk has torn is left out.
        if let Ok(text) = std::str::from_utf8(line)
            && let Ok(TimedLine { time }) = serde_json::from_str(text)
            && query.since.is_none_or(|since| Timestamp::parse_rfc3339(time).is_some_and(|time| time >= since))
        {
            bytes += text.len();
            lines.push(text.to_owned());
        }
        if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(AccessLogPage { lines, next, has_more: bytes >= PAGE_BYTES })
}

struct LogFiles<'a> {
    directory: &'a Path,
    service_id: &'a str,
    generations: Vec<u64>,
}

impl LogFiles<'_> {
    /// Returns the position before the last `count` lines.
    fn find_last_lines(&self, count: usize) -> io::Result<AccessLogPosition> {
        let mut starts = VecDeque::new();
        let end = self.visit_lines(AccessLogPosition::default(), |start, _| {
            starts.push_back(start);
            if starts.len() > count {
                starts.pop_front();
            }
            ControlFlow::Continue(())
        })?;
        Ok(starts.pop_front().unwrap_or(end))
    }

    /// Calls `visit` with each complete line after `from` and its position. Returns the position after the last one.
    fn visit_lines(
        &self,
        from: AccessLogPosition,
        mut visit: impl FnMut(AccessLogPosition, &[u8]) -> ControlFlow<()>,
    ) -> io::Result<AccessLogPosition> {
        let mut position = from;
        let mut line = Vec::new();
        for generation in self.generations.iter().copied().filter(|generation| *generation >= from.generation) {
            let Some(mut file) = self.open(generation)? else { continue };
            position = if generation == from.generation { from } else { AccessLogPosition { generation, offset: 0 } };
            file.seek(SeekFrom::Start(position.offset))?;
            let mut reader = BufReader::new(file.take(FILE_BYTES_MAX));
            loop {
                line.clear();
                reader.read_until(b'\n', &mut line)?;
                let Some(text) = line.strip_suffix(b"\n") else { break };
                let flow = visit(position, text);
                position.offset += line.len() as u64;
                if flow.is_break() {
                    return Ok(position);
                }
            }
        }
        Ok(position)
    }

    /// Returns `None` if the writer has just removed the file.
    fn open(&self, generation: u64) -> io::Result<Option<File>> {
        let path = file_path(self.directory, self.service_id, generation);
        let flags = nix::fcntl::OFlag::O_NOFOLLOW | nix::fcntl::OFlag::O_NONBLOCK;
        match OpenOptions::new().read(true).custom_flags(flags.bits()).open(path) {
            Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
            Ok(_) => Err(io::Error::other("the access log is not a regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_lines_are_left_out_and_an_unfinished_one_is_read_later() {
        let directory = tempfile::tempdir().unwrap();
        let line = |second: u8| format!("{{\"time\":\"2026-01-01T00:00:0{second}.000000Z\"}}");
        let write = |generation, text: String| std::fs::write(file_path(directory.path(), "web", generation), text);
        write(9, format!("{}\n{{\"ti\0\0\n{}\n", line(1), line(2))).unwrap();
        write(10, format!("{}\n{{\"time", line(3))).unwrap();
        let all = AccessLogQuery { service_id: "web".into(), ..AccessLogQuery::default() };
        let read = |query: AccessLogQuery| read_page(directory.path(), &query).unwrap();
        assert_eq!(read(all.clone()).lines, [1, 2, 3].map(line));
        assert_eq!(read(AccessLogQuery { tail: Some(2), ..all.clone() }).lines, [2, 3].map(line));
        let since = Timestamp::parse_rfc3339("2026-01-01T00:00:03Z");
        assert_eq!(read(AccessLogQuery { since, ..all.clone() }).lines, [line(3)]);
        let end = read(AccessLogQuery { tail: Some(0), ..all.clone() });
        assert!(end.lines.is_empty());
        write(10, format!("{}\n{}\n", line(3), line(4))).unwrap();
        assert_eq!(read(AccessLogQuery { position: Some(end.next), ..all }).lines, [line(4)]);
    }
}
