//! Reads sparse files as GNU tar writes them with `--format=posix`: the data without holes, plus a map of its offsets.
//! Versions 0.0, 0.1 and 1.0 differ in where the map is stored.

use std::io::{self, Read, Seek, SeekFrom, Write};

const PREFIX: &[u8] = b"GNU.sparse.";
/// Maximum number of data ranges in one file's map, which is held in memory.
const RANGES_MAX: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 512;
/// Maximum length of a line in a sparse file's map of data ranges: the digits of the largest number plus a newline.
const LINE_BYTES_MAX: usize = 21;

/// The description of a sparse file in a PAX header.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SparseFile {
    /// The file's real name. The entry's own name is a placeholder.
    pub name: Option<Vec<u8>>,
    /// The file's size, including holes.
    pub size: u64,
    /// Offset and length of each data range. `None` in version 1.0, where the map precedes the data.
    map: Option<Vec<(u64, u64)>>,
}

impl SparseFile {
    /// Parses the sparse records of a pax header. Returns `None` if the entry is not sparse.
    pub fn from_pax_records(extended: &[(Vec<u8>, Vec<u8>)]) -> io::Result<Option<Self>> {
        let mut sparse = Self::default();
        let mut size = None;
        let mut offsets = Vec::new();
        let mut is_first = false;
        for (key, value) in extended {
            let Some(key) = key.strip_prefix(PREFIX) else { continue };
            match key {
                b"major" => is_first = value != b"0",
                b"name" => sparse.name = Some(value.clone()),
                b"size" | b"realsize" => size = Some(parse_number(value)?),
                b"offset" | b"numbytes" => offsets.push(parse_number(value)?),
                b"map" => offsets = value.split(|byte| *byte == b',').map(parse_number).collect::<io::Result<_>>()?,
                _ => {}
            }
        }
        let Some(size) = size else { return Ok(None) };
        sparse.size = size;
        sparse.map = (!is_first).then(|| offset_length_pairs(&offsets)).transpose()?;
        Ok(Some(sparse))
    }

    /// Writes the data ranges from `content` to their offsets in `file`.
    pub fn write_data_ranges(self, content: &mut impl Read, file: &mut (impl Write + Seek)) -> io::Result<()> {
        let map = match self.map {
            Some(map) => map,
            None => read_sparse_map(content)?,
        };
        for (offset, length) in map {
            if offset.checked_add(length).is_none_or(|end| end > self.size) {
                return Err(io::Error::other("the map of a sparse file leads beyond its end"));
            }
            file.seek(SeekFrom::Start(offset))?;
            if io::copy(&mut content.take(length), file)? != length {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends in the middle of the file"));
            }
        }
        Ok(())
    }
}

/// Reads a version 1.0 map: a count, then offsets and lengths, one per line, padded to whole blocks.
fn read_sparse_map(content: &mut impl Read) -> io::Result<Vec<(u64, u64)>> {
    let mut read = 0_u64;
    let mut line = || -> io::Result<u64> {
        let mut text = Vec::new();
        loop {
            let mut byte = [0];
            content.read_exact(&mut byte)?;
            read += 1;
            match byte {
                [b'\n'] => return parse_number(&text),
                _ if text.len() == LINE_BYTES_MAX => return Err(malformed_map_error()),
                [byte] => text.push(byte),
            }
        }
    };
    let count = line()?;
    if count > RANGES_MAX {
        return Err(io::Error::other(format!("a sparse file has more than {RANGES_MAX} pieces")));
    }
    let mut numbers = Vec::new();
    for _ in 0..count * 2 {
        numbers.push(line()?);
    }
    let padding = read.next_multiple_of(BLOCK_BYTES) - read;
    io::copy(&mut content.take(padding), &mut io::sink())?;
    offset_length_pairs(&numbers)
}

fn offset_length_pairs(numbers: &[u64]) -> io::Result<Vec<(u64, u64)>> {
    let (pairs, rest) = numbers.as_chunks::<2>();
    if rest.is_empty() {
        Ok(pairs.iter().map(|[offset, length]| (*offset, *length)).collect())
    } else {
        Err(malformed_map_error())
    }
}

fn parse_number(text: impl AsRef<[u8]>) -> io::Result<u64> {
    std::str::from_utf8(text.as_ref()).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed_map_error)
}

fn malformed_map_error() -> io::Error {
    io::Error::other("the map of a sparse file is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(extended: &[(&str, &str)], content: &str, expect: Result<&str, &str>) {
        let extended = extended.iter().map(|(key, value)| (format!("GNU.sparse.{key}").into(), (*value).into()));
        let extended: Vec<(Vec<u8>, Vec<u8>)> = extended.collect();
        let mut file = io::Cursor::new(vec![b'.'; 6]);
        let written = SparseFile::from_pax_records(&extended).map(Option::unwrap).and_then(|sparse| {
            assert_eq!(sparse.size, 6);
            sparse.write_data_ranges(&mut content.as_bytes(), &mut file)
        });
        let found = written.map(|()| String::from_utf8(file.into_inner()).unwrap()).map_err(|error| error.to_string());
        assert_eq!(found.as_deref().map_err(String::as_str), expect, "{extended:?}");
    }

    #[test]
    fn every_version_says_where_the_data_belongs() {
        let first =
            [("size", "6"), ("numblocks", "2"), ("offset", "1"), ("numbytes", "1"), ("offset", "4"), ("numbytes", "2")];
        check(&first, "abc", Ok(".a..bc"));
        check(&[("size", "6"), ("map", "1,1,4,2")], "abc", Ok(".a..bc"));
        let newest = [("major", "1"), ("minor", "0"), ("name", "x"), ("realsize", "6")];
        check(&newest, &format!("{:\0<512}abc", "2\n1\n1\n4\n2\n"), Ok(".a..bc"));
        check(&newest, "2\n1", Err("failed to fill whole buffer"));
    }

    #[test]
    fn maps_that_cannot_be_are_refused() {
        check(&[("size", "6"), ("map", "5,2")], "ab", Err("the map of a sparse file leads beyond its end"));
        check(&[("size", "6"), ("map", "1")], "", Err("the map of a sparse file is malformed"));
        check(&[("size", "6"), ("map", "1,2")], "a", Err("the archive ends in the middle of the file"));
        assert_eq!(SparseFile::from_pax_records(&[(b"mtime".into(), b"1".into())]).unwrap(), None);
    }
}
