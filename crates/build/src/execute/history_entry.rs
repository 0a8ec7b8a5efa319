//! Formats image history entries as Docker does. Pure.

use crate::build_args::BuildArgs;
use std::collections::BTreeMap;

/// Formats the image history entry of a step that runs no command, such as `/bin/sh -c #(nop) WORKDIR /x`. `comment` is
/// the text after `#(nop)`. To match Docker, callers add a leading space to `comment` if the step changes only the
/// image config.
pub(super) fn format_nop_history_entry(shell: &[String], comment: &str) -> String {
    format!("{} #(nop) {comment}", shell.join(" "))
}

/// Formats the history entry of a `RUN`, including the build arguments that affect its result.
pub(super) fn format_run_history_entry(
    command: &[String],
    args: &BuildArgs,
    visible: &BTreeMap<String, String>,
) -> String {
    let recorded: Vec<String> = visible
        .iter()
        .filter(|(name, _)| args.is_recorded_in_image_history(name))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let command = command.join(" ");
    if recorded.is_empty() { command } else { format!("|{} {} {command}", recorded.len(), recorded.join(" ")) }
}

/// Formats a list like Go's `%q`.
pub(super) fn go_quote_list(words: &[String]) -> String {
    format!("[{}]", words.iter().map(|word| go_quote_string(word)).collect::<Vec<_>>().join(" "))
}

/// Formats a string like Go's `%q`.
pub(super) fn go_quote_string(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_look_like_gos() {
        let words = ["httpd".to_owned(), "-f \"x\"".to_owned(), "\u{1}".to_owned()];
        assert_eq!(go_quote_list(&words), r#"["httpd" "-f \"x\"" "\x01"]"#);
        assert_eq!(go_quote_list(&[]), "[]");
    }

    #[test]
    fn arguments_stand_before_the_command() {
        let mut args = BuildArgs::new(&[("b".to_owned(), Some("2".to_owned()))].into(), "");
        args.declare_in_stage("b", None);
        let command = ["/bin/sh".to_owned(), "-c".to_owned(), "make".to_owned()];
        assert_eq!(format_run_history_entry(&command, &args, &args.visible_in_stage(&[])), "|1 b=2 /bin/sh -c make");
    }
}
