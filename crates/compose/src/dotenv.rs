//! Parses env files: `.env` next to the compose file, and a service's `env_file`.

use crate::interpolate::{Expansion, expand_with_stored, substitute_variables};
use crate::reading::Reading;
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
    parse_env_text(text, outside, &BTreeMap::new(), Reading::Stack).map(|file| file.values)
}

/// The content of an env file.
#[derive(Default)]
pub(crate) struct EnvFile {
    pub(crate) values: BTreeMap<String, String>,
    /// The names that stand alone on a line.
    pub(crate) bare_names: Vec<String>,
    /// The variables whose values lack a part, because they refer to one that is not set. Each has a line and a message.
    pub(crate) incomplete: BTreeMap<String, (usize, String)>,
}

/// Parses a file like [`parse_dotenv`]. A referenced variable that is set neither in this file nor in `outside` is
/// looked up in `below`, the variables of earlier env files.
pub(crate) fn parse_env_text(
    text: &str,
    outside: &BTreeMap<String, String>,
    below: &BTreeMap<String, String>,
    reading: Reading,
) -> Result<EnvFile> {
    let text = text.trim_start_matches('\u{feff}');
    let at = |rest: &str, message: String| (1 + text[..text.len() - rest.len()].matches('\n').count(), message);
    let mut known = below.clone();
    known.extend(outside.clone());
    let mut found = EnvFile::default();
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
            found.bare_names.push(name.to_owned());
            found.values.extend(outside.get(name).map(|value| (name.to_owned(), value.clone())));
            rest = statement[end..].trim_start();
            continue;
        }
        // A quoted value may span several lines.
        let (template, after) = parse_value(&statement[end + 1..]).map_err(|message| at(rest, message))?;
        let mut value = substitute_variables(&template, &known).map_err(|message| at(rest, message))?;
        let mut gap = None;
        if let Ok(Expansion { pieces, unset, used, .. }) = expand_with_stored(&template, &known, &BTreeMap::new()) {
            // This result differs if a default value has braces.
            if reading == Reading::Compose {
                value = skep_settings::variables::format(&pieces, &Default::default());
            }
            let mut own = used.iter().filter(|used| !outside.contains_key(&used.name));
            gap = match unset.first() {
                Some(unset) => Some(at(rest, describe_unset_reference(name, &template, unset))),
                None => own.find_map(|used| found.incomplete.get(&used.name).cloned()),
            };
        }
        found.incomplete.remove(name);
        found.incomplete.extend(gap.map(|gap| (name.to_owned(), gap)));
        if !outside.contains_key(name) {
            known.insert(name.to_owned(), value.clone());
        }
        found.values.insert(name.to_owned(), value);
        rest = after.trim_start();
    }
    Ok(found)
}

/// A name without braces is usually the end of a password, so the message omits it.
fn describe_unset_reference(name: &str, template: &str, unset: &str) -> String {
    if template.contains(&format!("${{{unset}}}")) {
        return format!(
            "{name} uses the variable {unset}, which is not set: set it, or write ${{{unset}:-}} if it may be empty"
        );
    }
    format!(
        "the value of {name} has a $ before a name that is not set, and Compose leaves both out. To keep them, put the \
         value in single quotes. If the app already runs with this file, remove them instead"
    )
}

/// Refuses a file whose lines end with a carriage return alone. It would be read as one line.
pub(crate) fn require_line_feeds(text: &str) -> Result<()> {
    let text = text.trim();
    if text.contains('\r') && !text.contains('\n') {
        return Err((
            1,
            "the lines end with a carriage return (CR) alone: save the file with LF or CRLF line ends".into(),
        ));
    }
    Ok(())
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

/// Parses the value at the start of `text`. Returns it ready for interpolation, and the remaining text.
fn parse_value(text: &str) -> std::result::Result<(String, &str), String> {
    let text = text.trim_start_matches([' ', '\t']);
    let quote = text.chars().next().filter(|c| matches!(c, '"' | '\''));
    let Some(quote) = quote else {
        let line = text.lines().next().unwrap_or_default();
        let bare = line.split(" #").next().unwrap_or_default().trim_end();
        return Ok((bare.to_owned(), &text[line.len()..]));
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
    if quote == '\'' {
        value = value.replace('$', "$$");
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
        assert_eq!(
            parse_env_text("V=$A\nA=own\nW=$A", &outside, &below, Reading::Compose).unwrap().values["V"],
            "below"
        );
        assert_eq!(parse_env_text("V=$A\nA=own\nW=$A", &outside, &below, Reading::Compose).unwrap().values["W"], "own");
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
    fn a_dollar_sign_that_would_cut_a_password_is_noticed() {
        let parse = |text| parse_env_text(text, &BTreeMap::new(), &BTreeMap::new(), Reading::Compose).unwrap();
        assert_eq!(parse("A=1\nB=ab$cd!\nC=x${B}").incomplete["C"].0, 2);
        let whole = parse("A=$X\nA='ab$cd!'\nB=$A${C:-}");
        assert_eq!((whole.values["B"].as_str(), whole.incomplete.len()), ("ab$cd!", 0));
    }
}
