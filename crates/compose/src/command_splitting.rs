//! Splits a command string into words as `docker compose` does: `#` is an ordinary character, and splitting stops at
//! the first shell operator. Shells and `docker stack` follow different rules.

/// The kind of quoting in effect at the current position of a command line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuoteState {
    Nothing,
    SingleQuotes,
    DoubleQuotes,
    /// Inside a command substitution, whose text is kept verbatim and not split at spaces. Holds the character that
    /// ends the substitution.
    Substitution(char),
}

/// Splits a command line into words. Returns `None` if a quote or parenthesis is unbalanced.
pub(crate) fn split_command_line(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut within = QuoteState::Nothing;
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        let letter = match (within, letter) {
            (QuoteState::SingleQuotes, '\'') | (QuoteState::DoubleQuotes, '"') => {
                within = QuoteState::Nothing;
                continue;
            }
            (QuoteState::SingleQuotes, other) => other,
            (_, '\\') => match letters.next()? {
                'n' => '\n',
                't' => '\t',
                other => other,
            },
            (QuoteState::Substitution(end), other) => {
                within = if other == end { QuoteState::Nothing } else { within };
                other
            }
            (QuoteState::DoubleQuotes, other) => other,
            (QuoteState::Nothing, quote @ ('\'' | '"')) => {
                within = if quote == '"' { QuoteState::DoubleQuotes } else { QuoteState::SingleQuotes };
                word.get_or_insert_default();
                continue;
            }
            (QuoteState::Nothing, '(') if word.as_ref().is_none_or(|word| !word.ends_with('$')) => return None,
            (QuoteState::Nothing, ')') => return None,
            (QuoteState::Nothing, begin @ ('`' | '(')) => {
                within = QuoteState::Substitution(if begin == '(' { ')' } else { begin });
                begin
            }
            (QuoteState::Nothing, operator @ (';' | '&' | '|' | '<' | '>')) => {
                // The file descriptor number of a redirection is not a word.
                let is_number = |word: &String| operator == '>' && word.starts_with(|c: char| c.is_ascii_digit());
                words.extend(word.filter(|word| !is_number(word)));
                return Some(words);
            }
            (QuoteState::Nothing, space) if space.is_ascii_whitespace() => {
                words.extend(word.take());
                continue;
            }
            (QuoteState::Nothing, other) => other,
        };
        word.get_or_insert_default().push(letter);
    }
    words.extend(word);
    (within == QuoteState::Nothing).then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form() {
        let check =
            |line: &str, expect: &[&str]| assert_eq!(split_command_line(line).as_deref().unwrap(), expect, "{line}");
        check("echo one #two three", &["echo", "one", "#two", "three"]);
        check("echo a\n#b\nc\n", &["echo", "a", "#b", "c"]);
        check("sh -c 'echo x && y' && echo z", &["sh", "-c", "echo x && y"]);
        check("a 2>&1 x", &["a"]);
        check("a x>b", &["a", "x"]);
        check("a;b", &["a"]);
        check(r#"a x''y "q"r "" "p q""#, &["a", "xy", "qr", "", "p q"]);
        check(r#"a 'b\nc' "b\nc" \d \\ "x\"y""#, &["a", r"b\nc", "b\nc", "d", "\\", "x\"y"]);
        check("a `b c` $(d e) *.x", &["a", "`b c`", "$(d e)", "*.x"]);
        check("", &[]);
        for open in ["a 'b", "a \"b", "a b\\", "a (b) c", "a `b", "a $(b", "a )"] {
            assert_eq!(split_command_line(open), None, "{open}");
        }
    }
}
