//! Fills in services' labels and variables from their files and from the environment.

use crate::dotenv;
use crate::error::{Error, Result, SourcePosition};
use crate::file_reader::{FileReader, read_text};
use crate::reading::Reading;
use crate::yaml_tree::{Map, MappingEntry, Node, Value};
use skep_api_types::variable::Variables;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum size in bytes of a service's env file or label file.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Merges a service's `label_file` into its labels. Labels in the compose file take precedence.
///
/// # Errors
/// A file cannot be read or parsed.
pub(crate) fn merge_label_files(service: &mut Node, files: &dyn FileReader, mode: EnvironmentMode) -> Result<()> {
    let mut labels = Map::new();
    for file in service.get("label_file").map_or(&[][..], Node::list_items) {
        let path = file.as_text().unwrap_or_default();
        let text = read_text(files, Path::new(&path), FILE_BYTES_MAX)
            .map_err(|error| file.error_at_node(&format!("label file {error}")))?;
        let found =
            dotenv::parse_literal_env_file(&text).map_err(|failure| error_at_line(Path::new(&path), failure))?;
        // A label's name may have characters that a variable's may not, and such a file is taken literally.
        let unquoted =
            dotenv::parse_dotenv(&text, &BTreeMap::new()).ok().filter(|_| mode == EnvironmentMode::ComposeStack);
        let mut unquoted = unquoted.unwrap_or_default();
        for (name, value) in found {
            let node = Node::new_string(&file.at, unquoted.remove(&name).or(value).unwrap_or_default());
            labels.insert(name, MappingEntry { key_at: file.at.clone(), node });
        }
    }
    let at = service.at.clone();
    let Some(map) = service.as_map_mut().filter(|_| !labels.is_empty()) else { return Ok(()) };
    if let Some(Value::Map(own)) = map.remove("labels").map(|entry| entry.node.value) {
        labels.extend(own);
    }
    map.remove("label_file");
    map.insert("labels".into(), MappingEntry { key_at: at.clone(), node: Node::new(&at, Value::Map(labels)) });
    Ok(())
}

/// Environment variables, each with the position that defined it.
type EnvVarsWithPositions = BTreeMap<String, (SourcePosition, Option<String>)>;

/// The rules by which a service's variables are resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnvironmentMode {
    /// Those of `docker stack`.
    Stack,
    /// Those of `docker compose`, but a reference to a variable that is not set is an error.
    ComposeStack,
    /// Those of `docker compose`.
    SingleHost,
    /// Those of `docker compose`, but `env_file` stays in the service and its files are not read.
    SingleHostKeepingFiles,
}

/// Merges a service's `env_file` files into its `environment`. A variable listed without a value gets its value from
/// `outside`, the caller's environment.
///
/// # Errors
/// A file cannot be read or parsed.
pub(crate) fn resolve_environment(
    service: &mut Node,
    files: &dyn FileReader,
    outside: &BTreeMap<String, String>,
    stored: &Variables,
    mode: EnvironmentMode,
) -> Result<()> {
    let local = mode != EnvironmentMode::Stack;
    let reads_files = mode != EnvironmentMode::SingleHostKeepingFiles;
    let mut reader = EnvFileReader {
        service,
        files,
        outside,
        stored,
        mode,
        variables: BTreeMap::new(),
        incomplete: BTreeMap::new(),
    };
    for file in service.items_at("env_file").iter().filter(|_| reads_files) {
        reader.read(file)?;
    }
    let EnvFileReader { variables: mut all, mut incomplete, .. } = reader;
    for (name, node) in service.get("environment").into_iter().flat_map(Node::entries) {
        all.insert(name.clone(), (node.at.clone(), node.as_text()));
        incomplete.remove(name);
    }
    if !incomplete.is_empty() {
        return Err(Error::Several(incomplete.into_values().collect()));
    }
    let fill = |(name, (at, value)): (String, (SourcePosition, Option<String>))| {
        // In a stack, the environment also overrides an empty value, as in `docker stack`.
        let empty = value.as_deref().is_none_or(|value| value.is_empty() && !local);
        let value = if empty { outside.get(&name).cloned().or(value) } else { value };
        let node = Node::new(&at, value.map_or(Value::Null, Value::Text));
        (name, MappingEntry { key_at: at, node })
    };
    let filled: Map = all.into_iter().map(fill).collect();
    let at = service.at.clone();
    if let Some(map) = service.as_map_mut() {
        if reads_files {
            map.remove("env_file");
        }
        if !filled.is_empty() {
            let node = Node::new(&at, Value::Map(filled));
            map.insert("environment".into(), MappingEntry { key_at: at, node });
        }
    }
    Ok(())
}

