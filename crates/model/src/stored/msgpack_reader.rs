//! Reads the MessagePack that `rmp_serde::to_vec_named` writes.
//!
//! rmp-serde's own reader handles every marker for every type in monomorphized code, which adds 2 MB to the binary.
//! This reader parses markers in one place and calls only the visitor method that the type asked for.
//!
//! It also limits the depth, and keeps values out of errors. Tests and a fuzzer compare it with rmp-serde.

use rmp::Marker;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Expected, Unexpected, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use std::fmt;

/// Maximum nesting depth: several times what the model needs, yet safe for a thread's stack.
const DEPTH_MAX: u8 = 64;

/// Reads one value from the beginning of `bytes`.
///
/// # Errors
/// The bytes are malformed, too deeply nested, or of another type.
pub fn decode_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    T::deserialize(&mut MsgpackReader::new(bytes))
}

/// An error from decoding MessagePack.
#[derive(Debug)]
pub struct MsgpackReadError(Box<str>);

type Result<T> = std::result::Result<T, MsgpackReadError>;

impl fmt::Display for MsgpackReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for MsgpackReadError {}

impl de::Error for MsgpackReadError {
    #[cold]
    #[inline(never)]
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self(text.to_string().into())
    }
}

/// A plain value, or the length of a collection.
#[derive(Clone, Copy)]
enum MsgpackToken<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    F32(f32),
    F64(f64),
    Str(&'de str),
    Bin(&'de [u8]),
    Array(u32),
    Map(u32),
}

impl MsgpackToken<'_> {
    /// Builds a type mismatch error. It names the kind of token but never the value, which may be a secret.
    #[cold]
    fn type_mismatch_error(self, expected: &dyn Expected) -> MsgpackReadError {
        let found = match self {
            Self::Nil => "nil",
            Self::Bool(_) => "boolean",
            Self::Unsigned(_) | Self::Signed(_) | Self::F32(_) | Self::F64(_) => "number",
            Self::Str(_) => "string",
            Self::Bin(_) => "bytes",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
        };
        de::Error::invalid_type(Unexpected::Other(found), expected)
    }
}

pub(super) struct MsgpackReader<'de> {
    rest: &'de [u8],
    depth: u8,
}

