//! Fills in services' labels and variables from their files and from the environment.

use crate::dotenv;
use crate::error::{Error, Result, SourcePosition};
use crate::file_reader::{FileReader, read_text};
use crate::yaml_tree::{Map, MappingEntry, Node, Value};
use skep_api_types::variable::Variables;
use std::collections::BTreeMap;
use std::path::Path;

/// Maximum size in bytes of a service's env file or label file.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Merges a service's `label_file` into its labels. Labels in the compose file take precedence.
///
/// # Errors
/// A file cannot be read or parsed.
pub(crate) fn merge_label_files(service: &mut Node, files: &dyn FileReader) -> Result<()> {
    let mut labels = Map::new();
    for file in service.get("label_file").map_or(&[][..], Node::list_items) {
        let path = file.as_text().unwrap_or_default();
        let text = read_text(files, Path::new(&path), FILE_BYTES_MAX)
            .map_err(|error| file.error_at_node(&format!("label file {error}")))?;
        let found =
            dotenv::parse_literal_env_file(&text).map_err(|(line, message)| error_at_line(&path, line, &message))?;
        for (name, value) in found {
            let node = Node::new_string(&file.at, value.unwrap_or_default());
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
    let mut all = EnvVarsWithPositions::new();
    for file in service.get("env_file").filter(|_| reads_files).map_or(&[][..], Node::list_items) {
        let found = read_env_file(service, file, files, outside, local, &all)?;
        // A bare name is dropped if it has a value neither in the environment nor in the swarm.
        all.extend(found.into_iter().filter(|(name, (_, value))| value.is_some() || stored.contains_key(name)));
    }
    if let Some(given) = service.get("environment") {
        all.extend(given.entries().map(|(name, node)| (name.clone(), (node.at.clone(), node.as_text()))));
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

/// Reads the variables of one env file. `before` holds those of the files listed earlier.
fn read_env_file(
    service: &Node,
    file: &Node,
    files: &dyn FileReader,
    outside: &BTreeMap<String, String>,
    local: bool,
    before: &EnvVarsWithPositions,
) -> Result<EnvVarsWithPositions> {
    let path = file.get_string_or_empty("path");
    let text = match read_text(files, Path::new(&path), FILE_BYTES_MAX) {
        Err(Error::Read { .. }) if !file.get_bool_or_false("required")? => return Ok(EnvVarsWithPositions::new()),
        Err(error) => return Err(file.error_at_node(&format!("env file {error}"))),
        Ok(text) => text,
    };
    let found = if local && file.get_string_or_empty("format") != "raw" {
        let texts = |(name, value): (&String, Option<String>)| Some((name.clone(), value?));
        let below = before.iter().map(|(name, (_, value))| (name, value.clone())).filter_map(texts).collect();
        let own = service.get("environment").into_iter().flat_map(Node::entries);
        let mut above: BTreeMap<String, String> =
            own.map(|(name, node)| (name, node.as_text())).filter_map(texts).collect();
        above.extend(outside.clone());
        let found = dotenv::parse_with_fallback_vars(&text, &above, &below);
        found.map(|found| found.into_iter().map(|(name, value)| (name, Some(value))).collect())
    } else {
        dotenv::parse_literal_env_file(&text)
    };
    let found = found.map_err(|(line, message)| error_at_line(&path, line, &message))?;
    // A bare name takes its value from the environment.
    let passed = |(name, value): (String, Option<String>)| {
        let value = value.or_else(|| outside.get(&name).cloned());
        (name, (file.at.clone(), value))
    };
    Ok(found.into_iter().map(passed).collect())
}

fn error_at_line(path: &str, line: usize, message: &str) -> Error {
    Error::Whole(format!("{path}:{line}: {message}"))
}
