//! Generates the third-party notices of a release: the licence texts of everything that the binary contains.

use crate::architecture::Architecture;
use crate::sh::{cmd, output, root};
use anyhow::{Context, Result};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

/// How the names of licence files begin, in upper case.
const LICENCE_FILES: [&str; 6] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];
/// Debian's copy of the licence of libseccomp and glibc.
const LGPL: &str = "/usr/share/common-licenses/LGPL-2.1";
/// The scripts that the console embeds, each with its licence file in `crates/console/web/vendor`.
const SCRIPTS: [(&str, &str); 2] = [("xterm.js", "xterm-licence.txt"), ("uPlot", "uplot-licence.txt")];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    authors: Vec<String>,
    /// `None` for the crates of this workspace.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// Returns the text of the notices file.
pub(crate) fn generate(architecture: Architecture) -> Result<String> {
    let mut notices = introduction()?;
    // Many crates ship the same text, which is printed once.
    let mut users_by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in linked_packages(architecture)? {
        let name = format!("{} {}", package.name, package.version);
        write!(notices, "  {name}: {}", package.license.as_deref().unwrap_or("see its text below"))?;
        let texts = licence_texts(package.manifest_path.parent().context("a manifest has a directory")?)?;
        if texts.is_empty() {
            write!(notices, " (the crate has no licence file; authors: {})", package.authors.join(", "))?;
        }
        notices.push('\n');
        for text in texts {
            users_by_text.entry(text).or_default().push(name.clone());
        }
    }
    for (name, file) in SCRIPTS {
        let text = read_text(&root().join("crates/console/web/vendor").join(file))?;
        users_by_text.entry(text).or_default().push(name.to_owned());
    }
    users_by_text.entry(read_text(Path::new(LGPL))?).or_default().push("libseccomp, glibc".to_owned());
    for (text, users) in users_by_text {
        write!(notices, "\n{}\nApplies to: {}\n\n{text}\n", "=".repeat(80), users.join(", "))?;
    }
    Ok(notices)
}

fn introduction() -> Result<String> {
    let libseccomp = output(&mut cmd("pkg-config", ["--modversion", "libseccomp"]))?;
    let glibc = output(&mut cmd("getconf", ["GNU_LIBC_VERSION"]))?;
    Ok(format!(
        "Third-party software in skep

skep itself is under the Apache License 2.0. Its binary contains the software listed here, unmodified.

libseccomp {libseccomp} and, in the container monitor, {glibc} are linked statically. Both are under the GNU Lesser
General Public License 2.1, and their sources are the Debian source packages `libseccomp` and `glibc`. To use skep with
a modified version of either, build skep from its source code on a system with that version installed.

The web console contains xterm.js and uPlot (MIT). The Rust standard library is under MIT OR Apache-2.0.

The source code of each of these Rust crates is in the public crate registry, under the name and version given:

"
    ))
}

/// Returns the third-party crates in the binary. Procedural macros and build scripts run only in the compiler.
fn linked_packages(architecture: Architecture) -> Result<Vec<Package>> {
    let arguments = ["tree", "--locked", "--package=skep", "--edges=normal,no-proc-macro", "--prefix=none"];
    let tree = output(cmd("cargo", arguments).args(["--target", &architecture.rust_target()]))?;
    let linked: BTreeSet<Vec<&str>> = tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let json = output(&mut cmd("cargo", ["metadata", "--format-version=1", "--locked"]))?;
    let mut metadata: Metadata = serde_json::from_str(&json).context("cargo metadata")?;
    metadata.packages.retain(|package| {
        package.source.is_some()
            && linked.contains([&package.name, format!("v{}", package.version).as_str()].as_slice())
    });
    Ok(metadata.packages)
}

/// Returns the licence texts in a crate's directory and in its direct subdirectories, where bundled C libraries keep
/// theirs.
fn licence_texts(directory: &Path) -> Result<BTreeSet<String>> {
    let mut paths = list(directory)?;
    for subdirectory in paths.clone().iter().filter(|path| path.is_dir()) {
        paths.extend(list(subdirectory)?);
    }
    paths.iter().filter(|path| path.is_file() && is_licence_file(path)).map(|path| read_text(path)).collect()
}

fn is_licence_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
    LICENCE_FILES.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".RS")
}

fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

fn read_text(path: &Path) -> Result<String> {
    let bytes = fs::read(path).with_context(|| path.display().to_string())?;
    Ok(String::from_utf8_lossy(&bytes).trim().replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_cover_what_is_linked_and_leave_out_what_only_tests_use() {
        let notices = generate(Architecture::native().unwrap()).unwrap();
        for expected in ["\n  sled 0.34.7: MIT", "\n  pathrs ", "Mozilla Public License", "For Zstandard software"] {
            assert!(notices.contains(expected), "{expected}");
        }
        assert!(notices.contains("Applies to: libseccomp, glibc\n\nGNU LESSER GENERAL PUBLIC LICENSE"));
        assert!(!notices.contains("proptest") && !notices.contains("skep-engine"));
    }
}
