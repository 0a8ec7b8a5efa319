//! Rewrites every short syntax to the long syntax, so that merging and conversion handle only one form. Relative paths
//! are resolved against the file's directory.

mod expand_values;

use crate::error::{Error, Result};
use crate::merge::{deduplicate, first_duplicate};
use crate::refusals::Refusals;
use crate::schema_types::DeploymentTarget;
use crate::short_syntax::{
    build_yaml_mapping, expand_device, expand_mount, expand_port_spec, expand_published_range, normalize_extra_hosts,
};
use crate::yaml_tree::{Map, MappingEntry, Node, Value};
use expand_values::{
    command_to_word_list, expand_dependencies, expand_health_test, expand_scalar_list_items,
    expand_secret_or_config_refs, expand_ulimits, name_list_to_null_valued_map, scalar_to_list, to_label_map,
    to_string_map,
};
use std::cell::Cell;
use std::path::{Component, Path, PathBuf};

/// Maximum number of ports across all services.
const PORTS_MAX: usize = 100_000;
/// The key under which a bind mount keeps its source, and a volume its device, as it was written.
pub(crate) const WRITTEN_PATH: &str = "x-written-path";
/// The key under which a volume has its device as an absolute path.
pub(crate) const RESOLVED_DEVICE: &str = "x-resolved-device";

/// The settings for rewriting one compose file to the long syntax, including the directories against which relative
/// paths and `~` are resolved.
pub(crate) struct LongSyntaxRewriter<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) home: Option<&'a str>,
    /// The number of ports seen so far, counting each port of a range.
    pub(crate) ports: Cell<usize>,
    pub(crate) purpose: DeploymentTarget,
    /// Whether variables have been interpolated.
    pub(crate) interpolated: bool,
    /// Whether to leave a service's invalid values unchanged instead of failing. [`validate_service_values`] then
    /// reports them when the service's containers are created.
    pub(crate) lenient: bool,
    /// Whether to leave relative paths as written. Paths of files that must be read during loading are resolved anyway.
    pub(crate) keep_paths: bool,
    /// Whether to add [`WRITTEN_PATH`] and [`RESOLVED_DEVICE`].
    pub(crate) notes_written_paths: bool,
}

impl<'a> LongSyntaxRewriter<'a> {
    pub(crate) fn new(directory: &'a Path, home: Option<&'a str>, purpose: DeploymentTarget) -> Self {
        let lenient = purpose != DeploymentTarget::Stack;
        Self {
            directory,
            home,
            ports: Cell::new(0),
            purpose,
            interpolated: true,
            lenient,
            keep_paths: false,
            notes_written_paths: false,
        }
    }

    /// Whether a short-syntax value still contains variable references such as `${PORT}`, in which case it cannot be
    /// converted to the long syntax.
    fn has_unexpanded_variables(&self, short: &Node) -> bool {
        !self.interpolated && short.as_text().is_some_and(|text| text.contains('$'))
    }

    /// Returns `long`, the result of converting a value to compose's long syntax. If that is an error and the `lenient`
    /// field is set, returns the unconverted value instead, which the callback `written` provides.
    fn keep_invalid_value_if_lenient<T>(&self, written: impl FnOnce() -> T, long: Result<T>) -> Result<T> {
        match long {
            Err(_) if self.lenient => Ok(written()),
            long => long,
        }
    }

    /// Resolves a path against the compose file's directory, unless `keep_paths` is set.
    fn resolve_path_unless_keep_paths(&self, path: &str) -> String {
        if self.keep_paths { path.to_owned() } else { resolve_path(self, path) }
    }
}

/// Validates a service's values before its containers are created on a single host. Loading tolerates invalid values in
/// such a project (see [`rewrite_to_long_syntax`]), so they are reported here.
///
/// # Errors
/// Reports the first invalid value.
pub(crate) fn validate_service_values(node: &Node, interpolated: bool) -> Result<()> {
    let base = LongSyntaxRewriter {
        interpolated,
        lenient: false,
        keep_paths: true,
        ..LongSyntaxRewriter::new(Path::new("/"), None, DeploymentTarget::Local)
    };
    rewrite_service(&mut node.clone(), &base)
}

