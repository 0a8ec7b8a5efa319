//! Encodes and decodes netlink attributes. Pure.

use netlink_packet_core::{NlaBuffer, NlasIterator};
use std::collections::BTreeMap;

const NESTED: u16 = 0x8000;
const TYPE_MASK: u16 = 0x3fff;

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
    let mut list = Vec::new();
    let mut position = 0;
    for attribute in NlasIterator::new(bytes) {
        let Ok(attribute) = attribute else { break };
        let attribute: NlaBuffer<&[u8]> = attribute;
        let length = usize::from(attribute.length());
        let Some(value) = bytes.get(position + 4..position + length) else { break };
        list.push((attribute.kind() & TYPE_MASK, value));
        position += length.next_multiple_of(4);
    }
    list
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