impl<'de> MsgpackReader<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes, depth: 0 }
    }

    #[inline(never)]
    fn read_token(&mut self) -> Result<MsgpackToken<'de>> {
        Ok(match Marker::from_u8(self.read_u8()?) {
            Marker::Null => MsgpackToken::Nil,
            Marker::True => MsgpackToken::Bool(true),
            Marker::False => MsgpackToken::Bool(false),
            Marker::FixPos(number) => MsgpackToken::Unsigned(number.into()),
            Marker::U8 => MsgpackToken::Unsigned(self.read_u8()?.into()),
            Marker::U16 => MsgpackToken::Unsigned(self.read_u16()?.into()),
            Marker::U32 => MsgpackToken::Unsigned(self.read_u32()?.into()),
            Marker::U64 => MsgpackToken::Unsigned(u64::from_be_bytes(self.read_byte_array()?)),
            Marker::FixNeg(number) => MsgpackToken::Signed(number.into()),
            Marker::I8 => MsgpackToken::Signed(i8::from_be_bytes(self.read_byte_array()?).into()),
            Marker::I16 => MsgpackToken::Signed(i16::from_be_bytes(self.read_byte_array()?).into()),
            Marker::I32 => MsgpackToken::Signed(i32::from_be_bytes(self.read_byte_array()?).into()),
            Marker::I64 => MsgpackToken::Signed(i64::from_be_bytes(self.read_byte_array()?)),
            Marker::F32 => MsgpackToken::F32(f32::from_be_bytes(self.read_byte_array()?)),
            Marker::F64 => MsgpackToken::F64(f64::from_be_bytes(self.read_byte_array()?)),
            Marker::FixStr(length) => self.read_str(length.into())?,
            Marker::Str8 => self.read_u8().and_then(|length| self.read_str(length.into()))?,
            Marker::Str16 => self.read_u16().and_then(|length| self.read_str(length.into()))?,
            Marker::Str32 => self.read_u32().and_then(|length| self.read_str(length))?,
            Marker::Bin8 => MsgpackToken::Bin(self.read_u8().and_then(|length| self.read_bytes(length.into()))?),
            Marker::Bin16 => MsgpackToken::Bin(self.read_u16().and_then(|length| self.read_bytes(length.into()))?),
            Marker::Bin32 => MsgpackToken::Bin(self.read_u32().and_then(|length| self.read_bytes(length))?),
            Marker::FixArray(length) => MsgpackToken::Array(length.into()),
            Marker::Array16 => MsgpackToken::Array(self.read_u16()?.into()),
            Marker::Array32 => MsgpackToken::Array(self.read_u32()?),
            Marker::FixMap(length) => MsgpackToken::Map(length.into()),
            Marker::Map16 => MsgpackToken::Map(self.read_u16()?.into()),
            Marker::Map32 => MsgpackToken::Map(self.read_u32()?),
            _ => return Err(de::Error::custom("an extension type or a reserved marker")),
        })
    }

    fn read_bytes(&mut self, length: u32) -> Result<&'de [u8]> {
        self.rest.split_off(..length as usize).ok_or_else(unexpected_eof_error)
    }

    fn read_byte_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (first, rest) = self.rest.split_first_chunk().ok_or_else(unexpected_eof_error)?;
        self.rest = rest;
        Ok(*first)
    }

    fn read_u8(&mut self) -> Result<u8> {
        self.read_byte_array().map(u8::from_be_bytes)
    }

    fn read_u16(&mut self) -> Result<u16> {
        self.read_byte_array().map(u16::from_be_bytes)
    }

    fn read_u32(&mut self) -> Result<u32> {
        self.read_byte_array().map(u32::from_be_bytes)
    }

    fn read_str(&mut self, length: u32) -> Result<MsgpackToken<'de>> {
        str::from_utf8(self.read_bytes(length)?).map(MsgpackToken::Str).map_err(de::Error::custom)
    }

    fn peek_marker(&self) -> Option<Marker> {
        self.rest.first().copied().map(Marker::from_u8)
    }

    fn enter_collection(&mut self, left: u32) -> Result<CollectionReader<'_, 'de>> {
        if self.depth == DEPTH_MAX {
            return Err(de::Error::custom("nested too deeply"));
        }
        self.depth += 1;
        Ok(CollectionReader { reader: self, left })
    }

    #[inline(never)]
    fn enter_array(&mut self, expected: &dyn Expected) -> Result<CollectionReader<'_, 'de>> {
        match self.read_token()? {
            MsgpackToken::Array(length) => self.enter_collection(length),
            other => Err(other.type_mismatch_error(expected)),
        }
    }

    #[inline(never)]
    fn enter_map(&mut self, expected: &dyn Expected) -> Result<CollectionReader<'_, 'de>> {
        match self.read_token()? {
            MsgpackToken::Map(length) => self.enter_collection(length),
            other => Err(other.type_mismatch_error(expected)),
        }
    }

    /// Starts reading an enum variant, which is encoded either as its name or as a map from its name to its content.
    #[inline(never)]
    fn enter_variant(&mut self) -> Result<CollectionReader<'_, 'de>> {
        let has_content = self.peek_marker() == Some(Marker::FixMap(1));
        if has_content {
            self.read_u8()?;
        }
        self.enter_collection(has_content.into())
    }

    #[inline(never)]
    fn read_identifier(&mut self, expected: &dyn Expected) -> Result<&'de str> {
        match self.read_token()? {
            MsgpackToken::Str(name) => Ok(name),
            other => Err(other.type_mismatch_error(expected)),
        }
    }
}

fn unexpected_eof_error() -> MsgpackReadError {
    de::Error::custom("unexpected end of the bytes")
}

