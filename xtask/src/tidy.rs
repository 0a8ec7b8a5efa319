//! Checks repository rules that the compiler does not enforce: the crate dependency graph, names banned in pure crates,
//! file sizes, unused dependencies, links, and that the docs list every crate.

mod circles;
mod command_blocks;
mod defaults;
mod imports;
mod links;

use crate::sh::{cmd, output, root};
use anyhow::{Context, Result, bail};
use serde::Deserialize;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of non-test lines in a source file.
const FILE_LINES_MAX: usize = 500;

/// Pure crates, which contain logic only and do no I/O.
const PURE: [&str; 6] =
    ["skep-settings", "skep-model", "skep-cluster", "skep-compose", "skep-gotemplate", "skep-units"];
/// Helpers that need no entry in the tables of ARCHITECTURE.md; a pure crate may use pure ones only.
const HELPERS: [&str; 5] = ["skep-framing", "skep-os", "skep-recurring", "skep-settings", "skep-units"];

/// Words that pure crates must not contain, each with the reason shown in the error.
const BANNED_IN_PURE: [(&str, &str); 7] = [
    ("std::time::Instant", "time is an argument"),
    ("SystemTime", "time is an argument"),
    ("HashMap", "its order differs from run to run; use BTreeMap"),
    ("HashSet", "its order differs from run to run; use BTreeSet"),
    ("thread_rng", "random bits are an argument"),
    ("rand::", "random bits are an argument"),
    ("tokio", "deciding does no IO"),
];

/// Dependencies that only generated code refers to.
const NAMED_BY_GENERATED_CODE: [&str; 2] = ["prost", "tonic-prost"];

/// Macros that indicate leftover debugging or unfinished work.
const BANNED_EVERYWHERE: [&str; 3] = ["todo!(", "unimplemented!(", "dbg!("];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    kind: Option<String>,
    /// The dependency's name in this package, if it is renamed.
    rename: Option<String>,
    /// The `cfg` target that the dependency is limited to.
    target: Option<String>,
}

/// Checks every rule and reports all violations together.
pub(crate) fn run() -> Result<()> {
    let json = output(&mut cmd("cargo", ["metadata", "--format-version", "1", "--locked", "--no-deps"]))?;
    let metadata: Metadata = serde_json::from_str(&json).context("cargo metadata")?;
    let ours: Vec<&Package> = metadata.packages.iter().collect();

    let mut problems = Vec::new();
    let architecture = fs::read_to_string(root().join("ARCHITECTURE.md"))?;
    problems.extend(crate_graph(&ours, &architecture)?);
    problems.extend(stale_paths(&architecture));
    problems.extend(links::problems()?);
    problems.extend(command_blocks::problems()?);
    for package in &ours {
        problems.extend(sources(package)?);
        problems.extend(circles::problems(&package.manifest_path.with_file_name("src"))?);
        problems.extend(unused_dependencies(package)?);
    }
    if problems.is_empty() {
        return Ok(());
    }
    for problem in &problems {
        eprintln!("{problem}");
    }
    bail!("{} broken rules", problems.len())
}

fn crate_graph(ours: &[&Package], architecture: &str) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    // `daemon` is the one crate that wires everything together.
    for package in ours.iter().filter(|p| p.name != "skep") {
        let directory = package.manifest_path.parent().context("a manifest has a directory")?;
        let Some(may_use) = allowed_crates(architecture, directory.strip_prefix(root())?) else {
            problems.push(format!("{} has no row in ARCHITECTURE.md", package.name));
            continue;
        };
        let uses = package.dependencies.iter().filter(|d| d.kind.as_deref() != Some("dev"));
        for dependency in uses.filter(|d| ours.iter().any(|p| p.name == d.name)) {
            let name = dependency.name.as_str();
            let helps = HELPERS.contains(&name) && (PURE.contains(&name) || !PURE.contains(&package.name.as_str()));
            if !helps && !may_use.contains(&name.trim_start_matches("skep-")) {
                problems.push(format!("{} must not use {}", package.name, dependency.name));
            }
        }
    }
    Ok(problems)
}

/// Reads the last column in the row of the crate in `directory`.
fn allowed_crates<'a>(architecture: &'a str, directory: &Path) -> Option<Vec<&'a str>> {
    let start = format!("| `{}/` |", directory.display());
    let row = architecture.lines().find(|line| line.starts_with(&start))?;
    Some(row.rsplit('|').nth(1)?.split(',').map(str::trim).collect())
}

