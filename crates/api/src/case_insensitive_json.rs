//! Case-insensitive matching of JSON field names, as in Go. Clients rely on it: the Python SDK, for example, sends a
//! service's mode as `replicated`.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, Expected, IntoDeserializer, MapAccess, Unexpected, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Value};

/// A JSON deserializer that matches struct fields case-insensitively, preferring exact matches. Map keys, such as
/// labels, are unchanged.
pub(crate) struct CaseInsensitiveJson(pub(crate) Value);

impl<'de> Deserializer<'de> for CaseInsensitiveJson {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(list) => {
                let mut items = SeqDeserializer::new(list.into_iter().map(CaseInsensitiveJson));
                let value = visitor.visit_seq(&mut items)?;
                items.end()?;
                Ok(value)
            }
            Value::Object(map) => visitor.visit_map(case_insensitive_map_access(map)),
            plain => plain.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // Always visit a map: also generating each struct's sequence visitor would double the code size.
        let map = json_value_to_struct_fields(self.0, fields, &visitor)?;
        visitor.visit_map(case_insensitive_map_access(map))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for CaseInsensitiveJson {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn case_insensitive_map_access<'de>(map: Map<String, Value>) -> impl MapAccess<'de, Error = Error> {
    MapDeserializer::new(map.into_iter().map(|(key, value)| (key, CaseInsensitiveJson(value))))
}

/// Converts a JSON value to an object whose keys have the exact spelling and case of the struct field names in
/// `fields`.
///
/// An array is also accepted, because PHP and Lua clients encode an empty object as `[]`. Its items are assigned to the
/// fields in order.
fn json_value_to_struct_fields(
    value: Value,
    fields: &[&'static str],
    expected: &dyn Expected,
) -> Result<Map<String, Value>, Error> {
    let found = match value {
        Value::Object(map) => return Ok(match_keys_to_field_names(map, fields)),
        Value::Array(list) if list.len() <= fields.len() => {
            return Ok(fields.iter().map(|&field| field.to_owned()).zip(list).collect());
        }
        Value::Array(_) => "list",
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    Err(Error::invalid_type(Unexpected::Other(found), expected))
}

fn match_keys_to_field_names(map: Map<String, Value>, fields: &[&'static str]) -> Map<String, Value> {
    let mut out = Map::new();
    let (exact, other): (Vec<_>, Vec<_>) = map.into_iter().partition(|(key, _)| fields.contains(&key.as_str()));
    out.extend(exact);
    for (key, value) in other {
        let name = fields.iter().find(|field| field.eq_ignore_ascii_case(&key)).map_or(key, |&field| field.to_owned());
        out.entry(name).or_insert(value);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::json;
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Outer {
        mode: Option<Inner>,
        labels: BTreeMap<String, String>,
        list: Vec<Inner>,
    }

    #[derive(Debug, PartialEq, Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Inner {
        replicas: u64,
    }

    fn check(given: Value, expected: Outer) {
        assert_eq!(Outer::deserialize(CaseInsensitiveJson(given)).unwrap(), expected);
    }

    #[test]
    fn fields_match_in_any_case_and_keys_of_maps_stay() {
        let labels: BTreeMap<_, _> = [("Mode".to_owned(), "x".to_owned()), ("mode".into(), "y".into())].into();
        check(
            json!({"mode": {"REPLICAS": 2}, "labels": {"Mode": "x", "mode": "y"}, "LIST": [{"replicas": 3}]}),
            Outer { mode: Some(Inner { replicas: 2 }), labels, list: vec![Inner { replicas: 3 }] },
        );
        check(json!({"mode": null, "unknown": 1}), Outer::default());
    }

    #[test]
    fn an_empty_list_is_an_empty_struct_and_a_string_is_none() {
        check(json!({"Mode": []}), Outer { mode: Some(Inner::default()), ..Outer::default() });
        let refusal = Outer::deserialize(CaseInsensitiveJson(json!({"Mode": "global"}))).unwrap_err();
        assert_eq!(refusal.to_string(), "invalid type: string, expected struct Inner");
    }

    #[test]
    fn an_exact_name_wins() {
        let expected = || Outer { mode: Some(Inner { replicas: 1 }), ..Outer::default() };
        check(json!({"Mode": {"Replicas": 1}, "mode": {"Replicas": 2}}), expected());
        check(json!({"MODE": {"replicas": 5, "Replicas": 1}}), expected());
    }
}
