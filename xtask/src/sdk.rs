//! Installs the pinned versions of the Docker SDKs for the client tests, from their languages' package registries.

use crate::sh::{cmd, root, run, say, target};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

const SCRIPTS: &str = "tests/conformance/tests/clients/sdk";

/// Installs the modules of `requirements.txt` and returns their directory.
pub(crate) fn python_modules() -> Result<PathBuf> {
    modules("python", SCRIPTS, "requirements.txt", &[], |directory, pinned| {
        run(cmd(
            "/usr/bin/python3",
            ["-m", "pip", "install", "--quiet", "--root-user-action=ignore", "--no-deps", "--use-pep517"],
        )
        .args(["--only-binary", ":all:", "--requirement"])
        .arg(pinned)
        .arg("--target")
        .arg(directory.join("modules")))
    })
}

/// Installs the packages of `package-lock.json` and returns their directory.
pub(crate) fn node_modules() -> Result<PathBuf> {
    by_npm("node", SCRIPTS)
}

/// Installs the npm packages for the console's browser test and returns their directory.
pub(crate) fn console_modules() -> Result<PathBuf> {
    by_npm("console", "tests/conformance/tests/cluster/console")
}

fn by_npm(name: &str, source: &str) -> Result<PathBuf> {
    modules(name, source, "package-lock.json", &["package.json"], |directory, _| {
        let install = ["ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"];
        run(cmd("npm", install).current_dir(directory))
            .context("cannot install the tests' packages, which need Node.js 26 and its npm on PATH")?;
        Ok(fs::rename(directory.join("node_modules"), directory.join("modules"))?)
    })
}

/// Builds the Go test client against Debian's Docker SDK package and returns its path.
pub(crate) fn go_program() -> Result<PathBuf> {
    let program = target().join("tools/sdk/docker-go");
    let source = root().join(SCRIPTS).join("docker.go");
    // Go's build cache skips the work if nothing changed.
    let build = [PathBuf::from("build"), "-o".into(), program.clone(), source];
    run(cmd("go", build).env("GO111MODULE", "off").env("GOPATH", "/usr/share/gocode"))?;
    Ok(program)
}

/// Installs the packages pinned in a file, unless they are already installed.
fn modules(
    language: &str,
    source: &str,
    pins: &str,
    more: &[&str],
    install: impl FnOnce(&Path, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let directory = target().join("tools/sdk").join(language);
    let modules = directory.join("modules");
    let pinned = directory.join(pins);
    let wanted = root().join(source).join(pins);
    if modules.exists() && fs::read(&pinned).ok() == fs::read(&wanted).ok() {
        return Ok(modules);
    }
    say(&format!("installing what the tests' {pins} names"));
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    for name in more.iter().chain([&pins]) {
        fs::copy(root().join(source).join(name), directory.join(name))?;
    }
    install(&directory, &pinned)?;
    Ok(modules)
}
