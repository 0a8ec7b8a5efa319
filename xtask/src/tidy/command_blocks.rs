//! Checks that a scenario runs each block of commands in the manual, or that a comment says why none does.

use crate::sh::{cmd, output, root};
use anyhow::Result;
use std::fs;

const REASON: &str = "<!-- Not run: ";

pub(super) fn problems() -> Result<Vec<String>> {
    let list = |pattern| output(cmd("git", ["ls-files", "--cached", "--others", pattern]).current_dir(root()));
    let mut scenarios = String::new();
    for file in list("tests/conformance/tests/*.rs")?.lines() {
        scenarios += &fs::read_to_string(root().join(file))?;
    }
    let mut problems = Vec::new();
    for file in list("docs/*.md")?.lines() {
        let name = file.trim_start_matches("docs/").trim_end_matches(".md");
        let is_run = scenarios.contains(&format!("\"{name}\""));
        for line in unexplained_blocks(&fs::read_to_string(root().join(file))?, is_run) {
            problems.push(format!("{file}:{line}: no scenario runs this block: add one, or `{REASON}REASON. -->`"));
        }
    }
    Ok(problems)
}

/// Returns the number of each block's first line. A scenario runs only the `console` blocks of its page.
fn unexplained_blocks(page: &str, is_run: bool) -> Vec<usize> {
    let lines: Vec<&str> = std::iter::once("").chain(page.lines()).collect();
    let lacks_reason = |(at, around): (usize, &[&str])| {
        let needs_reason = match around[1] {
            "```sh" => true,
            "```text" => around[2].starts_with("$ "),
            "```console" => !is_run,
            _ => false,
        };
        (needs_reason && !around[0].starts_with(REASON)).then_some(at + 1)
    };
    lines.windows(3).enumerate().filter_map(lacks_reason).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_of_commands_is_run_or_has_a_reason() {
        let page = "```sh\nls\n```\n<!-- Not run: it asks. -->\n```sh\nsu\n```\n```text\n$ ls\n```\n```console\none# ls\n```\n";
        assert_eq!(unexplained_blocks(page, true), [1, 8]);
        assert_eq!(unexplained_blocks(page, false), [1, 8, 11]);
    }
}
