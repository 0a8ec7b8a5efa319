//! Parses the durations, sizes and CPU counts of compose files.

use crate::error::Result;
use crate::yaml_tree::{Node, Value};
use skep_units::{duration, size};

/// Parses a duration such as `1h30m`, `100ms` or `2d` into nanoseconds.
///
/// # Errors
/// The value is not a duration.
pub(crate) fn parse_duration_ns(node: &Node) -> Result<i64> {
    let text = node.as_text().unwrap_or_default();
    duration::parse_ns_with_days(&text)
        .ok_or_else(|| node.error_at_node(&format!("\"{text}\" is not a duration such as 10s or 1m30s")))
}

/// Parses a size such as `64m`, `1.5g` or `512` into bytes, using binary units.
///
/// # Errors
/// The value is not a size.
pub(crate) fn parse_byte_size(node: &Node) -> Result<i64> {
    let text = node.as_text().unwrap_or_default();
    size::parse(&text).ok_or_else(|| node.error_at_node(&format!("\"{text}\" is not a size such as 64m or 1.5g")))
}

/// Parses a CPU count such as `0.5` into billionths of a CPU.
///
/// # Errors
/// The value is negative or not a number.
pub(crate) fn parse_nano_cpus(node: &Node) -> Result<i64> {
    let cpus = node.as_float()?;
    if !(0.0..1e9).contains(&cpus) {
        return Err(node.error_at_node("the number of CPUs cannot be below zero"));
    }
    Ok((cpus * 1e9).round() as i64)
}

/// Parses a file mode. A quoted value (`"0440"`) is octal; an unquoted one is a YAML number, so `0440` is octal too.
///
/// # Errors
/// The value is not a file mode.
pub(crate) fn parse_file_mode(node: &Node) -> Result<u32> {
    let mode = match &node.value {
        Value::Text(text) => i64::from_str_radix(text.trim_start_matches("0o"), 8).ok(),
        Value::Int(number) => Some(*number),
        _ => None,
    };
    mode.filter(|mode| (0..=0o7777).contains(mode))
        .and_then(|mode| u32::try_from(mode).ok())
        .ok_or_else(|| node.error_at_node("a file mode such as 0440 is expected here"))
}
