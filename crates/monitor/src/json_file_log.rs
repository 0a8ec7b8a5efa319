//! Writes the json-file log: one JSON object per line, in Docker's format.

use crate::error::{ShimError, log_error};
use crate::inherited_fd::InheritedFd;
use crate::log_forwarder::LogForwarder;
use crate::stdio::OutputStream;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::shim_protocol::ShimLogConfig;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Maximum length of a log entry's text. Longer lines are split, and only the last part has a newline.
const LINE_LENGTH_MAX: usize = 16 * 1024;
/// Logs leave this much of the disk to databases and to the daemon, up to [`FREE_BYTES_MAX`].
const FREE_PERCENT: u64 = 2;
const FREE_BYTES_MAX: u64 = 128 << 20;
/// A smaller log is always written: it is not what fills the disk, and may say why its container fails.
const SMALL_LOG_BYTES: u64 = 1 << 20;

/// An open log file, with the buffered incomplete line of each stream.
#[derive(Serialize, Deserialize)]
pub struct LogFile {
    file: InheritedFd<File>,
    path: PathBuf,
    max_size_bytes: u64,
    max_files: u32,
    size_bytes: u64,
    partial_stdout: Vec<u8>,
    partial_stderr: Vec<u8>,
    forwarder: Option<LogForwarder>,
    /// The `"attrs":{...},` text added to every entry; empty if there are no attributes.
    attributes: String,
    /// Whether the last write to the file stopped in the middle of a log entry.
    is_torn: bool,
    /// Whether the last write or rotation of the log file failed. It is tracked so that only the first of several
    /// consecutive failures is reported.
    is_failing: bool,
}

