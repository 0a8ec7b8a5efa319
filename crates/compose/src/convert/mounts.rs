//! Converts the mounts of a stack's service.

use super::{StackNamespace, convert_driver, list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::project::Project;
use crate::units;
use crate::yaml_tree::Node;
use serde_json::json;
use skep_api_types::mount::{ImageOptions, Mount, TmpfsOptions, VolumeOptions};

/// Converts a service's mounts.
///
/// # Errors
/// A volume is undefined, or a mount has options for another mount type.
pub(super) fn convert_service_mounts(
    project: &Project,
    service: &Node,
    namespace: &StackNamespace<'_>,
) -> Result<Vec<Mount>> {
    let mut mounts = Vec::new();
    for node in service.get("volumes").map_or(&[][..], Node::list_items) {
        mounts.push(convert_mount(project, node, namespace)?);
    }
    for text in list_to_strings(service.get("tmpfs")) {
        mounts.push(convert_tmpfs(service, &text)?);
    }
    Ok(mounts)
}

/// Converts a tmpfs entry of the form `target[:option,key=value]`, with options as for `mount`.
fn convert_tmpfs(service: &Node, text: &str) -> Result<Mount> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = Mount { kind: "tmpfs".into(), target: target.into(), ..Mount::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        if option == "ro" {
            mount.read_only = true;
            continue;
        }
        let tmpfs = mount.tmpfs_options.get_or_insert_default();
        match option.split_once('=') {
            Some(("size", size)) => tmpfs.size_bytes = units::parse_byte_size(&Node::new_string(&service.at, size))?,
            Some(("mode", mode)) => tmpfs.mode = units::parse_file_mode(&Node::new_string(&service.at, mode))?,
            Some((key, value)) => tmpfs.options.push(vec![key.into(), value.into()]),
            None => tmpfs.options.push(vec![option.into()]),
        }
    }
    Ok(mount)
}

fn convert_mount(project: &Project, node: &Node, namespace: &StackNamespace<'_>) -> Result<Mount> {
    let kind = match node.get_string_or_empty("type").as_str() {
        "" => "volume".to_owned(),
        known @ ("volume" | "bind" | "tmpfs" | "npipe" | "cluster" | "image") => known.to_owned(),
        _ => return Err(node.error_at_node("volume type must be volume, bind, tmpfs, npipe, cluster or image")),
    };
    for options in ["volume", "bind", "tmpfs", "image"] {
        if node.get(options).is_some() && options != kind && !(options == "bind" && kind == "npipe") {
            return Err(node.error_at_node(&format!("{options} options are incompatible with type {kind}")));
        }
    }
    let mut mount = Mount {
        kind: kind.clone(),
        target: node.get_string_or_empty("target"),
        source: node.get_string_or_empty("source"),
        read_only: node.get_bool_or_false("read_only")?,
        consistency: node.get_string_or_empty("consistency"),
        ..Mount::default()
    };
    match kind.as_str() {
        "volume" => apply_volume_options(project, node, namespace, &mut mount)?,
        "tmpfs" if !node.get_string_or_empty("source").is_empty() => {
            return Err(node.error_at_node("invalid tmpfs source, source must be empty"));
        }
        "tmpfs" => {
            if let Some(options) = node.get("tmpfs") {
                mount.tmpfs_options = Some(TmpfsOptions {
                    size_bytes: options.get("size").map_or(Ok(0), units::parse_byte_size)?,
                    mode: options.get("mode").map_or(Ok(0), units::parse_file_mode)?,
                    options: Vec::new(),
                });
            }
        }
        other if node.get_string_or_empty("source").is_empty() => {
            return Err(node.error_at_node(&format!("invalid {other} source, source cannot be empty")));
        }
        "cluster" => mount.cluster_options = Some(json!({})),
        "image" => {
            let subpath = node.get("image").map(|options| options.get_string_or_empty("subpath")).unwrap_or_default();
            mount.image_options = Some(ImageOptions { subpath });
        }
        _ => {
            if let Some(options) = node.get("bind") {
                mount.bind_options.get_or_insert_default().propagation = options.get_string_or_empty("propagation");
            }
        }
    }
    Ok(mount)
}

fn apply_volume_options(
    project: &Project,
    node: &Node,
    namespace: &StackNamespace<'_>,
    mount: &mut Mount,
) -> Result<()> {
    let source = node.get_string_or_empty("source");
    let options = node.get("volume");
    if source.is_empty() {
        return Ok(());
    }
    let Some(defined) = project.find_definition("volumes", &source) else {
        return Err(node.error_at_node(&format!("undefined volume \"{source}\"")));
    };
    let name = defined.get_string_or_empty("name");
    mount.source = if name.is_empty() { namespace.prefixed_name(&source) } else { name };
    let volume = mount.volume_options.insert(VolumeOptions::default());
    if let Some(options) = options {
        volume.no_copy = options.get_bool_or_false("nocopy")?;
        volume.subpath = options.get_string_or_empty("subpath");
    }
    if !defined.get_bool_or_false("external")? {
        let mut labels = mapping_to_string_map(options.and_then(|options| options.get("labels")));
        labels.extend(namespace.labels_with_namespace(defined.get("labels")));
        volume.labels = labels;
        if defined.get("driver").is_some() || defined.get("driver_opts").is_some() {
            volume.driver_config = Some(convert_driver(defined, "driver_opts"));
        }
    }
    Ok(())
}
