//! On-disk storage of contexts.

use crate::docker_config;
use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skep_os::{AtomicFile, Durability};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The name of the default context, which is not stored but derived from `--host` and the environment.
pub(crate) const DEFAULT: &str = "default";

/// The file in the contexts directory that names skep's current context.
const CURRENT_CONTEXT_FILE: &str = "used-by-skep";

/// A named daemon endpoint with its metadata and TLS files.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct DockerContext {
    pub(crate) name: String,
    pub(crate) metadata: Value,
    pub(crate) endpoints: Value,
    pub(crate) tls: Vec<TlsFile>,
}

/// A key or certificate: `ca.pem`, `cert.pem` or `key.pem`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TlsFile {
    pub(crate) name: String,
    pub(crate) content: Vec<u8>,
}

impl DockerContext {
    /// Parses a context's `meta.json`.
    ///
    /// # Errors
    /// The text is not a JSON object.
    pub(crate) fn parse(text: &[u8]) -> Result<Self> {
        let mut meta: Value = serde_json::from_slice(text)?;
        if !meta.is_object() {
            bail!("it holds no object");
        }
        let name = meta["Name"].as_str().unwrap_or_default().to_owned();
        Ok(Self { name, metadata: meta["Metadata"].take(), endpoints: meta["Endpoints"].take(), tls: Vec::new() })
    }

    /// Serializes the context as `meta.json`, with fields in Docker's order.
    pub(crate) fn to_meta_json(&self) -> String {
        let or_empty = |value: &Value| if value.is_null() { json!({}) } else { value.clone() };
        let metadata = or_empty(&self.metadata);
        let endpoints = or_empty(&self.endpoints);
        format!("{{\"Name\":{},\"Metadata\":{metadata},\"Endpoints\":{endpoints}}}", Value::from(self.name.as_str()))
    }

    pub(crate) fn host(&self) -> Option<String> {
        self.endpoints["docker"]["Host"].as_str().filter(|host| !host.is_empty()).map(str::to_owned)
    }

    pub(crate) fn description(&self) -> &str {
        self.metadata["Description"].as_str().unwrap_or_default()
    }
}

/// A directory of stored contexts.
pub(crate) struct ContextStore {
    directory: PathBuf,
}

impl ContextStore {
    /// Opens the current user's context store.
    ///
    /// # Errors
    /// The configuration directory cannot be determined.
    pub(crate) fn open() -> Result<Self> {
        Ok(Self { directory: docker_config::config_dir()?.join("contexts") })
    }

    /// Returns the context selected with `context use`, or an empty string for the default.
    pub(crate) fn current_context_name(&self) -> String {
        fs::read_to_string(self.directory.join(CURRENT_CONTEXT_FILE))
            .map(|name| name.trim().to_owned())
            .unwrap_or_default()
    }

