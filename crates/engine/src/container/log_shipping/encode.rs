//! Encodes log lines in the syslog, GELF and Fluentd formats.

use crate::container::{LogLine, OutputStreamKind};
use flate2::write::{GzEncoder, ZlibEncoder};
use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use skep_model::Timestamp;
use skep_model::shim_protocol::SyslogFormat;
use skep_model::syslog::SyslogHeader;
use std::collections::BTreeMap;
use std::io::{Error, Result, Write};

/// The syslog severity "error", which lines from stderr get. GELF uses the same severity numbers.
const ERROR: u8 = 3;
const INFORMATION: u8 = 6;
/// Maximum size of a GELF datagram. Larger messages are split into at most `CHUNKS_MAX` chunks.
const CHUNK_BYTES_MAX: usize = 1420;
const CHUNKS_MAX: usize = 128;
const CHUNK_MAGIC: [u8; 2] = [0x1e, 0x0f];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GelfCompression {
    None,
    Gzip,
    Zlib,
}

pub(super) enum LogWireFormat {
    Syslog {
        format: SyslogFormat,
        facility: u8,
        hostname: String,
        tag: String,
        /// Whether to use octet-counting framing (a length prefix) instead of a trailing newline.
        counts_bytes: bool,
    },
    Gelf {
        /// Fields added to every message.
        fields: Map<String, Value>,
        compression: GelfCompression,
    },
    Fluentd {
        tag: String,
        /// Fields added to every record.
        fields: BTreeMap<String, String>,
        has_nanoseconds: bool,
        /// Whether to request an acknowledgement from the server.
        wants_ack: bool,
    },
}

/// A batch of log lines encoded for a stream socket, with the ID that the server's acknowledgement must contain, if one
/// was requested.
pub(super) struct EncodedBatch {
    pub(super) bytes: Vec<u8>,
    pub(super) receipt: Option<String>,
}

impl LogWireFormat {
    /// Encodes a batch of lines for a stream connection.
    pub(super) fn encode_batch(&self, batch: &[LogLine]) -> Result<EncodedBatch> {
        let mut bytes = Vec::new();
        match self {
            Self::Syslog { format, facility, hostname, tag, counts_bytes } => {
                let head =
                    SyslogHeader { format: *format, facility: *facility, hostname, tag, pid: std::process::id() };
                for line in batch {
                    let head = head.format(syslog_severity(line), line.at, &chrono::Local);
                    let length = head.len() + line_text(line).len();
                    if *counts_bytes {
                        write!(bytes, "{length} ")?;
                    }
                    bytes.extend_from_slice(head.as_bytes());
                    bytes.extend_from_slice(line_text(line));
                    if !counts_bytes {
                        bytes.push(b'\n');
                    }
                }
            }
            Self::Gelf { fields, .. } => {
                for line in batch {
                    serde_json::to_writer(&mut bytes, &gelf_message(fields, line))?;
                    bytes.push(0);
                }
            }
            Self::Fluentd { tag, fields, has_nanoseconds, wants_ack } => {
                let entry = |line: &LogLine| {
                    (FluentdTime { at: line.at, exact: *has_nanoseconds }, fluentd_record(fields, line))
                };
                let entries: Vec<_> = batch.iter().map(entry).collect();
                let receipt = wants_ack.then(|| hex::encode(rand::random::<[u8; 16]>()));
                let options = receipt.as_deref().map(|receipt| BTreeMap::from([("chunk", receipt)]));
                bytes = match options {
                    Some(options) => rmp_serde::to_vec(&(tag, entries, options)),
                    None => rmp_serde::to_vec(&(tag, entries)),
                }
                .map_err(Error::other)?;
                return Ok(EncodedBatch { bytes, receipt });
            }
        }
        Ok(EncodedBatch { bytes, receipt: None })
    }

