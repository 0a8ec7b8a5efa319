//! `.dockerignore` rules, which exclude files from the build context. Does no IO.

use crate::glob::{GlobPattern, has_glob_characters};

/// Maximum size of a `.dockerignore` file.
pub const IGNORE_BYTES_MAX: u64 = 1 << 20;

/// The ordered rules of a `.dockerignore` file. The last matching rule wins.
#[derive(Debug, Clone, Default)]
pub struct DockerignoreRules {
    rules: Vec<DockerignoreRule>,
}

#[derive(Debug, Clone)]
struct DockerignoreRule {
    pattern: GlobPattern,
    text: String,
    /// Whether this is a `!pattern` rule, which re-includes matching paths.
    exception: bool,
}

/// Returns the normalised patterns of a `.dockerignore` file in order. Exceptions start with `!`.
///
/// # Errors
/// A pattern is malformed; the message names it.
pub fn parse_patterns(text: &str) -> Result<Vec<String>, String> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut patterns = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let line = line.trim();
        let (mark, pattern) = match line.strip_prefix('!') {
            Some(rest) => ("!", rest.trim()),
            None => ("", line),
        };
        if pattern.is_empty() {
            if !mark.is_empty() {
                return Err("illegal exclusion pattern: \"!\"".into());
            }
            continue;
        }
        let cleaned = clean_path_lexically(pattern);
        if GlobPattern::compile(&cleaned, true).is_none() {
            return Err(format!("error parsing .dockerignore: syntax error in pattern: {pattern}"));
        }
        patterns.push(format!("{mark}{cleaned}"));
    }
    Ok(patterns)
}

impl DockerignoreRules {
    /// Parses a `.dockerignore` file.
    ///
    /// # Errors
    /// A pattern is malformed; the message names it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let rules = parse_patterns(text)?.into_iter().filter_map(|text| {
            let exception = text.starts_with('!');
            let text = text.trim_start_matches('!').to_owned();
            Some(DockerignoreRule { pattern: GlobPattern::compile(&text, true)?, text, exception })
        });
        Ok(Self { rules: rules.collect() })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether the relative path, or a directory above it, is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let mut excluded = false;
        for rule in &self.rules {
            // A rule only matters if it would flip the current result.
            let may_turn = rule.exception == excluded && rule.pattern.may_match_path_or_ancestor(path);
            if may_turn && path_and_ancestors(path).any(|prefix| rule.pattern.matches(prefix)) {
                excluded = !rule.exception;
            }
        }
        excluded
    }
}

impl DockerignoreRules {
    /// Whether an exception rule could match something below the directory. If not, an excluded directory can be
    /// skipped entirely.
    #[must_use]
    pub fn may_reinclude_files_under(&self, directory: &str) -> bool {
        let directory: Vec<&str> = directory.split('/').collect();
        self.rules.iter().filter(|rule| rule.exception).any(|rule| {
            let parts = rule.text.split('/').map(|part| (part, has_glob_characters(part)));
            let mut pairs = parts.zip(&directory).take_while(|((_, wild), _)| !wild);
            pairs.all(|((part, _), name)| part == *name)
        })
    }
}

/// Iterates over the path's ancestors, outermost first, and then the path itself.
fn path_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at]).chain(std::iter::once(path))
}

/// Cleans a path by its text alone, as Go does: no `.`, no doubled slashes, `..` resolved, no leading slash.
#[must_use]
pub fn clean_path_lexically(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            ".." if path.starts_with('/') => {}
            part => parts.push(part),
        }
    }
    if parts.is_empty() { ".".to_owned() } else { parts.join("/") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(rules: &str, excluded: &[&str], kept: &[&str]) {
        let ignore = DockerignoreRules::parse(rules).unwrap();
        for path in excluded {
            assert!(ignore.excludes(path), "{rules:?} should exclude {path}");
        }
        for path in kept {
            assert!(!ignore.excludes(path), "{rules:?} should keep {path}");
        }
    }

    #[test]
    fn plain_patterns_exclude_a_path_and_all_below() {
        check(
            "node_modules\n/build/",
            &["node_modules", "node_modules/a/b", "build/x"],
            &["src/node_modules", "builds"],
        );
        check("./a/../b", &["b"], &["a"]);
    }

    #[test]
    fn the_last_match_decides() {
        check("*.md\n!README.md", &["a.md"], &["README.md", "sub/a.md"]);
        check("*.md\n!README*.md\nREADME-secret.md", &["README-secret.md"], &["README.md"]);
        check("*\n!src\n!src/**", &["a", "b/c"], &["src", "src/x/y"]);
    }

    #[test]
    fn double_stars_span_directories() {
        check("**/*.log\n!keep/**/x.log", &["a.log", "a/b/c.log", "keep/y.log"], &["keep/x.log", "keep/a/x.log"]);
        check("a/**", &["a/b"], &["b"]);
    }

    #[test]
    fn excluded_directories_are_looked_into_when_something_in_them_may_be_kept() {
        let ignore = DockerignoreRules::parse("*\n!src/app\n!docs/*/x.md\n!*.toml").unwrap();
        for (directory, expect) in [("src", true), ("src/app", true), ("src/app/deep", true), ("docs/a", true)] {
            assert_eq!(ignore.may_reinclude_files_under(directory), expect, "{directory}");
        }
        let ignore = DockerignoreRules::parse("*\n!src/app").unwrap();
        for directory in ["data", "src/lib", "app"] {
            assert!(!ignore.may_reinclude_files_under(directory), "{directory}");
        }
    }

    #[test]
    fn comments_blank_lines_and_the_byte_order_mark_do_not_count() {
        check("\u{feff}# no\n\n  a  \r\n", &["a"], &["# no"]);
        assert!(DockerignoreRules::parse("!").is_err());
        assert!(DockerignoreRules::parse("[").is_err());
    }

    proptest! {
        #[test]
        fn no_text_panics(rules in "([!#]?[a-c*?/\\[\\].]{0,8}\n){0,5}|.{0,40}", path in "[a-c/.]{0,12}|.{0,12}") {
            if let Ok(ignore) = DockerignoreRules::parse(&rules) {
                let _ = ignore.excludes(&path);
            }
        }
    }
}
