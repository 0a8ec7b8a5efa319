//! The regular expression of `logs --grep`.

use regex::bytes::{Regex, RegexBuilder};
use skep_model::{Error, Result};

const LENGTH_MAX: usize = 4096;
/// Bounds the memory and the time per byte that a caller's pattern takes on each node.
const COMPILED_BYTES_MAX: usize = 2 << 20;

/// Selects log lines by their text. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LogPattern(Regex);

impl LogPattern {
    /// # Errors
    /// `text` is no regular expression, or too large.
    pub fn new(text: &str) -> Result<Self> {
        if text.len() > LENGTH_MAX {
            return Err(Error::invalid(format!("the grep pattern is longer than {LENGTH_MAX} bytes")));
        }
        RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().map(Self).map_err(|error| {
            let error = error.to_string();
            let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ").trim_end_matches('.');
            Error::invalid(format!(
                "invalid grep pattern {text:?}: {reason}. It is a regular expression: put \\ before a literal ( [ {{ * + or ?"
            ))
        })
    }

    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Whether the pattern occurs in `line`, whose line end does not count.
    pub fn is_match(&self, line: &[u8]) -> bool {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.0.is_match(line.strip_suffix(b"\r").unwrap_or(line))
    }
}

impl PartialEq for LogPattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for LogPattern {}