    /// Encodes one line as one or more datagrams.
    pub(super) fn encode_datagrams(&self, line: &LogLine) -> Result<Vec<Vec<u8>>> {
        let Self::Gelf { fields, compression } = self else {
            return Ok(vec![self.encode_batch(std::slice::from_ref(line))?.bytes]);
        };
        let text = serde_json::to_vec(&gelf_message(fields, line))?;
        let usual = flate2::Compression::default();
        let bytes = match compression {
            GelfCompression::None => text,
            GelfCompression::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), usual);
                encoder.write_all(&text)?;
                encoder.finish()?
            }
            GelfCompression::Zlib => {
                let mut encoder = ZlibEncoder::new(Vec::new(), usual);
                encoder.write_all(&text)?;
                encoder.finish()?
            }
        };
        Ok(split_gelf_chunks(bytes, rand::random()))
    }
}

/// Splits a message into numbered GELF chunks if it is too large for one datagram.
fn split_gelf_chunks(message: Vec<u8>, id: [u8; 8]) -> Vec<Vec<u8>> {
    if message.len() <= CHUNK_BYTES_MAX {
        return vec![message];
    }
    let room = CHUNK_BYTES_MAX - CHUNK_MAGIC.len() - id.len() - 2;
    let pieces = message.chunks(room);
    // A line has at most 16 KiB, so there are never too many.
    let total = u8::try_from(pieces.len().min(CHUNKS_MAX)).unwrap_or(u8::MAX);
    let piece = |(number, piece): (u8, &[u8])| [&CHUNK_MAGIC[..], &id, &[number, total], piece].concat();
    (0..total).zip(pieces).map(piece).collect()
}

fn syslog_severity(line: &LogLine) -> u8 {
    if line.stream == OutputStreamKind::Stderr { ERROR } else { INFORMATION }
}

fn line_text(line: &LogLine) -> &[u8] {
    line.data.strip_suffix(b"\n").unwrap_or(&line.data)
}

fn gelf_message(fields: &Map<String, Value>, line: &LogLine) -> Value {
    let mut message = fields.clone();
    message.insert("short_message".into(), String::from_utf8_lossy(line_text(line)).into());
    // Seconds with millisecond precision.
    message.insert("timestamp".into(), json!((line.at.0 / 1_000_000) as f64 / 1000.0));
    message.insert("level".into(), syslog_severity(line).into());
    Value::Object(message)
}

fn fluentd_record(fields: &BTreeMap<String, String>, line: &LogLine) -> BTreeMap<String, String> {
    let source = if line.stream == OutputStreamKind::Stderr { "stderr" } else { "stdout" };
    let mut record = fields.clone();
    record.insert("source".into(), source.into());
    record.insert("log".into(), String::from_utf8_lossy(line_text(line)).into_owned());
    record
}

/// A Fluentd timestamp: whole seconds, or an `EventTime` with nanoseconds.
struct FluentdTime {
    at: Timestamp,
    exact: bool,
}

