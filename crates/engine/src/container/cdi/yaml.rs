//! Parses the YAML subset used by CDI files: mappings, lists and scalars.

use granit_parser::{Event, Parser, ScalarStyle};
use serde_json::{Map, Value};
use skep_model::{Error, Result};

const DEPTH_MAX: usize = 32;

enum UnfinishedYamlCollection {
    List(Vec<Value>),
    Map(Map<String, Value>, Option<String>),
}

/// Parses the first YAML document into a JSON value.
///
/// # Errors
/// The text is malformed, uses aliases or is nested too deeply.
pub(super) fn yaml_to_json(text: &str) -> Result<Value> {
    let mut open: Vec<UnfinishedYamlCollection> = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, _) = event.map_err(|error| Error::invalid(error.to_string()))?;
        let value = match event {
            Event::Scalar { value: text, style, .. } => parse_scalar(&text, style),
            Event::SequenceStart { .. } | Event::MappingStart { .. } if open.len() >= DEPTH_MAX => {
                return Err(Error::invalid(format!("more than {DEPTH_MAX} levels of nesting")));
            }
            Event::SequenceStart { .. } => {
                open.push(UnfinishedYamlCollection::List(Vec::new()));
                continue;
            }
            Event::MappingStart { .. } => {
                open.push(UnfinishedYamlCollection::Map(Map::new(), None));
                continue;
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => match open.pop() {
                Some(UnfinishedYamlCollection::List(items)) => Value::Array(items),
                Some(UnfinishedYamlCollection::Map(map, _)) => Value::Object(map),
                None => continue,
            },
            Event::Alias { .. } => return Err(Error::invalid("aliases are not supported")),
            _ => continue,
        };
        match open.last_mut() {
            None => return Ok(value),
            Some(UnfinishedYamlCollection::List(items)) => items.push(value),
            Some(UnfinishedYamlCollection::Map(map, key)) => match key.take() {
                Some(name) => {
                    map.insert(name, value);
                }
                None => *key = Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned)),
            },
        }
    }
    Ok(Value::Null)
}

fn parse_scalar(text: &str, style: ScalarStyle) -> Value {
    if !matches!(style, ScalarStyle::Plain { .. }) {
        return text.into();
    }
    match text {
        "" | "~" | "null" => Value::Null,
        "true" => true.into(),
        "false" => false.into(),
        _ => text.parse::<i64>().map_or_else(|_| text.into(), Value::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn blocks_and_flows_are_read() {
        let text = "a: 1\nb: ['2', true]\nc:\n- d: x\n  e: {f: ~}\n";
        assert_eq!(yaml_to_json(text).unwrap(), json!({"a": 1, "b": ["2", true], "c": [{"d": "x", "e": {"f": null}}]}));
        assert!(
            yaml_to_json("a: &x 1\nb: *x").is_err()
                && yaml_to_json("a: [").is_err()
                && yaml_to_json(&"[".repeat(40)).is_err()
        );
    }
}
