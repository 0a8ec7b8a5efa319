//! Parses a page of the manual into steps that tests can execute.
//!
//! In a `console` block, `HOST# LINE` is a command, and each line below it must appear in its output; `…` matches any
//! text and runs of whitespace count as one space. Any other block is a file if it is preceded by its `name` and a
//! colon.

use crate::Cli;
use crate::client::environment;
use anyhow::{Context, Result};

/// One step of a manual page: saving a file or typing a command.
#[derive(Debug)]
pub enum Step {
    Save { path: String, text: String },
    Type { host: String, line: String, output: Vec<String> },
}

/// Reads `docs/PAGE.md`.
///
/// # Errors
/// The page is missing, or has output without a command.
pub fn steps(page: &str) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(format!("{}/../../docs/{page}.md", env!("CARGO_MANIFEST_DIR")))?;
    let mut steps = Vec::new();
    for [prose, fenced] in text.split("```").collect::<Vec<_>>().as_chunks().0 {
        let (language, block) = fenced.split_once('\n').context("an empty block")?;
        if language != "console" {
            let path = prose.trim_end().strip_suffix("`:").and_then(|before| before.rsplit('`').next());
            steps.extend(path.map(|path| Step::Save { path: path.into(), text: block.into() }));
            continue;
        }
        for line in block.lines() {
            match (line.split_once("# "), steps.last_mut()) {
                (Some((host, line)), _) => {
                    steps.push(Step::Type { host: host.into(), line: line.into(), output: Vec::new() })
                }
                (None, Some(Step::Type { output, .. })) => output.push(line.into()),
                (None, _) => anyhow::bail!("{page}: no prompt before {line}"),
            }
        }
    }
    Ok(steps)
}

/// Builds the image that the manual calls `postgres:17`, and names it `tag`.
///
/// # Errors
/// The build fails.
pub fn build_postgres(client: &Cli, tag: &str) -> Result<()> {
    client.ok(&["import", &environment("SKEP_TEST_POSTGRESQL_TAR").to_string_lossy(), "postgresql-base"])?;
    client.ok_with_input(&["build", "-t", tag, "-"], include_str!("postgres.Dockerfile")).map(drop)
}

/// Returns whether `printed` has a line that matches the manual's `pattern`.
pub fn shows(printed: &str, pattern: &str) -> bool {
    let plain = |line: &str| format!("^{}$", line.split_whitespace().collect::<Vec<_>>().join(" "));
    let pattern = plain(pattern);
    printed.split('\n').map(plain).any(|line| {
        pattern.split('…').try_fold(line.as_str(), |rest, part| Some(rest.split_once(part.trim())?.1)).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_one_whole_line() {
        assert!(shows("ID NAME\nx1   web  3/3", "… web 3/3"));
        assert!(!shows("inactive", "active") && !shows("web\n3/3", "web … 3/3"));
    }
}