/// Refuses each value of a stack's service that [`rewrite_to_long_syntax`] has tolerated, and removes such list items.
pub(crate) fn refuse_malformed_values(service: &mut Node, refusals: &mut Refusals) {
    let base = LongSyntaxRewriter {
        lenient: false,
        ..LongSyntaxRewriter::new(Path::new("/"), None, DeploymentTarget::ComposeStack)
    };
    for key in ["command", "entrypoint"] {
        refusals.keep(rewrite_value_at_key(service, key, |value| rewrite_command(value, &base)));
    }
    for key in ["env_file", "ports", "volumes"] {
        let Some(Node { value: Value::List(items), .. }) = mapping_value_mut(service, key) else { continue };
        items.retain(|item| {
            let mut alone = build_yaml_mapping(&item.at, vec![(key, Value::List(vec![item.clone()]))]);
            refusals.keep(rewrite_service(&mut alone, &base)).is_some()
        });
    }
}

/// Rewrites a schema-checked file to the long syntax in place.
///
/// # Errors
/// A short form is malformed, or `external` conflicts with other keys.
pub(crate) fn rewrite_to_long_syntax(root: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    for_each_section_entry_mut(root, "services", |_, node| rewrite_service(node, base))?;
    for_each_section_entry_mut(root, "networks", |name, node| {
        expand_labels_and_external_name(node, "network", name, base)
    })?;
    for_each_section_entry_mut(root, "volumes", |name, node| {
        expand_labels_and_external_name(node, "volume", name, base)
    })?;
    for_each_section_entry_mut(root, "secrets", |name, node| {
        expand_labels_and_external_name(node, "secret", name, base)
    })?;
    for_each_section_entry_mut(root, "configs", |name, node| {
        expand_labels_and_external_name(node, "config", name, base)
    })
}

fn for_each_section_entry_mut(
    root: &mut Node,
    section: &str,
    mut change: impl FnMut(&str, &mut Node) -> Result<()>,
) -> Result<()> {
    let Some(entry) = root.as_map_mut().and_then(|map| map.get_mut(section)) else { return Ok(()) };
    for (name, entry) in entry.node.as_map_mut().into_iter().flatten() {
        if entry.node.is_null() {
            entry.node.value = Value::Map(Map::new());
        }
        change(name, &mut entry.node)?;
    }
    Ok(())
}

