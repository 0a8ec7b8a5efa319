//! Tokenizes a template by the rules of Go's `text/template`.

/// A token and its byte offset.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Token {
    pub(crate) at: usize,
    pub(crate) kind: TokenKind,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TokenKind {
    /// Text outside of actions, trimmed if an adjacent action has a trim marker.
    Text(String),
    Open,
    Close,
    Space,
    Pipe,
    Comma,
    Declare,
    Assign,
    LeftParen,
    RightParen,
    Dot,
    /// A field such as `.Name`.
    Field(String),
    /// A variable such as `$x`, or `$` alone.
    Variable(String),
    /// An identifier: a function name, a keyword, `true` or `nil`.
    Word(String),
    Number(String),
    Character(char),
    Quoted(String),
    /// A character with no meaning in an action.
    Other(char),
}

/// A syntax error: its byte offset and message.
pub(crate) type SyntaxError = (usize, String);

/// The whitespace characters that trim markers remove.
const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// Splits a template into tokens.
///
/// # Errors
/// An action, string or comment is unterminated, or a character is invalid.
pub(crate) fn tokenize(text: &str) -> Result<Vec<Token>, SyntaxError> {
    let mut tokens = Vec::new();
    let mut at = 0;
    let mut trim_next = false;
    loop {
        let found = text[at..].find("{{").map(|offset| at + offset);
        let mut plain = &text[at..found.unwrap_or(text.len())];
        let begin = at;
        if trim_next {
            plain = plain.trim_start_matches(WHITESPACE);
        }
        let trims = found
            .is_some_and(|open| text[open + 2..].strip_prefix('-').is_some_and(|rest| rest.starts_with(WHITESPACE)));
        if trims {
            plain = plain.trim_end_matches(WHITESPACE);
        }
        if !plain.is_empty() {
            tokens.push(Token { at: begin, kind: TokenKind::Text(plain.to_owned()) });
        }
        let Some(open) = found else { return Ok(tokens) };
        let inside = open + if trims { 3 } else { 2 };
        (at, trim_next) = match text[inside..].trim_start_matches(if trims { &WHITESPACE[..] } else { &[] }) {
            rest if rest.starts_with("/*") => skip_comment(text, text.len() - rest.len())?,
            _ => {
                tokens.push(Token { at: open, kind: TokenKind::Open });
                ActionScanner { text, at: inside }.scan(&mut tokens)?
            }
        };
    }
}

/// Skips a template comment. Returns the offset after it, and whether it ends with ` -}}`, which trims the whitespace
/// that follows.
fn skip_comment(text: &str, at: usize) -> Result<(usize, bool), SyntaxError> {
    let end = text[at..].find("*/").ok_or_else(|| (at, "unclosed comment".to_owned()))? + at + 2;
    match_closing_braces(text, end).ok_or_else(|| (at, "comment ends before closing delimiter".into()))
}

/// Matches the closing `}}` or ` -}}` of an action at offset `at`. Returns the offset after it, and whether it has the
/// `-` that trims the whitespace that follows.
fn match_closing_braces(text: &str, at: usize) -> Option<(usize, bool)> {
    let rest = &text[at..];
    if rest.starts_with("}}") {
        return Some((at + 2, false));
    }
    rest.strip_prefix(WHITESPACE).filter(|rest| rest.starts_with("-}}")).map(|_| (at + 4, true))
}

/// Scans the text between `{{` and `}}`.
struct ActionScanner<'a> {
    text: &'a str,
    at: usize,
}

