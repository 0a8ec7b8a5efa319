//! Variable expansion and quote removal in Dockerfile words, matching Docker's shell lexer. Pure.

/// Maximum nesting depth of `${a:-${b:-...}}`.
const DEPTH_MAX: usize = 64;
/// Maximum length of a word after variable expansion. Without a limit, repeating `ENV a=$a$a` would double the value's
/// length on every line.
const EXPANDED_LENGTH_MAX: usize = 1 << 20;

/// Why a word cannot be expanded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpandError {
    #[error("unexpected end of statement while looking for matching {0}")]
    Unterminated(&'static str),
    #[error("syntax error: missing '}}'")]
    MissingBrace,
    #[error("syntax error: bad substitution")]
    BadSubstitution,
    #[error("unsupported modifier ({0}) in substitution")]
    Modifier(String),
    /// The variable in `${x?text}` is unset.
    #[error("{0}: {1}")]
    Required(String, String),
    #[error("variables are nested more than {DEPTH_MAX} deep")]
    TooDeep,
    #[error("the expanded text has more than {EXPANDED_LENGTH_MAX} characters")]
    TooLong,
}

/// Looks up a variable's value. Returns `None` if it is unset.
pub(crate) type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Expands variables and removes quotes and escapes.
pub(crate) fn expand_word(text: &str, escape: char, lookup: VariableLookup<'_>) -> Result<String, ExpandError> {
    let mut expander = VariableExpander::new(text, escape, lookup);
    expander.expand_until(None)?;
    Ok(expander.out.text)
}

/// Expands `text` and splits it into words at unquoted whitespace, including whitespace from variables.
pub(crate) fn expand_and_split_words(
    text: &str,
    escape: char,
    lookup: VariableLookup<'_>,
) -> Result<Vec<String>, ExpandError> {
    let mut expander = VariableExpander::new(text, escape, lookup);
    expander.expand_until(None)?;
    expander.out.end_word();
    Ok(expander.out.words)
}

/// Expands only the variables of a here-document, keeping quotes and other escapes.
pub(crate) fn expand_heredoc(text: &str, escape: char, lookup: VariableLookup<'_>) -> Result<String, ExpandError> {
    let mut expander = VariableExpander::new(text, escape, lookup);
    while let Some(c) = expander.peek(0) {
        match c {
            '$' => expander.expand_variable(true)?,
            c if c == escape && matches!(expander.peek(1), Some(next) if next == '$' || next == escape) => {
                expander.position += 1;
                expander.copy_literal_char()?;
            }
            _ => expander.copy_literal_char()?,
        }
    }
    Ok(expander.out.text)
}

/// The output of a variable expansion in progress, both as one string and split into words.
#[derive(Default)]
struct ExpandedText {
    text: String,
    words: Vec<String>,
    word: Option<String>,
}

impl ExpandedText {
    fn push(&mut self, text: &str, quoted: bool) -> Result<(), ExpandError> {
        if self.text.len() + text.len() > EXPANDED_LENGTH_MAX {
            return Err(ExpandError::TooLong);
        }
        self.text.push_str(text);
        if quoted {
            self.word.get_or_insert_default().push_str(text);
            return Ok(());
        }
        for c in text.chars() {
            if c.is_whitespace() {
                self.end_word();
            } else {
                self.word.get_or_insert_default().push(c);
            }
        }
        Ok(())
    }

    fn end_word(&mut self) {
        self.words.extend(self.word.take());
    }
}

struct VariableExpander<'a> {
    characters: Vec<char>,
    position: usize,
    depth: usize,
    escape: char,
    lookup: VariableLookup<'a>,
    out: ExpandedText,
}

impl<'a> VariableExpander<'a> {
    fn new(text: &str, escape: char, lookup: VariableLookup<'a>) -> Self {
        Self { characters: text.chars().collect(), position: 0, depth: 0, escape, lookup, out: ExpandedText::default() }
    }

    fn peek(&self, ahead: usize) -> Option<char> {
        self.characters.get(self.position + ahead).copied()
    }

    fn next_char(&mut self) -> Option<char> {
        let c = self.peek(0)?;
        self.position += 1;
        Some(c)
    }

    /// Copies the next character to the output unchanged.
    fn copy_literal_char(&mut self) -> Result<(), ExpandError> {
        match self.next_char() {
            Some(c) => self.out.push(c.encode_utf8(&mut [0; 4]), true),
            None => Ok(()),
        }
    }