fn rewrite_service(node: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    rewrite_value_at_key(node, "environment", |value| Ok(to_string_map(value)))?;
    for key in ["labels", "sysctls", "annotations"] {
        rewrite_value_at_key(node, key, |value| Ok(to_label_map(value)))?;
    }
    for key in ["command", "entrypoint"] {
        rewrite_value_at_key(node, key, |value| rewrite_command(value, base))?;
    }
    for key in ["tmpfs", "dns", "dns_search", "label_file"] {
        rewrite_value_at_key(node, key, |value| Ok(scalar_to_list(value)))?;
    }
    // `dns: ${DNS:-}` adds no server if the variable is unset.
    rewrite_value_at_key(node, "dns", |value| {
        let is_server = |item: &&Node| item.as_text().is_none_or(|text| !text.is_empty());
        Ok(Value::List(value.list_items().iter().filter(is_server).cloned().collect()))
    })?;
    rewrite_value_at_key(node, "extra_hosts", |value| Ok(Value::List(normalize_extra_hosts(value))))?;
    rewrite_value_at_key(node, "depends_on", |value| Ok(expand_dependencies(value)))?;
    rewrite_value_at_key(node, "networks", |value| Ok(name_list_to_null_valued_map(value)))?;
    rewrite_value_at_key(node, "build", |value| rewrite_build(value, base))?;
    rewrite_value_at_key(node, "label_file", |value| Ok(resolve_paths(value, base)))?;
    rewrite_value_at_key(node, "extends", |value| rewrite_extends(value, base))?;
    rewrite_value_at_key(node, "env_file", |value| rewrite_env_files(value, base))?;
    rewrite_value_at_key(node, "ports", |value| expand_ports(value, base))?;
    rewrite_value_at_key(node, "volumes", |value| {
        expand_scalar_list_items(value, |item| {
            let long = if base.has_unexpanded_variables(item) { Ok(item.clone()) } else { expand_mount(item) };
            Ok(vec![base.keep_invalid_value_if_lenient(|| item.clone(), long)?])
        })
    })?;
    for mount in list_items_mut(node, "volumes") {
        base.keep_invalid_value_if_lenient(|| (), resolve_mount_paths(mount, base))?;
    }
    if base.purpose != DeploymentTarget::Stack {
        expand_non_swarm_service_fields(node, base)?;
    }
    for key in ["secrets", "configs"] {
        rewrite_value_at_key(node, key, expand_secret_or_config_refs)?;
    }
    for key in ["ports", "volumes", "secrets", "configs", "devices", "expose"] {
        rewrite_value_at_key(node, key, |value| drop_or_reject_duplicate_items(key, value, base))?;
    }
    if let Some(health) = mapping_value_mut(node, "healthcheck") {
        rewrite_value_at_key(health, "test", |value| Ok(expand_health_test(value)))?;
    }
    expand_ulimits(node);
    if let Some(deploy) = mapping_value_mut(node, "deploy") {
        rewrite_value_at_key(deploy, "labels", |value| Ok(to_label_map(value)))?;
    }
    Ok(())
}

/// Handles duplicate entries in one of a service's lists, such as `ports`; `key` names the list. For `skep compose`,
/// the later entry wins. For a swarm stack, duplicate ports and volumes are an error, because the swarm would otherwise
/// reject them midway through the deployment.
fn drop_or_reject_duplicate_items(key: &str, value: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    match first_duplicate(key, value.list_items()) {
        Some(double) if base.purpose == DeploymentTarget::Stack && matches!(key, "ports" | "volumes") => {
            Err(double.error_at_node(&format!("{key}: the entry is a duplicate: remove one of the two")))
        }
        Some(_) if base.purpose != DeploymentTarget::Stack => {
            Ok(Value::List(deduplicate(key, value.list_items().to_vec())))
        }
        _ => Ok(value.value.clone()),
    }
}

/// Rewrites the service keys that only single-host projects support to the long syntax.
fn expand_non_swarm_service_fields(node: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    rewrite_value_at_key(node, "devices", |value| {
        expand_scalar_list_items(value, |item| {
            Ok(vec![if base.has_unexpanded_variables(item) { item.clone() } else { expand_device(item) }])
        })
    })?;
    for watched in
        mapping_value_mut(node, "develop").map(|develop| list_items_mut(develop, "watch")).into_iter().flatten()
    {
        rewrite_value_at_key(watched, "path", |path| {
            Ok(Value::Text(base.resolve_path_unless_keep_paths(&path.as_text().unwrap_or_default())))
        })?;
        for key in ["ignore", "include"] {
            rewrite_value_at_key(watched, key, |value| Ok(scalar_to_list(value)))?;
        }
        mapping_value_mut(watched, "exec").map_or(Ok(()), |exec| rewrite_hook(exec, base))?;
    }
    for key in ["post_start", "pre_stop"] {
        list_items_mut(node, key).iter_mut().try_for_each(|one| rewrite_hook(one, base))?;
    }
    Ok(())
}

fn rewrite_command(value: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    let written = || value.value.clone();
    if base.has_unexpanded_variables(value) {
        Ok(written())
    } else {
        base.keep_invalid_value_if_lenient(written, command_to_word_list(value, base.purpose))
    }
}