impl ActionScanner<'_> {
    fn scan(mut self, tokens: &mut Vec<Token>) -> Result<(usize, bool), SyntaxError> {
        loop {
            let begin = self.at;
            if let Some(end) = match_closing_braces(self.text, begin) {
                tokens.push(Token { at: begin, kind: TokenKind::Close });
                return Ok(end);
            }
            let Some(first) = self.text[begin..].chars().next() else {
                return Err((begin, "unclosed action".into()));
            };
            let kind = self.scan_token(first)?;
            tokens.push(Token { at: begin, kind });
        }
    }

    fn scan_token(&mut self, first: char) -> Result<TokenKind, SyntaxError> {
        let begin = self.at;
        self.at += first.len_utf8();
        let next = self.text[self.at..].chars().next();
        Ok(match first {
            c if WHITESPACE.contains(&c) => {
                while self.text[self.at..].starts_with(WHITESPACE) && match_closing_braces(self.text, self.at).is_none()
                {
                    self.at += 1;
                }
                TokenKind::Space
            }
            '|' => TokenKind::Pipe,
            ',' => TokenKind::Comma,
            '(' => TokenKind::LeftParen,
            ')' => TokenKind::RightParen,
            '=' => TokenKind::Assign,
            ':' if next == Some('=') => {
                self.at += 1;
                TokenKind::Declare
            }
            ':' => return Err((begin, "expected :=".into())),
            '"' => self.scan_string(begin)?,
            '\'' => self.scan_character(begin)?,
            '`' => {
                let end = self.text[self.at..].find('`');
                let end = end.ok_or_else(|| (begin, "unterminated raw quoted string".to_owned()))? + self.at;
                let raw = self.text[self.at..end].to_owned();
                self.at = end + 1;
                TokenKind::Quoted(raw)
            }
            '.' if next.is_none_or(|c| !c.is_ascii_digit()) => match self.scan_word() {
                word if word.is_empty() => TokenKind::Dot,
                word => TokenKind::Field(self.check_delimiter_after_name(begin, word)?),
            },
            '$' => {
                let word = self.scan_word();
                TokenKind::Variable(self.check_delimiter_after_name(begin, format!("${word}"))?)
            }
            '+' | '-' | '.' | '0'..='9' => {
                self.at = begin;
                TokenKind::Number(self.scan_number(begin)?)
            }
            c if c == '_' || c.is_alphanumeric() => {
                self.at = begin;
                let word = self.scan_word();
                TokenKind::Word(self.check_delimiter_after_name(begin, word)?)
            }
            c if c.is_ascii_graphic() => TokenKind::Other(c),
            other => return Err((begin, format!("unrecognized character in action: {}", describe_char(other)))),
        })
    }

    fn scan_word(&mut self) -> String {
        let rest = &self.text[self.at..];
        let end = rest.find(|c: char| c != '_' && !c.is_alphanumeric()).unwrap_or(rest.len());
        self.at += end;
        rest[..end].to_owned()
    }

    /// Checks that a name is followed by a valid delimiter. For example, `.a+b` is not a field.
    fn check_delimiter_after_name(&self, begin: usize, word: String) -> Result<String, SyntaxError> {
        let rest = &self.text[self.at..];
        let bad = rest.chars().next().filter(|c| !WHITESPACE.contains(c) && !".,|:()".contains(*c));
        match bad {
            Some(c) if !rest.starts_with("}}") => Err((begin, format!("bad character {}", describe_char(c)))),
            _ => Ok(word),
        }
    }

    fn scan_number(&mut self, begin: usize) -> Result<String, SyntaxError> {
        let rest = &self.text[begin..];
        let mut previous = ' ';
        let part = |c: char| {
            let sign = "+-".contains(c) && (previous == ' ' || "eEpP".contains(previous));
            let fits = sign || c == '.' || c == '_' || c.is_ascii_alphanumeric();
            previous = c;
            !fits
        };
        let end = rest.find(part).unwrap_or(rest.len());
        self.at = begin + end;
        let digits = &rest[..end];
        if parse_number_literal(digits).is_none() {
            return Err((begin, format!("bad number syntax: {}", crate::go_fmt::quote_go_string(digits))));
        }
        Ok(digits.to_owned())
    }

    fn scan_character(&mut self, begin: usize) -> Result<TokenKind, SyntaxError> {
        let TokenKind::Quoted(inner) = self.scan_until_quote('\'', begin, "unterminated character constant")? else {
            return Err((begin, "malformed character constant".into()));
        };
        let mut letters = inner.chars();
        match (letters.next(), letters.next()) {
            (Some(letter), None) => Ok(TokenKind::Character(letter)),
            _ => Err((begin, format!("malformed character constant: '{inner}'"))),
        }
    }

    fn scan_string(&mut self, begin: usize) -> Result<TokenKind, SyntaxError> {
        self.scan_until_quote('"', begin, "unterminated quoted string")
    }

    /// Reads to a closing quote and resolves escapes.
    fn scan_until_quote(&mut self, quote: char, begin: usize, unclosed: &str) -> Result<TokenKind, SyntaxError> {
        let mut bytes = Vec::new();
        let mut letters = self.text[self.at..].char_indices();
        while let Some((offset, letter)) = letters.next() {
            match letter {
                '\n' => break,
                c if c == quote => {
                    self.at += offset + 1;
                    return Ok(TokenKind::Quoted(String::from_utf8_lossy(&bytes).into_owned()));
                }
                '\\' => decode_escape(&mut letters, quote, &mut bytes)
                    .ok_or_else(|| (begin, "invalid syntax".to_owned()))?,
                c => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        Err((begin, unclosed.to_owned()))
    }
}

/// Describes a character for error messages, as in `U+007B '{'`.
fn describe_char(c: char) -> String {
    format!("U+{:04X} '{c}'", u32::from(c))
}

/// Decodes the escape sequence after a backslash.
fn decode_escape(letters: &mut std::str::CharIndices<'_>, quote: char, bytes: &mut Vec<u8>) -> Option<()> {
    let letter = letters.next()?.1;
    let mut digits = |first: Option<char>, count: usize, radix: u32| {
        let more = letters.by_ref().take(count).map(|(_, c)| c);
        first.into_iter().chain(more).try_fold(0, |sum: u32, c| Some(sum * radix + c.to_digit(radix)?))
    };
    match letter {
        'a' => bytes.push(7),
        'b' => bytes.push(8),
        'f' => bytes.push(12),
        'n' => bytes.push(b'\n'),
        'r' => bytes.push(b'\r'),
        't' => bytes.push(b'\t'),
        'v' => bytes.push(11),
        '\\' => bytes.push(b'\\'),
        c if c == quote => bytes.push(u8::try_from(quote).ok()?),
        'x' => bytes.push(u8::try_from(digits(None, 2, 16)?).ok()?),
        '0'..='7' => bytes.push(u8::try_from(digits(Some(letter), 2, 8)?).ok()?),
        'u' | 'U' => {
            let code = digits(None, if letter == 'u' { 4 } else { 8 }, 16)?;
            bytes.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(())
}

/// Parses a Go number literal: an integer in any base, or a float.
pub(crate) fn parse_number_literal(text: &str) -> Option<crate::Value> {
    let clean = text.replace('_', "");
    let (negative, digits) = match clean.as_bytes().first()? {
        b'-' => (true, &clean[1..]),
        b'+' => (false, &clean[1..]),
        _ => (false, clean.as_str()),
    };
    let lower = digits.to_ascii_lowercase();
    let whole = match lower.get(..2) {
        Some("0x") => i128::from_str_radix(&lower[2..], 16).ok(),
        Some("0b") => i128::from_str_radix(&lower[2..], 2).ok(),
        Some("0o") => i128::from_str_radix(&lower[2..], 8).ok(),
        _ if lower.len() > 1 && lower.starts_with('0') && !lower.contains(['.', 'e']) => {
            i128::from_str_radix(&lower, 8).ok()
        }
        _ => lower.parse().ok().filter(|_| lower.bytes().all(|byte| byte.is_ascii_digit())),
    };
    if let Some(whole) = whole {
        let signed = if negative { -whole } else { whole };
        return (i128::from(i64::MIN)..=i128::from(u64::MAX)).contains(&signed).then_some(crate::Value::Int(signed));
    }
    let real = lower.starts_with(|c: char| c == '.' || c.is_ascii_digit()) && !lower.starts_with("0x");
    let real: f64 = real.then(|| lower.parse().ok()).flatten().filter(|real: &f64| real.is_finite())?;
    Some(crate::Value::Float(if negative { -real } else { real }))
}
