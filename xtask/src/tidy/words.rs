//! Rejects comments that paraphrase their subject instead of naming it.

const RIDDLES: [&str; 8] = ["What", "Who", "Whom", "Whose", "Whoever", "Whatever", "Those", "Of"];

/// Lists the doc comments in a file that begin with a vague word instead of their subject.
pub(super) fn problems(shown: &str, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut inside = false;
    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        let comment = line.strip_prefix("///").or_else(|| line.strip_prefix("//!"));
        let first = comment.and_then(|comment| comment.split_whitespace().next());
        if let Some(word) = first.filter(|word| !inside && RIDDLES.contains(word)) {
            problems.push(format!("{shown}:{}: begin with the verb or the noun, not with \"{word}\"", index + 1));
        }
        inside = first.is_some_and(|word| word != "#");
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_word_of_a_paragraph_counts() {
        assert_eq!(problems("x.rs", "/// What is kept.\nstruct A;\n/// # Errors\n/// Those of b.").len(), 2);
        assert!(problems("x.rs", "/// Offers a port.\n/// Whoever calls is heard.").is_empty());
    }
}