fn rewrite_hook(node: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    rewrite_value_at_key(node, "command", |value| rewrite_command(value, base))?;
    rewrite_value_at_key(node, "environment", |value| Ok(to_string_map(value)))
}

/// Rewrites the definition of a network, volume, secret or config to the long syntax. Labels become a mapping, and
/// `external: {name: x}` becomes `external: true` and `name: x`.
fn expand_labels_and_external_name(
    node: &mut Node,
    kind: &str,
    name: &str,
    base: &LongSyntaxRewriter<'_>,
) -> Result<()> {
    rewrite_value_at_key(node, "labels", |value| Ok(to_label_map(value)))?;
    let device = node.get("driver_opts").and_then(|options| options.get("device")?.as_text());
    if let Some(device) = device.filter(|_| kind == "volume" && base.notes_written_paths) {
        set_mapping_value(node, RESOLVED_DEVICE, Value::Text(resolve_path(base, &device)));
        set_mapping_value(node, WRITTEN_PATH, Value::Text(device));
    }
    if let Some(file) = node.get("file").and_then(Node::as_text) {
        let path = base.resolve_path_unless_keep_paths(&file);
        set_mapping_value(node, "file", Value::Text(path));
    }
    if kind == "volume" && base.purpose == DeploymentTarget::Local && node.get_string_or_empty("driver") == "local" {
        let options = mapping_value_mut(node, "driver_opts");
        options.map_or(Ok(()), |options| resolve_volume_device(options, base))?;
    }
    let Some(external) = node.get("external").cloned() else { return Ok(()) };
    if external.as_map().is_some() {
        if node.get("name").is_some() && external.get("name").is_some() {
            let conflict =
                format!("{kind} {name}: {kind}.external.name and {kind}.name conflict; only use {kind}.name");
            return Err(Error::at_position(&external.at, conflict));
        }
        if let Some(other) = external.get("name") {
            set_mapping_value(node, "name", other.value.clone());
        }
        set_mapping_value(node, "external", Value::Bool(true));
    } else {
        let flag = external.as_bool()?;
        set_mapping_value(node, "external", Value::Bool(flag));
    }
    if node.get_bool_or_false("external")? {
        let clash = ["driver", "driver_opts", "labels"].into_iter().find(|key| node.get(key).is_some());
        if let Some(key) = clash.filter(|_| kind == "volume") {
            let message = format!("conflicting parameters \"external\" and \"{key}\" specified for volume \"{name}\"");
            return Err(Error::at_position(&external.at, message));
        }
        if node.get("name").is_none() {
            set_mapping_value(node, "name", Value::Text(name.to_owned()));
        }
    }
    Ok(())
}

/// Makes the `device` driver option of a bind-mounted volume an absolute path. Other volumes are left unchanged,
/// because their device, such as the NFS export `:/exported`, is not a local path.
fn resolve_volume_device(options: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    if !options.get_string_or_empty("o").split(',').any(|option| matches!(option, "bind" | "rbind")) {
        return Ok(());
    }
    rewrite_value_at_key(options, "device", |device| {
        Ok(Value::Text(base.resolve_path_unless_keep_paths(&device.as_text().unwrap_or_default())))
    })
}

/// Sets the context of each build that has none to the file's directory.
pub(crate) fn set_default_build_contexts(root: &mut Node, directory: &Path) -> Result<()> {
    for_each_section_entry_mut(root, "services", |_, service| {
        if let Some(build) = mapping_value_mut(service, "build").filter(|build| build.get("context").is_none()) {
            set_mapping_value(build, "context", Value::Text(directory.to_string_lossy().into_owned()));
        }
        Ok(())
    })
}

/// Names the image of each service that has a `build` section and no `image`, as compose does.
pub(crate) fn set_default_image_names(root: &mut Node, project: &str) -> Result<()> {
    for_each_section_entry_mut(root, "services", |key, service| {
        if service.get("build").is_some() && service.get_string_or_empty("image").is_empty() {
            set_mapping_value(service, "image", Value::Text(format!("{project}-{key}").to_lowercase()));
        }
        Ok(())
    })
}

