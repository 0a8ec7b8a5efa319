//! Names an image that is in no registry after its service and its ID, as in `shop_web:3f2a9c1b7d04`. Unlike the tag of
//! a build, such a name always means the same image.

use crate::client::{build_query_string, encode_path_segment};
use crate::{Client, CommandError, CommandResult, humanize};
use serde_json::Value;
use skep_api_types::image::ImageIdentity;

/// Length of the image ID in a tag.
const ID_LENGTH: usize = 12;

/// An image under a name that always means it.
pub(super) struct FixedImage {
    pub(super) name: String,
    pub(super) identity: ImageIdentity,
}

/// Gives the image `id` its fixed name for `service`. Returns `None` if the connected manager does not have the image.
pub(super) async fn tag_for_service(client: &Client, id: &str, service: &str) -> CommandResult<Option<FixedImage>> {
    let identity: ImageIdentity = match client.get_decoded(&format!("/images/{}/json", encode_path_segment(id))).await {
        Err(CommandError::Api(error)) if error.status == 404 => return Ok(None),
        found => found?,
    };
    let name = fixed_image_name(service, &identity.id);
    add_tag(client, &identity.id, &name).await?;
    Ok(Some(FixedImage { name, identity }))
}

/// Gives the image `id` the further name `name`.
pub(crate) async fn add_tag(client: &Client, id: &str, name: &str) -> CommandResult {
    let name = crate::cmd::pull_push::with_default_tag(name);
    let (repository, tag) = name.rsplit_once(':').unwrap_or((&name, ""));
    let query = build_query_string(&[("repo", repository), ("tag", tag)]);
    client.post(&format!("/images/{}/tag{query}", encode_path_segment(id)), Value::Null).await.map(drop)
}

/// Returns the fixed name of the image `id` for `service`.
pub(super) fn fixed_image_name(service: &str, id: &str) -> String {
    format!("{}:{}", service.to_lowercase(), humanize::short_id(id))
}

/// Returns the short image ID in `image`, if it has the form of a fixed name.
pub(super) fn image_id_in_tag(image: &str) -> Option<&str> {
    let (_, tag) = image.split_once(':').filter(|_| !image.contains('/'))?;
    (tag.len() == ID_LENGTH && tag.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_name_has_the_service_and_the_short_id() {
        let name = fixed_image_name("shop_Web", &format!("sha256:{}", "ab".repeat(32)));
        assert_eq!((name.as_str(), image_id_in_tag(&name)), ("shop_web:abababababab", Some("abababababab")));
        assert_eq!(["web", "web:latest", "team/web:abababababab"].map(image_id_in_tag), [None; 3]);
    }
}
