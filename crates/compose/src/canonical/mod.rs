//! Rewrites every short syntax to the long syntax, so that merging and conversion handle only one form. Relative paths
//! are resolved against the file's directory.

mod values;

use crate::error::{Error, Result};
use crate::merge::{first_duplicate, once};
use crate::shape::Purpose;
use crate::short::{device, hosts, mount, ports, published_range, table};
use crate::tree::{Entry, Map, Node, Value};
use std::cell::Cell;
use std::path::{Component, Path, PathBuf};
use values::{dependencies, health_test, labels, list, long_forms, named, pairs, references, ulimits, words};

/// Maximum number of ports across all services.
const PORTS_MAX: usize = 100_000;

/// The context for canonicalizing one file: the base directory for relative paths, the home directory for `~`, and
/// options.
pub(crate) struct Base<'a> {
    pub(crate) folder: &'a Path,
    pub(crate) home: Option<&'a str>,
    /// The number of ports seen so far, counting each port of a range.
    pub(crate) ports: Cell<usize>,
    pub(crate) purpose: Purpose,
    /// Whether variables have been interpolated.
    pub(crate) interpolated: bool,
    /// Whether to leave a service's invalid values unchanged, deferring the error until the service is created
    /// ([`check_service`]).
    pub(crate) lenient: bool,
    /// Whether to leave relative paths unresolved, unless a file is read from them.
    pub(crate) keep_paths: bool,
}

impl<'a> Base<'a> {
    pub(crate) fn new(folder: &'a Path, home: Option<&'a str>, purpose: Purpose) -> Self {
        let lenient = purpose == Purpose::Local;
        Self { folder, home, ports: Cell::new(0), purpose, interpolated: true, lenient, keep_paths: false }
    }

    /// Whether a short form still contains uninterpolated variables, so that it cannot be parsed.
    fn has_variables(&self, short: &Node) -> bool {
        !self.interpolated && short.as_text().is_some_and(|text| text.contains('$'))
    }

    /// Returns the long form. In lenient mode, falls back to the value as written if it is invalid.
    fn or<T>(&self, written: impl FnOnce() -> T, long: Result<T>) -> Result<T> {
        match long {
            Err(_) if self.lenient => Ok(written()),
            long => long,
        }
    }

    /// Resolves a path from the file, unless `keep_paths` is set.
    fn path(&self, path: &str) -> String {
        if self.keep_paths { path.to_owned() } else { below(self, path) }
    }
}

/// Validates the values that [`rewrite`] left unchanged in a local service.
///
/// # Errors
/// Reports the first invalid value.
pub(crate) fn check_service(node: &Node, interpolated: bool) -> Result<()> {
    let base =
        Base { interpolated, lenient: false, keep_paths: true, ..Base::new(Path::new("/"), None, Purpose::Local) };
    service(&mut node.clone(), &base)
}

/// Rewrites a schema-checked file to the long syntax in place.
///
/// # Errors
/// A short form is malformed, or `external` conflicts with other keys.
pub(crate) fn rewrite(root: &mut Node, base: &Base<'_>) -> Result<()> {
    each(root, "services", |_, node| service(node, base))?;
    each(root, "networks", |name, node| top_level(node, "network", name, base))?;
    each(root, "volumes", |name, node| top_level(node, "volume", name, base))?;
    each(root, "secrets", |name, node| top_level(node, "secret", name, base))?;
    each(root, "configs", |name, node| top_level(node, "config", name, base))
}

fn each(root: &mut Node, section: &str, mut change: impl FnMut(&str, &mut Node) -> Result<()>) -> Result<()> {
    let Some(entry) = root.map_mut().and_then(|map| map.get_mut(section)) else { return Ok(()) };
    for (name, entry) in entry.node.map_mut().into_iter().flatten() {
        if entry.node.is_null() {
            entry.node.value = Value::Map(Map::new());
        }
        change(name, &mut entry.node)?;
    }
    Ok(())
}