impl<'de> Deserializer<'de> for &mut MsgpackReader<'de> {
    type Error = MsgpackReadError;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_token()? {
            MsgpackToken::Nil => visitor.visit_unit(),
            MsgpackToken::Bool(value) => visitor.visit_bool(value),
            MsgpackToken::Unsigned(value) => visitor.visit_u64(value),
            MsgpackToken::Signed(value) => visitor.visit_i64(value),
            MsgpackToken::F32(value) => visitor.visit_f32(value),
            MsgpackToken::F64(value) => visitor.visit_f64(value),
            MsgpackToken::Str(value) => visitor.visit_borrowed_str(value),
            MsgpackToken::Bin(value) => visitor.visit_borrowed_bytes(value),
            MsgpackToken::Array(length) => {
                self.enter_collection(length)?.visit_all_items(|items| visitor.visit_seq(items))
            }
            MsgpackToken::Map(length) => {
                self.enter_collection(length)?.visit_all_items(|items| visitor.visit_map(items))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if let Some(rest) = self.rest.strip_prefix(&[Marker::Null.to_u8()]) {
            self.rest = rest;
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        match self.read_token()? {
            MsgpackToken::Nil | MsgpackToken::Array(0) => visitor.visit_unit(),
            other => Err(other.type_mismatch_error(&visitor)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.enter_array(&visitor)?.visit_all_items(|items| visitor.visit_seq(items))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &'static str, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.enter_map(&visitor)?.visit_all_items(|items| visitor.visit_map(items))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        self.enter_variant()?.visit_all_items(|variant| visitor.visit_enum(variant))
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let name = self.read_identifier(&visitor)?;
        visitor.visit_borrowed_str(name)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit ignored_any
    }
}

/// Reads the remaining items of a MessagePack array or map, or the content of an enum variant.
struct CollectionReader<'a, 'de> {
    reader: &'a mut MsgpackReader<'de>,
    left: u32,
}

impl<'de> CollectionReader<'_, 'de> {
    /// Lets `visit` read the items, and fails if any are left unread.
    fn visit_all_items<T>(mut self, visit: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let value = visit(&mut self)?;
        self.finish().map(|()| value)
    }

    #[inline(never)]
    fn finish(self) -> Result<()> {
        self.reader.depth -= 1;
        if self.left == 0 { Ok(()) } else { Err(de::Error::custom("more items than the type has")) }
    }

    fn next_item_reader(&mut self) -> Option<&mut MsgpackReader<'de>> {
        self.left = self.left.checked_sub(1)?;
        Some(self.reader)
    }

    fn variant_content_reader(&mut self) -> Result<&mut MsgpackReader<'de>> {
        self.next_item_reader().ok_or_else(|| de::Error::custom("a variant without its content"))
    }

    /// Returns a size hint capped by the remaining input (an item takes at least one byte), so a bogus length cannot
    /// cause a large allocation.
    fn capped_size_hint(&self) -> usize {
        self.reader.rest.len().min(self.left as usize)
    }
}

impl<'de> de::SeqAccess<'de> for CollectionReader<'_, 'de> {
    type Error = MsgpackReadError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next_item_reader().map_or(Ok(None), |reader| seed.deserialize(reader).map(Some))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.capped_size_hint())
    }
}

impl<'de> de::MapAccess<'de> for CollectionReader<'_, 'de> {
    type Error = MsgpackReadError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(&mut *self.reader)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.capped_size_hint())
    }
}

