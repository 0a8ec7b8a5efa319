//! The values that templates operate on: JSON plus Go's type information.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A function or method that can be called from a template.
pub type TemplateFunction = Arc<dyn Fn(&[Value]) -> Result<Value, String> + Send + Sync>;

/// A template value. It keeps the Go type information that affects how it is printed, and is cheap to clone.
#[derive(Clone)]
pub enum Value {
    /// A nil interface, printed on its own as `<no value>`.
    Nil,
    /// A nil pointer of the named type. It prints as `<nil>` and has no fields.
    NilPointer(Arc<str>),
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(Arc<str>),
    Bytes(Arc<[u8]>),
    List(Arc<[Value]>),
    /// A nil slice: empty, and `null` in JSON.
    NilList,
    Map(Arc<GoMap>),
    Struct(Arc<GoStruct>),
    /// A value with a custom printed form, such as a time or a duration.
    Shown(Arc<StringerValue>),
    /// A method, which is called when a template refers to it.
    Method(TemplateFunction),
}

/// A map with string keys, in sorted order.
pub struct GoMap {
    pub entries: BTreeMap<String, Value>,
    /// Whether this is a nil map: empty, and `null` in JSON.
    pub is_nil: bool,
    /// The zero value of the element type, which `index` returns for a missing key.
    pub zero: Value,
}

/// A Go struct value, with its fields in declaration order.
pub struct GoStruct {
    pub name: Arc<str>,
    pub fields: Vec<StructField>,
}

/// A field of a struct.
pub struct StructField {
    pub name: Arc<str>,
    /// The field's name in JSON.
    pub json: Arc<str>,
    pub value: Value,
    /// Whether the field was present in the JSON that the struct was built from. If not, the `json` template function
    /// omits it.
    pub sent: bool,
    /// Whether this is an embedded struct, whose fields are promoted to the outer struct.
    pub embedded: bool,
}

/// A value with a custom printed form, like a Go `Stringer`; see [`Value::Shown`].
pub struct StringerValue {
    /// The printed form.
    pub text: String,
    /// The underlying value, such as a duration's nanoseconds, which is used for comparisons, arithmetic and JSON
    /// output.
    pub plain: Value,
    /// The Go type's name.
    pub kind: &'static str,
}

impl Value {
    /// Creates a string value.
    pub fn new_string(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// Creates a map value in which looking up a missing key yields nil, as in Go's `map[string]any`.
    pub fn new_map(entries: impl IntoIterator<Item = (String, Self)>) -> Self {
        Self::Map(Arc::new(GoMap { entries: entries.into_iter().collect(), is_nil: false, zero: Self::Nil }))
    }

    /// Creates a struct for a row of a listing, with fields that have the same name in templates and JSON.
    pub fn new_table_row_struct(name: &str, fields: impl IntoIterator<Item = (String, Self)>) -> Self {
        let field = |(name, value): (String, Self)| {
            let name: Arc<str> = name.into();
            let sent = !matches!(value, Self::Method(_));
            StructField { json: name.clone(), name, value, sent, embedded: false }
        };
        Self::Struct(Arc::new(GoStruct { name: name.into(), fields: fields.into_iter().map(field).collect() }))
    }

    /// Returns the underlying value of a [`Value::Shown`], or `self` otherwise.
    pub(crate) fn underlying_value(&self) -> &Self {
        match self {
            Self::Shown(shown) => shown.plain.underlying_value(),
            other => other,
        }
    }

    /// Returns the items if this is a list.
    pub(crate) fn as_list(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(list),
            Self::NilList => Some(&[]),
            _ => None,
        }
    }

