//! The `platform` parameters of the image endpoints. A local image has one platform, so they accept it or refuse it.

use crate::extractors::QueryParams;
use serde::Deserialize;
use skep_image::ImageStore;
use skep_model::image::ImageInfo;
use skep_model::{Error, Result};

/// The platforms that a request names. If it names none, every image is wanted.
pub(super) struct WantedPlatforms(Vec<Platform>);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: String,
}

impl WantedPlatforms {
    /// Parses the values of the parameter `key`, each a JSON object.
    pub(super) fn parse(query: &QueryParams, key: &str) -> Result<Self> {
        let parse = |text: &String| {
            serde_json::from_str(text).map_err(|error| Error::invalid(format!("invalid platform: {error}")))
        };
        query.get_all(key).iter().filter(|text| !text.is_empty()).map(parse).collect::<Result<_>>().map(Self)
    }

    /// # Errors
    /// The image is for another platform. A missing image is no error, because the operation itself reports that.
    pub(super) fn require_for_name(&self, images: &ImageStore, name: &str) -> Result<()> {
        let Some(first) = self.0.first() else { return Ok(()) };
        if images.resolve(name).is_ok_and(|image| !self.contains(&image)) {
            let why = "was found but does not provide the specified platform";
            let platform = format!("{}/{}/{}", first.os, first.architecture, first.variant);
            let platform = platform.trim_end_matches('/');
            return Err(Error::not_found(format!("image with reference {name} {why} ({platform})")));
        }
        Ok(())
    }

    fn contains(&self, image: &ImageInfo) -> bool {
        let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
        self.0.iter().any(|wanted| {
            fits(&wanted.os, &image.os)
                && fits(&wanted.architecture, &image.architecture)
                && (image.variant.is_empty() || fits(&wanted.variant, &image.variant))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variant_counts_if_both_sides_name_one() {
        for (wanted, own, fits) in [("v6", "v7", false), ("v7", "v7", true), ("", "v7", true), ("v8", "", true)] {
            let platforms = WantedPlatforms(vec![Platform { variant: wanted.into(), ..Platform::default() }]);
            assert_eq!(platforms.contains(&ImageInfo { variant: own.into(), ..ImageInfo::default() }), fits);
        }
    }
}