/// Rewrites the value of `key`, if it is present.
fn rewrite_value_at_key(node: &mut Node, key: &str, change: impl FnOnce(&Node) -> Result<Value>) -> Result<()> {
    let Some(entry) = node.as_map_mut().and_then(|map| map.get_mut(key)) else { return Ok(()) };
    if !entry.node.is_null() {
        entry.node.value = change(&entry.node)?;
    }
    Ok(())
}

pub(crate) fn set_mapping_value(node: &mut Node, key: &str, value: Value) {
    let at = node.at.clone();
    if let Some(map) = node.as_map_mut() {
        map.insert(key.to_owned(), MappingEntry { key_at: at.clone(), node: Node::new(&at, value) });
    }
}

pub(crate) fn mapping_value_mut<'n>(node: &'n mut Node, key: &str) -> Option<&'n mut Node> {
    node.as_map_mut().and_then(|map| map.get_mut(key)).map(|entry| &mut entry.node)
}

fn list_items_mut<'n>(node: &'n mut Node, key: &str) -> &'n mut [Node] {
    match mapping_value_mut(node, key).map(|child| &mut child.value) {
        Some(Value::List(items)) => items,
        _ => &mut [],
    }
}

fn rewrite_extends(node: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    if node.is_scalar() {
        return Ok(build_yaml_mapping(&node.at, vec![("service", node.value.clone())]).value);
    }
    if node.get("service").is_none() {
        return Err(node.error_at_node("extends needs the name of a service"));
    }
    let mut long = node.clone();
    if let Some(file) = node.get("file").and_then(Node::as_text) {
        set_mapping_value(&mut long, "file", Value::Text(resolve_path(base, &file)));
    }
    Ok(long.value)
}

/// Canonicalizes `build`, which is either a context path or a mapping.
fn rewrite_build(node: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    let mut long = if node.is_scalar() {
        build_yaml_mapping(&node.at, vec![("context", node.value.clone())])
    } else {
        node.clone()
    };
    for key in ["args", "additional_contexts"] {
        rewrite_value_at_key(&mut long, key, |value| Ok(to_string_map(value)))?;
    }
    rewrite_value_at_key(&mut long, "labels", |value| Ok(to_label_map(value)))?;
    rewrite_value_at_key(&mut long, "ssh", |value| {
        Ok(to_string_map(&if value.is_scalar() { Node::new(&value.at, scalar_to_list(value)) } else { value.clone() }))
    })?;
    rewrite_value_at_key(&mut long, "secrets", expand_secret_or_config_refs)?;
    rewrite_value_at_key(&mut long, "no_cache_filter", |value| Ok(scalar_to_list(value)))?;
    expand_ulimits(&mut long);
    rewrite_value_at_key(&mut long, "extra_hosts", |value| Ok(Value::List(normalize_extra_hosts(value))))?;
    // Do not add a default context here, or it would override that of an earlier file.
    if let Some(context) = long.get("context").and_then(Node::as_text).filter(|context| !is_remote_context(context)) {
        set_mapping_value(&mut long, "context", Value::Text(base.resolve_path_unless_keep_paths(&context)));
    }
    let named = mapping_value_mut(&mut long, "additional_contexts").and_then(Node::as_map_mut);
    for (_, entry) in named.into_iter().flatten() {
        let is_directory =
            |text: &String| !text.contains("://") && !text.starts_with("service:") && !is_remote_context(text);
        if let Some(directory) = entry.node.as_text().filter(is_directory) {
            entry.node.value = Value::Text(base.resolve_path_unless_keep_paths(&directory));
        }
    }
    Ok(long.value)
}

