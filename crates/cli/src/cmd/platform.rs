//! The `--platform` flag of the image verbs.

use crate::client::{query, segment};
use crate::{Client, Outcome};
use serde_json::Value;

/// `linux/arm64/v8` as the API has it.
pub(crate) fn platform(typed: &str) -> String {
    if typed.is_empty() {
        return String::new();
    }
    let names = ["os", "architecture", "variant"];
    let parts = names.iter().zip(typed.split('/')).map(|(name, part)| ((*name).to_owned(), part.into()));
    Value::Object(parts.collect()).to_string()
}

/// Whether images are for the platform that was asked for: here each is for one.
///
/// # Errors
/// One is not, or is not there.
pub(crate) async fn check_platform(client: &Client, images: &[String], typed: &str) -> Outcome {
    if typed.is_empty() {
        return Ok(());
    }
    for image in images {
        client.get(&format!("/images/{}/json{}", segment(image), query(&[("platform", &platform(typed))]))).await?;
    }
    Ok(())
}
