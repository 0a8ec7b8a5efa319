//! Discovers unmanaged (legacy) plugins by their socket and spec files in well-known directories.

use super::client::{PluginAddress, PluginClient};
use serde::Deserialize;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The directory of plugin sockets.
const SOCKETS: &str = "/run/docker/plugins";
/// Directories of spec files, which hold a plugin's address.
const SPECIFICATIONS: [&str; 2] = ["/etc/docker/plugins", "/usr/lib/docker/plugins"];
/// Maximum size of a spec file, which is one line or a small JSON object.
const SPECIFICATION_BYTES_MAX: u64 = 64 * 1024;

/// The directories to search for plugins, in order.
#[derive(Debug, Clone)]
pub(crate) struct PluginSearchPath {
    sockets: Vec<PathBuf>,
    specifications: Vec<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PluginSpecFile {
    addr: String,
    #[serde(rename = "TLSConfig")]
    tls: Option<serde_json::Value>,
}

impl PluginSearchPath {
    /// Creates the search path: Docker's directories plus `plugins` in our exec root.
    pub(crate) fn new(exec_root: &Path) -> Self {
        Self {
            sockets: vec![exec_root.join("plugins"), SOCKETS.into()],
            specifications: SPECIFICATIONS.map(PathBuf::from).to_vec(),
        }
    }

    /// Finds a plugin by name. Returns `None` if it has no socket or spec file.
    ///
    /// # Errors
    /// Its spec file is invalid.
    pub(crate) fn find(&self, name: &str) -> Result<Option<PluginClient>> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']) {
            return Ok(None);
        }
        let plugin = |address| Some(PluginClient { name: name.to_owned(), address, mounts: None });
        for directory in &self.sockets {
            for path in [directory.join(format!("{name}.sock")), directory.join(name).join(format!("{name}.sock"))] {
                if is_socket(&path) {
                    return Ok(plugin(PluginAddress::Unix(path)));
                }
            }
        }
        for directory in &self.specifications {
            for ending in ["spec", "json"] {
                for path in
                    [directory.join(format!("{name}.{ending}")), directory.join(name).join(format!("{name}.{ending}"))]
                {
                    if let Some(text) = read_spec_file(&path)? {
                        return Ok(plugin(parse_spec_file_address(&path, &text)?));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns all discoverable plugins. Unreadable ones are skipped with a warning.
    pub(crate) fn discover_all(&self) -> Vec<PluginClient> {
        let find = |name: &String| {
            self.find(name).inspect_err(|error| tracing::warn!(%name, %error, "a plugin cannot be used")).ok().flatten()
        };
        self.candidate_names().iter().filter_map(find).collect()
    }

    /// Returns the names of all discovered plugins, including those whose spec file cannot be read.
    pub(crate) fn plugin_names(&self) -> Vec<String> {
        self.candidate_names().into_iter().filter(|name| !matches!(self.find(name), Ok(None))).collect()
    }

    /// Returns candidate plugin names from the entries of the search directories.
    fn candidate_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for directory in self.sockets.iter().chain(&self.specifications) {
            for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
                let path = entry.path();
                let known =
                    path.is_dir() || path.extension().is_some_and(|e| ["sock", "spec", "json"].iter().any(|k| e == *k));
                if let Some(name) = path.file_stem().and_then(|stem| stem.to_str()).filter(|_| known) {
                    names.insert(name.to_owned());
                }
            }
        }
        names
    }
}

fn is_socket(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

fn read_spec_file(path: &Path) -> Result<Option<String>> {
    match std::fs::File::open(path) {
        Ok(file) => {
            let text = std::io::read_to_string(std::io::Read::take(file, SPECIFICATION_BYTES_MAX));
            text.map(Some).map_err(|error| Error::invalid(format!("{}: {error}", path.display())))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::internal(format!("{}: {error}", path.display()))),
    }
}

/// Parses a plugin's URL from a `.spec` file, or from `Addr` in a `.json` file.
fn parse_spec_file_address(path: &Path, text: &str) -> Result<PluginAddress> {
    let bad = |why: &str| Error::invalid(format!("{}: {why}", path.display()));
    let address = if path.extension().is_some_and(|ending| ending == "json") {
        let specification: PluginSpecFile = serde_json::from_str(text).map_err(|error| bad(&error.to_string()))?;
        if specification.tls.is_some_and(|tls| !tls.is_null()) {
            return Err(bad("plugins behind TLS are not supported; use a unix socket"));
        }
        specification.addr
    } else {
        text.trim().to_owned()
    };
    match address.split_once("://") {
        Some(("unix", path)) if path.starts_with('/') => Ok(PluginAddress::Unix(path.into())),
        Some(("tcp" | "http", host)) if !host.is_empty() => {
            Ok(PluginAddress::Tcp(host.trim_end_matches('/').to_owned()))
        }
        _ => Err(bad("expected unix:///path or tcp://host:port")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_come_before_specifications() {
        let root = tempfile::tempdir().unwrap();
        let sockets = root.path().join("run");
        let specifications = root.path().join("etc");
        std::fs::create_dir_all(sockets.join("deep")).unwrap();
        std::fs::create_dir(&specifications).unwrap();
        let places = PluginSearchPath { sockets: vec![sockets.clone()], specifications: vec![specifications.clone()] };
        let address = |name: &str| places.find(name).unwrap().map(|plugin| plugin.address);
        std::fs::write(specifications.join("one.spec"), "unix:///from-spec\n").unwrap();
        assert_eq!(address("one"), Some(PluginAddress::Unix("/from-spec".into())));
        let _one = std::os::unix::net::UnixListener::bind(sockets.join("one.sock")).unwrap();
        assert_eq!(address("one"), Some(PluginAddress::Unix(sockets.join("one.sock"))));
        let _deep = std::os::unix::net::UnixListener::bind(sockets.join("deep/deep.sock")).unwrap();
        assert_eq!(address("deep"), Some(PluginAddress::Unix(sockets.join("deep/deep.sock"))));
        std::fs::write(specifications.join("two.json"), r#"{"Name":"two","Addr":"tcp://localhost:8080"}"#).unwrap();
        assert_eq!(address("two"), Some(PluginAddress::Tcp("localhost:8080".into())));
        assert_eq!(places.discover_all().len(), 3);
        std::fs::write(specifications.join("bad.spec"), "nonsense").unwrap();
        assert_eq!(places.plugin_names(), ["bad", "deep", "one", "two"]);
        assert_eq!((address("three"), address("../etc/one"), address("")), (None, None, None));
    }

    #[test]
    fn odd_specifications_are_refused() {
        for (name, text) in [
            ("x.spec", ""),
            ("x.spec", "unix://relative"),
            ("x.spec", "ftp://host"),
            ("x.json", "{"),
            ("x.json", r#"{"Addr":"https://host","TLSConfig":{"CAFile":"/x"}}"#),
        ] {
            assert!(parse_spec_file_address(Path::new(name), text).is_err(), "{text}");
        }
    }
}
