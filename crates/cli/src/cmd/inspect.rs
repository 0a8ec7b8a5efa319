//! `inspect`, for objects of a given type or of any type.

use crate::client::encode_path_segment;
use crate::flags::InspectFlags;
use crate::flags::system::InspectAnyObjectFlags;
use crate::{Client, CommandError, CommandResult, format};
use anyhow::anyhow;
use bytes::Bytes;

/// An object type that `inspect` supports. Holds its `--type` name, its API path, and the name of Docker's Go type for
/// it, which determines the field names in `--format` templates.
pub(crate) struct ObjectKind {
    name: &'static str,
    path: &'static str,
    shape: &'static str,
}

pub(crate) const CONTAINER: ObjectKind =
    inspectable_object_type("container", "/containers/{}/json", "container.InspectResponse");
pub(crate) const IMAGE: ObjectKind = inspectable_object_type("image", "/images/{}/json", "image.InspectResponse");
pub(crate) const NETWORK: ObjectKind = inspectable_object_type("network", "/networks/{}", "network.Inspect");
pub(crate) const VOLUME: ObjectKind = inspectable_object_type("volume", "/volumes/{}", "volume.Volume");
pub(crate) const SERVICE: ObjectKind =
    inspectable_object_type("service", "/services/{}?insertDefaults=true", "swarm.Service");
pub(crate) const TASK: ObjectKind = inspectable_object_type("task", "/tasks/{}", "swarm.Task");
pub(crate) const NODE: ObjectKind = inspectable_object_type("node", "/nodes/{}", "swarm.Node");
pub(crate) const SECRET: ObjectKind = inspectable_object_type("secret", "/secrets/{}", "swarm.Secret");
pub(crate) const CONFIG: ObjectKind = inspectable_object_type("config", "/configs/{}", "swarm.Config");
pub(crate) const PLUGIN: ObjectKind = inspectable_object_type("plugin", "/plugins/{}/json", "types.Plugin");

/// All object types, in the order in which Docker looks up a name.
const KINDS: [ObjectKind; 10] = [CONTAINER, IMAGE, NETWORK, VOLUME, SERVICE, TASK, NODE, SECRET, CONFIG, PLUGIN];

const fn inspectable_object_type(name: &'static str, path: &'static str, shape: &'static str) -> ObjectKind {
    ObjectKind { name, path, shape }
}

/// Inspects objects of one type. Prints those that were found, then fails if any was missing.
pub(crate) async fn inspect_objects_of_kind(
    client: &Client,
    names: &[String],
    format: &str,
    kind: &ObjectKind,
) -> CommandResult {
    inspect_objects(client, names, format, kind, "").await
}

/// Like [`inspect_objects_of_kind`], with an extra query parameter such as `size=1`.
pub(crate) async fn inspect_with_query_parameter(
    client: &Client,
    flags: &InspectFlags,
    kind: &ObjectKind,
    parameter: &str,
) -> CommandResult {
    inspect_objects(client, &flags.names, &flags.format, kind, parameter).await
}

async fn inspect_objects(
    client: &Client,
    names: &[String],
    format: &str,
    kind: &ObjectKind,
    parameter: &str,
) -> CommandResult {
    let parameter = if parameter.is_empty() { String::new() } else { format!("?{parameter}") };
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in names {
        match client.get_raw(&format!("{}{parameter}", kind.path.replace("{}", &encode_path_segment(name)))).await {
            Ok(bytes) => found.push((kind.shape, bytes)),
            Err(failure @ CommandError::Api(_)) => missing.push(failure),
            Err(failure) => return Err(failure),
        }
    }
    format::print_inspect_output(&found, format)?;
    for failure in &missing {
        eprintln!("{failure}");
    }
    if missing.is_empty() { Ok(()) } else { Err(CommandError::Code(1)) }
}

pub(crate) async fn inspect_any_object(client: &Client, flags: &InspectAnyObjectFlags) -> CommandResult {
    if !flags.kind.is_empty() {
        let kind = KINDS.iter().find(|kind| kind.name == flags.kind);
        let kind = kind.ok_or_else(|| anyhow!("\"{}\" is not a valid value for --type", flags.kind))?;
        let parameter = if flags.size && kind.name == CONTAINER.name { "size=1" } else { "" };
        return inspect_objects(client, &flags.names, &flags.format, kind, parameter).await;
    }
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in &flags.names {
        match find_object(client, name, flags.size).await? {
            Some(object) => found.push(object),
            None => missing.push(name),
        }
    }
    format::print_inspect_output(&found, &flags.format)?;
    for name in &missing {
        eprintln!("Error: No such object: {name}");
    }
    if missing.is_empty() { Ok(()) } else { Err(CommandError::Code(1)) }
}

async fn find_object(client: &Client, name: &str, size: bool) -> CommandResult<Option<(&'static str, Bytes)>> {
    for kind in &KINDS {
        let size = if size && kind.name == CONTAINER.name { "?size=1" } else { "" };
        match client.get_raw(&format!("{}{size}", kind.path.replace("{}", &encode_path_segment(name)))).await {
            Ok(bytes) => return Ok(Some((kind.shape, bytes))),
            // Not found, or this node is not a manager. Try the next type.
            Err(CommandError::Api(error)) if matches!(error.status, 404 | 503 | 400) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(None)
}
