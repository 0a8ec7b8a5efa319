//! Helpers for the code that `#[derive(Stored)]` generates. Keeping them here means that they are compiled once per
//! field type, not once per field.

use super::{RawMsgpack, Stored, UnknownFields};
use serde::de::{DeserializeOwned, DeserializeSeed, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserializer, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;

/// Serializes the fields of a stored struct.
pub struct StructSerializer<'a, M> {
    map: M,
    unknown: &'a UnknownFields,
}

impl<'a, M: SerializeMap> StructSerializer<'a, M> {
    /// Starts serializing a struct as a map. `written` says for each known field whether it will be serialized, and
    /// `unknown` holds the fields that a newer version added. Together they give the map's length.
    pub fn new<S>(serializer: S, written: &[bool], unknown: &'a UnknownFields) -> Result<Self, S::Error>
    where
        S: Serializer<SerializeMap = M>,
    {
        let length = written.iter().filter(|written| **written).count() + unknown.fields().len();
        Ok(Self { map: serializer.serialize_map(Some(length))?, unknown })
    }

    #[inline(never)]
    pub fn field<T: Stored + Serialize + Default + PartialEq>(
        &mut self,
        name: &str,
        value: &T,
    ) -> Result<(), M::Error> {
        match self.unknown.preserved_unknown_variant(name, value) {
            Some(variant) => self.map.serialize_entry(name, variant),
            None => self.map.serialize_entry(name, value),
        }
    }

    pub fn end(mut self) -> Result<M::Ok, M::Error> {
        for (name, value) in self.unknown.fields() {
            self.map.serialize_entry(name.as_str(), value)?;
        }
        self.map.end()
    }
}

/// A struct that is filled in field by field.
pub trait DeserializeFields: Default {
    const NAMES: &'static [&'static str];

    fn read<'de, A: MapAccess<'de>>(&mut self, reader: &mut StructDeserializer<A>) -> Result<(), A::Error>;
}

/// Deserializes a struct, using its default value for missing fields.
pub fn deserialize<'de, T: DeserializeFields, D: Deserializer<'de>>(
    name: &'static str,
    from: D,
) -> Result<T, D::Error> {
    let visitor = StructVisitor { name, keeps_variants: !from.is_human_readable(), value: PhantomData };
    from.deserialize_struct(name, T::NAMES, visitor)
}

struct StructVisitor<T> {
    name: &'static str,
    keeps_variants: bool,
    value: PhantomData<T>,
}

impl<'de, T: DeserializeFields> Visitor<'de> for StructVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "struct {}", self.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        let mut value = T::default();
        value.read(&mut StructDeserializer {
            map,
            lookup: FieldIndexLookup { names: T::NAMES, at: 0 },
            keeps_variants: self.keeps_variants,
        })?;
        Ok(value)
    }
}

/// Reads the fields of a stored struct from a serialized map, one at a time.
pub struct StructDeserializer<A> {
    map: A,
    lookup: FieldIndexLookup,
    keeps_variants: bool,
}

impl<'de, A: MapAccess<'de>> StructDeserializer<A> {
    /// Advances to the next field that this version of the struct has, and returns its index. Unknown fields
    /// encountered on the way are saved in `unknown`.
    #[inline(never)]
    pub fn next_known_field(&mut self, unknown: &mut UnknownFields) -> Result<Option<usize>, A::Error> {
        loop {
            match self.map.next_key_seed(self.lookup)? {
                None => return Ok(None),
                Some(Err(name)) => unknown.insert_unknown_field(name, self.map.next_value()?),
                Some(Ok(index)) => {
                    self.lookup.at = index;
                    return Ok(Some(index));
                }
            }
        }
    }

    /// Reads the value of the field last returned by `next_known_field`.
    #[inline(never)]
    pub fn read_field_value<T>(&mut self, field: &mut T, unknown: &mut UnknownFields) -> Result<(), A::Error>
    where
        T: Stored + DeserializeOwned + Default,
    {
        *field = if T::HAS_VARIANTS && self.keeps_variants {
            let raw: RawMsgpack = self.map.next_value()?;
            raw.parse().unwrap_or_else(|| {
                unknown.insert_unknown_variant(self.lookup.names[self.lookup.at], raw);
                T::default()
            })
        } else {
            self.map.next_value()?
        };
        Ok(())
    }
}

/// Looks up a field name's index. Fields usually arrive in order, so the next index is tried first.
#[derive(Clone, Copy)]
struct FieldIndexLookup {
    names: &'static [&'static str],
    at: usize,
}

impl<'de> DeserializeSeed<'de> for FieldIndexLookup {
    type Value = Result<usize, String>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_identifier(self)
    }
}

impl Visitor<'_> for FieldIndexLookup {
    type Value = Result<usize, String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field's name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        if self.names.get(self.at + 1) == Some(&name) {
            return Ok(Ok(self.at + 1));
        }
        Ok(self.names.iter().position(|known| *known == name).ok_or_else(|| name.to_owned()))
    }
}