fn stale_paths(architecture: &str) -> Vec<String> {
    let named = architecture.split('`').filter(|word| word.starts_with("crates/") && !word.contains(' '));
    let stale = named.filter(|path| !root().join(path).exists());
    stale.map(|path| format!("ARCHITECTURE.md names {path}, which does not exist")).collect()
}

fn sources(package: &Package) -> Result<Vec<String>> {
    let directory = package.manifest_path.parent().context("a manifest has a directory")?;
    let pure = PURE.contains(&package.name.as_str());
    let mut problems = Vec::new();
    for path in rust_files(&directory.join("src"))? {
        let text = fs::read_to_string(&path)?;
        let shown = path.strip_prefix(root()).unwrap_or(&path).display().to_string();
        if let Some(warning) = length_warning(&shown, &text) {
            eprintln!("warning: {warning}");
        }
        problems.extend(defaults::problems(&shown, &text)?);
        problems.extend(source_problems(&shown, &text, pure, package.name == "xtask"));
    }
    Ok(problems)
}

/// Lists dependencies that no source file uses, which would slow down every build.
fn unused_dependencies(package: &Package) -> Result<Vec<String>> {
    let directory = package.manifest_path.parent().context("a manifest has a directory")?;
    if !directory.starts_with(root().join("crates")) {
        return Ok(Vec::new());
    }
    let texts: Vec<String> =
        rust_files(&directory.join("src"))?.iter().map(fs::read_to_string).collect::<Result<_, _>>()?;
    let ordinary = package.dependencies.iter().filter(|found| found.kind.is_none() && found.target.is_none());
    let is_named = |found: &&Dependency| {
        let name = found.rename.as_ref().unwrap_or(&found.name).replace('-', "_");
        NAMED_BY_GENERATED_CODE.contains(&found.name.as_str()) || texts.iter().any(|text| text.contains(&name))
    };
    let unused = ordinary.filter(|found| !is_named(found));
    Ok(unused.map(|found| format!("{}: nothing in src uses {}", package.name, found.name)).collect())
}

fn without_tests(text: &str) -> &str {
    text.split("\n#[cfg(test)]\n").next().unwrap_or(text)
}

/// A long file is only a warning, so that there is no reason to compress code to stay under the limit.
fn length_warning(shown: &str, text: &str) -> Option<String> {
    let lines = without_tests(text).lines().count();
    (lines > FILE_LINES_MAX && !shown.ends_with("tests.rs"))
        .then(|| format!("{shown} has {lines} lines of code: check whether it still has one job"))
}

fn source_problems(shown: &str, text: &str, pure: bool, is_tidy: bool) -> Vec<String> {
    let mut problems = Vec::new();
    for (number, line) in
        without_tests(text).lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"))
    {
        let at = number + 1;
        if pure {
            let found = BANNED_IN_PURE.iter().filter(|(word, _)| line.contains(word));
            problems.extend(found.map(|(word, why)| format!("{shown}:{at}: {word}: {why}")));
        }
        if !is_tidy {
            let found = BANNED_EVERYWHERE.iter().filter(|word| line.contains(*word));
            problems.extend(found.map(|word| format!("{shown}:{at}: {word}...) must not stay")));
        }
    }
    problems
}

fn rust_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_may_use_only_its_own_last_column() {
        let table = "| `crates/api-types/` | JSON | model |\n| `crates/api/` | tls, routes | engine, manager |";
        assert_eq!(allowed_crates(table, Path::new("crates/api")).unwrap(), ["engine", "manager"]);
        assert_eq!(allowed_crates(table, Path::new("crates/new")), None);
    }

    #[test]
    fn pure_crates_may_not_name_a_clock() {
        let found = source_problems("x.rs", "fn f() { let t = std::time::SystemTime::now(); }", true, false);
        assert_eq!(found.len(), 1);
        assert!(source_problems("x.rs", "// SystemTime is banned", true, false).is_empty());
        assert!(source_problems("x.rs", "use std::time::SystemTime;", false, false).is_empty());
    }

    #[test]
    fn unfinished_work_and_long_files_are_found() {
        assert_eq!(source_problems("x.rs", "todo!()", false, false).len(), 1);
        assert!(length_warning("x.rs", &"x\n".repeat(501)).is_some());
        assert!(length_warning("x.rs", &"x\n".repeat(500)).is_none());
    }
}