    /// Expands variables in the input up to the character `stop`, which is consumed, or to the end of the input if
    /// `stop` is `None`.
    fn expand_until(&mut self, stop: Option<char>) -> Result<(), ExpandError> {
        while let Some(c) = self.peek(0) {
            match c {
                c if Some(c) == stop => {
                    self.position += 1;
                    return Ok(());
                }
                '\'' => self.read_single_quoted()?,
                '"' => self.read_double_quoted()?,
                '$' => self.expand_variable(false)?,
                c if c == self.escape => {
                    self.position += 1;
                    self.copy_literal_char()?;
                }
                c => {
                    self.position += 1;
                    self.out.push(c.encode_utf8(&mut [0; 4]), false)?;
                }
            }
        }
        if stop.is_some() { Err(ExpandError::MissingBrace) } else { Ok(()) }
    }

    fn read_single_quoted(&mut self) -> Result<(), ExpandError> {
        self.position += 1;
        self.out.push("", true)?;
        loop {
            match self.peek(0) {
                Some('\'') => break,
                Some(_) => self.copy_literal_char()?,
                None => return Err(ExpandError::Unterminated("single-quote")),
            }
        }
        self.position += 1;
        Ok(())
    }

    fn read_double_quoted(&mut self) -> Result<(), ExpandError> {
        self.position += 1;
        self.out.push("", true)?;
        loop {
            match self.peek(0) {
                Some('"') => break,
                Some('$') => self.expand_variable(true)?,
                Some(c) if c == self.escape => {
                    // Inside double quotes, only `"`, `$` and the escape character can be escaped.
                    if self.peek(1).is_some_and(|next| matches!(next, '"' | '$') || next == self.escape) {
                        self.position += 1;
                    }
                    self.copy_literal_char()?;
                }
                Some(_) => self.copy_literal_char()?,
                None => return Err(ExpandError::Unterminated("double-quote")),
            }
        }
        self.position += 1;
        Ok(())
    }

    fn expand_variable(&mut self, quoted: bool) -> Result<(), ExpandError> {
        self.position += 1;
        if self.peek(0) == Some('{') {
            self.position += 1;
            let value = self.expand_braced_variable()?;
            return self.out.push(&value, quoted);
        }
        let name = self.read_variable_name();
        if name.is_empty() {
            return self.out.push("$", true);
        }
        let value = (self.lookup)(&name).unwrap_or_default();
        self.out.push(&value, quoted)
    }

    /// Consumes a variable name: an identifier, a number or a special parameter such as `@`.
    fn read_variable_name(&mut self) -> String {
        let Some(first) = self.peek(0) else { return String::new() };
        if "@*#?-!$".contains(first) {
            self.position += 1;
            return first.to_string();
        }
        let belongs: fn(char) -> bool = match first {
            c if c.is_ascii_digit() => |c| c.is_ascii_digit(),
            c if c.is_alphabetic() || c == '_' => |c| c.is_alphanumeric() || c == '_',
            _ => return String::new(),
        };
        let mut name = String::new();
        while let Some(c) = self.peek(0).filter(|c| belongs(*c)) {
            self.position += 1;
            name.push(c);
        }
        name
    }

    /// Expands `${...}`. The opening `${` has already been consumed.
    fn expand_braced_variable(&mut self) -> Result<String, ExpandError> {
        match self.peek(0) {
            None => return Err(ExpandError::MissingBrace),
            Some('{' | '}' | ':') => return Err(ExpandError::BadSubstitution),
            Some(_) => {}
        }
        let name = self.read_variable_name();
        let value = (self.lookup)(&name);
        let Some(operator) = self.next_char() else { return Err(ExpandError::MissingBrace) };
        match operator {
            '}' => Ok(value.unwrap_or_default()),
            ':' => match self.next_char() {
                Some(modifier @ ('-' | '+' | '?')) => {
                    self.apply_modifier(&name, value.filter(|v| !v.is_empty()), modifier)
                }
                Some(other) => Err(ExpandError::Modifier(format!(":{other}"))),
                None => Err(ExpandError::MissingBrace),
            },
            '-' | '+' | '?' => self.apply_modifier(&name, value, operator),
            '#' | '%' => {
                let longest = self.peek(0) == Some(operator);
                if longest {
                    self.position += 1;
                }
                let pattern = self.parse_pattern(None)?;
                Ok(trim_glob_match(&value.unwrap_or_default(), &pattern, operator == '#', longest))
            }
            '/' => {
                let all = self.peek(0) == Some('/');
                if all {
                    self.position += 1;
                }
                let pattern = self.parse_pattern(Some('/'))?;
                let replacement = self.expand_to_closing_brace()?;
                Ok(replace_glob_matches(&value.unwrap_or_default(), &pattern, &replacement, all))
            }
            other => Err(ExpandError::Modifier(other.to_string())),
        }
    }

