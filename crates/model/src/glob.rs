//! Glob patterns with Go's syntax: `*` and `?` match within one path component, `[a-z]` is a character class, and `\`
//! escapes. In `.dockerignore`, `**` also spans directories. Does no IO.

/// A compiled pattern for slash-separated relative paths.
#[derive(Debug, Clone)]
pub struct GlobPattern {
    tokens: Vec<GlobToken>,
    /// The longest literal substring that every match must contain.
    literal: String,
}

#[derive(Debug, Clone)]
enum GlobToken {
    Literal(char),
    One,
    Star,
    /// A trailing `**`, which matches the rest of the path.
    Rest,
    /// A non-trailing `**`, which matches zero or more directories.
    Directories,
    Class {
        negated: bool,
        ranges: Vec<(char, char)>,
    },
}

impl GlobPattern {
    /// Compiles a pattern; `**` spans directories only if `deep` is set. Returns `None` if the pattern is malformed.
    #[must_use]
    pub fn compile(text: &str, deep: bool) -> Option<Self> {
        let characters: Vec<char> = text.chars().collect();
        let mut tokens = Vec::new();
        let mut at = 0;
        while let Some(&c) = characters.get(at) {
            at += 1;
            match c {
                '*' if deep && characters.get(at) == Some(&'*') => {
                    while characters.get(at) == Some(&'*') {
                        at += 1;
                    }
                    if characters.get(at) == Some(&'/') {
                        at += 1;
                    }
                    tokens.push(if at == characters.len() { GlobToken::Rest } else { GlobToken::Directories });
                }
                '*' => tokens.push(GlobToken::Star),
                '?' => tokens.push(GlobToken::One),
                '\\' => {
                    tokens.push(GlobToken::Literal(*characters.get(at)?));
                    at += 1;
                }
                '[' => {
                    let (class, end) = parse_character_class(&characters, at)?;
                    tokens.push(class);
                    at = end;
                }
                c => tokens.push(GlobToken::Literal(c)),
            }
        }
        let runs = tokens.split(|token| !matches!(token, GlobToken::Literal(_)));
        let text = |run: &[GlobToken]| -> String {
            run.iter().filter_map(|token| if let GlobToken::Literal(c) = token { Some(*c) } else { None }).collect()
        };
        let literal = runs.map(text).max_by_key(String::len).unwrap_or_default();
        Some(Self { tokens, literal })
    }

    /// A cheap check to run before full matching. `false` means that the pattern matches neither `path` nor any of its
    /// parent directories; `true` is inconclusive.
    #[must_use]
    pub fn may_match_path_or_ancestor(&self, path: &str) -> bool {
        path.contains(&self.literal)
    }

    /// Whether the whole path matches. Runs in O(pattern length × path length).
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        let path: Vec<char> = path.chars().collect();
        let mut reachable = vec![false; path.len() + 1];
        reachable[0] = true;
        for token in &self.tokens {
            let mut next = vec![false; path.len() + 1];
            for at in (0..=path.len()).filter(|at| reachable[*at]) {
                token.mark_token_match_ends(&path, at, &mut next);
            }
            reachable = next;
        }
        reachable[path.len()]
    }
}

impl GlobToken {
    /// Sets `next[i]` for each position `i` in `path` at which a match of this glob token can end, if the match starts
    /// at position `at`.
    fn mark_token_match_ends(&self, path: &[char], at: usize, next: &mut [bool]) {
        let here = path.get(at).copied();
        match self {
            Self::Literal(c) if here == Some(*c) => next[at + 1] = true,
            Self::One if here.is_some_and(|c| c != '/') => next[at + 1] = true,
            Self::Class { negated, ranges } if here.is_some_and(|c| c != '/') => {
                let inside = here.is_some_and(|c| ranges.iter().any(|(low, high)| (*low..=*high).contains(&c)));
                if inside != *negated {
                    next[at + 1] = true;
                }
            }
            Self::Star => {
                let end = path[at..].iter().position(|c| *c == '/').map_or(path.len(), |length| at + length);
                next[at..=end].fill(true);
            }
            Self::Rest => next[at..].fill(true),
            Self::Directories => {
                next[at] = true;
                for slash in (at..path.len()).filter(|index| path[*index] == '/') {
                    next[slash + 1] = true;
                }
            }
            Self::Literal(_) | Self::One | Self::Class { .. } => {}
        }
    }
}

/// Parses the character class that starts at `at`, and returns it with its end position.
fn parse_character_class(characters: &[char], mut at: usize) -> Option<(GlobToken, usize)> {
    let negated = characters.get(at) == Some(&'^');
    if negated {
        at += 1;
    }
    let mut ranges = Vec::new();
    loop {
        if characters.get(at)? == &']' && !ranges.is_empty() {
            return Some((GlobToken::Class { negated, ranges }, at + 1));
        }
        let (low, after) = parse_class_character(characters, at)?;
        at = after;
        let mut high = low;
        if characters.get(at) == Some(&'-') {
            (high, at) = parse_class_character(characters, at + 1)?;
        }
        ranges.push((low, high));
    }
}

fn parse_class_character(characters: &[char], at: usize) -> Option<(char, usize)> {
    match characters.get(at)? {
        '-' | ']' => None,
        '\\' => Some((*characters.get(at + 1)?, at + 2)),
        c => Some((*c, at + 1)),
    }
}

/// Whether the text contains any wildcard or escape characters.
#[must_use]
pub fn has_glob_characters(text: &str) -> bool {
    text.contains(['*', '?', '[', '\\'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(pattern: &str, yes: &[&str], no: &[&str]) {
        let compiled = GlobPattern::compile(pattern, true).unwrap();
        for path in yes {
            assert!(compiled.matches(path), "{pattern} should match {path}");
        }
        for path in no {
            assert!(!compiled.matches(path), "{pattern} should not match {path}");
        }
    }

    #[test]
    fn stars_stay_within_a_name_and_double_stars_do_not() {
        check("*.md", &["a.md", ".md"], &["a/b.md", "a.mdx"]);
        check("*/b", &["a/b"], &["b", "a/a/b"]);
        check("**/b", &["b", "a/b", "a/a/b"], &["ab"]);
        check("a/**", &["a/b", "a/b/c"], &["a", "b"]);
        check("a/**/b", &["a/b", "a/x/b", "a/x/y/b"], &["ab"]);
        check("**", &["a", "a/b"], &[]);
        check("a?c", &["abc"], &["ac", "a/c"]);
    }

    #[test]
    fn classes_and_escapes() {
        check("[a-c]x", &["ax", "cx"], &["dx", "x"]);
        check("[^a]", &["b"], &["a", "/"]);
        check("\\*", &["*"], &["a"]);
        for bad in ["[", "[a", "[]", "[a-]", "\\", "[-]"] {
            assert!(GlobPattern::compile(bad, true).is_none(), "{bad}");
        }
    }

    #[test]
    fn many_stars_stay_fast() {
        let pattern = GlobPattern::compile(&"*a".repeat(200), true).unwrap();
        assert!(!pattern.matches(&format!("{}b", "a".repeat(2000))));
    }

    proptest! {
        #[test]
        fn no_text_panics(pattern in "[a*?\\[\\]^/\\\\-]{0,20}|.{0,20}", path in ".{0,20}") {
            if let Some(compiled) = GlobPattern::compile(&pattern, true) {
                let _ = compiled.matches(&path);
            }
        }
    }
}
