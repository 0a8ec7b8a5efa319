//! Converts a service's `build` section.

use super::mounts;
use crate::convert::{list_to_strings, service};
use crate::error::Result;
use crate::long_syntax::is_remote_context;
use crate::project::Project;
use crate::units;
use crate::yaml_tree::Node;
use skep_api_types::container::Ulimit;
use std::path::Path;

/// The settings for building one image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildSpec {
    /// The build context: a directory, or a URL that the daemon fetches.
    pub context: String,
    pub is_remote: bool,
    /// The Dockerfile's path, or empty for the context's default.
    pub dockerfile: String,
    /// The Dockerfile's content, from `dockerfile_inline`.
    pub inline: Option<String>,
    /// Build arguments as `KEY=value`. A bare key takes its value from the environment.
    pub arguments: Vec<String>,
    /// Named contexts for `FROM` and `--from`: `NAME=DIRECTORY`, `NAME=docker-image://IMAGE` or `NAME=ADDRESS`.
    pub named_contexts: Vec<String>,
    /// Named contexts that refer to another service's image, as (context name, service key).
    pub from_services: Vec<(String, String)>,
    pub labels: Vec<String>,
    /// The image's tags, starting with the service's own image name.
    pub tags: Vec<String>,
    pub target: String,
    pub network: String,
    pub extra_hosts: Vec<String>,
    pub no_cache: bool,
    pub pull: bool,
    /// The size of /dev/shm for RUN steps, in bytes.
    pub shm_bytes: Option<i64>,
    pub platform: String,
    /// Build secrets in `docker build --secret` format: `id=NAME,src=FILE` or `id=NAME,env=VARIABLE`.
    pub secrets: Vec<String>,
    /// SSH agents in `docker build --ssh` format.
    pub ssh: Vec<String>,
    /// Ulimits in `docker build --ulimit` format.
    pub ulimits: Vec<String>,
    pub cache_from: Vec<String>,
    pub cache_to: Vec<String>,
    pub no_cache_filter: Vec<String>,
}

/// Converts a service's `build` section, if it has one.
///
/// # Errors
/// A value has the wrong type or is unsupported by the builder.
pub(super) fn convert_build_section(project: &Project, service: &Node, image: &str) -> Result<Option<BuildSpec>> {
    let Some(node) = service.get("build") else { return Ok(None) };
    let given = node.get_string_or_empty("context");
    let context = if given.is_empty() { project.directory().to_string_lossy().into_owned() } else { given };
    let inline = node.get("dockerfile_inline").and_then(Node::as_text);
    let dockerfile = node.get_string_or_empty("dockerfile");
    if inline.is_some() && !dockerfile.is_empty() {
        return Err(node.error_at_node("can't use both dockerfile and dockerfile_inline"));
    }
    for key in ["args", "labels"] {
        for (name, value) in node.get(key).into_iter().flat_map(Node::entries).filter(|(_, value)| value.is_null()) {
            project.refuse_stored_variable(name, value, &format!("build.{key}"))?;
        }
    }
    let platforms = list_to_strings(node.get("platforms"));
    let remote = is_remote_context(&context);
    // A relative Dockerfile path is relative to the context.
    let dockerfile = if dockerfile.is_empty() || remote {
        dockerfile
    } else {
        Path::new(&context).join(&dockerfile).to_string_lossy().into_owned()
    };
    let (named_contexts, from_services) = split_additional_contexts(node);
    let mut tags = vec![image.to_owned()];
    tags.extend(list_to_strings(node.get("tags")));
    Ok(Some(BuildSpec {
        context,
        is_remote: remote,
        dockerfile,
        inline,
        arguments: mapping_to_key_value_args(project, node.get("args")),
        named_contexts,
        from_services,
        labels: mapping_to_key_value_args(project, node.get("labels")),
        tags,
        target: node.get_string_or_empty("target"),
        network: node.get_string_or_empty("network"),
        extra_hosts: list_to_strings(node.get("extra_hosts")),
        no_cache: node.get_bool_or_false("no_cache")?,
        pull: node.get_bool_or_false("pull")?,
        shm_bytes: node.get("shm_size").map(units::parse_byte_size).transpose()?,
        platform: if platforms.is_empty() { service.get_string_or_empty("platform") } else { platforms.join(",") },
        secrets: secret_args(project, node)?,
        ssh: ssh_args(node),
        ulimits: convert_ulimits(node)?,
        cache_from: list_to_strings(node.get("cache_from")),
        cache_to: list_to_strings(node.get("cache_to")),
        no_cache_filter: list_to_strings(node.get("no_cache_filter")),
    }))
}

/// Converts a build's secrets to `--secret` values.
///
/// # Errors
/// A secret is undefined, or comes from neither a file nor an environment variable.
fn secret_args(project: &Project, build: &Node) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for reference in build.get("secrets").map_or(&[][..], Node::list_items) {
        let (source, Some(defined)) = mounts::find_definition(project, "secrets", reference)? else { continue };
        let target = reference.get_string_or_empty("target");
        let id = if target.is_empty() { &source } else { &target };
        let file = defined.get_string_or_empty("file");
        let variable = defined.get_string_or_empty("environment");
        project.refuse_stored_variable(&variable, reference, "build.secrets")?;
        all.push(match (file.as_str(), variable.as_str()) {
            ("", "") => {
                let message = format!("build.secrets: {source} needs a file or an environment variable");
                return Err(reference.error_at_node(&message));
            }
            ("", variable) => format!("id={id},env={variable}"),
            (file, _) => format!("id={id},src={file}"),
        });
    }
    Ok(all)
}

/// Converts `build.ssh` to `--ssh` values: `default`, or an ID with its socket or key path.
fn ssh_args(build: &Node) -> Vec<String> {
    let one = |(id, path): (&String, &Node)| match path.as_text().filter(|path| !path.is_empty()) {
        Some(path) => format!("{id}={path}"),
        None => id.clone(),
    };
    build.get("ssh").into_iter().flat_map(Node::entries).map(one).collect()
}

fn convert_ulimits(build: &Node) -> Result<Vec<String>> {
    let one = |Ulimit { name, soft, hard }: &Ulimit| format!("{name}={soft}:{hard}");
    Ok(service::convert_ulimits(build)?.iter().map(one).collect())
}

/// Splits `additional_contexts` into two lists: the contexts that name a directory, URL or image, and those that refer
/// to another service's image.
fn split_additional_contexts(node: &Node) -> (Vec<String>, Vec<(String, String)>) {
    let mut named = Vec::new();
    let mut from_services = Vec::new();
    for (name, value) in node.get("additional_contexts").into_iter().flat_map(Node::entries) {
        let text = value.as_text().unwrap_or_default();
        match text.strip_prefix("service:") {
            Some(service) => from_services.push((name.clone(), service.to_owned())),
            None => named.push(format!("{name}={text}")),
        }
    }
    (named, from_services)
}

/// Converts a mapping to `KEY=value` strings. A bare key takes its value from the project's environment.
pub(super) fn mapping_to_key_value_args(project: &Project, node: Option<&Node>) -> Vec<String> {
    let line = |(name, value): (&String, &Node)| match value.as_text().or_else(|| project.env_variable(name).cloned()) {
        Some(text) => format!("{name}={text}"),
        None => name.clone(),
    };
    node.into_iter().flat_map(Node::entries).map(line).collect()
}
