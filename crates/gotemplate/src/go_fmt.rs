//! Formats values like Go's `fmt` package, with `%v` and all other verbs.

use crate::float_format::{format_shortest, format_significant_digits, to_go_exponent};
use crate::value::{GoStruct, Value};
use std::fmt::Write as _;

/// Maximum width or precision, as in Go.
const WIDTH_MAX: usize = 1_000_000;

/// Maximum size in bytes of a string after padding it to a `printf` width. This is larger than the output limit of any
/// template.
const TEXT_BYTES_MAX: usize = 64 << 20;

/// The flags, width and precision between `%` and the verb.
#[derive(Clone, Copy, Default)]
pub(crate) struct FormatSpec {
    pub(crate) minus: bool,
    pub(crate) plus: bool,
    pub(crate) sharp: bool,
    pub(crate) space: bool,
    pub(crate) zero: bool,
    pub(crate) width: Option<usize>,
    pub(crate) precision: Option<usize>,
}

/// Formats a value with `%v`.
pub(crate) fn format_default(value: &Value) -> String {
    let mut out = String::new();
    write_value(&mut out, value, 'v', FormatSpec::default());
    out
}

/// Prints one value with one verb.
pub(crate) fn write_value(out: &mut String, value: &Value, verb: char, flags: FormatSpec) {
    // A width applies to each item of a list or map, so one verb could otherwise exhaust memory.
    if out.len() > TEXT_BYTES_MAX {
        return;
    }
    match (value, verb) {
        (_, 'T') => write_padded(out, &value.type_name(), flags),
        (Value::Nil | Value::NilPointer(_), 'v') => write_padded(out, "<nil>", flags),
        (Value::Nil | Value::NilPointer(_), _) => {
            let _ = write!(out, "%!{verb}(<nil>)");
        }
        (Value::Shown(shown), 'v' | 's' | 'q' | 'x' | 'X') => {
            write_value(out, &Value::new_string(&shown.text), if verb == 'v' { 's' } else { verb }, flags);
        }
        (Value::Shown(shown), _) => write_value(out, &shown.plain, verb, flags),
        (Value::Bool(flag), 'v' | 't') => write_padded(out, if *flag { "true" } else { "false" }, flags),
        (Value::Int(number), _) => write_integer(out, *number, verb, flags),
        (Value::Float(number), _) => write_float(out, *number, verb, flags),
        (Value::Text(text), _) => write_string(out, text, verb, flags),
        (Value::Bytes(bytes), 's' | 'q' | 'x' | 'X') => write_bytes_as_text(out, bytes, verb, flags),
        (Value::Bytes(bytes), _) => {
            write_list(out, bytes.iter().map(|byte| Value::Int((*byte).into())), verb, flags);
        }
        (Value::List(items), _) => write_list(out, items.iter().cloned(), verb, flags),
        (Value::NilList, _) => out.push_str("[]"),
        (Value::Map(map), _) => {
            out.push_str("map[");
            for (number, (key, item)) in map.entries.iter().enumerate() {
                out.push_str(if number > 0 { " " } else { "" });
                write_string(out, key, verb, flags);
                out.push(':');
                write_value(out, item, verb, flags);
            }
            out.push(']');
        }
        (Value::Struct(body), _) => write_struct_fields(out, body, verb, flags),
        (Value::Bool(_) | Value::Method(_), _) => write_bad_verb(out, value, verb),
    }
}

fn write_list(out: &mut String, items: impl Iterator<Item = Value>, verb: char, flags: FormatSpec) {
    out.push('[');
    for (number, item) in items.enumerate() {
        out.push_str(if number > 0 { " " } else { "" });
        write_value(out, &item, verb, flags);
    }
    out.push(']');
}

fn write_struct_fields(out: &mut String, body: &GoStruct, verb: char, flags: FormatSpec) {
    out.push('{');
    let shown = body.fields.iter().filter(|field| !matches!(field.value, Value::Method(_)));
    for (number, field) in shown.enumerate() {
        out.push_str(if number > 0 { " " } else { "" });
        if flags.plus || flags.sharp {
            let _ = write!(out, "{}:", field.name);
        }
        write_value(out, &field.value, verb, flags);
    }
    out.push('}');
}

/// Writes Go's message for a verb that does not fit the value, such as `%!d(string=web)`.
fn write_bad_verb(out: &mut String, value: &Value, verb: char) {
    let _ = write!(out, "%!{verb}({}={})", value.type_name(), format_default(value));
}

fn write_padded(out: &mut String, text: &str, flags: FormatSpec) {
    let missing = flags.width.unwrap_or(0).min(WIDTH_MAX).saturating_sub(text.chars().count());
    if flags.minus {
        out.push_str(text);
        out.extend(std::iter::repeat_n(' ', missing));
    } else {
        out.extend(std::iter::repeat_n(if flags.zero { '0' } else { ' ' }, missing));
        out.push_str(text);
    }
}

