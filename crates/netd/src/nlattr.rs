//! Encodes and decodes netlink attributes. Pure.

use rtnetlink::packet_core::NlaBuffer;
use std::collections::BTreeMap;

const NESTED: u16 = 0x8000;

/// Writes netlink attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetlinkAttrWriter(pub Vec<u8>);

impl NetlinkAttrWriter {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn put_bytes(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Appends a NUL-terminated string attribute.
    pub fn put_string(&mut self, kind: u16, value: &str) -> &mut Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.put_bytes(kind, &bytes)
    }

    pub fn put_u8(&mut self, kind: u16, value: u8) -> &mut Self {
        self.put_bytes(kind, &[value])
    }

    /// Appends a `u32` attribute in native byte order, as rtnetlink uses.
    pub fn put_u32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.put_bytes(kind, &value.to_ne_bytes())
    }

    /// Appends a `u32` attribute in network byte order, as netfilter uses.
    pub fn put_be32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.put_bytes(kind, &value.to_be_bytes())
    }

    pub fn put_nested(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) -> &mut Self {
        let mut inner = Self::new();
        fill(&mut inner);
        self.put_bytes(kind | NESTED, &inner.0)
    }
}

/// Parses the attributes after a header of `skip` bytes into a map by type. The last duplicate wins.
pub fn parse_attribute_map(body: &[u8], skip: usize) -> BTreeMap<u16, &[u8]> {
    parse_attribute_list(body.get(skip..).unwrap_or_default()).into_iter().collect()
}

/// Parses attributes in order, stopping at the first malformed one.
pub fn parse_attribute_list(bytes: &[u8]) -> Vec<(u16, &[u8])> {
    split_attributes(bytes).map(|attribute| (attribute.kind_bare(), attribute.value())).collect()
}

/// Yields the attributes before the first malformed one. The library's iterator would yield none in that case.
pub fn split_attributes(mut bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    std::iter::from_fn(move || {
        let attribute = NlaBuffer::new(bytes).ok()?;
        bytes = bytes.get(usize::from(attribute.length()).next_multiple_of(4)..).unwrap_or_default();
        Some(attribute)
    })
}

/// Decodes a string attribute, dropping its NUL terminator.
pub fn decode_string(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

pub fn decode_u32_be(value: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(value.get(..4)?.try_into().ok()?))
}

pub fn decode_u32_native(value: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(value.get(..4)?.try_into().ok()?))
}