impl LogFile {
    /// Opens the log for appending, so that a restarted container continues it.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(config: &ShimLogConfig, forwarder: Option<LogForwarder>) -> Result<Self, ShimError> {
        let file =
            open_for_append(&config.path).map_err(|source| ShimError::File { path: config.path.clone(), source })?;
        let size_bytes = file.metadata().map_or(0, |metadata| metadata.len());
        Ok(Self {
            file,
            path: config.path.clone(),
            max_size_bytes: config.max_size_bytes,
            max_files: config.max_files.max(1),
            size_bytes,
            partial_stdout: Vec::new(),
            partial_stderr: Vec::new(),
            forwarder,
            attributes: match serde_json::to_string(&config.details) {
                Ok(details) if !config.details.is_empty() => format!("\"attrs\":{details},"),
                _ => String::new(),
            },
            is_torn: false,
            is_failing: false,
        })
    }

    /// Appends a chunk of the process's output to the log. If the disk is full, the lines are dropped so that the
    /// container keeps running.
    pub(crate) fn append(&mut self, stream: OutputStream, mut bytes: &[u8], at: Timestamp) {
        let mut partial = std::mem::take(self.partial_line_buffer(stream));
        let mut out = Vec::new();
        while !bytes.is_empty() {
            let room = LINE_LENGTH_MAX - partial.len();
            let newline = bytes.iter().take(room).position(|&byte| byte == b'\n');
            let taken = newline.map_or_else(|| room.min(bytes.len()), |index| index + 1);
            partial.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
            if newline.is_some() || partial.len() >= LINE_LENGTH_MAX {
                self.encode_entry(&mut out, stream, &partial, at);
                self.forward_to_log_service(stream, &partial, at);
                partial.clear();
            }
        }
        *self.partial_line_buffer(stream) = partial;
        self.write(&out);
    }

    /// Writes out any incomplete last lines.
    pub(crate) fn flush_partial_lines(&mut self, at: Timestamp) {
        for stream in [OutputStream::Stdout, OutputStream::Stderr] {
            let partial = std::mem::take(self.partial_line_buffer(stream));
            if !partial.is_empty() {
                let mut out = Vec::new();
                self.encode_entry(&mut out, stream, &partial, at);
                self.write(&out);
                self.forward_to_log_service(stream, &partial, at);
            }
        }
    }

    /// Encodes one entry as `{"log":"text\n","stream":"stdout","time":"..."}` and a newline.
    fn encode_entry(&self, out: &mut Vec<u8>, stream: OutputStream, line: &[u8], at: Timestamp) {
        out.extend_from_slice(b"{\"log\":");
        let text = String::from_utf8_lossy(line);
        // Writing a string into memory cannot fail.
        let _ = serde_json::to_writer(&mut *out, &text);
        let stream = stream.name();
        let time = at.to_rfc3339();
        // Writing into memory cannot fail.
        let _ = writeln!(out, ",\"stream\":\"{stream}\",{}\"time\":\"{time}\"}}", self.attributes);
    }

    fn forward_to_log_service(&self, stream: OutputStream, line: &[u8], at: Timestamp) {
        if let Some(forwarder) = &self.forwarder {
            forwarder.send_line(stream, line, at);
        }
    }

    fn partial_line_buffer(&mut self, stream: OutputStream) -> &mut Vec<u8> {
        match stream {
            OutputStream::Stdout => &mut self.partial_stdout,
            OutputStream::Stderr => &mut self.partial_stderr,
        }
    }

    fn write(&mut self, entries: &[u8]) {
        if entries.is_empty() {
            return;
        }
        let is_full = self.max_size_bytes > 0 && self.size_bytes >= self.max_size_bytes;
        // Keep writing even if the rotation fails.
        let rotated = if is_full { self.rotate() } else { Ok(()) };
        let written = if self.size_bytes >= SMALL_LOG_BYTES && is_disk_almost_full(&self.file) {
            Err(io::Error::other("the disk is almost full"))
        } else {
            write_entries(&mut *self.file, entries, &mut self.is_torn, &mut self.size_bytes)
        };
        let failure = match (written, rotated) {
            (Err(error), _) => Some(format!("cannot write {}, so output is lost: {error}", self.path.display())),
            (Ok(()), Err(error)) => Some(format!("cannot rotate {}: {error}", self.path.display())),
            (Ok(()), Ok(())) => None,
        };
        if let Some(failure) = failure.as_ref().filter(|_| !self.is_failing) {
            log_error(failure);
        }
        self.is_failing = failure.is_some();
    }

    /// Rotates the log: `x.log` becomes `x.log.1`, `x.log.1` becomes `x.log.2`, and so on. The oldest is dropped.
    fn rotate(&mut self) -> io::Result<()> {
        if self.max_files == 1 {
            self.file.set_len(0)?;
        } else {
            for number in (1..self.max_files - 1).rev() {
                match std::fs::rename(rotated_path(&self.path, number), rotated_path(&self.path, number + 1)) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    renamed => renamed?,
                }
            }
            std::fs::rename(&self.path, rotated_path(&self.path, 1))?;
            self.file = open_for_append(&self.path)?;
        }
        self.size_bytes = 0;
        self.is_torn = false;
        Ok(())
    }
}

fn is_disk_almost_full(file: &File) -> bool {
    let Ok(disk) = nix::sys::statvfs::fstatvfs(file) else { return false };
    let kept_blocks = (disk.blocks() / 100 * FREE_PERCENT).min(FREE_BYTES_MAX / disk.fragment_size().max(1));
    disk.blocks_available() < kept_blocks
}

