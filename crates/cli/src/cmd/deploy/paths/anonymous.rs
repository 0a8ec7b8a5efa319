//! Gives anonymous volumes names, so that they survive their tasks as they survive `docker compose up`.

use super::Deployed;
use super::names::{name_after_path, volume_mount};
use super::placement::has_several_replicas;
use crate::client::{RequestPayload, build_query_string, encode_path_segment};
use crate::cmd::pull_push::{auth_header, with_default_tag};
use crate::cmd::stack::release::ServiceImage;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult};
use http::Method;
use skep_api_types::mount::Mount;
use skep_api_types::service::UpdateConfig;
use skep_compose::{IMAGE_LABEL, MountedPaths, Stack, StackService};
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::project_paths::{ANONYMOUS, PER_REPLICA_SUFFIX, VOLUME_PATH_LABEL, labelled_paths, volume_of_replica};
use skep_rollout::specs::data_protection::{path_of_volume, put_mount};
use skep_rollout::specs::overlap::can_run_beside_old_task;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Returns the `VOLUME` paths of each service's image, in the order of the services.
pub(super) async fn fetch_image_volumes(
    client: &Client,
    stack: &Stack,
    built: &BTreeMap<String, ServiceImage>,
    deployed: &Deployed,
    should_pull: bool,
) -> CommandResult<Vec<BTreeSet<PathBuf>>> {
    let mut all = Vec::new();
    for service in &stack.services {
        let image = with_default_tag(&service.image);
        let old = deployed.get(&service.name).map(|old| &old.spec);
        let pinned = old.filter(|old| !should_pull && old.labels.get(IMAGE_LABEL) == Some(&service.image));
        let pinned = pinned.map(|old| old.task_template.image()).filter(|name| name.contains('@'));
        let namesakes = stack.services.iter().filter(|other| with_default_tag(&other.image) == image);
        let found = match std::iter::once(service).chain(namesakes).find_map(|builder| built.get(&builder.key)) {
            Some(ServiceImage::Built { id, .. }) => fetch_volumes_of_build(client, id).await,
            Some(ServiceImage::Released(released)) => fetch_volumes_by_name(client, released.image()).await,
            None => fetch_volumes_by_name(client, pinned.unwrap_or(&image)).await,
        };
        all.push(match found {
            // The release reports an image that is out of reach, and the daemon warns of a `VOLUME` without a mount.
            Err(CommandError::Api(_)) => {
                let mounts = old.into_iter().flat_map(|old| old.task_template.mounts());
                let anonymous = mounts.filter(|mount| path_of_volume(mount) == Some(ANONYMOUS));
                anonymous.map(|mount| PathBuf::from(&mount.target)).collect()
            }
            found => found?,
        });
    }
    Ok(all)
}

async fn fetch_volumes_of_build(client: &Client, id: &str) -> CommandResult<BTreeSet<PathBuf>> {
    let image = client.get(&format!("/images/{}/json", encode_path_segment(id))).await?;
    Ok(image["Config"]["Volumes"].as_object().into_iter().flatten().map(|(path, _)| path.into()).collect())
}

async fn fetch_volumes_by_name(client: &Client, image: &str) -> CommandResult<BTreeSet<PathBuf>> {
    let path = format!("/skep/images/volumes{}", build_query_string(&[("image", image)]));
    let response = client.request_json(Method::GET, &path, &auth_header(image), RequestPayload::Empty).await?;
    decode(&response)
}

/// Gives `service` the volumes of the images of those `earlier` services that its `volumes_from` names.
pub(super) fn borrow_image_volumes(service: &mut StackService, earlier: &[StackService], mounted: &MountedPaths) {
    for entry in mounted.volumes_from.get(&service.key).into_iter().flatten().rev() {
        let (key, mode) = entry.split_once(':').unwrap_or((entry, ""));
        let lent = earlier.iter().filter(|lender| lender.key == key).flat_map(|it| it.spec.task_template.mounts());
        for mount in lent.filter(|mount| path_of_volume(mount) == Some(ANONYMOUS)) {
            let own = &mut service.spec.container_mut().mounts;
            if own.iter().all(|own| Path::new(&own.target) != Path::new(&mount.target)) {
                let mut borrowed =
                    Mount { source: volume_of_replica(&mount.source, 1), read_only: mode == "ro", ..mount.clone() };
                // Only the lender's earlier content may be carried over into it.
                borrowed.volume_options.get_or_insert_default().labels.remove(VOLUME_PATH_LABEL);
                own.push(borrowed);
            }
        }
    }
}

/// Mounts a volume of the stack for each anonymous one of `service`, and at those of the image's `targets` where it
/// mounts nothing. Returns a line for each.
pub(super) fn name_anonymous_volumes(
    stack: &str,
    service: &mut StackService,
    mut targets: BTreeSet<PathBuf>,
    mounted: &MountedPaths,
) -> Vec<String> {
    let container = service.spec.container_mut().clone();
    for (target, _) in labelled_paths(&container.labels) {
        targets.remove(Path::new(target));
    }
    for mount in &container.mounts {
        match mount.kind == "volume" && mount.source.is_empty() {
            true => targets.insert(mount.target.clone().into()),
            false => targets.remove(Path::new(&mount.target)),
        };
    }
    targets.retain(|target| !mounted.temporary.contains(&(service.key.clone(), target.clone())));
    // Tasks of a job that run at once would share one volume.
    if service.spec.mode.is_job() {
        return Vec::new();
    }
    let suffix = if has_several_replicas(&service.spec) { PER_REPLICA_SUFFIX } else { "" };
    // Nothing in the file rules out updates without a pause, so its author expects them.
    let is_surprise = service.spec.labels.contains_key(ROUTES_LABEL) && can_run_beside_old_task(&service.spec);
    let mut lines = Vec::new();
    for path in targets {
        let target = path.components().collect::<PathBuf>().to_string_lossy().into_owned();
        let volume = name_after_path(stack, &format!("{}:{target}", service.key));
        let mut mount = volume_mount(stack, &format!("{volume}{suffix}"), ANONYMOUS, &target);
        mount.read_only = container.mounts.iter().any(|old| Path::new(&old.target) == path && old.read_only);
        put_mount(&mut service.spec, mount);
        lines.push(format!("Path {target} of service {}: anonymous, kept in volume {volume}", service.name));
        // The service's other volumes may be shared, but this one has had a single writer under Compose.
        let update = service
            .spec
            .update_config
            .get_or_insert_with(|| UpdateConfig { parallelism: 1, ..UpdateConfig::default() });
        if update.order.is_empty() {
            update.order = "stop-first".into();
            lines.extend(is_surprise.then(|| {
                format!(
                    "  Its updates are therefore stop-first, and failed requests do not roll them back. If the data \
                     need not be kept, add x-skep: {{paths: {{{target}: temporary}}}}"
                )
            }));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_told_if_only_its_images_volume_makes_it_stop_first() {
        let is_told = |labels: &[&str]| {
            let mut service = StackService::default();
            service.spec.labels.extend(labels.iter().map(|label| ((*label).to_owned(), "any".to_owned())));
            let lines =
                name_anonymous_volumes("shop", &mut service, ["/cache".into()].into(), &MountedPaths::default());
            assert_eq!(service.spec.update_config.as_ref().unwrap().order, "stop-first");
            lines.concat().contains("{/cache: temporary}")
        };
        assert!(is_told(&[ROUTES_LABEL]));
        assert!(!is_told(&[]));
        assert!(!is_told(&[ROUTES_LABEL, skep_settings::DEVICES]));
    }
}
