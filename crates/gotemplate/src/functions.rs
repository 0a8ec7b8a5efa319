//! Go's built-in template functions and those that Docker adds.

use crate::go_fmt::{format_default, sprintf};
use crate::value::{TemplateFunction, Value};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of the padding or text that a function may produce, so that a template cannot exhaust memory.
const TEXT_BYTES_MAX: usize = 16 << 20;
/// The characters that are percent-encoded in a URL's query values.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

type CallResult = Result<Value, String>;

/// The functions available to a template, by name.
#[derive(Clone)]
pub struct FunctionRegistry(BTreeMap<&'static str, TemplateFunction>);

impl FunctionRegistry {
    /// Returns the built-in functions of Go's `text/template`.
    pub fn go_builtins() -> Self {
        let mut functions = Self(BTreeMap::new());
        for (name, function) in GO {
            functions.add(name, function);
        }
        functions
    }

    /// Returns Go's built-in functions and those of docker's `--format`.
    pub fn docker_builtins() -> Self {
        let mut functions = Self::go_builtins();
        for (name, function) in DOCKER {
            functions.add(name, function);
        }
        functions
    }

    /// Adds a function, or replaces the one of this name.
    pub fn add(&mut self, name: &'static str, function: impl Fn(&[Value]) -> CallResult + Send + Sync + 'static) {
        self.0.insert(name, Arc::new(function));
    }

    /// Returns the function of this name.
    pub fn get(&self, name: &str) -> Option<&TemplateFunction> {
        self.0.get(name)
    }
}

type BuiltinFunction = fn(&[Value]) -> CallResult;

/// Go's built-in template functions by name. The entries for `and` and `or` are only placeholders, because the
/// evaluator implements these two itself in order to short-circuit them.
const GO: [(&str, BuiltinFunction); 18] = [
    ("and", |_| Ok(Value::Nil)),
    ("or", |_| Ok(Value::Nil)),
    ("not", |arguments| require_one_argument("not", arguments).map(|value| Value::Bool(!value.is_truthy()))),
    ("len", builtin_len),
    ("index", builtin_index),
    ("slice", builtin_slice),
    ("print", |arguments| Ok(Value::from(concat_values(arguments)))),
    ("printf", builtin_printf),
    ("println", |arguments| Ok(Value::from(arguments.iter().map(format_default).collect::<Vec<_>>().join(" ") + "\n"))),
    ("html", |arguments| Ok(Value::from(html_escape(&concat_values(arguments))))),
    ("js", |arguments| Ok(Value::from(js_escape(&concat_values(arguments))))),
    ("urlquery", |arguments| {
        Ok(Value::from(utf8_percent_encode(&concat_values(arguments), QUERY).to_string().replace("%20", "+")))
    }),
    ("eq", builtin_eq),
    ("ne", |arguments| match arguments {
        [_, _] => builtin_eq(arguments).map(|same| Value::Bool(!same.is_truthy())),
        _ => Err(argument_count_message("ne", "2", arguments)),
    }),
    ("lt", |arguments| eval_ordering_builtin("lt", arguments, Ordering::is_lt)),
    ("le", |arguments| eval_ordering_builtin("le", arguments, Ordering::is_le)),
    ("gt", |arguments| eval_ordering_builtin("gt", arguments, Ordering::is_gt)),
    ("ge", |arguments| eval_ordering_builtin("ge", arguments, Ordering::is_ge)),
];

const DOCKER: [(&str, BuiltinFunction); 8] = [
    ("json", |arguments| require_one_argument("json", arguments).map(|value| Value::from(value.to_json()))),
    ("join", builtin_join),
    ("split", |arguments| match arguments {
        [Value::Text(text), Value::Text(separator)] => Ok(split_to_list(text, separator)),
        _ => Err(wrong_arguments_message("split", "a text and a separator", arguments)),
    }),
    ("lower", |arguments| require_one_string_argument("lower", arguments).map(|text| Value::from(text.to_lowercase()))),
    ("upper", |arguments| require_one_string_argument("upper", arguments).map(|text| Value::from(text.to_uppercase()))),
    ("title", |arguments| require_one_string_argument("title", arguments).map(|text| Value::from(to_title_case(text)))),
    ("pad", builtin_pad),
    ("truncate", |arguments| match arguments {
        [Value::Text(text), Value::Int(length)] => Ok(Value::from(truncate_text(text, *length))),
        _ => Err(wrong_arguments_message("truncate", "a text and a length", arguments)),
    }),
];

fn argument_count_message(name: &str, wanted: &str, arguments: &[Value]) -> String {
    format!("wrong number of args for {name}: want {wanted} got {}", arguments.len())
}

fn wrong_arguments_message(name: &str, wanted: &str, arguments: &[Value]) -> String {
    let given: Vec<String> = arguments.iter().map(Value::type_name).collect();
    format!("{name} wants {wanted}; got {}", given.join(", "))
}

fn require_one_argument<'a>(name: &str, arguments: &'a [Value]) -> Result<&'a Value, String> {
    match arguments {
        [value] => Ok(value),
        _ => Err(argument_count_message(name, "1", arguments)),
    }
}

