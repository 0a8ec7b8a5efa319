//! Parses env files: `.env` next to the compose file, and a service's `env_file`.

use crate::interpolate::{expand_with_stored, substitute_variables};
use std::collections::BTreeMap;

/// The backslash escapes that are recognized in double quotes.
const ESCAPES: [(char, char); 9] = [
    ('a', '\x07'),
    ('b', '\x08'),
    ('f', '\x0c'),
    ('n', '\n'),
    ('r', '\r'),
    ('t', '\t'),
    ('v', '\x0b'),
    ('\\', '\\'),
    ('"', '"'),
];

/// The result of parsing an env file. The error is a line number and a message.
type Result<T> = std::result::Result<T, (usize, String)>;

/// Parses a `.env` file, supporting quoted and multi-line values, comments and `export`. Values may refer to variables
/// defined earlier in the file or in `outside`, the caller's environment.
///
/// # Errors
/// The file is malformed. The error holds the line number and a message.
pub fn parse_dotenv(text: &str, outside: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    parse_with_fallback_vars(text, outside, &BTreeMap::new())
}

/// Parses a `.env` file like [`parse_dotenv`]. A referenced variable that is set neither in this file nor in the
/// environment (`outside`) is looked up in `below`, the variables of earlier env files.
///
/// # Errors
/// The file is malformed. The error holds the line number and a message.
pub(crate) fn parse_with_fallback_vars(
    text: &str,
    outside: &BTreeMap<String, String>,
    below: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>> {
    parse_substituting(text, outside, below, substitute_variables)
}

/// Replaces the references in a value with the given variables.
pub(crate) type Substitute = fn(&str, &BTreeMap<String, String>) -> std::result::Result<String, String>;

/// Refuses a reference to a variable that is not set. That is usually a `$` in a password, so the error omits it.
pub(crate) fn substitute_set_variables(
    text: &str,
    known: &BTreeMap<String, String>,
) -> std::result::Result<String, String> {
    if expand_with_stored(text, known, &BTreeMap::new())?.unset.is_empty() {
        return substitute_variables(text, known);
    }
    Err("the value has a $ before a name that is not set, and Compose leaves both out. To keep them, put the value \
         in single quotes. If the app already runs with this file, remove them instead"
        .into())
}

pub(crate) fn parse_substituting(
    text: &str,
    outside: &BTreeMap<String, String>,
    below: &BTreeMap<String, String>,
    substitute: Substitute,
) -> Result<BTreeMap<String, String>> {
    let text = text.trim_start_matches('\u{feff}');
    let at = |rest: &str, message: String| (1 + text[..text.len() - rest.len()].matches('\n').count(), message);
    let mut known = below.clone();
    known.extend(outside.clone());
    let mut found = BTreeMap::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if rest.starts_with('#') {
            rest = skip_to_next_line(rest);
            continue;
        }
        let exported = rest.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
        let statement = exported.unwrap_or(rest).trim_start_matches([' ', '\t']);
        // A colon is accepted as the separator too, as in YAML.
        let end = statement.find(['=', ':', '\n']).unwrap_or(statement.len());
        let name = statement[..end].trim();
        validate_variable_name(name).map_err(|message| at(rest, message))?;
        if !statement[end..].starts_with(['=', ':']) {
            // A bare name takes its value from the environment.
            found.extend(outside.get(name).map(|value| (name.to_owned(), value.clone())));
            rest = statement[end..].trim_start();
            continue;
        }
        // A quoted value may span several lines.
        let (value, after) =
            parse_value(&statement[end + 1..], &known, substitute).map_err(|message| at(rest, message))?;
        if !outside.contains_key(name) {
            known.insert(name.to_owned(), value.clone());
        }
        found.insert(name.to_owned(), value);
        rest = after.trim_start();
    }
    Ok(found)
}

fn skip_to_next_line(text: &str) -> &str {
    text.split_once('\n').map_or("", |(_, below)| below.trim_start())
}

