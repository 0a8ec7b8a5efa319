//! Names an image that is in no registry after its service and its ID, as in `shop_web:3f2a9c1b7d04`. Unlike the tag of
//! a build, such a name always means the same image.

use crate::client::{build_query_string, encode_path_segment};
use crate::{Client, CommandError, CommandResult};
use serde_json::Value;
use skep_api_types::image::ImageIdentity;
use skep_rollout::specs::images::fixed_image_name;

/// An image under a name that always means it.
pub(super) struct FixedImage {
    pub(super) name: String,
    pub(super) identity: ImageIdentity,
}

/// Gives the image `id` its fixed name for `service`. Returns `None` if the connected manager does not have the image.
pub(super) async fn tag_for_service(client: &Client, id: &str, service: &str) -> CommandResult<Option<FixedImage>> {
    let Some(identity) = find_image(client, id).await? else { return Ok(None) };
    let name = fixed_image_name(service, &identity.id);
    add_tag(client, &identity.id, &name).await?;
    Ok(Some(FixedImage { name, identity }))
}

/// Looks an image up on the connected manager.
pub(super) async fn find_image(client: &Client, image: &str) -> CommandResult<Option<ImageIdentity>> {
    match client.get_decoded(&format!("/images/{}/json", encode_path_segment(image))).await {
        Err(CommandError::Api(error)) if error.status == 404 => Ok(None),
        found => found.map(Some),
    }
}

/// Gives the image `id` the further name `name`.
pub(crate) async fn add_tag(client: &Client, id: &str, name: &str) -> CommandResult {
    let name = crate::cmd::pull_push::with_default_tag(name);
    let (repository, tag) = name.rsplit_once(':').unwrap_or((&name, ""));
    let query = build_query_string(&[("repo", repository), ("tag", tag)]);
    client.post(&format!("/images/{}/tag{query}", encode_path_segment(id)), Value::Null).await.map(drop)
}