    /// Whether `if` treats the value as true: neither zero nor empty.
    pub(crate) fn is_truthy(&self) -> bool {
        match self {
            Self::Nil | Self::NilPointer(_) | Self::NilList => false,
            Self::Bool(flag) => *flag,
            Self::Int(number) => *number != 0,
            Self::Float(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::Bytes(bytes) => !bytes.is_empty(),
            Self::List(list) => !list.is_empty(),
            Self::Map(map) => !map.entries.is_empty(),
            Self::Shown(shown) => shown.plain.is_truthy(),
            Self::Struct(_) | Self::Method(_) => true,
        }
    }

    /// Returns Go's name for the value's type.
    pub(crate) fn type_name(&self) -> String {
        match self {
            Self::Nil => "<nil>".into(),
            Self::NilPointer(kind) => kind.to_string(),
            Self::Bool(_) => "bool".into(),
            Self::Int(_) => "int".into(),
            Self::Float(_) => "float64".into(),
            Self::Text(_) => "string".into(),
            Self::Bytes(_) => "[]uint8".into(),
            Self::List(list) => match list.first() {
                Some(first) if !matches!(first, Self::Nil) => format!("[]{}", first.type_name()),
                _ => "[]interface {}".into(),
            },
            Self::NilList => "[]interface {}".into(),
            Self::Map(map) => match &map.zero {
                Self::Nil => "map[string]interface {}".into(),
                zero => format!("map[string]{}", zero.type_name()),
            },
            Self::Struct(body) => body.name.to_string(),
            Self::Shown(shown) => shown.kind.into(),
            Self::Method(_) => "func()".into(),
        }
    }

    /// Serializes the value as JSON, keeping struct fields in declaration order.
    pub fn to_json(&self) -> String {
        let mut out = String::new();
        write_json(self, &mut out);
        out
    }
}

impl GoStruct {
    /// Finds a field, also in embedded structs.
    pub(crate) fn field(&self, name: &str) -> Option<&Value> {
        let own = self.fields.iter().find(|field| &*field.name == name).map(|field| &field.value);
        own.or_else(|| {
            self.fields.iter().filter(|field| field.embedded).find_map(|field| match &field.value {
                Value::Struct(inner) => inner.field(name),
                _ => None,
            })
        })
    }
}

fn write_json(value: &Value, out: &mut String) {
    match value {
        Value::Nil | Value::NilPointer(_) | Value::NilList | Value::Method(_) => out.push_str("null"),
        Value::Bool(flag) => out.push_str(if *flag { "true" } else { "false" }),
        Value::Int(number) => out.push_str(&number.to_string()),
        Value::Float(number) => out.push_str(&crate::float_format::format_json_number(*number)),
        Value::Text(text) => out.push_str(&quote_json(text)),
        Value::Bytes(bytes) => {
            use base64::Engine as _;
            out.push_str(&quote_json(&base64::engine::general_purpose::STANDARD.encode(bytes)));
        }
        Value::List(list) => {
            out.push('[');
            for (number, item) in list.iter().enumerate() {
                out.push_str(if number > 0 { "," } else { "" });
                write_json(item, out);
            }
            out.push(']');
        }
        Value::Map(map) if map.is_nil => out.push_str("null"),
        Value::Map(map) => {
            out.push('{');
            write_json_fields(map.entries.iter().map(|(key, value)| (key.as_str(), value)), out);
            out.push('}');
        }
        Value::Struct(body) => {
            out.push('{');
            write_struct_as_json(body, out);
            out.push('}');
        }
        Value::Shown(shown) => write_json(&shown.plain, out),
    }
}

/// Writes a struct's fields without braces, so that embedded structs are flattened.
fn write_struct_as_json(body: &GoStruct, out: &mut String) {
    for field in &body.fields {
        match &field.value {
            Value::Struct(inner) if field.embedded => {
                let mut fields = String::new();
                write_struct_as_json(inner, &mut fields);
                if !fields.is_empty() {
                    write_comma_if_needed(out);
                    out.push_str(&fields);
                }
            }
            value if field.sent && !field.embedded => write_json_fields([(&*field.json, value)], out),
            _ => {}
        }
    }
}

fn write_json_fields<'a>(fields: impl IntoIterator<Item = (&'a str, &'a Value)>, out: &mut String) {
    for (name, value) in fields {
        write_comma_if_needed(out);
        out.push_str(&quote_json(name));
        out.push(':');
        write_json(value, out);
    }
}

/// Writes a comma, unless an object has just been opened.
fn write_comma_if_needed(out: &mut String) {
    if !out.is_empty() && !out.ends_with('{') {
        out.push(',');
    }
}

fn quote_json(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Converts JSON the way Go decodes it into `interface{}`.
impl From<&serde_json::Value> for Value {
    fn from(value: &serde_json::Value) -> Self {
        match value {
            serde_json::Value::Null => Self::Nil,
            serde_json::Value::Bool(flag) => Self::Bool(*flag),
            serde_json::Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(whole), _) => Self::Int(whole.into()),
                (_, Some(whole)) => Self::Int(whole.into()),
                // Keep the original digits for printing.
                _ => Self::Shown(Arc::new(StringerValue {
                    text: number.to_string(),
                    plain: Self::Float(number.as_f64().unwrap_or_default()),
                    kind: "json.Number",
                })),
            },
            serde_json::Value::String(text) => Self::new_string(text),
            serde_json::Value::Array(list) => Self::List(list.iter().map(Self::from).collect()),
            serde_json::Value::Object(map) => Self::new_map(map.iter().map(|(key, value)| (key.clone(), value.into()))),
        }
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}