/// Validates a variable name in an env file. The error does not quote the name, because an invalid "name" could
/// actually be one line of an unquoted multi-line private key or password.
fn validate_variable_name(name: &str) -> std::result::Result<(), String> {
    let known = |c: &char| c.is_alphanumeric() || matches!(c, '_' | '.' | '-' | '[' | ']');
    match name.chars().find(|c| !known(c)) {
        None if name.is_empty() => Err("a variable needs a name before its value".into()),
        None => Ok(()),
        Some(c) if c.is_whitespace() => {
            Err("key cannot contain a space: type NAME=value, with quotes around a value of several lines".into())
        }
        Some(c) => Err(format!("unexpected character \"{c}\" in variable name")),
    }
}

/// Parses the value at the start of `text`, and returns it with the remaining text.
fn parse_value<'t>(
    text: &'t str,
    known: &BTreeMap<String, String>,
    substitute: Substitute,
) -> std::result::Result<(String, &'t str), String> {
    let text = text.trim_start_matches([' ', '\t']);
    let quote = text.chars().next().filter(|c| matches!(c, '"' | '\''));
    let Some(quote) = quote else {
        let line = text.lines().next().unwrap_or_default();
        let bare = line.split(" #").next().unwrap_or_default().trim_end();
        return Ok((substitute(bare, known)?, &text[line.len()..]));
    };
    let mut value = String::new();
    let mut letters = text[1..].chars();
    loop {
        match letters.next() {
            None => return Err("a quote is opened and never closed".into()),
            Some(c) if c == quote => break,
            Some('\\') => match letters.next() {
                None => return Err("a quote is opened and never closed".into()),
                Some(c) if c == quote => value.push(c),
                Some('$') if quote == '"' => value.push_str("$$"),
                Some('0') if quote == '"' => parse_octal_escape(&mut letters, &mut value),
                Some(c) => match ESCAPES.iter().find(|(letter, _)| *letter == c && quote == '"') {
                    Some((_, meant)) => value.push(*meant),
                    // Before any other character, the backslash is literal.
                    None => value.extend(['\\', c]),
                },
            },
            Some(c) => value.push(c),
        }
    }
    if quote == '"' {
        value = substitute(&value, known)?;
    }
    Ok((value, letters.as_str()))
}

/// Parses three octal digits after `\0`. With fewer digits, the escape is kept literally.
fn parse_octal_escape(letters: &mut std::str::Chars<'_>, value: &mut String) {
    let digits = letters.as_str().get(..3).filter(|digits| digits.bytes().all(|digit| matches!(digit, b'0'..=b'7')));
    match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
        Some(code) => {
            value.push(char::from(code));
            *letters = letters.as_str()[3..].chars();
        }
        None => value.push_str("\\0"),
    }
}

/// Parses an `env_file` without processing quotes or variable references, as `docker stack` does. A name without `=`
/// maps to `None`.
///
/// # Errors
/// The file is malformed. The error holds the line number and a message.
pub(crate) fn parse_literal_env_file(text: &str) -> Result<BTreeMap<String, Option<String>>> {
    let mut found = BTreeMap::new();
    for (number, line) in non_comment_lines(text) {
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (line.trim_end(), None),
        };
        if name.is_empty() {
            return Err((number, "no variable name before the value".into()));
        }
        if name.contains(char::is_whitespace) {
            return Err((number, "the variable's name contains whitespace".into()));
        }
        found.insert(name.to_owned(), value);
    }
    Ok(found)
}

