//! Fuzzing entry points, which expose this crate's private parsers of untrusted input.

use crate::{DEFAULT_DOCKERFILE, parse, variable_expansion};

/// Feeds `input` to the builder's parsers for Dockerfiles, `.dockerignore` files, glob patterns and variable expansion.
pub fn fuzz_dockerfile(input: &str) {
    let _ = parse::parse_dockerfile(input, DEFAULT_DOCKERFILE);
    let (rules, path) = input.split_once('\0').unwrap_or((input, "a/b"));
    if let Ok(rules) = skep_model::dockerignore::DockerignoreRules::parse(rules) {
        let _ = rules.excludes(path);
    }
    let lookup = |name: &str| (name.len() < 3).then(|| name.repeat(2));
    for escape in ['\\', '`'] {
        let _ = variable_expansion::expand_word(input, escape, &lookup);
        let _ = variable_expansion::expand_and_split_words(input, escape, &lookup);
        let _ = variable_expansion::expand_heredoc(input, escape, &lookup);
    }
}