fn require_one_string_argument<'a>(name: &str, arguments: &'a [Value]) -> Result<&'a str, String> {
    match require_one_argument(name, arguments)? {
        Value::Text(text) => Ok(text),
        other => Err(format!("wrong type for value; expected string; got {}", other.type_name())),
    }
}

/// Concatenates values like Go's `Sprint`, with spaces only between operands that are not strings.
fn concat_values(arguments: &[Value]) -> String {
    let mut out = String::new();
    let mut after_text = true;
    for (number, value) in arguments.iter().enumerate() {
        let is_text = matches!(value, Value::Text(_));
        out.push_str(if number > 0 && !is_text && !after_text { " " } else { "" });
        out.push_str(&format_default(value));
        after_text = is_text;
    }
    out
}

fn builtin_printf(arguments: &[Value]) -> CallResult {
    match arguments {
        [Value::Text(pattern), rest @ ..] => Ok(Value::from(sprintf(pattern, rest))),
        [] => Err(argument_count_message("printf", "at least 1", arguments)),
        [other, ..] => Err(format!("wrong type for value; expected string; got {}", other.type_name())),
    }
}

fn builtin_len(arguments: &[Value]) -> CallResult {
    let length = match require_one_argument("len", arguments)? {
        Value::Text(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        Value::List(list) => list.len(),
        Value::NilList => 0,
        Value::Map(map) => map.entries.len(),
        Value::Nil | Value::NilPointer(_) => return Err("len of nil pointer".into()),
        other => return Err(format!("len of type {}", other.type_name())),
    };
    Ok(integer_value(length))
}

fn integer_value(number: usize) -> Value {
    Value::Int(i128::try_from(number).unwrap_or(i128::MAX))
}

fn builtin_index(arguments: &[Value]) -> CallResult {
    let [first, keys @ ..] = arguments else { return Err(argument_count_message("index", "at least 1", arguments)) };
    keys.iter().try_fold(first.clone(), |value, key| {
        let place = |length: usize| match key.underlying_value() {
            Value::Int(at) => {
                usize::try_from(*at).ok().filter(|at| *at < length).ok_or_else(|| format!("index out of range: {at}"))
            }
            other => Err(format!("cannot index slice/array with type {}", other.type_name())),
        };
        match &value {
            Value::Map(map) => match key {
                Value::Text(key) => Ok(map.entries.get(&**key).unwrap_or(&map.zero).clone()),
                other => Err(format!("value has type {}; should be string", other.type_name())),
            },
            Value::List(list) => Ok(list[place(list.len())?].clone()),
            Value::NilList => place(0).map(|_| Value::Nil),
            Value::Bytes(bytes) => Ok(Value::Int(bytes[place(bytes.len())?].into())),
            Value::Text(text) => Ok(Value::Int(text.as_bytes()[place(text.len())?].into())),
            Value::Nil => Err("index of untyped nil".into()),
            Value::NilPointer(_) => Err("index of nil pointer".into()),
            other => Err(format!("can't index item of type {}", other.type_name())),
        }
    })
}

fn builtin_slice(arguments: &[Value]) -> CallResult {
    let [value, ends @ ..] = arguments else { return Err(argument_count_message("slice", "at least 1", arguments)) };
    let length = match value {
        Value::Text(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        Value::List(list) => list.len(),
        Value::NilList => 0,
        other => return Err(format!("can't slice item of type {}", other.type_name())),
    };
    let mut places = [0, length];
    for (place, end) in places.iter_mut().zip(ends) {
        *place = match end.underlying_value() {
            Value::Int(at) => usize::try_from(*at).ok().filter(|at| *at <= length),
            other => return Err(format!("cannot index slice/array with type {}", other.type_name())),
        }
        .ok_or_else(|| format!("index out of range: {}", format_default(end)))?;
    }
    let [begin, end] = places;
    if ends.len() > 2 || begin > end {
        return Err(format!("invalid slice index: {begin} > {end}"));
    }
    Ok(match value {
        Value::Text(text) => Value::from(String::from_utf8_lossy(&text.as_bytes()[begin..end]).into_owned()),
        Value::Bytes(bytes) => Value::Bytes(bytes[begin..end].into()),
        Value::List(list) => Value::List(list[begin..end].into()),
        _ => Value::NilList,
    })
}

/// Compares two values of the same type.
fn compare_values(a: &Value, b: &Value) -> Result<Option<Ordering>, String> {
    match (a.underlying_value(), b.underlying_value()) {
        (Value::Int(a), Value::Int(b)) => Ok(Some(a.cmp(b))),
        (Value::Float(a), Value::Float(b)) => Ok(a.partial_cmp(b)),
        (Value::Text(a), Value::Text(b)) => Ok(Some(a.cmp(b))),
        (Value::Bool(a), Value::Bool(b)) => Ok(Some(a.cmp(b))),
        _ => Err(format!("incompatible types for comparison: {} and {}", a.type_name(), b.type_name())),
    }
}

/// Implements `eq`: whether the first argument equals any of the others.
fn builtin_eq(arguments: &[Value]) -> CallResult {
    let [first, others @ ..] = arguments else { return Err(argument_count_message("eq", "at least 1", arguments)) };
    if others.is_empty() {
        return Err("missing argument for comparison".into());
    }
    for other in others {
        let is_nil = |value: &Value| matches!(value, Value::Nil | Value::NilPointer(_) | Value::NilList);
        let same = match (is_nil(first), is_nil(other)) {
            (true, true) => true,
            (true, false) | (false, true) => false,
            _ => compare_values(first, other)? == Some(Ordering::Equal),
        };
        if same {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}

fn eval_ordering_builtin(name: &str, arguments: &[Value], holds: fn(Ordering) -> bool) -> CallResult {
    match arguments {
        [Value::Bool(_), Value::Bool(_)] => Err("invalid type for comparison".into()),
        [a, b] => compare_values(a, b).map(|order| Value::Bool(order.is_some_and(holds))),
        _ => Err(argument_count_message(name, "2", arguments)),
    }
}

fn html_escape(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        match c {
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\0' => out.push(char::REPLACEMENT_CHARACTER),
            c => out.push(c),
        }
    }
    out
}

/// Escapes text for a JavaScript string.
fn js_escape(text: &str) -> String {
    let escaped = |c: char| match c {
        '\\' | '\'' | '"' => format!("\\{c}"),
        '<' | '>' | '&' | '=' => format!("\\u{:04X}", u32::from(c)),
        c if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        c => c.to_string(),
    };
    text.chars().map(escaped).collect()
}

fn builtin_join(arguments: &[Value]) -> CallResult {
    let (Some(list), Some(Value::Text(separator)), 2) =
        (arguments.first().and_then(Value::as_list), arguments.get(1), arguments.len())
    else {
        return Err(wrong_arguments_message("join", "a list and a separator", arguments));
    };
    let words: Vec<String> = list.iter().map(format_default).collect();
    if words.len().saturating_mul(separator.len()) > TEXT_BYTES_MAX {
        return Err(format!("the result is larger than {TEXT_BYTES_MAX} bytes"));
    }
    Ok(Value::from(words.join(separator)))
}

fn split_to_list(text: &str, separator: &str) -> Value {
    match separator {
        "" => Value::List(text.chars().map(|c| Value::from(c.to_string())).collect()),
        separator => Value::List(text.split(separator).map(Value::new_string).collect()),
    }
}

/// Capitalizes the first letter of each word.
fn to_title_case(text: &str) -> String {
    let mut previous = ' ';
    let mut out = String::new();
    for c in text.chars() {
        let within = previous.is_alphanumeric() || previous == '_';
        match within {
            true => out.push(c),
            false => out.extend(c.to_uppercase()),
        }
        previous = c;
    }
    out
}

fn builtin_pad(arguments: &[Value]) -> CallResult {
    let [Value::Text(text), Value::Int(before), Value::Int(after)] = arguments else {
        return Err(wrong_arguments_message("pad", "a text and the blanks before and after it", arguments));
    };
    let blanks = |count: &i128| {
        let count = usize::try_from(*count).map_err(|_| "a negative number of blanks".to_owned())?;
        if count > TEXT_BYTES_MAX { Err(format!("more than {TEXT_BYTES_MAX} blanks")) } else { Ok(" ".repeat(count)) }
    };
    match &**text {
        "" => Ok(Value::new_string("")),
        text => Ok(Value::from(format!("{}{text}{}", blanks(before)?, blanks(after)?))),
    }
}

/// Truncates text to at most `length` bytes, at a character boundary.
fn truncate_text(text: &str, length: i128) -> String {
    let length = usize::try_from(length).unwrap_or(0).min(text.len());
    text[..text.floor_char_boundary(length)].to_owned()
}

/// Returns the template functions for rendering a table's header row. They are Docker's usual functions, except that
/// `json` and `truncate` leave the column titles unchanged.
pub(crate) fn table_header_functions() -> FunctionRegistry {
    let mut functions = FunctionRegistry::docker_builtins();
    let same = |arguments: &[Value]| Ok(arguments.first().cloned().unwrap_or(Value::Nil));
    functions.add("json", same);
    functions.add("truncate", same);
    functions
}
