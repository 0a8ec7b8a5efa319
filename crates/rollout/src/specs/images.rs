//! The fixed names of built images, such as `shop_web:3f2a9c1b7d04`, which always mean the same image.

use skep_api_types::service::ServiceSpec;
use skep_units::text::short_id;

/// Length of the image ID in a tag.
const ID_LENGTH: usize = 12;

/// Returns the fixed name of the image `id` for `service`.
pub fn fixed_image_name(service: &str, id: &str) -> String {
    format!("{}:{}", service.to_lowercase(), short_id(id))
}

/// Returns the short image ID in `image`, if it has the form of a fixed name.
pub fn image_id_in_tag(image: &str) -> Option<&str> {
    let (_, tag) = image.split_once(':').filter(|_| !image.contains('/'))?;
    (tag.len() == ID_LENGTH && tag.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(tag)
}

/// Whether the service's image has the fixed name of a build.
pub fn has_fixed_image(spec: &ServiceSpec) -> bool {
    let image = spec.task_template.image();
    image_id_in_tag(image).is_some_and(|id| image == fixed_image_name(&spec.name, id))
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
