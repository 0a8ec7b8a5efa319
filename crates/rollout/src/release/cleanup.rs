//! Removes the secrets, configs and images that no release needs any more.

use crate::requests::list_of_stack;
use crate::specs::files::{FileKind, VERSION_OF_LABEL};
use crate::specs::images::fixed_image_name;
use crate::{Result, Session};
use serde::Deserialize;
use skep_api_types::image::ImageCopy;
use skep_api_types::paths::{encode_path_segment, releases_path};
use skep_api_types::release::{Release, ReleasedService};
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::ServiceSpec;
use std::collections::BTreeSet;

/// Cleans up if some of the releases `before` have expired. A failure is only a warning: it does not affect what runs,
/// and the next cleanup finds the same leftovers.
pub(super) async fn remove_what_only_expired_releases_used(session: &dyn Session, stack: &str, before: &[Release]) {
    let cleanup = async {
        let kept: Vec<Release> = session.get(&releases_path(stack)).await?;
        if before.iter().all(|release| kept.iter().any(|kept| kept.number == release.number)) {
            return Ok(());
        }
        remove_unused_files(session, stack, before, &kept).await?;
        let copies: Vec<ImageCopy> = session.get("/skep/images").await?;
        for (node, name) in unused_image_names(&copies, before, &kept) {
            remove_unless_in_use(session, &format!("/skep/nodes/{node}/images/{}", encode_path_segment(name))).await?;
        }
        Result::Ok(())
    };
    if let Err(error) = cleanup.await {
        session.notify(format!(
            "WARNING: cannot remove all that only the expired releases of stack {stack} used: {error}"
        ));
    }
}

async fn remove_unused_files(session: &dyn Session, stack: &str, before: &[Release], kept: &[Release]) -> Result {
    let before = decode_specs(before)?;
    let kept = decode_specs(kept)?;
    for kind in [FileKind::Secret, FileKind::Config] {
        for file in list_of_stack::<SecretOrConfig>(session, &format!("{}s", kind.word()), stack).await? {
            let is_used_in =
                |specs: &[ServiceSpec]| specs.iter().any(|spec| kind.is_used_by(spec, stack, &file.spec.name));
            if (file.spec.labels.contains_key(VERSION_OF_LABEL) || is_used_in(&before)) && !is_used_in(&kept) {
                remove_unless_in_use(session, &format!("/{}s/{}", kind.word(), file.id)).await?;
            }
        }
    }
    Ok(())
}

/// Lists the node ID and the name of each image that was tagged for one of the stack's services, and that neither a
/// service nor a `kept` release uses.
fn unused_image_names<'a>(copies: &'a [ImageCopy], before: &[Release], kept: &[Release]) -> Vec<(&'a str, &'a str)> {
    let services: BTreeSet<&str> = all_services(before).map(ReleasedService::name).collect();
    let used: BTreeSet<&str> = all_services(kept).map(ReleasedService::image).collect();
    let mut unused = Vec::new();
    for copy in copies.iter().filter(|copy| copy.services.is_empty()) {
        let is_of_stack = |name: &str| services.iter().any(|service| fixed_image_name(service, &copy.id) == name);
        let names = copy.names.iter().map(String::as_str).filter(|name| is_of_stack(name) && !used.contains(name));
        unused.extend(names.map(|name| (copy.node_id.as_str(), name)));
    }
    unused
}

fn decode_specs(releases: &[Release]) -> Result<Vec<ServiceSpec>> {
    all_services(releases).map(|service| Ok(ServiceSpec::deserialize(&service.spec)?)).collect()
}

fn all_services(releases: &[Release]) -> impl Iterator<Item = &ReleasedService> {
    releases.iter().flat_map(|release| &release.services)
}

async fn remove_unless_in_use(session: &dyn Session, path: &str) -> Result {
    match session.delete(path).await {
        // A service uses the secret or config (400), the object is gone (404), or a container uses the image (409).
        Err(error) if matches!(error.status, Some(400 | 404 | 409)) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::json;

    #[test]
    fn only_the_stacks_own_names_of_unused_images_are_removed() {
        let name = |digit: &str| format!("shop_web:{}", digit.repeat(12));
        let release = |digit: &str| -> Release {
            let spec = json!({"Name": "shop_web", "TaskTemplate": {"ContainerSpec": {"Image": name(digit)}}});
            decode_test_json(json!({"Services": [{"Spec": spec}]}))
        };
        let copy = |digit: &str, names: Vec<String>, services: Vec<String>| {
            let id = format!("sha256:{}", digit.repeat(64));
            ImageCopy { id, names, services, node_id: "node".into(), ..ImageCopy::default() }
        };
        let copies = [
            copy("1", vec![name("1"), "shop_web:mine".into(), name("9")], vec![]),
            copy("2", vec![name("2")], vec![]),
            copy("3", vec![name("3")], vec!["shop_web (previous)".into()]),
        ];
        let unused = unused_image_names(&copies, &[release("1"), release("2")], &[release("2")]);
        assert_eq!(unused, [("node", name("1").as_str())]);
    }
}