/// Appends log entries to `file`. If an earlier write stopped in the middle of an entry (`is_torn`), a newline is
/// written first, so that readers skip only the broken entry and not the next one too.
fn write_entries(file: &mut impl Write, entries: &[u8], is_torn: &mut bool, size_bytes: &mut u64) -> io::Result<()> {
    let separator: &[u8] = if *is_torn { b"\n" } else { b"" };
    for mut rest in [separator, entries] {
        while !rest.is_empty() {
            match file.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    *is_torn = rest[count - 1] != b'\n';
                    *size_bytes += count as u64;
                    rest = &rest[count..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

fn open_for_append(path: &Path) -> io::Result<InheritedFd<File>> {
    OpenOptions::new().append(true).create(true).mode(0o640).open(path).map(InheritedFd)
}

fn rotated_path(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, max_size_bytes: u64, max_files: u32) -> LogFile {
        open_with(dir, max_size_bytes, max_files, &[])
    }

    fn open_with(dir: &Path, max_size_bytes: u64, max_files: u32, details: &[(&str, &str)]) -> LogFile {
        let details = details.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let config = ShimLogConfig { path: dir.join("x.log"), max_size_bytes, max_files, details, forward: None };
        LogFile::open(&config, None).unwrap()
    }

    const AT: Timestamp = Timestamp(1_500_000_000_000_000_000);

    #[test]
    fn an_entry_cut_off_by_a_full_disk_does_not_damage_the_next() {
        let mut is_torn = false;
        let mut size_bytes = 0;
        let mut disk = [0; 6];
        assert!(write_entries(&mut &mut disk[..], b"one\ntwo\n", &mut is_torn, &mut size_bytes).is_err());
        let mut file = disk.to_vec();
        write_entries(&mut file, b"three\n", &mut is_torn, &mut size_bytes).unwrap();
        write_entries(&mut file, b"four\n", &mut is_torn, &mut size_bytes).unwrap();
        assert_eq!(file, b"one\ntw\nthree\nfour\n");
        assert_eq!(size_bytes, file.len() as u64);
    }

    #[test]
    fn lines_are_logged_when_complete_and_the_rest_at_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), 0, 1);
        log.append(OutputStream::Stdout, b"a\nb", AT);
        log.append(OutputStream::Stderr, b"err\xff\n", AT);
        log.append(OutputStream::Stdout, b"c\n\"d", AT);
        log.flush_partial_lines(AT);
        let text = std::fs::read_to_string(dir.path().join("x.log")).unwrap();
        let time = "\"time\":\"2017-07-14T02:40:00Z\"}\n";
        let expect = [
            format!("{{\"log\":\"a\\n\",\"stream\":\"stdout\",{time}"),
            format!("{{\"log\":\"err\u{fffd}\\n\",\"stream\":\"stderr\",{time}"),
            format!("{{\"log\":\"bc\\n\",\"stream\":\"stdout\",{time}"),
            format!("{{\"log\":\"\\\"d\",\"stream\":\"stdout\",{time}"),
        ];
        assert_eq!(text, expect.concat());
    }

    #[test]
    fn labels_stand_in_each_entry() {
        let dir = tempfile::tempdir().unwrap();
        open_with(dir.path(), 0, 1, &[("app", "a\"b"), ("tag", "x")]).append(OutputStream::Stdout, b"a\n", AT);
        let text = std::fs::read_to_string(dir.path().join("x.log")).unwrap();
        let attributes = r#""attrs":{"app":"a\"b","tag":"x"}"#;
        assert_eq!(
            text,
            format!("{{\"log\":\"a\\n\",\"stream\":\"stdout\",{attributes},\"time\":\"2017-07-14T02:40:00Z\"}}\n")
        );
    }

    #[test]
    fn long_lines_are_split_at_16_kib_without_a_newline() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), 0, 1);
        let mut line = vec![b'x'; LINE_LENGTH_MAX + 5];
        line.push(b'\n');
        log.append(OutputStream::Stdout, &line, AT);
        let text = std::fs::read_to_string(dir.path().join("x.log")).unwrap();
        let lengths: Vec<usize> = text
            .lines()
            .map(|l| serde_json::from_str::<serde_json::Value>(l).unwrap()["log"].as_str().unwrap().len())
            .collect();
        assert_eq!(lengths, [LINE_LENGTH_MAX, 6]);
    }

    #[test]
    fn rotation_keeps_so_many_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), 10, 3);
        for number in 0..6 {
            log.append(OutputStream::Stdout, format!("{number}\n").as_bytes(), AT);
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(read("x.log").contains("\"5\\n\""));
        assert!(read("x.log.1").contains("\"4\\n\""));
        assert!(read("x.log.2").contains("\"3\\n\""));
        assert!(!dir.path().join("x.log.3").exists());
    }
}
