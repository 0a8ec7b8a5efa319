//! A node renders the environment of a task as Go templates. Under Compose, braces are ordinary text.

use crate::reading::Reading;
use skep_api_types::service::ServiceSpec;

/// The template that renders as two opening braces.
const ESCAPED: &str = r#"{{"{{"}}"#;
/// Bounds the search for the end of a placeholder.
const ACTION_BYTES_MAX: usize = 512;
const PLACEHOLDERS: [&str; 9] = [
    ".Node.Hostname",
    ".Node.ID",
    ".Node.Platform",
    ".Service.ID",
    ".Service.Labels",
    ".Service.Name",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
];

/// Makes the environment of a service that is read as Compose does arrive as it is written, apart from placeholders
/// such as `{{.Task.Slot}}`. A second call changes nothing.
pub fn escape_literal_braces(spec: &mut ServiceSpec) {
    if Reading::of(spec) == Reading::Compose {
        for entry in &mut spec.container_mut().env {
            *entry = escape(entry);
        }
    }
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("{{") {
        escaped += &rest[..start];
        rest = &rest[start..];
        match placeholder_at(rest) {
            // The actions that follow belong to this one.
            Some(action) if opens_block(action) => break,
            Some(action) => {
                escaped += action;
                rest = &rest[action.len()..];
            }
            None => {
                escaped += ESCAPED;
                rest = rest.strip_prefix(ESCAPED).unwrap_or_else(|| &rest[2..]);
            }
        }
    }
    escaped + rest
}

/// Returns the action at the start of `text`, with its braces, if it reads one of the [`PLACEHOLDERS`].
fn placeholder_at(text: &str) -> Option<&str> {
    let end = text.as_bytes().windows(2).take(ACTION_BYTES_MAX).position(|pair| pair == b"}}")?;
    let inside = &text[2..end];
    let is_placeholder = |word: &str| {
        PLACEHOLDERS
            .iter()
            .filter_map(|name| word.strip_prefix(name))
            .any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let mut words = inside.split(|letter: char| !letter.is_alphanumeric() && !matches!(letter, '.' | '_'));
    (!inside.contains('{') && words.any(is_placeholder)).then(|| &text[..end + 2])
}

fn opens_block(action: &str) -> bool {
    let first = action.trim_start_matches(['{', '-']).split_whitespace().next();
    matches!(first, Some("if" | "with" | "range")) || action.contains(":=")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_stay_templates() {
        for (text, expected) in [
            ("Hello {{ .Name }} {{.Task.Slot}}", "Hello @ .Name }} {{.Task.Slot}}"),
            ("a{{{b{{", "a@{b@"),
            ("{{}}{{.Service.Namespace}}{{.My.Task.ID}}", "@}}@.Service.Namespace}}@.My.Task.ID}}"),
            ("{{if .Task.Slot}}a{{end}}", "{{if .Task.Slot}}a{{end}}"),
        ] {
            let expected = expected.replace('@', ESCAPED);
            assert_eq!(escape(text), expected);
            assert_eq!(escape(&expected), expected);
        }
    }
}
