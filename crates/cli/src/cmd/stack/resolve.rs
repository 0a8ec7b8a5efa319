//! Completes a stack's service specs with the IDs and digests that only the daemon knows.

use crate::cell::text;
use crate::client::encode_segment;
use crate::cmd::{registry, service};
use crate::flags::stack::Deploy;
use crate::{Client, Failure, Outcome};
use anyhow::anyhow;
use serde_json::Value;
use skep_compose::{FileObject, IMAGE_LABEL, Service};
use std::collections::BTreeMap;

/// Returns a service's spec with object IDs and the image digest filled in. The secrets and configs in `to_come` need
/// not exist yet.
pub(super) async fn resolve_spec(
    client: &Client,
    flags: &Deploy,
    wanted: &Service,
    old: Option<&Value>,
    to_come: &[&FileObject],
) -> Outcome<Value> {
    let mut spec = wanted.spec.clone();
    resolve_reference_ids(client, &mut spec, "Secrets", "Secret", to_come).await?;
    resolve_reference_ids(client, &mut spec, "Configs", "Config", to_come).await?;
    resolve_image(client, flags, wanted, old, &mut spec).await?;
    if let Some(old) = old {
        spec["TaskTemplate"]["ForceUpdate"] = old["Spec"]["TaskTemplate"]["ForceUpdate"].clone();
    }
    Ok(spec)
}

/// Pins the image to its registry digest, or keeps the digest from an earlier deployment, according to
/// `--resolve-image`.
async fn resolve_image(
    client: &Client,
    flags: &Deploy,
    wanted: &Service,
    old: Option<&Value>,
    spec: &mut Value,
) -> Outcome {
    let unchanged = old.filter(|old| old["Spec"]["Labels"][IMAGE_LABEL] == wanted.image.as_str());
    match (flags.resolve_image.as_str(), unchanged) {
        ("changed" | "never", Some(old)) => {
            let image = &old["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"];
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = image.clone();
            let platforms = &old["Spec"]["TaskTemplate"]["Placement"]["Platforms"];
            if platforms.is_array() {
                spec["TaskTemplate"]["Placement"]["Platforms"] = platforms.clone();
            }
            Ok(())
        }
        ("never", None) => {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = registry::with_default_tag(&wanted.image).into();
            Ok(())
        }
        _ => service::pin_image_digest(client, spec).await,
    }
}

/// Returns the ID of the service's new image if its tag has been rebuilt on a node. An unpinned service only gets one
/// for a worker's build, which its tasks cannot fetch by name.
pub(super) async fn find_rebuilt_image(
    client: &Client,
    flags: &Deploy,
    old: &Value,
    spec: &Value,
) -> Outcome<Option<String>> {
    let image = text(&spec["TaskTemplate"]["ContainerSpec"]["Image"]);
    if flags.resolve_image != "always" || image.contains('@') {
        return Ok(None);
    }
    let present = &old["Skep"]["ImageID"];
    let built = service::find_built_image(client, &image, &text(&old["ID"])).await?;
    let is_new = built["ImageID"] != *present && (present.is_string() || built["Worker"].is_string());
    Ok(built["ImageID"].as_str().filter(|_| is_new).map(str::to_owned))
}

/// Sets the IDs in a spec's secret or config references, by looking up their names.
async fn resolve_reference_ids(
    client: &Client,
    spec: &mut Value,
    field: &str,
    kind: &str,
    to_come: &[&FileObject],
) -> Outcome {
    let name_field = format!("{kind}Name");
    let id_field = format!("{kind}ID");
    let word = kind.to_lowercase();
    let references = spec["TaskTemplate"]["ContainerSpec"][field].as_array_mut();
    for reference in references.into_iter().flatten() {
        let name = text(&reference[&name_field]);
        let found = client.get(&format!("/{word}s/{}", encode_segment(&name))).await;
        match found {
            Ok(found) if found["Spec"]["Name"] == name.as_str() => reference[&id_field] = found["ID"].clone(),
            Ok(_) | Err(Failure::Api(_)) if to_come.iter().any(|object| object.name == name) => {}
            Ok(_) => return Err(anyhow!("{word} not found: {name}").into()),
            Err(Failure::Api(error)) if error.status == 404 => {
                return Err(anyhow!("{word} not found: {name}").into());
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

pub(super) async fn network_ids(client: &Client) -> Outcome<BTreeMap<String, String>> {
    let answer = client.get("/networks").await?;
    let swarm = answer.as_array().into_iter().flatten().filter(|network| network["Scope"] == "swarm");
    Ok(swarm.map(|network| (text(&network["Name"]), text(&network["Id"]))).collect())
}
