//! [`json!`] as serde_json has it, in less code.
//!
//! The original spells out a conversion, an insertion and their clean-up after a panic for each entry, of which
//! skep has more than a thousand. Here an entry is one call.

use serde::Serialize;
#[doc(hidden)]
pub use serde_json::{Map, Value};

/// Builds a `serde_json::Value`.
///
/// # Panics
/// As the original: a value cannot be JSON, such as a map whose keys are lists.
#[macro_export]
macro_rules! json {
    (null) => { $crate::Value::Null };
    ([]) => { $crate::Value::Array(Vec::new()) };
    ({}) => { $crate::Value::Object($crate::Map::new()) };
    ([$($items:tt)+]) => {{
        let mut list = Vec::new();
        $crate::json!(@items list $($items)+);
        $crate::Value::Array(list)
    }};
    ({$($entries:tt)+}) => {{
        let mut map = $crate::Map::new();
        $crate::json!(@entries map $($entries)+);
        $crate::Value::Object(map)
    }};

    (@items $list:ident) => {};
    (@items $list:ident $item:tt $(, $($rest:tt)*)?) => {
        $crate::json!(@store push [&mut $list] $item);
        $crate::json!(@items $list $($($rest)*)?);
    };
    (@items $list:ident $item:expr $(, $($rest:tt)*)?) => {
        $crate::push(&mut $list, &$item);
        $crate::json!(@items $list $($($rest)*)?);
    };

    (@entries $map:ident) => {};
    (@entries $map:ident $key:tt : $value:tt $(, $($rest:tt)*)?) => {
        $crate::json!(@store insert [&mut $map, AsRef::<str>::as_ref(&$key)] $value);
        $crate::json!(@entries $map $($($rest)*)?);
    };
    (@entries $map:ident $key:tt : $value:expr $(, $($rest:tt)*)?) => {
        $crate::insert(&mut $map, AsRef::<str>::as_ref(&$key), &$value);
        $crate::json!(@entries $map $($($rest)*)?);
    };
    (@entries $map:ident $first:tt $($rest:tt)+) => { $crate::json!(@key $map [$first] $($rest)+) };
    (@key $map:ident [$first:tt $($key:tt)+] : $($rest:tt)+) => {
        $crate::json!(@entries $map ($first $($key)+) : $($rest)+)
    };
    (@key $map:ident [$($key:tt)+] $next:tt $($rest:tt)+) => { $crate::json!(@key $map [$($key)+ $next] $($rest)+) };

    (@store $how:ident [$($place:tt)*] null) => { $crate::$how($($place)*, &()) };
    (@store push [$($place:tt)*] [$($items:tt)*]) => { Vec::push($($place)*, $crate::json!([$($items)*])) };
    (@store push [$($place:tt)*] {$($entries:tt)*}) => { Vec::push($($place)*, $crate::json!({$($entries)*})) };
    (@store insert [$($place:tt)*] [$($items:tt)*]) => { $crate::nest($($place)*, $crate::json!([$($items)*])) };
    (@store insert [$($place:tt)*] {$($entries:tt)*}) => { $crate::nest($($place)*, $crate::json!({$($entries)*})) };
    (@store $how:ident [$($place:tt)*] $value:expr) => { $crate::$how($($place)*, &$value) };

    ($value:expr) => { $crate::value(&$value) };
}

#[doc(hidden)]
#[inline(never)]
pub fn value<T: Serialize + ?Sized>(value: &T) -> Value {
    value.serialize(serde_json::value::Serializer).expect("plain data is JSON")
}

#[doc(hidden)]
#[inline(never)]
pub fn push<T: Serialize + ?Sized>(list: &mut Vec<Value>, item: &T) {
    list.push(value(item));
}

#[doc(hidden)]
#[inline(never)]
pub fn insert<T: Serialize + ?Sized>(map: &mut Map<String, Value>, key: &str, entry: &T) {
    nest(map, key, value(entry));
}

#[doc(hidden)]
#[inline(never)]
pub fn nest(map: &mut Map<String, Value>, key: &str, value: Value) {
    map.insert(key.to_owned(), value);
}

#[cfg(test)]
mod tests {
    macro_rules! same {
        ($($text:tt)+) => { assert_eq!(json!($($text)+), serde_json::json!($($text)+)) };
    }

    #[test]
    fn every_form_gives_what_serde_json_gives() {
        let (key, names) = ("key".to_owned(), vec!["a", "b"]);
        same!(null);
        same!([]);
        same!({});
        same!(-1.5);
        same!(names);
        same!([null, true, -1, [], [[2], {}], {"a": null}, names.len() + 1, names,]);
        same!({"a": null, "b": [1, [null]], "c": {"d": {}}, "e": names[0], "f": None::<u8>, "a": 2});
        same!({(&key): names.first(), key.to_uppercase(): if names.is_empty() { 0 } else { 1 },});
    }
}