/// Reads the env files of one service, in their order.
struct EnvFileReader<'a> {
    service: &'a Node,
    files: &'a dyn FileReader,
    outside: &'a BTreeMap<String, String>,
    stored: &'a Variables,
    mode: EnvironmentMode,
    variables: EnvVarsWithPositions,
    /// Why a variable lacks a part of its value, by its name.
    incomplete: BTreeMap<String, Error>,
}

impl EnvFileReader<'_> {
    fn read(&mut self, file: &Node) -> Result<()> {
        let path = PathBuf::from(file.get_string_or_empty("path"));
        let is_strict = self.mode == EnvironmentMode::ComposeStack;
        let advice = if is_strict { ": create it, or set required: false" } else { "" };
        let text = match read_text(self.files, &path, FILE_BYTES_MAX) {
            Err(Error::Read { .. }) if !file.get_bool_or_false("required")? => return Ok(()),
            Err(error @ Error::Read { .. }) => return Err(file.error_at_node(&format!("env file {error}{advice}"))),
            Err(error) => return Err(file.error_at_node(&format!("env file {error}"))),
            Ok(text) => text,
        };
        if is_strict {
            dotenv::require_line_feeds(&text).map_err(|failure| error_at_line(&path, failure))?;
        }
        if self.mode == EnvironmentMode::Stack || file.get_string_or_empty("format") == "raw" {
            for (name, value) in
                dotenv::parse_literal_env_file(&text).map_err(|failure| error_at_line(&path, failure))?
            {
                self.set(file, name, value);
            }
            return Ok(());
        }
        let found = self.parse(&path, &text)?;
        for name in found.bare_names {
            self.set(file, name, None);
        }
        for (name, value) in found.values {
            self.set(file, name, Some(value));
        }
        for (name, gap) in found.incomplete.into_iter().filter(|_| is_strict) {
            self.incomplete.insert(name, error_at_line(&path, gap));
        }
        Ok(())
    }

    fn parse(&self, path: &Path, text: &str) -> Result<dotenv::EnvFile> {
        let mut earlier = BTreeMap::new();
        for (name, (_, value)) in &self.variables {
            earlier.extend(value.clone().map(|value| (name.clone(), value)));
        }
        let mut above = BTreeMap::new();
        for (name, node) in self.service.get("environment").into_iter().flat_map(Node::entries) {
            let Some(value) = node.as_text() else { continue };
            // Such a value is not known here.
            if !self.stored.keys().any(|stored| value.contains(&format!("${{{stored}}}"))) {
                above.insert(name.clone(), value);
            }
        }
        above.extend(self.outside.clone());
        parse_env_file(path, text, &above, &earlier, self.stored, Reading::Compose)
    }

    /// A bare name is dropped if it has a value neither in the environment nor in the swarm.
    fn set(&mut self, file: &Node, name: String, value: Option<String>) {
        let value = value.or_else(|| self.outside.get(&name).cloned());
        if value.is_some() || self.stored.contains_key(&name) {
            self.incomplete.remove(&name);
            self.variables.insert(name, (file.at.clone(), value));
        }
    }
}

/// Parses an env file of a stack that has `stored` variables. `earlier` holds the variables of the files before it.
pub(crate) fn parse_env_file(
    path: &Path,
    text: &str,
    outside: &BTreeMap<String, String>,
    earlier: &BTreeMap<String, String>,
    stored: &Variables,
    reading: Reading,
) -> Result<dotenv::EnvFile> {
    // A reference to a stored variable would silently be empty, so it gets a value that can be recognised.
    let mut below: BTreeMap<String, String> = stored.keys().map(|name| (name.clone(), format!("\0{name}\0"))).collect();
    below.extend(earlier.clone());
    let found =
        dotenv::parse_env_text(text, outside, &below, reading).map_err(|failure| error_at_line(path, failure))?;
    for (key, value) in &found.values {
        if let Some(name) = value.split('\0').nth(1).filter(|name| stored.contains_key(*name)) {
            return Err(Error::Whole(format!(
                "{}: {key} cannot use the stored variable {name}, whose value is write-only: put the value of {key} \
                 together in the service's environment in the compose file",
                path.display()
            )));
        }
    }
    Ok(found)
}

pub(crate) fn error_at_line(path: &Path, (line, message): (usize, String)) -> Error {
    Error::Whole(format!("{}:{line}: {message}", path.display()))
}