/// Whether a build context is a URL or Git remote rather than a directory.
pub(crate) fn is_remote_context(context: &str) -> bool {
    ["http://", "https://", "git://", "ssh://", "github.com/", "git@"].iter().any(|start| context.starts_with(start))
}

fn resolve_paths(node: &Node, base: &LongSyntaxRewriter<'_>) -> Value {
    let one = |item: &Node| Node::new_string(&item.at, resolve_path(base, &item.as_text().unwrap_or_default()));
    Value::List(node.list_items().iter().map(one).collect())
}

fn rewrite_env_files(node: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    let one = std::slice::from_ref(node);
    let items = if node.is_scalar() { one } else { node.list_items() };
    let long = |item: &Node| base.keep_invalid_value_if_lenient(|| item.clone(), rewrite_env_file(item, base));
    Ok(Value::List(items.iter().map(long).collect::<Result<_>>()?))
}

fn rewrite_env_file(item: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Node> {
    let (path, required, format) = if item.is_scalar() {
        (item.as_text().unwrap_or_default(), true, String::new())
    } else {
        let required = item.get("required").map_or(Ok(true), Node::as_bool)?;
        (item.get_string_or_empty("path"), required, item.get_string_or_empty("format"))
    };
    if path.is_empty() {
        return Err(item.error_at_node("env_file needs a path"));
    }
    if !matches!(format.as_str(), "" | "raw") {
        return Err(item.error_at_node(&format!("env_file format \"{format}\" is not known: omit it, or use raw")));
    }
    let mut fields = vec![("path", Value::Text(resolve_path(base, &path))), ("required", Value::Bool(required))];
    if !format.is_empty() {
        fields.push(("format", Value::Text(format)));
    }
    Ok(build_yaml_mapping(&item.at, fields))
}

/// Expands port ranges, in short or long syntax, into single ports.
fn expand_ports(node: &Node, base: &LongSyntaxRewriter<'_>) -> Result<Value> {
    let mut items = Vec::new();
    for item in node.list_items() {
        let added = match base.purpose {
            _ if base.has_unexpanded_variables(item) => vec![item.clone()],
            _ if item.is_scalar() => {
                base.keep_invalid_value_if_lenient(|| vec![item.clone()], expand_port_spec(item, base.purpose))?
            }
            DeploymentTarget::Stack | DeploymentTarget::ComposeStack => expand_published_range(item)?,
            DeploymentTarget::Local => vec![item.clone()],
        };
        base.ports.set(base.ports.get() + added.len());
        if base.ports.get() > PORTS_MAX {
            return Err(item.error_at_node(&format!("more than {PORTS_MAX} ports (ranges count in full)")));
        }
        items.extend(added);
    }
    Ok(Value::List(items))
}

fn resolve_mount_paths(mount: &mut Node, base: &LongSyntaxRewriter<'_>) -> Result<()> {
    if mount.get_string_or_empty("type") == "bind" {
        let source = mount.get_string_or_empty("source");
        if source.is_empty() {
            return Err(mount.error_at_node("invalid mount config for type \"bind\": field Source must not be empty"));
        }
        set_mapping_value(mount, "source", Value::Text(base.resolve_path_unless_keep_paths(&source)));
        if base.notes_written_paths && mount.get(WRITTEN_PATH).is_none() {
            set_mapping_value(mount, WRITTEN_PATH, Value::Text(source));
        }
    }
    match mapping_value_mut(mount, "volume") {
        Some(volume) => rewrite_value_at_key(volume, "labels", |value| Ok(to_string_map(value))),
        None => Ok(()),
    }
}

/// Resolves a path against the file's directory, expanding `~` and removing `.` and `..` where possible.
pub(crate) fn resolve_path(base: &LongSyntaxRewriter<'_>, path: &str) -> String {
    let expanded = match (path.strip_prefix('~'), base.home) {
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => format!("{home}{rest}"),
        _ => path.to_owned(),
    };
    let mut clean = PathBuf::new();
    for part in base.directory.join(expanded).components() {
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
