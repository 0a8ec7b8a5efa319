//! Types that older and newer versions of skep read and write in turns.
//!
//! A struct with `#[derive(Stored)]` has a `Default` and a field `unknown`, and is a map with field names:
//!
//! | the bytes have | the value has | written again |
//! |---|---|---|
//! | no such field | the struct's default for it | the default |
//! | a field that this version lacks | it in [`Unknown`] | as it came |
//! | a variant that this version lacks | the default, and [`Stored::unknown_variant`] says so | as it came, until the field is set |
//!
//! In JSON an unknown variant is an error: the engine leaves a record alone that it cannot read.
//!
//! `#[stored(sparse)]` leaves a field out while it has its type's default. Every new field needs that, or an older
//! manager takes two equal specs for different ones. `#[stored(skip)]` is never written. An enum derives `Stored`
//! beside serde's traits.
//!
//! serde's own `flatten` keeps no variants, and makes MessagePack buffer each struct to learn its length.

pub mod derived;
mod raw;
mod reader;
mod unknown;

pub use raw::{Raw, known_items};
pub use reader::{ReadError, from_bytes};
pub use skep_derive::Stored;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use unknown::Unknown;

/// A value inside a stored struct.
pub trait Stored {
    /// Whether this is an enum, or a collection of them.
    const HAS_VARIANTS: bool = false;

    /// Names a field, at any depth, that shows its default in the place of a newer version's variant.
    fn unknown_variant(&self) -> Option<&'static str> {
        None
    }

    /// Drops the fields and variants that this version lacks, at every depth.
    fn forget_unknown(&mut self) {}
}

macro_rules! plain {
    ($($name:ty),*) => { $(impl Stored for $name {})* };
}

plain!(bool, u8, u16, u32, u64, i32, i64, f32, String, std::path::PathBuf, std::time::Duration);
plain!(std::net::IpAddr, ipnet::IpNet, (u16, u16), (String, String), (String, BTreeMap<String, String>));
plain!((std::path::PathBuf, std::path::PathBuf));

/// Sets hold plain values only, as members cannot be changed in place.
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
