//! `cargo xtask manual`: builds the manual as a searchable site, with mdBook.

use crate::sh::{cmd, root, run, say, target};
use crate::unpack;
use anyhow::{Context, Result};
use std::fs;

/// The manual links to these, so the site has the repository's layout.
const SOURCES: [&str; 7] =
    ["docs", "examples", "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", "LICENSE"];
/// The default preprocessors would rename `README.md`, and break the links to it.
const SETTINGS: &str = "[book]\ntitle = \"skep\"\n[build]\nuse-default-preprocessors = false\ncreate-missing = false\n";

pub(crate) fn build() -> Result<()> {
    let mdbook = unpack::mdbook()?.unwrap_or_else(|| "mdbook".into());
    let directory = target().join("manual");
    let sources = directory.join("src");
    if sources.exists() {
        fs::remove_dir_all(&sources)?;
    }
    fs::create_dir_all(&sources)?;
    run(cmd("cp", ["--recursive"]).args(SOURCES).arg(&sources).current_dir(root()))?;
    fs::write(directory.join("book.toml"), SETTINGS)?;
    fs::write(sources.join("SUMMARY.md"), summary(&fs::read_to_string(root().join("docs/README.md"))?))?;
    run(cmd(&mdbook.to_string_lossy(), ["build"]).arg(&directory)).context("the site needs mdbook, or micromamba")?;
    say(&format!("open {}", directory.join("book/index.html").display()));
    Ok(())
}

/// Makes mdBook's table of contents from the headings and the rows of the manual's index.
fn summary(index: &str) -> String {
    let mut summary = "# Summary\n\n[skep](README.md)\n[Index](docs/README.md)\n".to_owned();
    for line in index.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            summary += &format!("\n# {title}\n\n");
        } else if let Some((link, _)) = line.strip_prefix("| [").and_then(|row| row.split_once(" |")) {
            summary += &format!("- [{}\n", link.replace("](", "](docs/").replace("docs/../", ""));
        }
    }
    summary
}
