//! How the releases of a stack are stored: each one is a secret, which managers of every version replicate.

use crate::secret::SecretSpec;

/// Name prefix of the secrets that hold releases. The stack's name, a dot and the release's number follow.
pub const RELEASE_PREFIX: &str = "skep.release.";
/// Label on a release's secret that lists its images, separated by commas. Pruning keeps the last copy of each.
pub const RELEASE_IMAGES_LABEL: &str = "skep.release-images";

/// Whether `secret` holds a release.
pub fn is_release(secret: &SecretSpec) -> bool {
    secret.name.starts_with(RELEASE_PREFIX) && secret.labels.contains_key(RELEASE_IMAGES_LABEL)
}

/// Lists the images of the release in `secret`, or none if it is another secret.
pub fn release_images(secret: &SecretSpec) -> impl Iterator<Item = &str> {
    let listed = secret.labels.get(RELEASE_IMAGES_LABEL).filter(|_| is_release(secret));
    listed.into_iter().flat_map(|images| images.split(','))
}
