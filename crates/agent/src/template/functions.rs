//! The functions that a task's templates may call, in addition to Go's built-in ones.
//!
//! `eq`, `ne` and `urlquery` differ from Go's. They behave as in versions 0.1 to 0.3, so that a template renders the
//! same on every node of a swarm, and after an upgrade.

use super::TemplateValues;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use skep_gotemplate::{FunctionRegistry, Value};
use std::collections::BTreeMap;

/// The ASCII characters that `urlquery` percent-encodes.
const URL_ESCAPED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'#').add(b'`').add(b'?').add(b'{').add(b'}');

type TemplateFunctionResult = Result<Value, String>;

/// Returns the functions for templates in a task's spec.
pub(super) fn spec_template_functions() -> FunctionRegistry {
    let mut functions = FunctionRegistry::go_builtins();
    functions.add("join", join_strings);
    functions.add("eq", template_eq);
    functions.add("ne", template_ne);
    functions.add("urlquery", url_query_escape);
    functions
}

/// Returns the template functions that are available when rendering a secret or config whose text is `template`.
pub(super) fn file_template_functions(template: &str, values: &TemplateValues) -> FunctionRegistry {
    let mut functions = spec_template_functions();
    let env = values.env.clone();
    functions.add("env", move |arguments| {
        let name = string_argument("env", arguments)?;
        Ok(Value::new_string(env.get(name).map_or("", String::as_str)))
    });
    for (kind, contents) in [("secret", &values.secrets), ("config", &values.configs)] {
        let files = SecretOrConfigLookup::new(kind, contents, template);
        functions.add(kind, move |arguments| files.look_up_content(arguments));
    }
    functions
}

/// Implements the template function `secret` or `config`, which returns a file's content by its target name.
struct SecretOrConfigLookup {
    kind: &'static str,
    /// The contents by target name; `None` for a content that is not UTF-8.
    contents: BTreeMap<String, Option<Value>>,
    template: String,
}

impl SecretOrConfigLookup {
    fn new(kind: &'static str, contents: &BTreeMap<String, Vec<u8>>, template: &str) -> Self {
        let as_text = |data: &[u8]| std::str::from_utf8(data).ok().map(Value::new_string);
        let contents = contents.iter().map(|(name, data)| (name.clone(), as_text(data))).collect();
        Self { kind, contents, template: template.to_owned() }
    }

    fn look_up_content(&self, arguments: &[Value]) -> TemplateFunctionResult {
        let kind = self.kind;
        let name = string_argument(kind, arguments)?;
        match self.contents.get(name) {
            Some(Some(content)) => Ok(content.clone()),
            Some(None) => Err(format!("{kind} target {name} is not text")),
            None if self.template.contains(&format!("\"{name}\"")) => Err(format!("{kind} target {name} not found")),
            // A computed name could be the content of a secret.
            None => Err(format!("{kind} target not found")),
        }
    }
}

fn string_argument<'a>(function: &str, arguments: &'a [Value]) -> Result<&'a str, String> {
    match arguments {
        [Value::Text(text)] => Ok(text),
        _ => Err(format!("{function} requires exactly 1 argument, a string")),
    }
}

/// Joins strings with the first argument, as in `join "-" .Service.Name .Task.Slot`.
fn join_strings(arguments: &[Value]) -> TemplateFunctionResult {
    let strings: Option<Vec<&str>> = arguments.iter().map(as_string).collect();
    let Some([separator, words @ ..]) = strings.as_deref() else {
        return Err("join requires a separator and strings".into());
    };
    if separator.len().saturating_mul(words.len().saturating_sub(1)) > super::OUTPUT_BYTES_MAX {
        return Err(format!("the result is larger than {} bytes", super::OUTPUT_BYTES_MAX));
    }
    Ok(Value::from(words.join(separator)))
}

fn as_string(value: &Value) -> Option<&str> {
    match value {
        Value::Text(text) => Some(text),
        _ => None,
    }
}

/// Whether the first argument equals all others.
fn template_eq(arguments: &[Value]) -> TemplateFunctionResult {
    match arguments {
        [first, others @ ..] if !others.is_empty() => {
            Ok(Value::Bool(others.iter().all(|other| are_values_equal(first, other))))
        }
        _ => Err(format!("wrong number of args for eq: want at least 2 got {}", arguments.len())),
    }
}

fn template_ne(arguments: &[Value]) -> TemplateFunctionResult {
    match arguments {
        [left, right] => Ok(Value::Bool(!are_values_equal(left, right))),
        _ => Err(format!("wrong number of args for ne: want 2 got {}", arguments.len())),
    }
}

/// Compares two values. Values of different types are unequal, where Go would fail.
fn are_values_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Text(left), Value::Text(right)) => left == right,
        (Value::Int(left), Value::Int(right)) => left == right,
        (Value::Float(left), Value::Float(right)) => left == right,
        (Value::Bool(left), Value::Bool(right)) => left == right,
        (Value::Map(left), Value::Map(right)) => std::sync::Arc::ptr_eq(left, right),
        (Value::Nil, Value::Nil) => true,
        _ => false,
    }
}

fn url_query_escape(arguments: &[Value]) -> TemplateFunctionResult {
    let text = string_argument("urlquery", arguments)?;
    Ok(Value::from(utf8_percent_encode(text, URL_ESCAPED).to_string()))
}
