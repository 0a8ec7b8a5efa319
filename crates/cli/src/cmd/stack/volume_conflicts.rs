//! Rejects a stack deployment that would accidentally make two containers write to the same volume or directory.

use super::list_objects;
use super::server_directories::written_directories;
use crate::client::{build_query_string, encode_filters};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::container::ContainerSummary;
use skep_api_types::mount::Mount;
use skep_api_types::service::{ContainerSpec, ServiceSpec};
use skep_compose::{IMAGE_LABEL, Reading, Stack};
use skep_rollout::specs::images::image_id_in_tag;
use skep_rollout::specs::overlap::single_writer_volumes;
use std::path::Path;

/// Rejects a stack whose volumes are in use by a compose project of the same name on this node.
pub(super) async fn check_compose_volume_conflict(client: &Client, name: &str, stack: &Stack) -> CommandResult {
    let wanted = encode_filters(&[format!("label=com.docker.compose.project={name}")])?;
    let running: Vec<ContainerSummary> =
        client.get_decoded(&format!("/containers/json{}", build_query_string(&[("filters", &wanted)]))).await?;
    let mounts = stack.services.iter().flat_map(|service| service.spec.task_template.mounts());
    let sources = mounts.map(|mount| mount.source.clone());
    let volumes: Vec<String> = sources.filter(|source| !source.is_empty()).collect();
    // Task containers inherit the project label from images built by compose, so skip them.
    let is_task = |container: &ContainerSummary| container.labels.contains_key(skep_model::task::SERVICE_ID_LABEL);
    for container in running.iter().filter(|container| !is_task(container)) {
        let mut used = container.mounts.iter().map(|mount| &mount.name);
        let Some(volume) = used.find(|volume| volumes.contains(volume)) else { continue };
        return Err(anyhow!(
            "stack {name} would write to volume {volume}, which container {} of the compose project {name} is using. Stop \
             the project first with skep compose -p {name} down, which keeps its volumes",
            container.name()
        )
        .into());
    }
    Ok(())
}

/// Rejects a deployment that appears to rename a service without `--prune`, because the old and the new service would
/// write to the same volume. A rename is assumed if a new service has the same image, command and volume as a service
/// that is no longer in the compose file. If the file is read as Compose does, the same volume is enough, and a
/// directory of the server counts like a volume.
pub(crate) async fn reject_renamed_service_sharing_volume(client: &Client, name: &str, stack: &Stack) -> CommandResult {
    let present = list_objects::fetch_services_by_name(client, name).await?;
    let left_out = || present.iter().filter(|(name, _)| stack.services.iter().all(|service| service.name != **name));
    for new in stack.services.iter().filter(|service| !present.contains_key(&service.name)) {
        for (old, service) in left_out() {
            let describe = |data: &str| {
                format!(
                    "service {} would write to {data} beside service {old}, which is not in the file. If it was \
                     renamed, deploy with --prune. If both are to run, give the new one the label skep.volumes=shared",
                    new.name
                )
            };
            if let Some(volume) = find_shared_writable_volume(&service.spec, &new.spec) {
                return Err(anyhow!(describe(&format!("volume {volume}"))).into());
            }
            match find_shared_writable_directory(&service.spec, &new.spec).map(describe) {
                Some(text) if Reading::of(&new.spec) == Reading::Compose => return Err(anyhow!(text).into()),
                // 0.4 accepted it, and scripts may deploy several files to one stack.
                Some(text) => eprintln!("WARNING: {text}"),
                None => {}
            }
        }
    }
    Ok(())
}

/// Returns a named volume that both services mount read-write, if `new` may be `old` renamed. With the older reading,
/// the targets must be the same.
fn find_shared_writable_volume(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let before = old.task_template.container_spec.as_ref()?;
    let after = new.task_template.container_spec.as_ref().filter(|_| may_be_renamed_writer(old, new))?;
    let is_of_compose = Reading::of(new) == Reading::Compose;
    let is_common = |mount: &&Mount| {
        !mount.source.is_empty()
            && !mount.source.contains("{{.Service")
            && writable_volume_mounts(before)
                .any(|other| other.source == mount.source && (is_of_compose || other.target == mount.target))
    };
    writable_volume_mounts(after).find(is_common).map(|mount| mount.source.clone())
}

/// Returns a directory of the server that both services write to, if `new` may be `old` renamed.
fn find_shared_writable_directory<'a>(old: &ServiceSpec, new: &'a ServiceSpec) -> Option<&'a str> {
    let before = written_directories(old);
    let is_common = |directory: &&str| before.iter().any(|other| Path::new(other) == Path::new(directory));
    written_directories(new).into_iter().find(is_common).filter(|_| may_be_renamed_writer(old, new))
}

