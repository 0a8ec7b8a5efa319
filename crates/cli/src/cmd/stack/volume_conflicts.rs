//! Rejects a deployment that would accidentally start a second writer on a volume.

use super::{index_by_name, objects};
use crate::cell::text;
use crate::client::{encode_filters, query};
use crate::{Client, Outcome};
use anyhow::anyhow;
use serde_json::Value;
use skep_compose::Stack;

/// Rejects a stack whose volumes are in use by a compose project of the same name on this node.
pub(super) async fn check_compose_project(client: &Client, name: &str, stack: &Stack) -> Outcome {
    let wanted = encode_filters(&[format!("label=com.docker.compose.project={name}")])?;
    let running = client.get(&format!("/containers/json{}", query(&[("filters", &wanted)]))).await?;
    let mounts = stack.services.iter().filter_map(|one| one.spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array());
    let volumes: Vec<&Value> = mounts.flatten().map(|mount| &mount["Source"]).filter(|name| name.is_string()).collect();
    // Task containers inherit the project label from images built by compose, so skip them.
    let is_task = |container: &Value| container["Labels"][skep_model::task::SERVICE_ID_LABEL].is_string();
    for container in running.as_array().into_iter().flatten().filter(|container| !is_task(container)) {
        let mut used = container["Mounts"].as_array().into_iter().flatten().map(|mount| &mount["Name"]);
        let Some(volume) = used.find(|volume| volumes.contains(volume)) else { continue };
        return Err(anyhow!(
            "stack {name} would write to volume {}, which container {} of the compose project {name} is using. Stop \
             the project first with skep compose -p {name} down, which keeps its volumes",
            text(volume),
            text(&container["Names"][0]).trim_start_matches('/')
        )
        .into());
    }
    Ok(())
}

/// Rejects a deployment that looks like a service rename without `--prune`: a new service runs the same image and
/// command on a volume that is written by a service no longer in the file.
pub(super) async fn check_renamed_services(client: &Client, name: &str, stack: &Stack) -> Outcome {
    let present = index_by_name(objects::list(client, "services", name, &[]).await?);
    let left_out = || present.iter().filter(|(name, _)| stack.services.iter().all(|service| service.name != **name));
    for new in stack.services.iter().filter(|service| !present.contains_key(&service.name)) {
        if let Some((old, volume)) =
            left_out().find_map(|(old, service)| Some((old, find_contested_volume(&service["Spec"], &new.spec)?)))
        {
            return Err(anyhow!(
                "service {} would write to volume {volume} beside service {old}, which is not in the file and runs the \
                 same program. If it was renamed, deploy with --prune. If both are to run, give the new one the label \
                 skep.volumes=shared",
                new.name
            )
            .into());
        }
    }
    Ok(())
}

/// Finds a named volume that two specs with the same program both mount read-write at the same path.
fn find_contested_volume(old: &Value, new: &Value) -> Option<String> {
    let [before, after] = [old, new].map(|spec| &spec["TaskTemplate"]["ContainerSpec"]);
    let words = |container: &Value, key: &str| container[key].as_array().cloned().unwrap_or_default();
    let is_same_program = repository(&text(&before["Image"])) == repository(&text(&after["Image"]))
        && ["Command", "Args"].iter().all(|key| words(before, key) == words(after, key));
    let is_shared = |spec: &Value| text(&spec["Labels"]["skep.volumes"]).contains("shared");
    if !is_same_program || is_shared(old) || is_shared(new) || old["Mode"]["Replicated"]["Replicas"] == 0 {
        return None;
    }
    let written = |container: &Value| -> Vec<(String, String)> {
        let mounts = words(container, "Mounts");
        let is_written = |mount: &&Value| {
            mount["Type"] == "volume"
                && mount["ReadOnly"] != true
                && mount["VolumeOptions"]["DriverConfig"]["Options"]["device"].is_null()
        };
        mounts.iter().filter(is_written).map(|mount| (text(&mount["Source"]), text(&mount["Target"]))).collect()
    };
    let old_mounts = written(before);
    let is_common =
        |mount: &(String, String)| !mount.0.is_empty() && !mount.0.contains("{{.Service") && old_mounts.contains(mount);
    written(after).into_iter().find(is_common).map(|(volume, _)| volume)
}

/// Strips the tag and digest from an image reference.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn spec(image: &str, args: &[&str], is_read_only: bool) -> Value {
        let mount = json!({"Type": "volume", "Source": "shop_data", "Target": "/data", "ReadOnly": is_read_only});
        json!({"TaskTemplate": {"ContainerSpec": {"Image": image, "Args": args, "Mounts": [mount]}}})
    }

    #[test]
    fn only_the_same_program_writing_to_the_same_volume_counts_as_renamed() {
        let old = spec("host:5000/postgres:16@sha256:0", &[], false);
        assert_eq!(find_contested_volume(&old, &spec("host:5000/postgres", &[], false)).as_deref(), Some("shop_data"));
        assert_eq!(find_contested_volume(&old, &spec("host:5000/postgres", &["pg_dump"], false)), None);
        assert_eq!(find_contested_volume(&old, &spec("host:5000/postgres", &[], true)), None);
        assert_eq!(find_contested_volume(&old, &spec("host:5000/exporter", &[], false)), None);
    }
}