fn write_string(out: &mut String, text: &str, verb: char, flags: FormatSpec) {
    let cut: String = match flags.precision {
        Some(count) if verb != 'x' && verb != 'X' => text.chars().take(count).collect(),
        _ => text.to_owned(),
    };
    match verb {
        'v' if flags.sharp => write_padded(out, &quote_go_string(&cut), flags),
        'v' | 's' => write_padded(out, &cut, flags),
        'q' if flags.sharp && !cut.contains('`') => write_padded(out, &format!("`{cut}`"), flags),
        'q' => write_padded(out, &quote_go_string(&cut), flags),
        'x' | 'X' => write_bytes_as_text(out, text.as_bytes(), verb, flags),
        _ => write_bad_verb(out, &Value::new_string(text), verb),
    }
}

fn write_bytes_as_text(out: &mut String, bytes: &[u8], verb: char, flags: FormatSpec) {
    if !matches!(verb, 'x' | 'X') {
        return write_string(out, &String::from_utf8_lossy(bytes), verb, flags);
    }
    let shown = &bytes[..bytes.len().min(flags.precision.unwrap_or(usize::MAX))];
    let prefix = if flags.sharp && !shown.is_empty() { "0x" } else { "" };
    let between = if flags.space { " " } else { "" };
    let digits: Vec<String> = shown.iter().map(|byte| format!("{byte:02x}")).collect();
    let text = format!("{prefix}{}", digits.join(between));
    write_padded(out, &if verb == 'X' { text.to_uppercase() } else { text }, flags);
}

fn write_integer(out: &mut String, number: i128, verb: char, flags: FormatSpec) {
    let size = number.unsigned_abs();
    let (prefix, digits) = match verb {
        'v' | 'd' => ("", size.to_string()),
        'b' => (if flags.sharp { "0b" } else { "" }, format!("{size:b}")),
        'o' => (if flags.sharp { "0" } else { "" }, format!("{size:o}")),
        'O' => ("0o", format!("{size:o}")),
        'x' => (if flags.sharp { "0x" } else { "" }, format!("{size:x}")),
        'X' => (if flags.sharp { "0X" } else { "" }, format!("{size:X}")),
        'c' | 'q' | 'U' => {
            let letter = u32::try_from(number).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
            let text = match verb {
                'c' => letter.to_string(),
                'q' => format!("'{}'", if letter == '\'' { "\\'".to_owned() } else { escape_char(letter) }),
                _ => format!("U+{number:04X}"),
            };
            return write_padded(out, &text, FormatSpec { zero: false, ..flags });
        }
        _ => return write_bad_verb(out, &Value::Int(number), verb),
    };
    let sign = match number {
        ..0 => "-",
        _ if flags.plus && verb != 'v' => "+",
        _ if flags.space => " ",
        _ => "",
    };
    let wanted = match (flags.precision, flags.width) {
        (Some(digits), _) => digits.min(WIDTH_MAX),
        (None, Some(width)) if flags.zero && !flags.minus => width.min(WIDTH_MAX).saturating_sub(sign.len()),
        _ => 0,
    };
    let zeros = "0".repeat(wanted.saturating_sub(digits.len()));
    write_padded(out, &format!("{sign}{prefix}{zeros}{digits}"), FormatSpec { zero: false, ..flags });
}

fn write_float(out: &mut String, number: f64, verb: char, flags: FormatSpec) {
    let size = number.abs();
    let digits = match (verb, flags.precision) {
        ('f' | 'F', precision) => format!("{size:.*}", precision.unwrap_or(6).min(WIDTH_MAX)),
        ('e' | 'E', precision) => to_go_exponent(&format!("{size:.*e}", precision.unwrap_or(6).min(WIDTH_MAX))),
        ('v' | 'g' | 'G', None) => format_shortest(size, 6),
        ('v' | 'g' | 'G', Some(precision)) => format_significant_digits(size, precision.clamp(1, 400)),
        _ => return write_bad_verb(out, &Value::Float(number), verb),
    };
    let digits = if matches!(verb, 'E' | 'G') { digits.to_uppercase() } else { digits };
    let sign = match number {
        _ if number.is_sign_negative() => "-",
        _ if flags.plus && verb != 'v' => "+",
        _ if flags.space => " ",
        _ => "",
    };
    let width = flags.width.unwrap_or(0).min(WIDTH_MAX);
    let zeros = if flags.zero && !flags.minus { width.saturating_sub(sign.len() + digits.len()) } else { 0 };
    write_padded(out, &format!("{sign}{}{digits}", "0".repeat(zeros)), FormatSpec { zero: false, ..flags });
}

