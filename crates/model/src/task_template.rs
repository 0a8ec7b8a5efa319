//! The functions and values of Go templates in a task's spec. The agent renders these templates, and the planner uses
//! the same definitions to learn the names of a task's volumes.
//!
//! `eq`, `ne` and `urlquery` differ from Go's. They behave as in versions 0.1 to 0.3, so that a template renders the
//! same on every node of a swarm, and after an upgrade.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use skep_gotemplate::{FunctionRegistry, GoMap, Template, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of a rendered template: twice the largest config.
pub const OUTPUT_BYTES_MAX: usize = 2 << 20;
/// Go's output for a missing field.
pub const NO_VALUE: &str = "<no value>";
/// The error for a template that prints a missing field.
pub const MISSING_FIELD: &str = "the template refers to a field that does not exist";
/// The ASCII characters that `urlquery` percent-encodes.
const URL_ESCAPED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'#').add(b'`').add(b'?').add(b'{').add(b'}');

pub type TemplateFunctionResult = Result<Value, String>;

/// Returns the functions for templates in a task's spec.
pub fn spec_template_functions() -> FunctionRegistry {
    let mut functions = FunctionRegistry::go_builtins();
    functions.add("join", template_join);
    functions.add("eq", template_eq);
    functions.add("ne", template_ne);
    functions.add("urlquery", url_query_escape);
    // Go prints a missing field as `<nil>`, which would start the task with a wrong setting.
    for name in ["print", "printf", "println"] {
        let print = Arc::clone(functions.get(name).expect("Go has the three print functions built in"));
        functions.add(name, move |arguments| {
            if arguments.iter().any(|argument| matches!(argument, Value::Nil)) {
                return Err(MISSING_FIELD.to_owned());
            }
            print(arguments)
        });
    }
    functions
}

/// Whether a text in a task's spec is plain or a template that can be parsed. Rendering can still fail, because it
/// depends on the node and the task.
pub fn has_valid_template_syntax(text: &str) -> bool {
    !text.contains("{{") || Template::parse(text, spec_template_functions()).is_ok()
}

/// Builds the value that a template reads as `.Service`.
pub fn service_template_value(id: &str, name: &str, labels: &BTreeMap<String, String>) -> Value {
    let labels = build_template_map(labels.iter().map(|(key, value)| (key.as_str(), Value::new_string(value))));
    build_template_map([("ID", Value::new_string(id)), ("Name", Value::new_string(name)), ("Labels", labels)])
}

/// Builds a map value for Go templates, in which the template function `index` yields an empty string for a missing
/// key.
pub fn build_template_map<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let entries = entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    Value::Map(Arc::new(GoMap { entries, is_nil: false, zero: Value::new_string("") }))
}

/// Returns the only argument of the template function named `function`.
///
/// # Errors
/// The arguments are not exactly one string.
pub fn string_argument<'a>(function: &str, arguments: &'a [Value]) -> Result<&'a str, String> {
    match arguments {
        [Value::Text(text)] => Ok(text),
        _ => Err(format!("{function} requires exactly 1 argument, a string")),
    }
}

/// Joins strings with the first argument, as in `join "-" .Service.Name .Task.Slot`.
fn template_join(arguments: &[Value]) -> TemplateFunctionResult {
    let strings: Option<Vec<&str>> = arguments.iter().map(as_string).collect();
    let Some([separator, words @ ..]) = strings.as_deref() else {
        return Err("join requires a separator and strings".into());
    };
    if separator.len().saturating_mul(words.len().saturating_sub(1)) > OUTPUT_BYTES_MAX {
        return Err(format!("the result is larger than {} bytes", OUTPUT_BYTES_MAX));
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
        (Value::Map(left), Value::Map(right)) => Arc::ptr_eq(left, right),
        (Value::Nil, Value::Nil) => true,
        _ => false,
    }
}

fn url_query_escape(arguments: &[Value]) -> TemplateFunctionResult {
    let text = string_argument("urlquery", arguments)?;
    Ok(Value::from(utf8_percent_encode(text, URL_ESCAPED).to_string()))
}
