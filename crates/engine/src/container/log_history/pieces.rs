//! The content of a piece: zstd around lines in the log format of Kubernetes' CRI, `TIME STREAM F|P TEXT`. `P` marks
//! text without a line end. Unlike JSON, this can be searched without decoding it, also with `zstdgrep`.

use crate::container::log_file::FinishedLog;
use crate::container::{LogLine, OutputStreamKind};
use bytes::Bytes;
use skep_model::Timestamp;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::RangeInclusive;
use zstd::zstd_safe::CParameter;

/// A piece ends with the line that reaches this size before compression. It is the unit of expiry and of seeking.
pub(super) const PIECE_BYTES: usize = 4 << 20;
/// A search holds one window of this many bits for each replica that ran at the same time.
const WINDOW_LOG: u32 = 18;
const READ_BUFFER_BYTES: usize = 64 << 10;
const TIME_LENGTH: usize = "2006-01-02T15:04:05.999999999Z".len();
const PREFIX_LENGTH: usize = TIME_LENGTH + " stdout F ".len();

/// Reads the next piece of a json-file log. Returns the times of its lines and its content, or `None` at the end.
pub(super) fn compress_next(log: &mut FinishedLog) -> io::Result<Option<(RangeInclusive<Timestamp>, Vec<u8>)>> {
    let mut text = Vec::new();
    let mut times: Option<RangeInclusive<Timestamp>> = None;
    while text.len() < PIECE_BYTES
        && let Some(line) = log.next_line()?
    {
        append_line(&mut text, &line);
        let (first, last) = times.map_or((line.at, line.at), RangeInclusive::into_inner);
        times = Some(first.min(line.at)..=last.max(line.at));
    }
    let Some(times) = times else { return Ok(None) };
    let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
    compressor.set_parameter(CParameter::WindowLog(WINDOW_LOG))?;
    compressor.set_parameter(CParameter::ChecksumFlag(true))?;
    Ok(Some((times, compressor.compress(&text)?)))
}

fn append_line(text: &mut Vec<u8>, line: &LogLine) {
    let time = line.at.to_chrono().to_rfc3339_opts(chrono::SecondsFormat::Nanos, true);
    let stream: &[u8] = if line.stream == OutputStreamKind::Stderr { b" stderr " } else { b" stdout " };
    for words in line.data.split_inclusive(|byte| *byte == b'\n') {
        let (tag, end): (&[u8], &[u8]) = if words.ends_with(b"\n") { (b"F ", b"") } else { (b"P ", b"\n") };
        [time.as_bytes(), stream, tag, words, end].into_iter().for_each(|bytes| text.extend_from_slice(bytes));
    }
}

pub(super) fn open(file: File) -> io::Result<impl BufRead> {
    Ok(BufReader::with_capacity(READ_BUFFER_BYTES, zstd::Decoder::new(file)?))
}

/// Returns what the task wrote, from a piece's line with its line end.
pub(super) fn text_of(line: &[u8]) -> Option<&[u8]> {
    let (prefix, text) = line.split_at_checked(PREFIX_LENGTH)?;
    if prefix.ends_with(b"P ") { text.strip_suffix(b"\n") } else { Some(text) }
}

pub(super) fn parse_line(line: &[u8]) -> Option<LogLine> {
    let (time, rest) = line.split_at_checked(TIME_LENGTH)?;
    Some(LogLine {
        stream: if rest.starts_with(b" stderr") { OutputStreamKind::Stderr } else { OutputStreamKind::Stdout },
        at: Timestamp::parse_rfc3339(std::str::from_utf8(time).ok()?)?,
        data: Bytes::copy_from_slice(text_of(line)?),
    })
}