fn service(node: &mut Node, base: &Base<'_>) -> Result<()> {
    replace(node, "environment", |value| Ok(pairs(value)))?;
    for key in ["labels", "sysctls", "annotations"] {
        replace(node, key, |value| Ok(labels(value)))?;
    }
    for key in ["command", "entrypoint"] {
        replace(node, key, |value| command(value, base))?;
    }
    for key in ["tmpfs", "dns", "dns_search", "label_file"] {
        replace(node, key, |value| Ok(list(value)))?;
    }
    // `dns: ${DNS:-}` adds no server if the variable is unset.
    replace(node, "dns", |value| {
        let is_server = |item: &&Node| item.as_text().is_none_or(|text| !text.is_empty());
        Ok(Value::List(value.items().iter().filter(is_server).cloned().collect()))
    })?;
    replace(node, "extra_hosts", |value| Ok(Value::List(hosts(value))))?;
    replace(node, "depends_on", |value| Ok(dependencies(value)))?;
    replace(node, "networks", |value| Ok(named(value)))?;
    replace(node, "build", |value| build(value, base))?;
    replace(node, "label_file", |value| Ok(paths(value, base)))?;
    replace(node, "extends", |value| extends(value, base))?;
    replace(node, "env_file", |value| env_files(value, base))?;
    replace(node, "ports", |value| all_ports(value, base))?;
    replace(node, "volumes", |value| {
        long_forms(value, |item| {
            let long = if base.has_variables(item) { Ok(item.clone()) } else { mount(item) };
            Ok(vec![base.or(|| item.clone(), long)?])
        })
    })?;
    for mount in items_mut(node, "volumes") {
        base.or(|| (), mount_paths(mount, base))?;
    }
    if base.purpose == Purpose::Local {
        local(node, base)?;
    }
    for key in ["secrets", "configs"] {
        replace(node, key, references)?;
    }
    for key in ["ports", "volumes", "secrets", "configs", "devices", "expose"] {
        replace(node, key, |value| handle_duplicates(key, value, base))?;
    }
    if let Some(health) = child_mut(node, "healthcheck") {
        replace(health, "test", |value| Ok(health_test(value)))?;
    }
    ulimits(node);
    if let Some(deploy) = child_mut(node, "deploy") {
        replace(deploy, "labels", |value| Ok(labels(value)))?;
    }
    Ok(())
}

/// Handles duplicate list entries. In a local project the later entry wins. In a stack, duplicate ports and volumes are
/// an error, because the swarm would reject them midway through the deployment.
fn handle_duplicates(key: &str, value: &Node, base: &Base<'_>) -> Result<Value> {
    match first_duplicate(key, value.items()) {
        Some(double) if base.purpose == Purpose::Stack && matches!(key, "ports" | "volumes") => {
            Err(double.error_here(&format!("{key}: another entry is for the same thing: take one of them away")))
        }
        Some(_) if base.purpose == Purpose::Local => Ok(Value::List(once(key, value.items().to_vec()))),
        _ => Ok(value.value.clone()),
    }
}

/// Rewrites the keys that only local services have.
fn local(node: &mut Node, base: &Base<'_>) -> Result<()> {
    replace(node, "devices", |value| {
        long_forms(value, |item| Ok(vec![if base.has_variables(item) { item.clone() } else { device(item) }]))
    })?;
    for watched in child_mut(node, "develop").map(|develop| items_mut(develop, "watch")).into_iter().flatten() {
        replace(watched, "path", |path| Ok(Value::Text(base.path(&path.as_text().unwrap_or_default()))))?;
        for key in ["ignore", "include"] {
            replace(watched, key, |value| Ok(list(value)))?;
        }
        child_mut(watched, "exec").map_or(Ok(()), |exec| hook(exec, base))?;
    }
    for key in ["post_start", "pre_stop"] {
        items_mut(node, key).iter_mut().try_for_each(|one| hook(one, base))?;
    }
    Ok(())
}

fn command(value: &Node, base: &Base<'_>) -> Result<Value> {
    let written = || value.value.clone();
    if base.has_variables(value) { Ok(written()) } else { base.or(written, words(value, base.purpose)) }
}

fn hook(node: &mut Node, base: &Base<'_>) -> Result<()> {
    replace(node, "command", |value| command(value, base))?;
    replace(node, "environment", |value| Ok(pairs(value)))
}

