//! Lets a task run this machine's Node.js, so that test apps need no image of their own.

use anyhow::{Context, Result};
use std::path::Path;

/// The directories with the loader and the system's libraries, and where a task expects them.
const SYSTEM: [(&str, &str); 3] = [("/usr", "/usr"), ("/usr/lib", "/lib"), ("/usr/lib64", "/lib64")];

/// The `node` on `PATH`, and the read-only mounts that it needs in a task.
pub struct HostNodejs {
    pub program: String,
    mounts: Vec<(String, String)>,
}

impl HostNodejs {
    /// # Errors
    /// There is no `node` on `PATH`.
    pub fn find() -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let program = std::env::split_paths(&path).find_map(|directory| directory.join("node").canonicalize().ok());
        let program = program.context("there is no node on PATH: install Node.js")?;
        let mut mounts = Vec::from(SYSTEM.map(|(from, to)| (from.to_owned(), to.to_owned())));
        // A version manager installs it elsewhere, in a directory with `bin` and `lib`.
        if let Some(prefix) = program.parent().and_then(Path::parent).filter(|prefix| !prefix.starts_with("/usr")) {
            mounts.push((prefix.display().to_string(), prefix.display().to_string()));
        }
        Ok(Self { program: program.display().to_string(), mounts })
    }

    /// Returns the mounts as flags of `service create`.
    pub fn mount_flags(&self) -> String {
        let flags = self.mounts.iter().map(|(from, to)| format!("--mount type=bind,src={from},dst={to},ro"));
        flags.collect::<Vec<_>>().join(" ")
    }

    /// Returns the mounts as `volumes` of a compose file.
    pub fn volumes(&self) -> Vec<String> {
        self.mounts.iter().map(|(from, to)| format!("{from}:{to}:ro")).collect()
    }
}