impl<'de> de::EnumAccess<'de> for &mut CollectionReader<'_, 'de> {
    type Error = MsgpackReadError;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self)> {
        Ok((seed.deserialize(&mut *self.reader)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut CollectionReader<'_, 'de> {
    type Error = MsgpackReadError;

    fn unit_variant(self) -> Result<()> {
        self.next_item_reader().map_or(Ok(()), serde::Deserialize::deserialize)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.variant_content_reader()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.variant_content_reader()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.variant_content_reader()?.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::RawMsgpack;
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Pair(char, Unit);

    /// Every form of serde's data model that skep stores.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Any {
        Plain,
        Numbers(u64, i64, f32, f64),
        Others { text: String, address: IpAddr, pair: Pair, outcome: std::result::Result<(), bool> },
        List(Vec<Option<Any>>),
        Map(BTreeMap<u16, Any>),
    }

    fn any_value() -> impl Strategy<Value = Any> {
        // Shifted so that every integer width is covered.
        let numbers = (any::<(u64, i64)>(), 0..64, -1e9..1e9_f32, -1e99..1e99)
            .prop_map(|((unsigned, signed), by, a, b)| Any::Numbers(unsigned >> by, signed >> by, a, b));
        let others = (".{0,120}", any::<(IpAddr, char, std::result::Result<(), bool>)>())
            .prop_map(|(text, (address, c, outcome))| Any::Others { text, address, pair: Pair(c, Unit), outcome });
        prop_oneof![Just(Any::Plain), numbers, others].prop_recursive(3, 60, 20, |inner| {
            prop_oneof![
                prop::collection::vec(prop::option::of(inner.clone()), 0..20).prop_map(Any::List),
                prop::collection::btree_map(any::<u16>(), inner, 0..20).prop_map(Any::Map),
            ]
        })
    }

    fn written(value: &impl Serialize) -> Vec<u8> {
        rmp_serde::to_vec_named(value).unwrap()
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_and_carried_unchanged(value in any_value()) {
            let bytes = written(&value);
            prop_assert_eq!(decode_msgpack::<Any>(&bytes).unwrap(), value);
            prop_assert_eq!(written(&decode_msgpack::<RawMsgpack>(&bytes).unwrap()), bytes);
        }

        #[test]
        fn damaged_bytes_are_refused_or_read_as_by_rmp_serde(value in any_value(), at: prop::sample::Index, byte: u8) {
            let mut bytes = written(&value);
            let at = at.index(bytes.len());
            prop_assert!(decode_msgpack::<Any>(&bytes[..at]).is_err());
            bytes[at] = byte;
            if let Ok(read) = decode_msgpack::<Any>(&bytes) {
                // Compared as bytes, since a corrupted number may be NaN.
                prop_assert_eq!(written(&read), written(&rmp_serde::from_slice::<Any>(&bytes).unwrap()));
            }
        }
    }

    #[test]
    fn lengths_of_32_bits_are_read() {
        let long = ("x".repeat(70_000), vec![7_u8; 70_000], (0..70_000).map(|n| (n, ())).collect::<BTreeMap<u32, _>>());
        assert!(decode_msgpack::<(String, Vec<u8>, BTreeMap<u32, ()>)>(&written(&long)).unwrap() == long);
        for bin in [b"\xc4\x01a".as_slice(), b"\xc5\0\x01a", b"\xc6\0\0\0\x01a"] {
            assert_eq!(written(&decode_msgpack::<RawMsgpack>(bin).unwrap()), b"\xc4\x01a");
        }
    }

    #[test]
    fn a_false_length_and_extra_items_are_refused() {
        assert!(decode_msgpack::<Vec<u64>>(b"\xdd\xff\xff\xff\xff\x01").is_err());
        assert!(decode_msgpack::<(u8, u8)>(&written(&[1, 2, 3])).is_err());
    }

    #[test]
    fn nesting_has_a_limit_also_through_variants() {
        let arrays = |depth: usize| [b"\x91".repeat(depth), vec![0]].concat();
        assert!(decode_msgpack::<RawMsgpack>(&arrays(DEPTH_MAX.into())).is_ok());
        assert!(decode_msgpack::<RawMsgpack>(&arrays(usize::from(DEPTH_MAX) + 1)).is_err());
        assert_eq!(
            decode_msgpack::<Any>(&b"\x81\xa4List\x91".repeat(100_000)).unwrap_err().to_string(),
            "nested too deeply"
        );
    }

    #[test]
    fn a_misplaced_string_is_not_repeated() {
        let refusal = decode_msgpack::<Vec<u8>>(&written(&"hunter2")).unwrap_err();
        assert_eq!(refusal.to_string(), "invalid type: string, expected a sequence");
    }
}
