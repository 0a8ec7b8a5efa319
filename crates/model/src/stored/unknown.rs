//! The part of a struct that a newer version added.

use super::{Raw, Stored};
use std::collections::BTreeMap;

/// Fields and variants that this version does not know. Takes one machine word while empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Unknown(Option<Box<UnknownData>>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct UnknownData {
    fields: BTreeMap<String, Raw>,
    /// Unknown variants found in known fields, by field name.
    variants: BTreeMap<&'static str, Raw>,
}

impl Unknown {
    /// No unknown data: the value for structs created by this version.
    pub const NONE: Self = Self(None);

    /// Returns the name of a field whose stored enum variant this version does not know, if there is one.
    pub fn variant(&self) -> Option<&'static str> {
        self.0.as_ref()?.variants.keys().next().copied()
    }

    /// Whether a `#[stored(sparse)]` field must be serialized. Such a field is normally omitted while it has its
    /// default value.
    pub fn is_worth_writing<T: Stored + Default + PartialEq>(&self, name: &str, value: &T) -> bool {
        *value != T::default() || self.hidden_variant(name, value).is_some()
    }

    /// Returns the unknown enum variant that was read for the field `name`. The field holds its default as a
    /// placeholder, so this returns `None` if `value` has since been set to something else.
    pub(super) fn hidden_variant<T: Stored + Default + PartialEq>(&self, name: &str, value: &T) -> Option<&Raw> {
        if T::HAS_VARIANTS { self.0.as_ref()?.variants.get(name).filter(|_| *value == T::default()) } else { None }
    }

    pub(super) fn fields(&self) -> &BTreeMap<String, Raw> {
        const EMPTY: &BTreeMap<String, Raw> = &BTreeMap::new();
        self.0.as_ref().map_or(EMPTY, |kept| &kept.fields)
    }

    pub(super) fn insert_unknown_field(&mut self, name: String, value: Raw) {
        self.0.get_or_insert_default().fields.insert(name, value);
    }

    pub(super) fn insert_unknown_variant(&mut self, name: &'static str, value: Raw) {
        self.0.get_or_insert_default().variants.insert(name, value);
    }
}
