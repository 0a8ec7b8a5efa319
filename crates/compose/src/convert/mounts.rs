//! Converts the mounts of a stack's service.

use super::set_if_some;
use super::{StackNamespace, list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::project::Project;
use crate::units;
use crate::yaml_tree::Node;
use serde_json::Value as Json;
use serde_json::json;

/// Converts a service's mounts.
///
/// # Errors
/// A volume is undefined, or a mount has options for another mount type.
pub(super) fn convert_service_mounts(
    project: &Project,
    service: &Node,
    namespace: &StackNamespace<'_>,
) -> Result<Vec<Json>> {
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
fn convert_tmpfs(service: &Node, text: &str) -> Result<Json> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = json!({"Type": "tmpfs", "Target": target});
    let mut wire = json!({});
    let mut others = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) => {
                wire["SizeBytes"] = units::parse_byte_size(&Node::new_string(&service.at, size))?.into()
            }
            Some(("mode", mode)) => wire["Mode"] = units::parse_file_mode(&Node::new_string(&service.at, mode))?.into(),
            Some((key, value)) => others.push(json!([key, value])),
            None if option == "ro" => mount["ReadOnly"] = true.into(),
            None => others.push(json!([option])),
        }
    }
    set_if_some(&mut wire, "Options", (!others.is_empty()).then(|| others.into()));
    if wire != json!({}) {
        mount["TmpfsOptions"] = wire;
    }
    Ok(mount)
}

fn convert_mount(project: &Project, node: &Node, namespace: &StackNamespace<'_>) -> Result<Json> {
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
    let mut mount = json!({
        "Type": kind, "Target": node.get_string_or_empty("target"), "Source": node.get_string_or_empty("source"),
        "ReadOnly": node.get_bool_or_false("read_only")?, "Consistency": node.get_string_or_empty("consistency"),
    });
    match kind.as_str() {
        "volume" => apply_volume_options(project, node, namespace, &mut mount)?,
        "tmpfs" if !node.get_string_or_empty("source").is_empty() => {
            return Err(node.error_at_node("invalid tmpfs source, source must be empty"));
        }
        "tmpfs" => {
            if let Some(options) = node.get("tmpfs") {
                let mut wire = json!({});
                set_if_some(
                    &mut wire,
                    "SizeBytes",
                    options.get("size").map(units::parse_byte_size).transpose()?.map(Json::from),
                );
                set_if_some(
                    &mut wire,
                    "Mode",
                    options.get("mode").map(units::parse_file_mode).transpose()?.map(Json::from),
                );
                mount["TmpfsOptions"] = wire;
            }
        }
        other if node.get_string_or_empty("source").is_empty() => {
            return Err(node.error_at_node(&format!("invalid {other} source, source cannot be empty")));
        }
        "cluster" => mount["ClusterOptions"] = json!({}),
        "image" => {
            let subpath = node.get("image").map(|options| options.get_string_or_empty("subpath")).unwrap_or_default();
            mount["ImageOptions"] = json!({ "Subpath": subpath });
        }
        _ => {
            if let Some(options) = node.get("bind") {
                mount["BindOptions"] = json!({"Propagation": options.get_string_or_empty("propagation")});
            }
        }
    }
    Ok(mount)
}

fn apply_volume_options(
    project: &Project,
    node: &Node,
    namespace: &StackNamespace<'_>,
    mount: &mut Json,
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
    mount["Source"] = if name.is_empty() { namespace.prefixed_name(&source) } else { name }.into();
    let mut wire = json!({});
    if let Some(options) = options {
        wire["NoCopy"] = options.get_bool_or_false("nocopy")?.into();
        set_if_some(&mut wire, "Subpath", options.get("subpath").and_then(Node::as_text).map(Json::from));
    }
    if !defined.get_bool_or_false("external")? {
        let mut labels = mapping_to_string_map(options.and_then(|options| options.get("labels")));
        labels.extend(namespace.labels_with_namespace(defined.get("labels")));
        wire["Labels"] = Json::Object(labels);
        if defined.get("driver").is_some() || defined.get("driver_opts").is_some() {
            let driver = json!({"Name": defined.get_string_or_empty("driver"), "Options": mapping_to_string_map(defined.get("driver_opts"))});
            wire["DriverConfig"] = driver;
        }
    }
    mount["VolumeOptions"] = wire;
    Ok(())
}
