//! Parses `NAME=VALUE` options, labels and environment variables from flags and files.

use anyhow::{Context, Result, anyhow, bail};
use std::collections::BTreeMap;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Converts `NAME=VALUE` flags to a map. A bare name gets an empty value.
pub(crate) fn parse_key_values(given: &[String]) -> BTreeMap<String, String> {
    let pair = |text: &String| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        (name.to_owned(), value.to_owned())
    };
    given.iter().map(pair).collect()
}

/// Converts label flags to a map.
///
/// # Errors
/// A label name is empty or contains whitespace. Such names are rejected because `--filter` could never match them.
pub(crate) fn parse_labels(given: &[String]) -> Result<BTreeMap<String, String>> {
    for text in given {
        let name = text.split_once('=').map_or(text.as_str(), |(name, _)| name);
        if name.is_empty() {
            bail!("invalid label '{text}': empty name");
        }
        if name.contains(char::is_whitespace) {
            bail!("label '{name}' contains whitespaces");
        }
    }
    Ok(parse_key_values(given))
}

/// Returns the lines of `files`, followed by the values in `given`.
///
/// # Errors
/// A file cannot be read, or has a line without a name.
pub(crate) fn merge_file_and_flag_values(given: &[String], files: &[String]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for path in files {
        let bytes = std::fs::read(path).with_context(|| format!("cannot read {path}"))?;
        found.extend(non_comment_lines(&bytes).with_context(|| format!("invalid env file ({path})"))?);
    }
    found.extend(given.iter().cloned());
    Ok(found)
}

/// Returns a file's lines without blank lines and comments, tolerating a byte order mark and CRLF.
fn non_comment_lines(bytes: &[u8]) -> Result<Vec<String>> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        bail!("it is UTF-16 text: save it as UTF-8");
    }
    let bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
    let mut found = Vec::new();
    for (number, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        let line = line.strip_suffix(b"\r").unwrap_or(line).trim_ascii_start();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let line = std::str::from_utf8(line)
            .map_err(|_| anyhow!("invalid utf8 bytes at line {}: save it as UTF-8", number + 1))?;
        let name = line.split_once('=').map_or(line, |(name, _)| name);
        if name.is_empty() {
            bail!("no variable name on line '{line}'");
        }
        if name.contains(char::is_whitespace) {
            bail!("variable '{name}' contains whitespaces");
        }
        found.push(line.to_owned());
    }
    Ok(found)
}

/// Builds the environment from flags and files. A bare name takes its value from this process's environment, if set.
///
/// # Errors
/// A file cannot be read, or a line or flag has no variable name.
pub(crate) fn collect_env_vars(given: &[String], files: &[String]) -> Result<Vec<String>> {
    if let Some(bad) = given.iter().find(|text| text.is_empty() || text.starts_with('=')) {
        bail!("invalid environment variable: {bad}");
    }
    Ok(merge_file_and_flag_values(given, files)?.iter().filter_map(|text| inherit_env_value(text)).collect())
}

fn inherit_env_value(text: &str) -> Option<String> {
    if text.contains('=') {
        return Some(text.to_owned());
    }
    std::env::var(text).ok().map(|value| format!("{text}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_editor_writes_the_same_lines() {
        for text in ["A=1\nB=2 \n", "\u{feff}A=1\r\nB=2 \r\n", "# c\n\n  A=1\n\tB=2 "] {
            assert_eq!(non_comment_lines(text.as_bytes()).unwrap(), ["A=1", "B=2 "], "{text:?}");
        }
        assert_eq!(non_comment_lines(b"# \xfc in a comment\nA=1").unwrap(), ["A=1"]);
        for (bytes, reason) in [
            (&b"A B=1"[..], "variable 'A B' contains whitespaces"),
            (b"x\n=1", "no variable name on line '=1'"),
            (b"x\nA=\xfc", "at line 2"),
            (b"\xff\xfeA\0", "UTF-16"),
        ] {
            let error = non_comment_lines(bytes).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn labels_and_variables_have_names() {
        let given = |text: &str| [text.to_owned()];
        assert_eq!(parse_labels(&given("a=b=c")).unwrap(), [("a".into(), "b=c".into())].into());
        assert_eq!(parse_labels(&given("a")).unwrap(), [("a".into(), String::new())].into());
        for bad in ["", "=x", "a b=1"] {
            assert!(parse_labels(&given(bad)).is_err(), "{bad}");
        }
        assert!(collect_env_vars(&given("=x"), &[]).is_err() && collect_env_vars(&given(""), &[]).is_err());
        assert_eq!(collect_env_vars(&given("A b=x"), &[]).unwrap(), ["A b=x"]);
    }
}
