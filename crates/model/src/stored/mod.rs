//! Types that older and newer versions of skep can both read and write without losing data.
//!
//! A struct with `#[derive(Stored)]` has a `Default` and a field `unknown`, and is serialized as a map with field
//! names:
//!
//! | the input | is read as | is written back as |
//! |---|---|---|
//! | lacks a field | the struct's default for it | the default |
//! | has an unknown field | an entry in [`UnknownFields`] | the original |
//! | has an unknown variant | the default; see [`Stored::unknown_variant`] | the original, until the field is set |
//!
//! In JSON an unknown variant is an error: the engine does not touch a record that it cannot read.
//!
//! `#[stored(sparse)]` omits a field while it has its type's default. Every new field needs this, or an older manager
//! would see two equal specs as different. `#[stored(skip)]` fields are never written. An enum derives `Stored` in
//! addition to serde's traits.
//!
//! serde's `flatten` is not used because it does not preserve variants, and makes MessagePack buffer each struct to
//! learn its length.

pub mod derive_support;
mod msgpack_reader;
mod raw_msgpack;
mod unknown_fields;

pub use msgpack_reader::{MsgpackReadError, decode_msgpack};
pub use raw_msgpack::{RawMsgpack, deserialize_known_items};
pub use skep_derive::Stored;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use unknown_fields::UnknownFields;

/// A type that can be part of the swarm's stored state, which different skep versions read and write. Structs with
/// `#[derive(Stored)]` keep the fields and enum variants that only a newer version knows. This trait lets callers
/// detect or discard such data.
pub trait Stored {
    /// Whether this is an enum, or a collection of them.
    const HAS_VARIANTS: bool = false;

    /// Returns the name of a field, at any nesting depth, that was stored with an enum variant which only a newer
    /// version knows. Such a field holds its default value as a placeholder.
    fn unknown_variant(&self) -> Option<&'static str> {
        None
    }

    /// Recursively drops the fields and variants that this version does not know.
    fn forget_unknown(&mut self) {}
}

macro_rules! plain {
    ($($name:ty),*) => { $(impl Stored for $name {})* };
}

plain!(bool, u8, u16, u32, u64, i32, i64, f32, String, std::path::PathBuf, std::time::Duration);
plain!(std::net::IpAddr, ipnet::IpNet, (u16, u16), (String, String), (String, BTreeMap<String, String>));
plain!((std::path::PathBuf, std::path::PathBuf));

/// Sets do not track data from newer skep versions, because the elements of a `BTreeSet` cannot be changed in place to
/// drop it. Element types therefore must not carry unknown fields or variants.
impl<T: Stored> Stored for BTreeSet<T> {
    const HAS_VARIANTS: bool = T::HAS_VARIANTS;
}

macro_rules! collections {
    ($([$($key:ident)?] $name:ty: $iter:ident $iter_mut:ident;)*) => {$(
        impl<T: Stored, $($key)?> Stored for $name {
            const HAS_VARIANTS: bool = T::HAS_VARIANTS;

            fn unknown_variant(&self) -> Option<&'static str> {
                self.$iter().find_map(T::unknown_variant)
            }

            fn forget_unknown(&mut self) {
                self.$iter_mut().for_each(T::forget_unknown);
            }
        }
    )*};
}

collections! {
    [] Option<T>: iter iter_mut;
    [] Vec<T>: iter iter_mut;
    [K] BTreeMap<K, T>: values values_mut;
}

macro_rules! pointers {
    ($($name:ty: $as_mut:path;)*) => {$(
        impl<T: Stored + Clone> Stored for $name {
            const HAS_VARIANTS: bool = T::HAS_VARIANTS;

            fn unknown_variant(&self) -> Option<&'static str> {
                T::unknown_variant(self)
            }

            fn forget_unknown(&mut self) {
                $as_mut(self).forget_unknown();
            }
        }
    )*};
}

pointers! {
    Box<T>: Box::as_mut;
    Arc<T>: Arc::make_mut;
}

#[cfg(test)]
mod tests;
