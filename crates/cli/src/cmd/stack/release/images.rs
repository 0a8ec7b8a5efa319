//! Replaces the image names of a compose file with names that always mean the same image.

use super::ServiceImage;
use crate::cmd::pull_push;
use crate::cmd::service::{self, Pin};
use crate::cmd::stack::image_tags::{self, FixedImage};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::resolve_ids_and_digests::{find_spec_with_digest, keep_deployed_image};
use crate::response::decode;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::service::{Platform, ServiceSpec};
use skep_compose::{IMAGE_LABEL, StackService};
use skep_model::node_images_and_volumes::normalise_image_name;
use skep_rollout::specs::images::{fixed_image_name, has_fixed_image};
use std::collections::BTreeMap;

/// Sets the image of each of the `services`. `built` has the images of those with a `build` section, by service key.
///
/// An image from a registry keeps its deployed digest unless `should_pull` is set, so that a release of the app does
/// not restart its database.
pub(super) async fn fix_images(
    client: &Client,
    services: &mut [StackService],
    built: &BTreeMap<String, ServiceImage>,
    deployed: &BTreeMap<String, DeployedService>,
    should_pull: bool,
) -> CommandResult {
    // A service without a `build` section may name the image that another one builds.
    let named = |service: &StackService| Some((pull_push::with_default_tag(&service.image), built.get(&service.key)?));
    let built_by_name: BTreeMap<String, &ServiceImage> = services.iter().filter_map(named).collect();
    for service in services {
        let image = pull_push::with_default_tag(&service.image);
        if let Some(built) = built.get(&service.key).or_else(|| built_by_name.get(&image).copied()) {
            set_built_image(client, service, built).await?;
            continue;
        }
        let is_unchanged = |old: &&DeployedService| {
            has_image_name(old, &service.image) && old.spec.task_template.image().contains('@')
        };
        let platforms_in_file = service.spec.task_template.platforms().to_vec();
        match deployed.get(&service.name).filter(is_unchanged) {
            Some(old) if !should_pull && !service.always_pulls => keep_deployed_image(old, &mut service.spec),
            _ => {
                let old = find_spec_with_digest(service, deployed);
                if !should_pull {
                    service::pin_image_digest(client, &mut service.spec, old).await?;
                } else if let Pin::Kept(reason) = service::pin_or_keep_digest(client, &mut service.spec, old).await? {
                    let advice = "Try again later, or deploy without --pull";
                    return Err(anyhow!("cannot pull {image}: {reason}. {advice}").into());
                }
                let gains_digest =
                    !should_pull && !service.always_pulls && service.spec.task_template.image().contains('@');
                match deployed.get(&service.name).filter(|old| gains_digest && runs_without_digest(old, &service.image))
                {
                    Some(old) => {
                        service.spec.placement_mut().platforms.clear();
                        keep_deployed_image(old, &mut service.spec);
                    }
                    None => use_build_unless_pinned(client, service, &image, deployed).await?,
                }
            }
        }
        if !platforms_in_file.is_empty() {
            service.spec.placement_mut().platforms = platforms_in_file;
        }
    }
    Ok(())
}

/// Whether the service was deployed with `image`, and has not been updated to another name or tag since.
fn has_image_name(old: &DeployedService, image: &str) -> bool {
    let name = |image: &str| image.split('@').next().and_then(normalise_image_name);
    old.spec.labels.get(IMAGE_LABEL).is_some_and(|named| named == image)
        && name(old.spec.task_template.image()) == name(image)
}

/// Whether the service runs `image` from a deploy during which its registry failed. Adding the digest would restart it.
fn runs_without_digest(old: &DeployedService, image: &str) -> bool {
    has_image_name(old, image)
        && old.pinned_image_id().is_none()
        && old.status.as_ref().is_some_and(|status| status.running_tasks > 0)
}

async fn set_built_image(client: &Client, service: &mut StackService, built: &ServiceImage) -> CommandResult {
    match built {
        ServiceImage::Built { id, .. } => {
            let gone = || anyhow!("service {}: its image was removed after the build; deploy again", service.name);
            let fixed = image_tags::tag_for_service(client, id, &service.name).await?.ok_or_else(gone)?;
            set_fixed_image(&mut service.spec, fixed);
        }
        ServiceImage::Released(released) => {
            let task = decode::<ServiceSpec>(&released.spec)?.task_template;
            service.spec.container_mut().image = task.image().into();
            service.spec.placement_mut().platforms = task.platforms().to_vec();
        }
    }
    Ok(())
}

/// Gives a service whose `image` has no digest the build of that name on the connected manager.
async fn use_build_unless_pinned(
    client: &Client,
    service: &mut StackService,
    image: &str,
    deployed: &BTreeMap<String, DeployedService>,
) -> CommandResult {
    let has_digest = service.spec.task_template.image().contains('@');
    if has_digest || service.spec.labels.contains_key(skep_settings::FOLLOW_TAG) {
        return Ok(());
    }
    let found = service::find_swarm_built_image(client, image, "").await?;
    let old = deployed.get(&service.name);
    let Some(id) = found.image_id else {
        // The node that has the name may be down, while others have its build under the fixed name.
        if let Some(old) =
            old.filter(|old| has_fixed_image(&old.spec) && old.spec.labels.get(IMAGE_LABEL) == Some(&service.image))
        {
            keep_deployed_image(old, &mut service.spec);
        }
        return Ok(());
    };
    // A tag on a manager would make other services trust a worker's build.
    let fixed =
        if found.worker.is_none() { image_tags::tag_for_service(client, &id, &service.name).await? } else { None };
    // The manager that has the build may have given it a fixed name. Another name would restart the service.
    let runs_it = |old: &&DeployedService| old.spec.task_template.image() == fixed_image_name(&service.name, &id);
    match (fixed, old.filter(runs_it)) {
        (Some(fixed), _) => set_fixed_image(&mut service.spec, fixed),
        (None, Some(old)) => keep_deployed_image(old, &mut service.spec),
        (None, None) => eprintln!(
            "WARNING: service {}: image {image} was built on another node, so a rollback gets its newest build and not \
             this one. Give the service a build section, or push the image",
            service.name
        ),
    }
    Ok(())
}

/// Makes `spec` run `image`, and only on the nodes of its platform.
fn set_fixed_image(spec: &mut ServiceSpec, FixedImage { name, identity }: FixedImage) {
    spec.container_mut().image = name;
    spec.placement_mut().platforms = vec![Platform { architecture: identity.architecture, os: identity.os }];
}