/// Yields the non-blank, non-comment lines without indentation, with 1-based line numbers.
fn non_comment_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let text = text.trim_start_matches('\u{feff}');
    let numbered = text.lines().enumerate().map(|(index, line)| (index + 1, line.trim_start()));
    numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dotenv_lines() {
        let text = "# c\nA=1\nexport B = two # no\nC=\"x $A\\n\"\nD='$A'\nE=${OUT}#\n\nF=\n";
        let outside = BTreeMap::from([("OUT".to_owned(), "o".to_owned())]);
        let found = parse_dotenv(text, &outside).unwrap();
        let expect = [("A", "1"), ("B", "two"), ("C", "x 1\n"), ("D", "$A"), ("E", "o#"), ("F", "")];
        assert_eq!(found, expect.map(|(k, v)| (k.to_owned(), v.to_owned())).into());
        let several = parse_dotenv("A=\"1\n # \\\"2\n\" # c\nB='x\r\ny'\n# D=\"\nC=3", &outside).unwrap();
        assert_eq!(
            several,
            [("A", "1\n # \"2\n"), ("B", "x\r\ny"), ("C", "3")].map(|(k, v)| (k.to_owned(), v.to_owned())).into()
        );
        let escaped = parse_dotenv(r#"A="\x07\t\0101\u12\\\a""#, &outside).unwrap();
        assert_eq!(escaped["A"], "\\x07\tA\\u12\\\x07");
        let check = |text: &str, expect: &str| assert_eq!(parse_dotenv(text, &outside).unwrap()["V"], expect, "{text}");
        check(r"V='it\'s'", "it's");
        check(r"V='a\nb\\'", r"a\nb\\");
        check(r#"V="C:\Users\me""#, r"C:\Users\me");
        check(r#"V="^\d+\.\w$""#, r"^\d+\.\w$");
        check("V=pa$5word", "pa$5word");
        check("V=$(date)", "$(date)");
        check("V: abc", "abc");
        check("export\tV=x", "x");
        check("1A=1\nA[0]=2\nV=$A[0]", "[0]");
        check("A=1\nA=2\nV=$A", "2");
        check("OUT=mine\nV=$OUT", "o");
        check("V='a' # b\nW=c", "a");
        assert_eq!(parse_dotenv("OUT\nNOWHERE", &outside).unwrap(), outside, "a name alone has the value from outside");
        let below = BTreeMap::from([("A".to_owned(), "below".to_owned())]);
        assert_eq!(parse_with_fallback_vars("V=$A\nA=own\nW=$A", &outside, &below).unwrap()["V"], "below");
        assert_eq!(parse_with_fallback_vars("V=$A\nA=own\nW=$A", &outside, &below).unwrap()["W"], "own");
        assert!(parse_dotenv("hello world", &outside).unwrap_err().1.starts_with("key cannot contain a space"));
        let said = parse_dotenv("KEY=-----BEGIN\nc2VjcmV0/x==\n", &outside).unwrap_err();
        assert_eq!(said, (2, "unexpected character \"/\" in variable name".to_owned()), "the key itself is not shown");
        assert_eq!(parse_dotenv("A='1\n2'\nB=\"x\n", &outside).unwrap_err().0, 3);
        assert_eq!(parse_dotenv("A=\"x", &outside).unwrap_err().0, 1);
        assert_eq!(parse_dotenv("\nA B=x", &outside).unwrap_err().0, 2);
    }

    #[test]
    fn literal_lines_keep_quotes() {
        let found = parse_literal_env_file("A=\"1\"\nB\n #c\nC= x\n").unwrap();
        assert_eq!(found["A"].as_deref(), Some("\"1\""));
        assert_eq!((found["B"].as_deref(), found["C"].as_deref()), (None, Some(" x")));
        assert!(parse_literal_env_file("A B=1").is_err() && parse_literal_env_file("=1").is_err());
    }

    #[test]
    fn an_import_refuses_a_dollar_sign_that_would_cut_a_password() {
        let parse = |text| parse_substituting(text, &BTreeMap::new(), &BTreeMap::new(), substitute_set_variables);
        assert_eq!(parse("A=1\nB=ab$cd!").unwrap_err().0, 2);
        assert_eq!(parse("A='ab$cd!'\nB=$A${C:-}").unwrap()["B"], "ab$cd!");
    }
}
