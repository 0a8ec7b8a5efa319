//! Go type declarations for JSON data. Without them a template could not distinguish a struct from a map, or an empty
//! list from nil.

use crate::time::{new_duration_value, parse_time_value};
use crate::value::{GoMap, GoStruct, StringerValue, StructField, Value};
use base64::Engine as _;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Go struct declarations by name, used to give JSON values their types.
pub struct GoStructTypes(BTreeMap<Arc<str>, Vec<FieldDeclaration>>);

/// The name of the pseudo-field that is stored for a lone `=` at the start of a struct's fields (see
/// [`GoStructTypes::parse`]). For example, a struct declared as `T = A B` is printed as the value of its field `A`.
const PRINTED_AS: &str = "";
/// The marker that, in a struct declaration, makes the struct's JSON output omit zero-valued fields and fields that the
/// declaration does not list.
const SPARSE: &str = "!";

/// A field of a struct, as declared.
struct FieldDeclaration {
    name: Arc<str>,
    json: Arc<str>,
    kind: FieldType,
    embedded: bool,
}

enum FieldType {
    Any,
    Bool,
    Bytes,
    Duration,
    Float,
    Int,
    Text,
    Time,
    List(Box<FieldType>),
    Map(Box<FieldType>),
    Pointer(Box<FieldType>),
    Struct(Arc<str>),
}

impl GoStructTypes {
    /// Parses struct declarations in a compact format. Each line has a struct's name followed by its fields, written as
    /// `Field` (a string), `Field:type` or `Field=NameInJson:type`. `+Other` embeds the struct `Other`. A line that
    /// starts with a space continues the previous struct, and one that starts with `#` is a comment.
    ///
    /// A marker can precede the first field. A lone `=` makes the struct print as the value of its first field. A `!`
    /// restricts the struct's JSON output to its declared, non-zero fields.
    pub fn parse(text: &str) -> Self {
        let mut structs: BTreeMap<Arc<str>, Vec<FieldDeclaration>> = BTreeMap::new();
        let mut current: Arc<str> = "".into();
        for line in text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty()) {
            let mut words = line.split_whitespace();
            if !line.starts_with(' ') {
                current = words.next().unwrap_or_default().into();
            }
            structs.entry(current.clone()).or_default().extend(words.map(parse_field_declaration));
        }
        Self(structs)
    }

    /// Converts JSON to a template value of the Go struct type `name`. JSON fields that the struct does not declare are
    /// kept after the declared ones. If no such struct is declared, the JSON is converted without type information.
    pub fn json_to_typed_value(&self, name: &str, json: &Json) -> Value {
        match json {
            Json::Object(given) if self.0.contains_key(name) => self.struct_from_json(name, given),
            other => other.into(),
        }
    }

    /// Returns the struct names that fields refer to but that are not declared.
    pub fn undeclared_struct_names(&self) -> Vec<String> {
        fn referenced_struct_name(kind: &FieldType) -> Option<&Arc<str>> {
            match kind {
                FieldType::List(inner) | FieldType::Map(inner) | FieldType::Pointer(inner) => {
                    referenced_struct_name(inner)
                }
                FieldType::Struct(name) => Some(name),
                _ => None,
            }
        }
        let names = self.0.values().flatten().filter_map(|field| referenced_struct_name(&field.kind));
        names.filter(|name| !self.0.contains_key(*name)).map(ToString::to_string).collect()
    }

    fn struct_from_json(&self, name: &str, given: &serde_json::Map<String, Json>) -> Value {
        let mut fields = Vec::new();
        let mut known = Vec::new();
        self.add_fields(name, given, &mut fields, &mut known);
        let is_sparse = self.omits_zero_fields(name);
        let unknown =
            given.iter().filter(|_| !is_sparse).filter(|(key, _)| !known.iter().any(|known| **known == ***key));
        fields.extend(unknown.map(|(key, value)| {
            let name: Arc<str> = key.as_str().into();
            StructField { json: name.clone(), name, value: value.into(), sent: true, embedded: false }
        }));
        Value::Struct(Arc::new(GoStruct { name: name.into(), fields }))
    }

    fn add_fields(
        &self,
        name: &str,
        given: &serde_json::Map<String, Json>,
        fields: &mut Vec<StructField>,
        known: &mut Vec<Arc<str>>,
    ) {
        let is_sparse = self.omits_zero_fields(name);
        for FieldDeclaration { name, json, kind, embedded } in self.0.get(name).into_iter().flatten() {
            if matches!(&**name, PRINTED_AS | SPARSE) {
                continue;
            }
            let value = match kind {
                FieldType::Struct(inner) if *embedded => {
                    let mut inner_fields = Vec::new();
                    self.add_fields(inner, given, &mut inner_fields, known);
                    Value::Struct(Arc::new(GoStruct { name: inner.clone(), fields: inner_fields }))
                }
                kind => {
                    known.push(json.clone());
                    self.field_value_from_json(kind, given.get(&**json))
                }
            };
            let sent = given.contains_key(&**json) && (!is_sparse || value.is_truthy());
            fields.push(StructField { name: name.clone(), json: json.clone(), value, sent, embedded: *embedded });
        }
    }

    /// Converts JSON to a value of the given type, or to its zero value if the JSON is missing or null.
    fn field_value_from_json(&self, kind: &FieldType, json: Option<&Json>) -> Value {
        let json = json.filter(|json| !json.is_null());
        match (kind, json) {
            (FieldType::Any, None) => Value::Nil,
            (FieldType::Pointer(inner), None) => Value::NilPointer(format!("*{}", go_type_name(inner)).into()),
            (FieldType::Pointer(inner), some) => self.field_value_from_json(inner, some),
            (FieldType::Bool, None) => Value::Bool(false),
            (FieldType::Int, None) => Value::Int(0),
            (FieldType::Float, None) => Value::Float(0.0),
            (FieldType::Float, Some(Json::Number(number))) => Value::Float(number.as_f64().unwrap_or_default()),
            (FieldType::Text, None) => Value::new_string(""),
            (FieldType::Bytes, None) => Value::Bytes(Arc::new([])),
            (FieldType::Bytes, Some(Json::String(text))) => base64::engine::general_purpose::STANDARD
                .decode(text)
                .map_or_else(|_| Value::new_string(text), |bytes| Value::Bytes(bytes.into())),
            (FieldType::Duration, json) => new_duration_value(json.and_then(Json::as_i64).unwrap_or(0)),
            (FieldType::Time, None) => parse_time_value("0001-01-01T00:00:00Z"),
            (FieldType::Time, Some(Json::String(text))) => parse_time_value(text),
            (FieldType::List(_), None) => Value::NilList,
            (FieldType::List(inner), Some(Json::Array(list))) => {
                Value::List(list.iter().map(|item| self.field_value_from_json(inner, Some(item))).collect())
            }
            (FieldType::Map(inner), None) => self.map_from_json(inner, None),
            (FieldType::Map(inner), Some(Json::Object(given))) => self.map_from_json(inner, Some(given)),
            (FieldType::Struct(name), json) => {
                let value = json.map_or_else(
                    || self.struct_from_json(name, &serde_json::Map::new()),
                    |json| self.json_to_typed_value(name, json),
                );
                self.wrap_as_stringer_if_declared(name, value)
            }
            (_, Some(json)) => json.into(),
        }
    }

    fn omits_zero_fields(&self, name: &str) -> bool {
        self.0.get(name).and_then(|fields| fields.first()).is_some_and(|first| &*first.name == SPARSE)
    }

    /// Makes a struct print as the value of its first field, if its declaration has the marker `=` before that field.
    fn wrap_as_stringer_if_declared(&self, name: &str, value: Value) -> Value {
        let declared = self.0.get(name).map(Vec::as_slice).unwrap_or_default();
        match (declared, &value) {
            ([mark, shown, ..], Value::Struct(body)) if &*mark.name == PRINTED_AS => {
                let text = body.field(&shown.name).map(crate::go_fmt::format_default).unwrap_or_default();
                Value::Shown(Arc::new(StringerValue { text, plain: value, kind: "" }))
            }
            _ => value,
        }
    }

    fn map_from_json(&self, inner: &FieldType, given: Option<&serde_json::Map<String, Json>>) -> Value {
        let entry = |(key, item): (&String, &Json)| (key.clone(), self.field_value_from_json(inner, Some(item)));
        let entries = given.into_iter().flatten().map(entry).collect();
        Value::Map(Arc::new(GoMap { entries, is_nil: given.is_none(), zero: self.field_value_from_json(inner, None) }))
    }
}

