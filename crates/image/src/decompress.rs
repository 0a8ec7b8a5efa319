//! Detects an archive's compression from its magic bytes.

use super::error::{ImageError, ImageResult};
use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use std::io::{BufRead, BufReader, Cursor, Read};

/// Number of bytes needed to detect the compression.
const MAGIC_LENGTH: usize = 6;
const BUFFER_BYTES: usize = 128 * 1024;

/// How a stream is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    Plain,
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

/// Detects a stream's compression. Also returns a reader that starts from the beginning again.
pub fn detect_compression<R: Read>(mut stream: R) -> ImageResult<(Compression, impl BufRead + use<R>)> {
    let mut start = Vec::with_capacity(MAGIC_LENGTH);
    (&mut stream)
        .take(MAGIC_LENGTH as u64)
        .read_to_end(&mut start)
        .map_err(ImageError::wrap_io_error("reading the archive"))?;
    let compression = match start.as_slice() {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        // The second pattern is a skippable frame, with which pzstd starts its output.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
        [0xfd, b'7', b'z', b'X', b'Z', ..] => Compression::Xz,
        [b'B', b'Z', b'h', ..] => Compression::Bzip2,
        _ => Compression::Plain,
    };
    Ok((compression, BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(stream))))
}

/// Returns a reader that decompresses `stream`.
pub fn decompressing_reader<'a>(
    compression: Compression,
    stream: impl BufRead + 'a,
) -> ImageResult<Box<dyn Read + 'a>> {
    Ok(match compression {
        Compression::Plain => Box::new(stream),
        Compression::Gzip => Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(stream))),
        Compression::Zstd => Box::new(
            zstd::stream::read::Decoder::with_buffer(stream).map_err(ImageError::wrap_io_error("opening zstd"))?,
        ),
        Compression::Xz => Box::new(XzReader::new(stream, true)),
        Compression::Bzip2 => Box::new(MultiBzDecoder::new(stream)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const XZ: &[u8] =
        b"\xfd\x37\x7a\x58\x5a\x00\x00\x04\xe6\xd6\xb4\x46\x02\x00\x21\x01\x16\x00\x00\x00\x74\x2f\xe5\xa3\x01\
        \x00\x06\x63\x6f\x6e\x74\x65\x6e\x74\x00\x00\xdc\x8d\x35\x22\xff\xc1\x47\x7b\x00\x01\x1f\x07\x16\x2e\
        \xb8\x73\x1f\xb6\xf3\x7d\x01\x00\x00\x00\x00\x04\x59\x5a";
    const BZIP2: &[u8] =
        b"\x42\x5a\x68\x39\x31\x41\x59\x26\x53\x59\x23\x0d\xca\xfd\x00\x00\x00\x01\x80\x0a\x01\x84\x00\x20\x00\
        \x21\x83\x41\x9a\x01\x53\x0b\x8b\xb9\x22\x9c\x28\x48\x11\x86\xe5\x7e\x80";

    fn check(stored: &[u8], expect: Compression, plain: &[u8]) {
        let (compression, stream) = detect_compression(stored).unwrap();
        assert_eq!(compression, expect);
        let mut out = Vec::new();
        decompressing_reader(compression, stream).unwrap().read_to_end(&mut out).unwrap();
        assert_eq!(out, plain);
    }

    #[test]
    fn formats_are_recognised_by_their_first_bytes() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(b"content").unwrap();
        check(&gzip.finish().unwrap(), Compression::Gzip, b"content");
        check(&zstd::encode_all(&b"content"[..], 1).unwrap(), Compression::Zstd, b"content");
        let skipped = [b"\x50\x2a\x4d\x18\x04\x00\x00\x00skip", &zstd::encode_all(&b"content"[..], 1).unwrap()[..]];
        check(&skipped.concat(), Compression::Zstd, b"content");
        check(b"content", Compression::Plain, b"content");
        check(b"", Compression::Plain, b"");
        // `printf content | xz` and `| bzip2`.
        check(XZ, Compression::Xz, b"content");
        check(BZIP2, Compression::Bzip2, b"content");
    }
}