/// Canonicalizes a network, volume, secret or config: labels become a mapping, and `external: {name: x}` becomes two
/// keys.
fn top_level(node: &mut Node, kind: &str, name: &str, base: &Base<'_>) -> Result<()> {
    replace(node, "labels", |value| Ok(labels(value)))?;
    if let Some(file) = node.get("file").and_then(Node::as_text) {
        let path = base.path(&file);
        set(node, "file", Value::Text(path));
    }
    if kind == "volume" && base.purpose == Purpose::Local && node.text_of("driver") == "local" {
        let options = child_mut(node, "driver_opts");
        options.map_or(Ok(()), |options| volume_device(options, base))?;
    }
    let Some(external) = node.get("external").cloned() else { return Ok(()) };
    if external.map().is_some() {
        if node.get("name").is_some() && external.get("name").is_some() {
            let conflict =
                format!("{kind} {name}: {kind}.external.name and {kind}.name conflict; only use {kind}.name");
            return Err(Error::at(&external.at, conflict));
        }
        if let Some(other) = external.get("name") {
            set(node, "name", other.value.clone());
        }
        set(node, "external", Value::Bool(true));
    } else {
        let flag = external.as_bool()?;
        set(node, "external", Value::Bool(flag));
    }
    if node.flag("external")? {
        let clash = ["driver", "driver_opts", "labels"].into_iter().find(|key| node.get(key).is_some());
        if let Some(key) = clash.filter(|_| kind == "volume") {
            let message = format!("conflicting parameters \"external\" and \"{key}\" specified for volume \"{name}\"");
            return Err(Error::at(&external.at, message));
        }
        if node.get("name").is_none() {
            set(node, "name", Value::Text(name.to_owned()));
        }
    }
    Ok(())
}

/// Resolves the `device` path of a bind volume. Other devices, such as `:/exported`, are not local paths.
fn volume_device(options: &mut Node, base: &Base<'_>) -> Result<()> {
    if !options.text_of("o").split(',').any(|option| matches!(option, "bind" | "rbind")) {
        return Ok(());
    }
    replace(options, "device", |device| Ok(Value::Text(base.path(&device.as_text().unwrap_or_default()))))
}

/// Sets the context of each build that has none to the file's directory.
pub(crate) fn fill_contexts(root: &mut Node, folder: &Path) -> Result<()> {
    each(root, "services", |_, service| {
        if let Some(build) = child_mut(service, "build").filter(|build| build.get("context").is_none()) {
            set(build, "context", Value::Text(folder.to_string_lossy().into_owned()));
        }
        Ok(())
    })
}

/// Rewrites the value of `key`, if it is present.
fn replace(node: &mut Node, key: &str, change: impl FnOnce(&Node) -> Result<Value>) -> Result<()> {
    let Some(entry) = node.map_mut().and_then(|map| map.get_mut(key)) else { return Ok(()) };
    if !entry.node.is_null() {
        entry.node.value = change(&entry.node)?;
    }
    Ok(())
}

fn set(node: &mut Node, key: &str, value: Value) {
    let at = node.at.clone();
    if let Some(map) = node.map_mut() {
        map.insert(key.to_owned(), Entry { key_at: at.clone(), node: Node::new(&at, value) });
    }
}

fn child_mut<'n>(node: &'n mut Node, key: &str) -> Option<&'n mut Node> {
    node.map_mut().and_then(|map| map.get_mut(key)).map(|entry| &mut entry.node)
}

fn items_mut<'n>(node: &'n mut Node, key: &str) -> &'n mut [Node] {
    match child_mut(node, key).map(|child| &mut child.value) {
        Some(Value::List(items)) => items,
        _ => &mut [],
    }
}

fn extends(node: &Node, base: &Base<'_>) -> Result<Value> {
    if node.is_scalar() {
        return Ok(table(&node.at, vec![("service", node.value.clone())]).value);
    }
    if node.get("service").is_none() {
        return Err(node.error_here("extends needs the name of a service"));
    }
    let mut long = node.clone();
    if let Some(file) = node.get("file").and_then(Node::as_text) {
        set(&mut long, "file", Value::Text(below(base, &file)));
    }
    Ok(long.value)
}

