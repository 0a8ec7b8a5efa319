//! Values as templates see them: JSON, and what Go's types add to it.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A function or method that templates may call.
pub type Function = Arc<dyn Fn(&[Value]) -> Result<Value, String> + Send + Sync>;

/// A value with as much of its Go type as the output depends on. Clones are cheap.
#[derive(Clone)]
pub enum Value {
    /// Nothing in an interface: `<no value>` where it stands alone.
    Nil,
    /// A pointer to nothing of this type: `<nil>`, and it has no fields.
    NilPointer(Arc<str>),
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(Arc<str>),
    Bytes(Arc<[u8]>),
    List(Arc<[Value]>),
    /// A list that was never made: empty, and `null` in JSON.
    NilList,
    Map(Arc<Map>),
    Struct(Arc<Struct>),
    /// A value with a text of its own, such as a time or a duration.
    Shown(Arc<Shown>),
    /// A method: called where it is named.
    Method(Function),
}

/// A map with texts for keys, in their order.
pub struct Map {
    pub entries: BTreeMap<String, Value>,
    /// It was never made: empty, and `null` in JSON.
    pub is_nil: bool,
    /// The zero value of the map's type: what `index` gives for a key that is not there.
    pub zero: Value,
}

/// A struct: fields in the order of their declaration.
pub struct Struct {
    pub name: Arc<str>,
    pub fields: Vec<Field>,
}

/// A field of a struct.
pub struct Field {
    pub name: Arc<str>,
    /// Its name in JSON.
    pub json: Arc<str>,
    pub value: Value,
    /// JSON had it: `json` gives only such fields.
    pub sent: bool,
    /// Its own fields can be named as if they were the struct's.
    pub embedded: bool,
}

/// A value with a printed form of its own: see [`Value::Shown`].
pub struct Shown {
    /// The printed form.
    pub text: String,
    /// The value for comparisons, arithmetic and JSON.
    pub plain: Value,
    /// The name of its type.
    pub kind: &'static str,
}

impl Value {
    /// A text.
    pub fn text(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// A map whose missing keys are nothing, as those of any JSON object.
    pub fn map(entries: impl IntoIterator<Item = (String, Self)>) -> Self {
        Self::Map(Arc::new(Map { entries: entries.into_iter().collect(), is_nil: false, zero: Self::Nil }))
    }

    /// Rows of lists: each field has a name only.
    pub fn row(name: &str, fields: impl IntoIterator<Item = (String, Self)>) -> Self {
        let field = |(name, value): (String, Self)| {
            let name: Arc<str> = name.into();
            let sent = !matches!(value, Self::Method(_));
            Field { json: name.clone(), name, value, sent, embedded: false }
        };
        Self::Struct(Arc::new(Struct { name: name.into(), fields: fields.into_iter().map(field).collect() }))
    }

    /// The value behind a [`Value::Shown`].
    pub(crate) fn plain(&self) -> &Self {
        match self {
            Self::Shown(shown) => shown.plain.plain(),
            other => other,
        }
    }

    /// The items of a list.
    pub(crate) fn items(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(list),
            Self::NilList => Some(&[]),
            _ => None,
        }
    }

    /// Whether `if` takes it for true: neither zero nor empty.
    pub(crate) fn is_true(&self) -> bool {
        match self {
            Self::Nil | Self::NilPointer(_) | Self::NilList => false,
            Self::Bool(flag) => *flag,
            Self::Int(number) => *number != 0,
            Self::Float(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::Bytes(bytes) => !bytes.is_empty(),
            Self::List(list) => !list.is_empty(),
            Self::Map(map) => !map.entries.is_empty(),
            Self::Shown(shown) => shown.plain.is_true(),
            Self::Struct(_) | Self::Method(_) => true,
        }
    }

    /// The name Go has for the type.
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

    /// The value as JSON, with a struct's fields in their order.
    pub fn to_json(&self) -> String {
        let mut out = String::new();
        write_json(self, &mut out);
        out
    }
}

impl Struct {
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
        Value::Float(number) => out.push_str(&crate::float::json_number(*number)),
        Value::Text(text) => out.push_str(&quoted(text)),
        Value::Bytes(bytes) => {
            use base64::Engine as _;
            out.push_str(&quoted(&base64::engine::general_purpose::STANDARD.encode(bytes)));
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
            write_fields(map.entries.iter().map(|(key, value)| (key.as_str(), value)), out);
            out.push('}');
        }
        Value::Struct(body) => {
            out.push('{');
            write_struct(body, out);
            out.push('}');
        }
        Value::Shown(shown) => write_json(&shown.plain, out),
    }
}

/// Writes the fields without the braces, so that embedded structs lie flat.
fn write_struct(body: &Struct, out: &mut String) {
    for field in &body.fields {
        match &field.value {
            Value::Struct(inner) if field.embedded => {
                let mut fields = String::new();
                write_struct(inner, &mut fields);
                if !fields.is_empty() {
                    separate(out);
                    out.push_str(&fields);
                }
            }
            value if field.sent && !field.embedded => write_fields([(&*field.json, value)], out),
            _ => {}
        }
    }
}

fn write_fields<'a>(fields: impl IntoIterator<Item = (&'a str, &'a Value)>, out: &mut String) {
    for (name, value) in fields {
        separate(out);
        out.push_str(&quoted(name));
        out.push(':');
        write_json(value, out);
    }
}

/// A comma, unless an object has just begun.
fn separate(out: &mut String) {
    if !out.is_empty() && !out.ends_with('{') {
        out.push(',');
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Any JSON, as Go decodes it without a type.
impl From<&serde_json::Value> for Value {
    fn from(value: &serde_json::Value) -> Self {
        match value {
            serde_json::Value::Null => Self::Nil,
            serde_json::Value::Bool(flag) => Self::Bool(*flag),
            serde_json::Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(whole), _) => Self::Int(whole.into()),
                (_, Some(whole)) => Self::Int(whole.into()),
                // Printed with the digits that it came with.
                _ => Self::Shown(Arc::new(Shown {
                    text: number.to_string(),
                    plain: Self::Float(number.as_f64().unwrap_or_default()),
                    kind: "json.Number",
                })),
            },
            serde_json::Value::String(text) => Self::text(text),
            serde_json::Value::Array(list) => Self::List(list.iter().map(Self::from).collect()),
            serde_json::Value::Object(map) => Self::map(map.iter().map(|(key, value)| (key.clone(), value.into()))),
        }
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}
