//! Converts secrets and configs, and the services' references to them.

use super::{SecretOrConfigSpec, StackNamespace};
use crate::error::{Error, Result};
use crate::file_reader::{FileReader, read_bytes};
use crate::project::Project;
use crate::refusals::Refusals;
use crate::units;
use crate::yaml_tree::Node;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_api_types::mount::Driver;
use skep_api_types::secret;
use skep_api_types::service::FileTarget;
use skep_settings::ValueType;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Maximum size of a secret or config that is sent to the daemon. The swarm enforces its own, lower limit.
const CONTENT_BYTES_MAX: usize = 4 << 20;
/// The default file mode of secrets and configs.
const MODE_DEFAULT: u32 = 0o444;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretOrConfigKind {
    Secret,
    Config,
}

impl SecretOrConfigKind {
    const fn section_name(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }

    const fn singular_name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

/// Makes the `skep.*` labels that name a secret or config of the file name the object that it stands for.
///
/// # Errors
/// A value of `external` is malformed.
pub(super) fn resolve_names_in_labels(
    project: &Project,
    namespace: &StackNamespace<'_>,
    labels: &mut BTreeMap<String, String>,
) -> Result<()> {
    for (label, value) in labels {
        let Some(setting) = skep_settings::find(skep_settings::without_place(label)) else { continue };
        let kind = match setting.value_type {
            ValueType::Secret => SecretOrConfigKind::Secret,
            ValueType::Config => SecretOrConfigKind::Config,
            _ => continue,
        };
        // Version 0.3 does not know a leading slash, so only a label that needs a later version gets one.
        let allows_slash = label.contains('@') || setting.level.version() > Some((0, 3));
        let key = value.trim();
        let Some(node) = project.find_definition(kind.section_name(), key) else { continue };
        let name = secret_or_config_name(node, key, namespace);
        if node.get_bool_or_false("external")? {
            // Without the slash, an object of that key from an earlier deploy of the stack would be preferred.
            *value = if allows_slash { format!("/{name}") } else { name };
        } else if !node.get_string_or_empty("name").is_empty() {
            *value = name;
        }
    }
    Ok(())
}

/// Returns the secrets or configs to create, which excludes external ones.
///
/// # Errors
/// The content of a secret or config is missing or cannot be read.
pub(super) fn convert_secrets_or_configs(
    project: &Project,
    kind: SecretOrConfigKind,
    namespace: &StackNamespace<'_>,
    files: &dyn FileReader,
) -> Result<Vec<SecretOrConfigSpec>> {
    let mut all = Vec::new();
    for (key, node) in project.section_entries(kind.section_name()) {
        if node.get_bool_or_false("external")? {
            continue;
        }
        let name = secret_or_config_name(node, key, namespace);
        let labels = namespace.labels_with_namespace(node.get("labels"));
        let mut body = secret::SecretOrConfigSpec { name: name.clone(), labels, ..Default::default() };
        let driver = node.get_string_or_empty("driver");
        if driver.is_empty() {
            let content = read_content(project, kind, key, node, files)?;
            // In an update, empty data would mean "keep the existing content".
            if content.is_empty() {
                return Err(node.error_at_node(&format!(
                    "{} {key}: its content is empty, which a swarm does not store",
                    kind.singular_name()
                )));
            }
            let variables = project.variables_in_secret(node);
            if !variables.is_empty() {
                body.labels.insert(skep_settings::variables::SECRET_LABEL.into(), variables.join(","));
            }
            body.data = Some(STANDARD.encode(content));
        } else if node.get("file").is_some() {
            let word = kind.singular_name();
            let message = format!("{word} {key}: {word}.driver and {word}.file conflict; only use {word}.driver");
            return Err(node.error_at_node(&message));
        } else {
            body.driver = Some(super::convert_driver(node, "driver_opts"));
        }
        body.templating = node.get("template_driver").and_then(Node::as_text).map(Driver::named);
        all.push(SecretOrConfigSpec { name, body });
    }
    Ok(all)
}

/// Refuses each secret or config whose content cannot be read, and returns whether all can.
pub(super) fn check_contents(
    project: &Project,
    kind: SecretOrConfigKind,
    files: &dyn FileReader,
    refusals: &mut Refusals,
) -> bool {
    let mut are_readable = true;
    for (key, node) in project.section_entries(kind.section_name()) {
        if node.get_bool_or_false("external").unwrap_or(false) || node.get("driver").is_some() {
            continue;
        }
        match read_content(project, kind, key, node, files) {
            Ok(_) => continue,
            Err(error @ Error::Read { .. }) => {
                refusals.add(
                    &node.at,
                    format!("{} {key}: {error}", kind.singular_name()),
                    "name a file that you can read",
                );
            }
            Err(error) => refusals.add_error(error),
        }
        are_readable = false;
    }
    are_readable
}

fn read_content(
    project: &Project,
    kind: SecretOrConfigKind,
    key: &str,
    node: &Node,
    files: &dyn FileReader,
) -> Result<Vec<u8>> {
    let sources: Vec<&str> = ["file", "environment", "content"].into_iter().filter(|k| node.get(k).is_some()).collect();
    let what = format!("{} {key}", kind.singular_name());
    match sources.as_slice() {
        ["file"] => read_bytes(files, Path::new(&node.get_string_or_empty("file")), CONTENT_BYTES_MAX),
        ["content"] => Ok(node.get_string_or_empty("content").into_bytes()),
        ["environment"] => {
            let variable = node.get_string_or_empty("environment");
            if kind == SecretOrConfigKind::Secret && project.is_only_stored(&variable) {
                return Ok(format!("${{{variable}}}").into_bytes());
            }
            project.refuse_stored_variable(&variable, node, &what)?;
            let missing = || node.error_at_node(&format!("{what}: environment variable {variable} is not set"));
            project.env_variable(&variable).map(|value| value.as_bytes().to_vec()).ok_or_else(missing)
        }
        [] => Err(node.error_at_node(&format!("{what}: file, environment or external is needed"))),
        _ => Err(node.error_at_node(&format!("{what}: {} conflict; only use one", sources.join(" and ")))),
    }
}

/// Returns the inline or environment-sourced content of a secret or config.
///
/// # Errors
/// It has no content source, or more than one.
pub(super) fn read_inline_or_env_content(project: &Project, section: &str, key: &str, node: &Node) -> Result<Vec<u8>> {
    let kind = if section == SecretOrConfigKind::Secret.section_name() {
        SecretOrConfigKind::Secret
    } else {
        SecretOrConfigKind::Config
    };
    let nothing = crate::file_reader::EmptyFileReader;
    read_content(project, kind, key, node, &nothing)
}

/// Returns the name and the file of each secret or config that a service refers to, sorted by name.
///
/// # Errors
/// A reference is undefined, or two have the same target.
pub(super) fn convert_secret_or_config_refs(
    project: &Project,
    kind: SecretOrConfigKind,
    service: &Node,
    namespace: &StackNamespace<'_>,
) -> Result<Vec<(String, FileTarget)>> {
    let mut all = Vec::new();
    let mut targets = BTreeSet::new();
    for node in service.get(kind.section_name()).map_or(&[][..], Node::list_items) {
        let source = node.get_string_or_empty("source");
        let Some(defined) = project.find_definition(kind.section_name(), &source) else {
            return Err(node.error_at_node(&format!("undefined {} \"{source}\"", kind.singular_name())));
        };
        let or = |key: &str, default: &str| {
            Some(node.get_string_or_empty(key)).filter(|t| !t.is_empty()).unwrap_or_else(|| default.to_owned())
        };
        let target = or("target", &source);
        if !targets.insert(target.clone()) {
            return Err(
                node.error_at_node(&format!("duplicate {} target for {source} not allowed", kind.singular_name()))
            );
        }
        let mode = node.get("mode").map_or(Ok(MODE_DEFAULT), units::parse_file_mode)?;
        let file = FileTarget { name: target, uid: or("uid", "0"), gid: or("gid", "0"), mode };
        all.push((secret_or_config_name(defined, &source, namespace), file));
    }
    all.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(all)
}

fn secret_or_config_name(node: &Node, key: &str, namespace: &StackNamespace<'_>) -> String {
    let name = node.get_string_or_empty("name");
    if name.is_empty() { namespace.prefixed_name(key) } else { name }
}
