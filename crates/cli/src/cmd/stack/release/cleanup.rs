//! Removes the secrets, configs and images that no release needs any more.

use super::file_versions::{self, FileKind, VERSION_OF_LABEL};
use super::records;
use crate::client::encode_path_segment;
use crate::cmd::stack::image_tags::fixed_image_name;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult};
use skep_api_types::image::ImageCopy;
use skep_api_types::release::{Release, ReleasedService};
use skep_api_types::service::ServiceSpec;
use std::collections::BTreeSet;

/// Cleans up if some of the releases `before` have expired. A failure is only a warning: it does not affect what runs,
/// and the next cleanup finds the same leftovers.
pub(super) async fn remove_what_only_expired_releases_used(client: &Client, stack: &str, before: &[Release]) {
    let cleanup = async {
        let kept = records::fetch_releases(client, stack).await?;
        if before.iter().all(|release| kept.iter().any(|kept| kept.number == release.number)) {
            return Ok(());
        }
        remove_unused_files(client, stack, before, &kept).await?;
        let copies: Vec<ImageCopy> = client.get_decoded("/skep/images").await?;
        for (node, name) in unused_image_names(&copies, before, &kept) {
            remove_unless_in_use(client, &format!("/skep/nodes/{node}/images/{}", encode_path_segment(name))).await?;
        }
        CommandResult::Ok(())
    };
    if let Err(error) = cleanup.await {
        eprintln!("WARNING: cannot remove all that only the expired releases of stack {stack} used: {error}");
    }
}

async fn remove_unused_files(client: &Client, stack: &str, before: &[Release], kept: &[Release]) -> CommandResult {
    let before = decode_specs(before)?;
    let kept = decode_specs(kept)?;
    for kind in [FileKind::Secret, FileKind::Config] {
        for file in file_versions::list_files(client, stack, kind).await? {
            let is_used_in =
                |specs: &[ServiceSpec]| specs.iter().any(|spec| kind.is_used_by(spec, stack, &file.spec.name));
            if (file.spec.labels.contains_key(VERSION_OF_LABEL) || is_used_in(&before)) && !is_used_in(&kept) {
                remove_unless_in_use(client, &format!("/{}s/{}", kind.word(), file.id)).await?;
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

fn decode_specs(releases: &[Release]) -> CommandResult<Vec<ServiceSpec>> {
    all_services(releases).map(|service| decode(&service.spec)).collect()
}

fn all_services(releases: &[Release]) -> impl Iterator<Item = &ReleasedService> {
    releases.iter().flat_map(|release| &release.services)
}

async fn remove_unless_in_use(client: &Client, path: &str) -> CommandResult {
    match client.delete(path).await {
        // A service uses the secret or config (400), the object is gone (404), or a container uses the image (409).
        Err(CommandError::Api(error)) if matches!(error.status, 400 | 404 | 409) => Ok(()),
        other => other.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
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
