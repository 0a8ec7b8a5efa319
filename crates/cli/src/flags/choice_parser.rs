//! Parsing of flag values that must be one of a fixed set of words.

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command, Error};
use std::ffi::OsStr;

/// A clap value parser that accepts one of a fixed list of words. It also accepts an empty string, which scripts often
/// pass, and which means that the flag is not set.
#[derive(Clone)]
pub(crate) struct ChoiceParser(&'static [&'static str]);

pub(crate) fn one_of(words: &'static [&'static str]) -> ChoiceParser {
    ChoiceParser(words)
}

impl TypedValueParser for ChoiceParser {
    type Value = String;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<String, Error> {
        match value.to_str() {
            Some(word) if word.is_empty() || self.0.contains(&word) => Ok(word.to_owned()),
            _ => {
                let flag = arg.map(|arg| arg.get_id().as_str().replace('_', " ")).unwrap_or_default();
                let text = format!("invalid {flag} {value:?}: use {}\n", join_alternatives(self.0));
                Err(Error::raw(ErrorKind::InvalidValue, text).with_cmd(command))
            }
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

/// Joins words as alternatives, such as `active, pause or drain`.
fn join_alternatives(words: &[&str]) -> String {
    match words {
        [] => String::new(),
        [only] => (*only).to_owned(),
        [before @ .., last] => format!("{} or {last}", before.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use crate::flags::SkepCli;

    #[test]
    fn a_word_that_is_none_of_them_is_answered_with_all() {
        let read = |word: &str| SkepCli::parse_command_line(["skep", "node", "update", "--availability", word, "n"]);
        let refusal = read("drian").unwrap_err().to_string();
        assert!(refusal.contains(r#"invalid availability "drian": use active, pause or drain"#), "{refusal}");
        assert!(read("drain").is_ok() && read("").is_ok());
    }
}
