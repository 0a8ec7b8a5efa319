//! The `--platform` flag of the image subcommands.

use crate::client::{build_query_string, encode_path_segment};
use crate::{Client, CommandResult};
use serde_json::Value;

/// Converts a platform such as `linux/arm64/v8` to the API's JSON format.
pub(crate) fn platform_to_json(typed: &str) -> String {
    if typed.is_empty() {
        return String::new();
    }
    let names = ["os", "architecture", "variant"];
    let parts = names.iter().zip(typed.split('/')).map(|(name, part)| ((*name).to_owned(), part.into()));
    Value::Object(parts.collect()).to_string()
}

/// Checks that each image was built for the platform `typed`, the value of `--platform`. skep stores only one platform
/// per image, so this flag cannot select among several and only verifies the stored one.
///
/// # Errors
/// An image has another platform or does not exist.
pub(crate) async fn check_image_platforms(client: &Client, images: &[String], typed: &str) -> CommandResult {
    if typed.is_empty() {
        return Ok(());
    }
    for image in images {
        client
            .get(&format!(
                "/images/{}/json{}",
                encode_path_segment(image),
                build_query_string(&[("platform", &platform_to_json(typed))])
            ))
            .await?;
    }
    Ok(())
}
