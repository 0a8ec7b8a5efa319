//! Converts a project's volumes and its containers' mounts.

use super::{SingleHostVolume, network_or_volume_name};
use crate::convert::{list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::project::Project;
use crate::units;
use crate::yaml_tree::Node;
use skep_api_types::mount::{BindOptions, ImageOptions, Mount, VolumeOptions};
use skep_api_types::volume::VolumeCreateRequest;
use std::collections::BTreeMap;

/// The directory in which secrets are mounted.
const SECRETS: &str = "/run/secrets";

/// Keys of the volumes that a service uses.
pub(super) fn used_volume_keys(service: &Node) -> impl Iterator<Item = String> {
    let mounts = service.get("volumes").map_or(&[][..], Node::list_items).iter();
    mounts
        .filter(|node| is_volume_mount(node))
        .map(|node| node.get_string_or_empty("source"))
        .filter(|key| !key.is_empty())
}

/// Converts the top-level volume named `key`. `user` is the YAML node that refers to the volume, whose position is
/// shown in errors.
///
/// # Errors
/// The volume is undefined, or a value has the wrong type.
pub(super) fn convert_volume(project: &Project, key: &str, user: &Node) -> Result<SingleHostVolume> {
    let node = project.require_top_level_definition("volumes", key, user)?;
    let driver = node.map(|node| node.get_string_or_empty("driver")).unwrap_or_default();
    let texts = |key: &str| mapping_to_string_map(node.and_then(|node| node.get(key)));
    let name = network_or_volume_name(project, node, key);
    let body = VolumeCreateRequest {
        name: name.clone(),
        driver: if driver.is_empty() { "local".into() } else { driver },
        driver_opts: texts("driver_opts"),
        labels: texts("labels"),
        cluster_volume_spec: None,
    };
    let external = node.map_or(Ok(false), |node| node.get_bool_or_false("external"))?;
    Ok(SingleHostVolume { key: key.to_owned(), name, body: (!external).then_some(body) })
}

fn is_volume_mount(node: &Node) -> bool {
    matches!(node.get_string_or_empty("type").as_str(), "" | "volume")
}

/// A container's mounts, split into the `Binds`, `Mounts` and `Tmpfs` fields of its `HostConfig`.
#[derive(Debug, Default)]
pub(super) struct ContainerMounts {
    /// Short-form mounts as `source:target:options`.
    pub(super) binds: Vec<String>,
    pub(super) mounts: Vec<Mount>,
    pub(super) tmpfs: BTreeMap<String, String>,
}

/// Converts a service's mounts.
///
/// # Errors
/// A volume is undefined, or a mount has options for another mount type.
pub(super) fn convert_service_mounts(project: &Project, service: &Node) -> Result<ContainerMounts> {
    let mut all = ContainerMounts::default();
    for text in list_to_strings(service.get("tmpfs")) {
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        all.tmpfs.insert(target.to_owned(), options.into());
    }
    for node in service.get("volumes").map_or(&[][..], Node::list_items) {
        add_mount(project, node, &mut all)?;
    }
    for (section, directory) in [("secrets", SECRETS), ("configs", "")] {
        for node in service.get(section).map_or(&[][..], Node::list_items) {
            if let Some(mount) = secret_or_config_bind_mount(project, section, directory, node)? {
                all.mounts.push(mount);
            }
        }
    }
    Ok(all)
}

fn add_mount(project: &Project, node: &Node, all: &mut ContainerMounts) -> Result<()> {
    let kind = node.get_string_or_empty("type");
    let source = node.get_string_or_empty("source");
    let target = node.get_string_or_empty("target");
    if target.is_empty() {
        return Err(node.error_at_node("a mount needs a target"));
    }
    let read_only = node.get_bool_or_false("read_only")?;
    match kind.as_str() {
        "" | "volume" => convert_volume_mount(project, node, &source, &target, read_only, all),
        "bind" => {
            let options = node.get("bind");
            let option = |key: &str| options.map(|options| options.get_string_or_empty(key)).unwrap_or_default();
            let create = options.and_then(|options| options.get("create_host_path")).map_or(Ok(true), Node::as_bool)?;
            let recursive = option("recursive");
            if create && recursive.is_empty() && !source.contains(':') && !target.contains(':') {
                let mut words = vec![if read_only { "ro" } else { "rw" }.to_owned()];
                words.extend(["selinux", "propagation"].map(&option).into_iter().filter(|word| !word.is_empty()));
                all.binds.push(format!("{source}:{target}:{}", words.join(",")));
                return Ok(());
            }
            let mut bind =
                BindOptions { propagation: option("propagation"), create_mountpoint: create, ..BindOptions::default() };
            match recursive.as_str() {
                "" | "enabled" => {}
                "disabled" => bind.non_recursive = true,
                "writable" => bind.read_only_non_recursive = true,
                "readonly" => bind.read_only_force_recursive = true,
                other => return Err(node.error_at_node(&format!("bind.recursive \"{other}\" is not known"))),
            }
            all.mounts.push(Mount { read_only, bind_options: Some(bind), ..Mount::new("bind", &source, &target) });
            Ok(())
        }
        "tmpfs" => {
            let mut mount = Mount { read_only, ..Mount::new("tmpfs", "", &target) };
            let option = |key: &str| node.get("tmpfs").and_then(|options| options.get(key));
            if let Some(size) = option("size") {
                mount.tmpfs_options.get_or_insert_default().size_bytes = units::parse_byte_size(size)?;
            }
            if let Some(mode) = option("mode") {
                mount.tmpfs_options.get_or_insert_default().mode = units::parse_file_mode(mode)?;
            }
            all.mounts.push(mount);
            Ok(())
        }
        "image" => {
            let path = node.get("image").map(|options| options.get_string_or_empty("subpath")).unwrap_or_default();
            all.mounts.push(Mount {
                read_only,
                image_options: Some(ImageOptions { subpath: path }),
                ..Mount::new("image", &source, &target)
            });
            Ok(())
        }
        other => {
            let known = "volume, bind, tmpfs or image";
            Err(node
                .error_at_node(&format!("a mount of type \"{other}\" is not supported on one machine: use {known}")))
        }
    }
}

fn convert_volume_mount(
    project: &Project,
    node: &Node,
    source: &str,
    target: &str,
    read_only: bool,
    all: &mut ContainerMounts,
) -> Result<()> {
    let options = node.get("volume");
    let no_copy = options.map_or(Ok(false), |options| options.get_bool_or_false("nocopy"))?;
    if source.is_empty() {
        let volume_options = Some(VolumeOptions { no_copy, ..VolumeOptions::default() });
        all.mounts.push(Mount { read_only, volume_options, ..Mount::new("volume", "", target) });
        return Ok(());
    }
    let name = convert_volume(project, source, node)?.name;
    let path = options.map(|options| options.get_string_or_empty("subpath")).unwrap_or_default();
    if !path.is_empty() {
        let volume_options = Some(VolumeOptions { no_copy, subpath: path, ..VolumeOptions::default() });
        all.mounts.push(Mount { read_only, volume_options, ..Mount::new("volume", &name, target) });
        return Ok(());
    }
    let mode = if read_only { "ro" } else { "rw" };
    all.binds.push(format!("{name}:{target}:{mode}{}", if no_copy { ",nocopy" } else { "" }));
    Ok(())
}

/// Returns the bind mount for a secret or config that comes from a file. Returns `None` if its content is inline or
/// comes from the environment, because such content is copied into the container instead.
fn secret_or_config_bind_mount(
    project: &Project,
    section: &str,
    directory: &str,
    node: &Node,
) -> Result<Option<Mount>> {
    let (source, Some(defined)) = find_definition(project, section, node)? else { return Ok(None) };
    if defined.get_bool_or_false("external")? {
        let word = section.trim_end_matches('s');
        let why = format!("only a swarm keeps {section}; give it a file or an environment variable");
        return Err(node.error_at_node(&format!("unsupported external {word} {source}: {why}")));
    }
    let path = defined.get_string_or_empty("file");
    if path.is_empty() {
        return Ok(None);
    }
    let target = secret_or_config_target_path(node, &source, directory);
    Ok(Some(Mount {
        read_only: true,
        bind_options: Some(BindOptions::default()),
        ..Mount::new("bind", &path, &target)
    }))
}

/// Looks up the top-level definition of the secret or config that a service refers to in `node`.
///
/// # Errors
/// The secret or config is not defined.
pub(super) fn find_definition<'p>(
    project: &'p Project,
    section: &str,
    node: &Node,
) -> Result<(String, Option<&'p Node>)> {
    let source = node.get_string_or_empty("source");
    let defined = project.require_top_level_definition(section, &source, node)?;
    Ok((source, defined))
}

/// Returns the container path of a secret or config. Relative targets are placed under `directory`.
pub(super) fn secret_or_config_target_path(node: &Node, source: &str, directory: &str) -> String {
    let given = node.get_string_or_empty("target");
    let name = if given.is_empty() { source } else { &given };
    if name.starts_with('/') { name.to_owned() } else { format!("{directory}/{name}") }
}

/// Returns the default container directory for secrets or configs.
pub(super) fn default_target_directory(section: &str) -> &'static str {
    if section == "secrets" { SECRETS } else { "" }
}