/// Whether both services run the same image repository and command. Returns `false` if the old service is scaled to
/// zero, or if either service's `skep.volumes` label declares its volumes as `shared`.
fn may_be_renamed_writer(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let containers = old.task_template.container_spec.as_ref().zip(new.task_template.container_spec.as_ref());
    let Some((before, after)) = containers else { return false };
    // A release names an image after its service, so a renamed service has another repository with the same tag.
    let is_same_image = strip_tag_and_digest(&before.image) == strip_tag_and_digest(&after.image)
        || written_repository(old).is_some_and(|repository| written_repository(new) == Some(repository))
        || image_id_in_tag(&before.image).is_some_and(|id| image_id_in_tag(&after.image) == Some(id));
    let is_same_program = is_same_image && before.command == after.command && before.args == after.args;
    let is_shared =
        |spec: &ServiceSpec| spec.labels.get(skep_settings::VOLUMES).is_some_and(|value| value.contains("shared"));
    let is_stopped = old.mode.replicated.as_ref().is_some_and(|replicated| replicated.replicas == Some(0));
    // Compose would call the old one an orphan, and a renamed database may have been edited too.
    let is_of_compose = Reading::of(new) == Reading::Compose;
    (is_same_program || is_of_compose) && !is_shared(old) && !is_shared(new) && !is_stopped
}

/// Returns the repository of a service's image as it is written in the compose file.
fn written_repository(spec: &ServiceSpec) -> Option<&str> {
    spec.labels.get(IMAGE_LABEL).map(|image| strip_tag_and_digest(image))
}

/// Lists a container's read-write volume mounts. Volumes with a `device` driver option, such as NFS exports, are
/// skipped.
fn writable_volume_mounts(container: &ContainerSpec) -> impl Iterator<Item = &Mount> {
    container.mounts.iter().filter(|mount| {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let has_device = driver.is_some_and(|driver| driver.options.contains_key("device"));
        mount.kind == "volume" && !mount.read_only && !has_device
    })
}

/// Warns if the `new` service continues with the data of the `removed` one, whose backups are filed under its name.
pub(super) fn renamed_backups_warning(removed: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    removed.labels.get(skep_settings::BACKUP_TO).filter(|destination| !destination.is_empty())?;
    let is_taken_over =
        |volume: &&str| !volume.contains(".Service") && single_writer_volumes(new).any(|other| other == *volume);
    let volume = single_writer_volumes(removed).find(is_taken_over)?;
    Some(format!(
        "WARNING: service {0} takes over volume {volume}, but not the backups of {1}. They stay under that name, and no \
         longer expire. Make a first one with skep service backup {0}",
        new.name, removed.name
    ))
}

/// Strips the tag and digest from an image reference.
fn strip_tag_and_digest(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn spec(image: &str, args: &[&str], is_read_only: bool) -> ServiceSpec {
        let mount = json!({"Type": "volume", "Source": "shop_data", "Target": "/data", "ReadOnly": is_read_only});
        decode_test_json(json!({"TaskTemplate": {"ContainerSpec": {"Image": image, "Args": args, "Mounts": [mount]}}}))
    }

    #[test]
    fn only_the_same_program_writing_to_the_same_volume_counts_as_renamed() {
        let old = spec("host:5000/postgres:16@sha256:0", &[], false);
        assert_eq!(
            find_shared_writable_volume(&old, &spec("host:5000/postgres", &[], false)).as_deref(),
            Some("shop_data")
        );
        assert_eq!(find_shared_writable_volume(&old, &spec("host:5000/postgres", &["pg_dump"], false)), None);
        assert_eq!(find_shared_writable_volume(&old, &spec("host:5000/postgres", &[], true)), None);
        assert_eq!(find_shared_writable_volume(&old, &spec("host:5000/exporter", &[], false)), None);
        let [old, new] = ["shop_db:0123456789ab", "shop_data:0123456789ab"].map(|image| spec(image, &[], false));
        assert!(find_shared_writable_volume(&old, &new).is_some());
    }

    #[test]
    fn a_renamed_service_is_warned_of_its_backups() {
        let new = spec("postgres", &[], false);
        let mut old = new.clone();
        assert_eq!(renamed_backups_warning(&old, &new), None);
        old.labels.insert(skep_settings::BACKUP_TO.into(), "/var/backups".into());
        assert!(renamed_backups_warning(&old, &new).is_some_and(|warning| warning.contains("volume shop_data")));
        assert_eq!(renamed_backups_warning(&old, &spec("postgres", &[], true)), None);
    }
}