/// Canonicalizes `build`, which is either a context path or a mapping.
fn build(node: &Node, base: &Base<'_>) -> Result<Value> {
    let mut long = if node.is_scalar() { table(&node.at, vec![("context", node.value.clone())]) } else { node.clone() };
    for key in ["args", "additional_contexts"] {
        replace(&mut long, key, |value| Ok(pairs(value)))?;
    }
    replace(&mut long, "labels", |value| Ok(labels(value)))?;
    replace(&mut long, "ssh", |value| {
        Ok(pairs(&if value.is_scalar() { Node::new(&value.at, list(value)) } else { value.clone() }))
    })?;
    replace(&mut long, "secrets", references)?;
    replace(&mut long, "no_cache_filter", |value| Ok(list(value)))?;
    ulimits(&mut long);
    replace(&mut long, "extra_hosts", |value| Ok(Value::List(hosts(value))))?;
    // Do not add a default context here, or it would override that of an earlier file.
    if let Some(context) = long.get("context").and_then(Node::as_text).filter(|context| !is_remote(context)) {
        set(&mut long, "context", Value::Text(base.path(&context)));
    }
    let named = child_mut(&mut long, "additional_contexts").and_then(Node::map_mut);
    for (_, entry) in named.into_iter().flatten() {
        let is_folder = |text: &String| !text.contains("://") && !text.starts_with("service:") && !is_remote(text);
        if let Some(folder) = entry.node.as_text().filter(is_folder) {
            entry.node.value = Value::Text(base.path(&folder));
        }
    }
    Ok(long.value)
}

/// Whether a build context is a URL or Git remote rather than a directory.
pub(crate) fn is_remote(context: &str) -> bool {
    ["http://", "https://", "git://", "ssh://", "github.com/", "git@"].iter().any(|start| context.starts_with(start))
}

fn paths(node: &Node, base: &Base<'_>) -> Value {
    let one = |item: &Node| Node::text(&item.at, below(base, &item.as_text().unwrap_or_default()));
    Value::List(node.items().iter().map(one).collect())
}

fn env_files(node: &Node, base: &Base<'_>) -> Result<Value> {
    let one = std::slice::from_ref(node);
    let items = if node.is_scalar() { one } else { node.items() };
    let long = |item: &Node| base.or(|| item.clone(), env_file(item, base));
    Ok(Value::List(items.iter().map(long).collect::<Result<_>>()?))
}

fn env_file(item: &Node, base: &Base<'_>) -> Result<Node> {
    let (path, required, format) = if item.is_scalar() {
        (item.as_text().unwrap_or_default(), true, String::new())
    } else {
        let required = item.get("required").map_or(Ok(true), Node::as_bool)?;
        (item.text_of("path"), required, item.text_of("format"))
    };
    if path.is_empty() {
        return Err(item.error_here("env_file needs a path"));
    }
    if !matches!(format.as_str(), "" | "raw") {
        return Err(item.error_here(&format!("env_file format \"{format}\" is not known: leave it out, or type raw")));
    }
    let mut fields = vec![("path", Value::Text(below(base, &path))), ("required", Value::Bool(required))];
    if !format.is_empty() {
        fields.push(("format", Value::Text(format)));
    }
    Ok(table(&item.at, fields))
}

/// Expands port ranges, in short or long syntax, into single ports.
fn all_ports(node: &Node, base: &Base<'_>) -> Result<Value> {
    let mut items = Vec::new();
    for item in node.items() {
        let added = match base.purpose {
            _ if base.has_variables(item) => vec![item.clone()],
            _ if item.is_scalar() => base.or(|| vec![item.clone()], ports(item, base.purpose))?,
            Purpose::Stack => published_range(item)?,
            Purpose::Local => vec![item.clone()],
        };
        base.ports.set(base.ports.get() + added.len());
        if base.ports.get() > PORTS_MAX {
            return Err(item.error_here(&format!("more than {PORTS_MAX} ports (ranges count in full)")));
        }
        items.extend(added);
    }
    Ok(Value::List(items))
}

fn mount_paths(mount: &mut Node, base: &Base<'_>) -> Result<()> {
    if mount.text_of("type") == "bind" {
        let source = mount.text_of("source");
        if source.is_empty() {
            return Err(mount.error_here("invalid mount config for type \"bind\": field Source must not be empty"));
        }
        set(mount, "source", Value::Text(base.path(&source)));
    }
    match child_mut(mount, "volume") {
        Some(volume) => replace(volume, "labels", |value| Ok(pairs(value))),
        None => Ok(()),
    }
}

/// Resolves a path against the file's directory, expanding `~` and removing `.` and `..` where possible.
pub(crate) fn below(base: &Base<'_>, path: &str) -> String {
    let expanded = match (path.strip_prefix('~'), base.home) {
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => format!("{home}{rest}"),
        _ => path.to_owned(),
    };
    let mut clean = PathBuf::new();
    for part in base.folder.join(expanded).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir if matches!(clean.components().next_back(), Some(Component::Normal(_))) => {
                clean.pop();
            }
            part => clean.push(part),
        }
    }
    clean.to_string_lossy().into_owned()
}
