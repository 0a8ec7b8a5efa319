//! Resolves `extends`, which merges a service onto a base service from the same file or another file.

use super::ProjectLoader;
use crate::error::{Error, Result, SourcePosition};
use crate::merge::merge_service;
use crate::yaml_tree::{Map, MappingEntry, Node, Value};
use std::path::{Path, PathBuf};

/// Maximum length of an `extends` chain.
const DEPTH_MAX: usize = 64;
/// Maximum total number of values that `extends` may copy.
const COPIED_VALUES_MAX: usize = 200_000;

/// A callback that loads the compose file named by an `extends` entry and rewrites it to the long syntax.
pub(crate) type ExtendsFileLoader<'o, 'l> = &'o mut dyn FnMut(&mut ProjectLoader<'l>, &Path) -> Result<Node>;

/// Replaces every service that uses `extends` with the merged result.
///
/// # Errors
/// A referenced service or file does not exist, or the references form a cycle.
pub(crate) fn resolve_extends<'l>(
    root: &mut Node,
    loader: &mut ProjectLoader<'l>,
    file: &Path,
    open: ExtendsFileLoader<'_, 'l>,
) -> Result<()> {
    let Some(services) = root.get("services").and_then(Node::as_map) else { return Ok(()) };
    if !services.values().any(|entry| entry.node.get("extends").is_some()) {
        return Ok(());
    }
    let services = services.clone();
    let mut resolved = Map::new();
    for (name, entry) in &services {
        let node = resolve_service_extends(&services, name, &entry.key_at, file, loader, open, &mut Vec::new())?;
        resolved.insert(name.clone(), MappingEntry { key_at: entry.key_at.clone(), node });
    }
    if let Some(entry) = root.as_map_mut().and_then(|map| map.get_mut("services")) {
        entry.node.value = Value::Map(resolved);
    }
    Ok(())
}

fn resolve_service_extends<'l>(
    services: &Map,
    name: &str,
    asked_at: &SourcePosition,
    file: &Path,
    loader: &mut ProjectLoader<'l>,
    open: ExtendsFileLoader<'_, 'l>,
    chain: &mut Vec<(PathBuf, String)>,
) -> Result<Node> {
    let here = (file.to_owned(), name.to_owned());
    let repeated = chain.contains(&here);
    chain.push(here);
    if repeated {
        let shown = chain.iter().map(|(file, name)| format!("{} ({})", name, file.display())).collect();
        return Err(Error::Loop { what: "extends", chain: shown });
    }
    if chain.len() > DEPTH_MAX {
        return Err(Error::at_position(asked_at, format!("more than {DEPTH_MAX} services extend each other")));
    }
    let Some(entry) = services.get(name) else {
        let message = format!("cannot extend service \"{name}\": {} does not define it", file.display());
        return Err(Error::at_position(asked_at, message));
    };
    let mut node = entry.node.clone();
    let Some(extends) = node.as_map_mut().and_then(|map| map.remove("extends")) else {
        chain.pop();
        return Ok(node);
    };
    let target = extends.node.get_string_or_empty("service");
    let other = extends.node.get_string_or_empty("file");
    let base = if other.is_empty() {
        resolve_service_extends(services, &target, &extends.key_at, file, loader, open, chain)?
    } else {
        let path = PathBuf::from(other);
        let document = open(loader, &path)?;
        let empty = Map::new();
        let services = document.get("services").and_then(Node::as_map).unwrap_or(&empty);
        resolve_service_extends(services, &target, &extends.key_at, &path, loader, open, chain)?
    };
    chain.pop();
    loader.copied += count_yaml_nodes(&base);
    if loader.copied > COPIED_VALUES_MAX {
        let message = format!("extends copies more than {COPIED_VALUES_MAX} values");
        return Err(Error::at_position(&extends.key_at, message));
    }
    merge_service(base, node)
}

fn count_yaml_nodes(node: &Node) -> usize {
    1 + node.list_items().iter().map(count_yaml_nodes).sum::<usize>()
        + node.entries().map(|(_, child)| count_yaml_nodes(child)).sum::<usize>()
}