/// Returns the Go name of a field type, for labelling nil pointers to it. Only structs, booleans, strings, times and
/// durations need their exact name, so all other types are reported as `int`.
fn go_type_name(kind: &FieldType) -> &str {
    match kind {
        FieldType::Struct(name) => name,
        FieldType::Bool => "bool",
        FieldType::Text => "string",
        FieldType::Duration => "time.Duration",
        FieldType::Time => "time.Time",
        _ => "int",
    }
}

fn parse_field_declaration(word: &str) -> FieldDeclaration {
    let untyped = word.strip_prefix('+').unwrap_or("text");
    let (names, kind) = word.split_once(':').unwrap_or((word, untyped));
    let (name, json) = names.split_once('=').unwrap_or_else(|| (names, names.trim_start_matches('+')));
    let (embedded, name) = match name.strip_prefix('+') {
        // An embedded `swarm.Meta` has the field name `Meta`.
        Some(of) => (true, of.rsplit('.').next().unwrap_or(of)),
        None => (false, name),
    };
    FieldDeclaration { name: name.into(), json: json.into(), kind: parse_field_type(kind), embedded }
}

fn parse_field_type(text: &str) -> FieldType {
    if let Some(inner) = text.strip_prefix("[]") {
        return FieldType::List(Box::new(parse_field_type(inner)));
    }
    if let Some(inner) = text.strip_prefix("{}") {
        return FieldType::Map(Box::new(parse_field_type(inner)));
    }
    if let Some(inner) = text.strip_prefix('*') {
        return FieldType::Pointer(Box::new(parse_field_type(inner)));
    }
    match text {
        "any" => FieldType::Any,
        "bool" => FieldType::Bool,
        "bytes" => FieldType::Bytes,
        "duration" => FieldType::Duration,
        "float" => FieldType::Float,
        "int" => FieldType::Int,
        "text" => FieldType::Text,
        "time" => FieldType::Time,
        name => FieldType::Struct(name.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_json_leaves_out_is_the_zero_of_its_type() {
        let shapes =
            GoStructTypes::parse("A Name=name List:[]text Map:{}int +Inner\n  More:*A When:time\nInner Deep:bool\n");
        assert!(shapes.undeclared_struct_names().is_empty());
        let value = shapes.json_to_typed_value("A", &serde_json::json!({"name": "x", "Deep": true, "New": 1}));
        assert_eq!(crate::go_fmt::format_default(&value), "{x [] map[] {true} <nil> 0001-01-01 00:00:00 +0000 UTC 1}");
        assert_eq!(value.to_json(), r#"{"name":"x","Deep":true,"New":1}"#);
        let sparse = GoStructTypes::parse("A ! Name Size:int")
            .json_to_typed_value("A", &serde_json::json!({"Name": "", "Size": 1, "New": 1}));
        assert_eq!(sparse.to_json(), r#"{"Size":1}"#);
    }
}