/// Quotes text as a Go string literal.
pub(crate) fn quote_go_string(text: &str) -> String {
    let inner: String = text.chars().map(|c| if c == '"' { "\\\"".to_owned() } else { escape_char(c) }).collect();
    format!("\"{inner}\"")
}

fn escape_char(c: char) -> String {
    match c {
        '\\' => "\\\\".into(),
        '\u{7}' => "\\a".into(),
        '\u{8}' => "\\b".into(),
        '\u{c}' => "\\f".into(),
        '\n' => "\\n".into(),
        '\r' => "\\r".into(),
        '\t' => "\\t".into(),
        '\u{b}' => "\\v".into(),
        c if u32::from(c) < 0x20 || c == '\u{7f}' => format!("\\x{:02x}", u32::from(c)),
        c if (c.is_control() || c.is_whitespace() || c == '\u{feff}') && c != ' ' => {
            format!("\\u{:04x}", u32::from(c))
        }
        c => c.to_string(),
    }
}

/// Formats arguments like Go's `Sprintf`.
pub(crate) fn sprintf(format: &str, arguments: &[Value]) -> String {
    let mut out = String::new();
    let mut letters = format.chars().peekable();
    // The index of the next argument, and whether the format used an explicit index.
    let mut next = 0;
    let mut chosen = false;
    while let Some(letter) = letters.next() {
        if out.len() > TEXT_BYTES_MAX {
            break;
        }
        if letter != '%' {
            out.push(letter);
            continue;
        }
        let mut flags = FormatSpec::default();
        while let Some(flag) = letters.next_if(|c| "+-# 0".contains(*c)) {
            match flag {
                '+' => flags.plus = true,
                '-' => flags.minus = true,
                '#' => flags.sharp = true,
                ' ' => flags.space = true,
                _ => flags.zero = true,
            }
        }
        parse_argument_index(&mut letters, &mut next, &mut chosen);
        flags.width = parse_width(&mut letters, arguments, &mut next, &mut flags.minus);
        if letters.next_if_eq(&'.').is_some() {
            parse_argument_index(&mut letters, &mut next, &mut chosen);
            flags.precision = Some(parse_width(&mut letters, arguments, &mut next, &mut false).unwrap_or(0));
        }
        parse_argument_index(&mut letters, &mut next, &mut chosen);
        flags.zero &= !flags.minus;
        match (letters.next(), arguments.get(next)) {
            (None, _) => out.push_str("%!(NOVERB)"),
            (Some('%'), _) => out.push('%'),
            (Some(verb), Some(argument)) => {
                write_value(&mut out, argument, verb, flags);
                next += 1;
            }
            (Some(verb), None) => {
                let why = if chosen { "BADINDEX" } else { "MISSING" };
                let _ = write!(out, "%!{verb}({why})");
            }
        }
    }
    if !chosen && next < arguments.len() {
        let more: Vec<String> = arguments[next..]
            .iter()
            .map(|argument| match argument {
                Value::Nil | Value::NilPointer(_) => "<nil>".to_owned(),
                other => format!("{}={}", other.type_name(), format_default(other)),
            })
            .collect();
        let _ = write!(out, "%!(EXTRA {})", more.join(", "));
    }
    out
}

type CharIter<'a> = std::iter::Peekable<std::str::Chars<'a>>;

/// Parses an explicit argument index such as `[2]`.
fn parse_argument_index(letters: &mut CharIter<'_>, next: &mut usize, chosen: &mut bool) {
    if letters.next_if_eq(&'[').is_none() {
        return;
    }
    let digits: String = std::iter::from_fn(|| letters.next_if(|c| *c != ']')).collect();
    letters.next();
    *chosen = true;
    *next = digits.parse::<usize>().ok().and_then(|number| number.checked_sub(1)).unwrap_or(usize::MAX);
}

/// Parses a `printf` width or precision, given as digits or as `*`, which takes the number from `arguments[next]`. A
/// negative number sets `minus`, the flag for left alignment.
fn parse_width(letters: &mut CharIter<'_>, arguments: &[Value], next: &mut usize, minus: &mut bool) -> Option<usize> {
    if letters.next_if_eq(&'*').is_some() {
        let given = match arguments.get(*next).map(Value::underlying_value) {
            Some(Value::Int(number)) => *number,
            _ => 0,
        };
        *next = next.saturating_add(1);
        *minus |= given < 0;
        return usize::try_from(given.unsigned_abs()).ok();
    }
    let digits: String = std::iter::from_fn(|| letters.next_if(char::is_ascii_digit)).collect();
    digits.parse().ok().or_else(|| (!digits.is_empty()).then_some(WIDTH_MAX))
}