    /// Sets the current context. `None` selects the default.
    ///
    /// # Errors
    /// The selection cannot be saved.
    pub(crate) fn set_current_context(&self, name: Option<&str>) -> Result<()> {
        match name {
            Some(name) => write_private_file(&self.directory, CURRENT_CONTEXT_FILE, name.as_bytes()),
            None => match fs::remove_file(self.directory.join(CURRENT_CONTEXT_FILE)) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            },
        }
    }

    /// Returns the directory for a context's `meta` or `tls` files.
    pub(crate) fn directory_for(&self, part: &str, name: &str) -> PathBuf {
        self.directory.join(part).join(hex::encode(Sha256::digest(name.as_bytes())))
    }

    /// Loads a context by name.
    ///
    /// # Errors
    /// The context does not exist or cannot be read.
    pub(crate) fn get(&self, name: &str) -> Result<DockerContext> {
        let path = self.directory_for("meta", name).join("meta.json");
        let text = fs::read(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                anyhow!("context \"{name}\": context not found: open {}: no such file or directory", path.display())
            }
            _ => anyhow!("context \"{name}\": {}: {error}", path.display()),
        })?;
        let context = DockerContext::parse(&text).map_err(|error| anyhow!("{}: {error}", path.display()))?;
        Ok(DockerContext { tls: self.read_tls_files(name)?, ..context })
    }

    fn read_tls_files(&self, name: &str) -> Result<Vec<TlsFile>> {
        let mut found = Vec::new();
        for name_of_file in ["ca.pem", "cert.pem", "key.pem"] {
            match fs::read(self.directory_for("tls", name).join("docker").join(name_of_file)) {
                Ok(content) => found.push(TlsFile { name: name_of_file.to_owned(), content }),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(found)
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.directory_for("meta", name).join("meta.json").exists()
    }

    /// Lists all contexts sorted by name. Unreadable ones are skipped with a warning.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(crate) fn list(&self) -> Result<Vec<DockerContext>> {
        let entries = match fs::read_dir(self.directory.join("meta")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let path = entry?.path().join("meta.json");
            match fs::read(&path).map_err(anyhow::Error::from).and_then(|text| DockerContext::parse(&text)) {
                Ok(context) => found.push(context),
                Err(error) => eprintln!("WARNING: {} is no context: {error:#}", path.display()),
            }
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Saves a context with its TLS files.
    ///
    /// # Errors
    /// The files cannot be written.
    pub(crate) fn save(&self, context: &DockerContext) -> Result<()> {
        let keys = self.directory_for("tls", &context.name);
        remove_directory(&keys)?;
        for file in &context.tls {
            write_private_file(&keys.join("docker"), &file.name, &file.content)?;
        }
        write_private_file(&self.directory_for("meta", &context.name), "meta.json", context.to_meta_json().as_bytes())
    }

    /// Changes the address of a context's endpoint. Unlike [`Self::save`], this leaves the TLS files in place for
    /// commands that run at the same time.
    ///
    /// # Errors
    /// The context cannot be read or written.
    pub(crate) fn set_host(&self, name: &str, host: &str) -> Result<()> {
        let mut context = self.get(name)?;
        let endpoint = context.endpoints.get_mut("docker").and_then(Value::as_object_mut);
        endpoint.ok_or_else(|| anyhow!("it has no docker endpoint"))?.insert("Host".to_owned(), host.into());
        write_private_file(&self.directory_for("meta", name), "meta.json", context.to_meta_json().as_bytes())
    }

    /// Removes a context with its TLS files.
    ///
    /// # Errors
    /// The files cannot be removed.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        remove_directory(&self.directory_for("tls", name))?;
        remove_directory(&self.directory_for("meta", name))
    }
}

/// Validates a context name.
///
/// # Errors
/// The name is `default`, or contains characters that Docker clients reject.
pub(crate) fn validate_context_name(name: &str) -> Result<()> {
    if name == DEFAULT {
        bail!("\"{DEFAULT}\" is a reserved context name");
    }
    let fits = |(at, c): (usize, char)| c.is_ascii_alphanumeric() || (at > 0 && "_.+-".contains(c));
    if name.len() < 2 || !name.chars().enumerate().all(fits) {
        bail!(
            "context name \"{name}\" is invalid, names are validated against regexp \"^[a-zA-Z0-9][a-zA-Z0-9_.+-]+$\""
        );
    }
    Ok(())
}

fn remove_directory(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Writes a file atomically into a directory that only the user can access, since it may hold keys.
fn write_private_file(directory: &Path, name: &str, content: &[u8]) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    Ok(AtomicFile::new(&directory.join(name))
        .allow_concurrent_writers()
        .durability(Durability::Volatile)
        .write(content)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_lies_where_docker_looks_for_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = ContextStore { directory: directory.path().to_owned() };
        let key = TlsFile { name: "key.pem".into(), content: b"secret".to_vec() };
        let context = DockerContext {
            name: "aa".into(),
            metadata: json!({"Description": "one"}),
            endpoints: json!({"docker": {"Host": "unix:///x", "SkipTLSVerify": false}}),
            tls: vec![key],
        };
        store.save(&context).unwrap();
        let id = "961b6dd3ede3cb8ecbaacbd68de040cd78eb2ed5889130cceb4c49268ea4d506";
        let meta = fs::read_to_string(directory.path().join("meta").join(id).join("meta.json")).unwrap();
        let docker = r#"{"docker":{"Host":"unix:///x","SkipTLSVerify":false}}"#;
        assert_eq!(meta, format!(r#"{{"Name":"aa","Metadata":{{"Description":"one"}},"Endpoints":{docker}}}"#));
        assert_eq!(store.get("aa").unwrap(), context);
        assert_eq!(store.list().unwrap().len(), 1);
        store.remove("aa").unwrap();
        assert!(store.get("aa").unwrap_err().to_string().contains("context not found") && !store.contains("aa"));
    }

    #[test]
    fn names_are_those_that_docker_takes() {
        assert!(validate_context_name("a1").is_ok() && validate_context_name("my.host_1+x-y").is_ok());
        for bad in ["", "a", "x/y", "..", "-a", "default", "ä1"] {
            assert!(validate_context_name(bad).is_err(), "{bad}");
        }
    }
}
