//! Creates values with every field set, by acting as a deserializer.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Expected, IntoDeserializer, VariantAccess, Visitor,
};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter::{once, repeat_n};

/// Hands out the variants of each enum in turn.
#[derive(Default)]
pub(crate) struct Filler {
    /// Uses and number of variants, by enum.
    enums: RefCell<BTreeMap<&'static str, (usize, usize)>>,
}

impl Filler {
    /// Returns enough values to cover every variant.
    pub(crate) fn values<T: DeserializeOwned>(&self) -> Vec<T> {
        let mut values = Vec::new();
        while values.is_empty() || self.enums.borrow().values().any(|(uses, variants)| uses < variants) {
            values.push(T::deserialize(self).unwrap());
        }
        values
    }
}

impl IntoDeserializer<'_, Error> for &Filler {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! methods {
    ($this:ident $visitor:ident $($name:ident($($argument:tt)*) $body:expr;)*) => {$(
        fn $name<V: Visitor<'de>>($this, $($argument)* $visitor: V) -> Result<V::Value, Error> { $body }
    )*};
}

impl<'de> Deserializer<'de> for &Filler {
    type Error = Error;

    methods! { self visitor
        deserialize_any() visitor.visit_u8(7);
        deserialize_bool() visitor.visit_bool(true);
        deserialize_unit() visitor.visit_unit();
        deserialize_option() visitor.visit_some(self);
        deserialize_string() self.deserialize_str(visitor);
        deserialize_str() {
            let text = text_for(&visitor);
            visitor.visit_str(text)
        };
        deserialize_seq() self.deserialize_tuple(1, visitor);
        deserialize_tuple(length: usize,) visitor.visit_seq(SeqDeserializer::new(repeat_n(self, length)));
        deserialize_tuple_struct(_: &str, length: usize,) self.deserialize_tuple(length, visitor);
        deserialize_map() visitor.visit_map(MapDeserializer::new(once((self, self))));
        deserialize_struct(_: &str, fields: &'static [&'static str],)
            visitor.visit_map(MapDeserializer::new(fields.iter().map(|name| (*name, self))));
        deserialize_enum(name: &'static str, variants: &'static [&'static str],) {
            let uses = self.enums.borrow().get(name).map_or(0, |(uses, _)| *uses);
            self.enums.borrow_mut().insert(name, (uses + 1, variants.len()));
            visitor.visit_enum(Variant(variants[uses % variants.len()], self))
        };
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char bytes byte_buf unit_struct newtype_struct identifier ignored_any
    }
}

fn text_for(expected: &dyn Expected) -> &'static str {
    match expected.to_string() {
        wanted if wanted.contains("network") => "10.0.0.7/24",
        wanted if wanted.contains("socket") => "10.0.0.7:7",
        wanted if wanted.contains("address") => "10.0.0.7",
        _ => "7",
    }
}

struct Variant<'a>(&'static str, &'a Filler);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = &'a Filler;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, &'a Filler), Error> {
        seed.deserialize(self.0.into_deserializer()).map(|name| (name, self.1))
    }
}

impl<'de> VariantAccess<'de> for &Filler {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    methods! { self visitor
        tuple_variant(length: usize,) self.deserialize_tuple(length, visitor);
        struct_variant(fields: &'static [&'static str],) self.deserialize_struct("", fields, visitor);
    }
}