    fn apply_modifier(&mut self, name: &str, value: Option<String>, modifier: char) -> Result<String, ExpandError> {
        let word = self.expand_to_closing_brace()?;
        match (modifier, value) {
            ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            (_, Some(value)) => Ok(value),
            ('?', None) => {
                let message = if word.is_empty() { "is not allowed to be unset".to_owned() } else { word };
                Err(ExpandError::Required(name.to_owned(), message))
            }
            (_, None) => Ok(word),
        }
    }

    /// Expands up to the closing brace and returns the result without adding it to the output.
    fn expand_to_closing_brace(&mut self) -> Result<String, ExpandError> {
        if self.depth == DEPTH_MAX {
            return Err(ExpandError::TooDeep);
        }
        self.depth += 1;
        let outer = std::mem::take(&mut self.out);
        let result = self.expand_until(Some('}'));
        self.depth -= 1;
        let inner = std::mem::replace(&mut self.out, outer);
        result.map(|()| inner.text)
    }

    /// Parses a shell pattern up to the closing brace, or up to `stop`.
    fn parse_pattern(&mut self, stop: Option<char>) -> Result<Vec<GlobToken>, ExpandError> {
        let mut tokens = Vec::new();
        loop {
            match self.next_char().ok_or(ExpandError::MissingBrace)? {
                c if Some(c) == stop => return Ok(tokens),
                '}' if stop.is_none() => return Ok(tokens),
                '}' => return Err(ExpandError::BadSubstitution),
                '*' => tokens.push(GlobToken::Any),
                '?' => tokens.push(GlobToken::One),
                c if c == self.escape => {
                    tokens.push(GlobToken::Literal(self.next_char().ok_or(ExpandError::MissingBrace)?));
                }
                '$' => {
                    self.position -= 1;
                    let outer = std::mem::take(&mut self.out);
                    let result = self.expand_variable(true);
                    let inner = std::mem::replace(&mut self.out, outer);
                    result?;
                    tokens.extend(inner.text.chars().map(|c| match c {
                        '*' => GlobToken::Any,
                        '?' => GlobToken::One,
                        c => GlobToken::Literal(c),
                    }));
                }
                c => tokens.push(GlobToken::Literal(c)),
            }
        }
    }
}

enum GlobToken {
    Literal(char),
    One,
    Any,
}

/// Returns the lengths, in characters and ascending, of the prefixes of `text` that match the pattern.
fn matching_prefix_lengths(text: &[char], pattern: &[GlobToken]) -> Vec<usize> {
    let mut reachable = vec![false; text.len() + 1];
    reachable[0] = true;
    for token in pattern {
        let mut next = vec![false; text.len() + 1];
        for (at, _) in reachable.iter().enumerate().filter(|(_, yes)| **yes) {
            match token {
                GlobToken::Any => {
                    next[at..].fill(true);
                    break;
                }
                GlobToken::One if at < text.len() => next[at + 1] = true,
                GlobToken::Literal(c) if text.get(at) == Some(c) => next[at + 1] = true,
                GlobToken::One | GlobToken::Literal(_) => {}
            }
        }
        reachable = next;
    }
    reachable.iter().enumerate().filter(|(_, yes)| **yes).map(|(end, _)| end).collect()
}

fn trim_glob_match(value: &str, pattern: &[GlobToken], at_start: bool, longest: bool) -> String {
    let characters: Vec<char> = value.chars().collect();
    let kept = if at_start {
        let ends = matching_prefix_lengths(&characters, pattern);
        let end = if longest { ends.last() } else { ends.first() };
        &characters[end.copied().unwrap_or(0)..]
    } else {
        let mut starts = (0..=characters.len()).filter(|&start| {
            matching_prefix_lengths(&characters[start..], pattern).last() == Some(&(characters.len() - start))
        });
        let start = if longest { starts.next() } else { starts.next_back() };
        &characters[..start.unwrap_or(characters.len())]
    };
    kept.iter().collect()
}

fn replace_glob_matches(value: &str, pattern: &[GlobToken], replacement: &str, all: bool) -> String {
    if pattern.is_empty() {
        return format!("{replacement}{value}");
    }
    let characters: Vec<char> = value.chars().collect();
    let mut result = String::new();
    let mut at = 0;
    while at < characters.len() {
        match matching_prefix_lengths(&characters[at..], pattern).last() {
            Some(&length) if length > 0 => {
                result.push_str(replacement);
                at += length;
                if !all {
                    break;
                }
            }
            _ => {
                result.push(characters[at]);
                at += 1;
            }
        }
    }
    result.extend(&characters[at..]);
    result
}

#[cfg(test)]
#[path = "variable_expansion_tests.rs"]
mod tests;