impl Serialize for FluentdTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        struct Raw([u8; 8]);
        impl Serialize for Raw {
            fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
                serializer.serialize_bytes(&self.0)
            }
        }
        if !self.exact {
            return serializer.serialize_i64(self.at.as_secs());
        }
        let part = |number: i64| u32::try_from(number).unwrap_or_default().to_be_bytes();
        let [seconds, rest] = [self.at.0.div_euclid(1_000_000_000), self.at.0.rem_euclid(1_000_000_000)].map(part);
        let mut raw = [0; 8];
        raw[..4].copy_from_slice(&seconds);
        raw[4..].copy_from_slice(&rest);
        serializer.serialize_newtype_struct(MSGPACK_EXT_STRUCT_NAME, &(0_i8, Raw(raw)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn line(stream: OutputStreamKind, text: &'static str) -> LogLine {
        LogLine { stream, at: Timestamp(1_500_000_000_123_456_789), data: Bytes::from(text) }
    }

    fn fields(list: &[(&str, &str)]) -> BTreeMap<String, String> {
        list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn syslog_ends_or_counts_its_messages() {
        let format = |counts_bytes| LogWireFormat::Syslog {
            format: SyslogFormat::Rfc5424,
            facility: 3,
            hostname: "h".into(),
            tag: "t".into(),
            counts_bytes,
        };
        let batch = [line(OutputStreamKind::Stdout, "one\n"), line(OutputStreamKind::Stderr, "two")];
        let pid = std::process::id();
        let one = format!("<30>1 2017-07-14T02:40:00.123456Z h t {pid} t - one");
        let two = format!("<27>1 2017-07-14T02:40:00.123456Z h t {pid} t - two");
        assert_eq!(format(false).encode_batch(&batch).unwrap().bytes, format!("{one}\n{two}\n").as_bytes());
        let counted = format!("{} {one}{} {two}", one.len(), two.len());
        assert_eq!(format(true).encode_batch(&batch).unwrap().bytes, counted.as_bytes());
    }

    #[test]
    fn gelf_is_json_in_pieces_that_fit() {
        let fields = Map::from_iter([("version".to_owned(), json!("1.1"))]);
        let format = |compression| LogWireFormat::Gelf { fields: fields.clone(), compression };
        let sent = format(GelfCompression::None).encode_datagrams(&line(OutputStreamKind::Stderr, "hi\n")).unwrap();
        let expect = json!({"version": "1.1", "short_message": "hi", "timestamp": 1_500_000_000.123, "level": 3});
        assert_eq!(serde_json::from_slice::<Value>(&sent[0]).unwrap(), expect);
        let stream = format(GelfCompression::None)
            .encode_batch(&[line(OutputStreamKind::Stdout, "a"), line(OutputStreamKind::Stdout, "b")])
            .unwrap();
        assert_eq!(stream.bytes.iter().filter(|byte| **byte == 0).count(), 2);
        let zipped = format(GelfCompression::Gzip).encode_datagrams(&line(OutputStreamKind::Stdout, "hi")).unwrap();
        assert!(zipped[0].starts_with(&[0x1f, 0x8b]));
        let whole: Vec<u8> = (0..3000_u16).map(|number| number as u8).collect();
        let pieces = split_gelf_chunks(whole.clone(), [7; 8]);
        assert!(pieces.iter().all(|piece| piece.len() <= CHUNK_BYTES_MAX && piece.starts_with(&CHUNK_MAGIC)));
        assert_eq!(pieces.iter().map(|piece| (piece[10], piece[11])).collect::<Vec<_>>(), [(0, 3), (1, 3), (2, 3)]);
        assert_eq!(pieces.iter().flat_map(|piece| &piece[12..]).copied().collect::<Vec<u8>>(), whole);
    }

    #[test]
    fn fluentd_gets_a_tag_and_records() {
        let format = |has_nanoseconds, wants_ack| LogWireFormat::Fluentd {
            tag: "t".into(),
            fields: fields(&[("container_id", "c")]),
            has_nanoseconds,
            wants_ack,
        };
        type Record = BTreeMap<String, String>;
        let message = format(false, false).encode_batch(&[line(OutputStreamKind::Stdout, "hi\n")]).unwrap();
        let (tag, entries): (String, Vec<(i64, Record)>) = rmp_serde::from_slice(&message.bytes).unwrap();
        assert_eq!((tag.as_str(), entries[0].0), ("t", 1_500_000_000));
        assert_eq!(entries[0].1, fields(&[("container_id", "c"), ("log", "hi"), ("source", "stdout")]));
        let message = format(true, true).encode_batch(&[line(OutputStreamKind::Stdout, "hi\n")]).unwrap();
        let moment = [&[0xd7, 0][..], &1_500_000_000_u32.to_be_bytes(), &123_456_789_u32.to_be_bytes()].concat();
        assert!(message.bytes.windows(moment.len()).any(|bytes| bytes == moment));
        assert_eq!(message.receipt.unwrap().len(), 32);
    }
}
