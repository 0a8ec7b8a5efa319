//! The part of a struct that a newer version added.

use super::{RawMsgpack, Stored};
use std::collections::BTreeMap;

/// The struct fields and enum variants that a newer skep version stored and this version does not know, kept so that
/// they can be written back. Takes one machine word while empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct UnknownFields(Option<Box<UnknownFieldMaps>>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct UnknownFieldMaps {
    fields: BTreeMap<String, RawMsgpack>,
    /// Unknown variants found in known fields, by field name.
    variants: BTreeMap<&'static str, RawMsgpack>,
}

impl UnknownFields {
    /// No unknown data: the value for structs created by this version.
    pub const NONE: Self = Self(None);

    /// Returns the name of a field whose stored enum variant this version does not know, if there is one.
    pub fn field_with_unknown_variant(&self) -> Option<&'static str> {
        self.0.as_ref()?.variants.keys().next().copied()
    }

    /// Whether a `#[stored(sparse)]` field must be serialized. Such a field is normally omitted while it has its
    /// default value.
    pub fn should_serialize_field<T: Stored + Default + PartialEq>(&self, name: &str, value: &T) -> bool {
        *value != T::default() || self.preserved_unknown_variant(name, value).is_some()
    }

    /// If the field `name` was stored with an enum variant that this version does not know, returns that variant so
    /// that it can be written back. In memory, such a field holds its default as a placeholder. Returns `None` if the
    /// field's current `value` is no longer that default.
    pub(super) fn preserved_unknown_variant<T: Stored + Default + PartialEq>(
        &self,
        name: &str,
        value: &T,
    ) -> Option<&RawMsgpack> {
        if T::HAS_VARIANTS { self.0.as_ref()?.variants.get(name).filter(|_| *value == T::default()) } else { None }
    }

    pub(super) fn fields(&self) -> &BTreeMap<String, RawMsgpack> {
        const EMPTY: &BTreeMap<String, RawMsgpack> = &BTreeMap::new();
        self.0.as_ref().map_or(EMPTY, |kept| &kept.fields)
    }

    pub(super) fn insert_unknown_field(&mut self, name: String, value: RawMsgpack) {
        self.0.get_or_insert_default().fields.insert(name, value);
    }

    pub(super) fn insert_unknown_variant(&mut self, name: &'static str, value: RawMsgpack) {
        self.0.get_or_insert_default().variants.insert(name, value);
    }
}
