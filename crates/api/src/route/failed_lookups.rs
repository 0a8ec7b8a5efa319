//! Keeps a service's digest when a registry fails. Docker's client asks this daemon for the digest of a tag, and after a
//! failure sends the bare tag, which would replace the running tasks with ones that cannot pull their image.

use skep_model::node_images_and_volumes::normalise_image_name;
use skep_model::service::ServiceSpec;
use skep_os::lock_ignoring_poison;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The client sends its update right after the look-up.
const AGE_MAX: Duration = Duration::from_secs(30);
const FAILURES_MAX: usize = 256;

static FAILURES: Mutex<VecDeque<Failure>> = Mutex::new(VecDeque::new());

struct Failure {
    image: String,
    reason: String,
    at: Instant,
}

pub(super) fn record(image: &str, error: Option<&skep_model::Error>) {
    let Some(image) = normalise_image_name(image) else { return };
    let mut failures = lock_ignoring_poison(&FAILURES);
    failures.retain(|failure| failure.image != image);
    if let Some(error) = error {
        failures.push_front(Failure { image, reason: error.message.clone(), at: Instant::now() });
        failures.truncate(FAILURES_MAX);
    }
}

/// Returns the registry's reason, if `spec` has the image of `present` without its digest, and its look-up has failed.
pub(super) fn reason_for_lost_digest(spec: &ServiceSpec, present: &ServiceSpec) -> Option<String> {
    let (deployed, _digest) = present.task.container.image.split_once('@')?;
    let image = normalise_image_name(&spec.task.container.image)?;
    if normalise_image_name(deployed)? != image {
        return None;
    }
    let failures = lock_ignoring_poison(&FAILURES);
    Some(failures.iter().find(|failure| failure.image == image && failure.at.elapsed() < AGE_MAX)?.reason.clone())
}
