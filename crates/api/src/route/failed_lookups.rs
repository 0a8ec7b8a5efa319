//! Keeps a service's digest when a registry fails. Docker's client asks this daemon for the digest of a tag, and after a
//! failure sends the bare tag, which would replace the running tasks with ones that cannot pull their image. Also
//! keeps its login, if the registry has refused the new one.

use skep_image::RegistryAuth;
use skep_model::ErrorKind;
use skep_model::node_images_and_volumes::normalise_image_name;
use skep_model::service::ServiceSpec;
use skep_os::lock_ignoring_poison;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The client sends its update right after the look-up.
const AGE_MAX: Duration = Duration::from_secs(30);
const FAILURES_MAX: usize = 256;

static FAILURES: Mutex<VecDeque<Failure>> = Mutex::new(VecDeque::new());

struct Failure {
    image: String,
    reason: String,
    /// The hash of the login, if the registry has refused it.
    refused_login: Option<u64>,
    at: Instant,
}

pub(super) fn record(image: &str, login: Option<&RegistryAuth>, error: Option<&skep_model::Error>) {
    let Some(image) = normalise_image_name(image) else { return };
    let mut failures = lock_ignoring_poison(&FAILURES);
    failures.retain(|failure| failure.image != image);
    if let Some(error) = error {
        let is_refusal = matches!(error.kind, ErrorKind::Forbidden | ErrorKind::Unauthenticated);
        let refused_login = login.filter(|_| is_refusal).map(hash_login);
        failures.push_front(Failure { image, reason: error.message.clone(), refused_login, at: Instant::now() });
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

/// Whether the registry has just refused `login` for the tag that `spec` and `present` both have.
pub(super) fn is_login_refused(login: &RegistryAuth, spec: &ServiceSpec, present: &ServiceSpec) -> bool {
    let tag = |spec: &ServiceSpec| normalise_image_name(spec.task.container.image.split('@').next()?);
    let Some(image) = tag(spec).filter(|image| tag(present).as_ref() == Some(image)) else { return false };
    let failures = lock_ignoring_poison(&FAILURES);
    failures
        .iter()
        .any(|it| it.image == image && it.at.elapsed() < AGE_MAX && it.refused_login == Some(hash_login(login)))
}

fn hash_login(RegistryAuth { username, password, identity_token }: &RegistryAuth) -> u64 {
    let mut hasher = DefaultHasher::new();
    (username, password, identity_token).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Error;

    #[test]
    fn only_the_login_that_the_registry_has_refused_is_held_back() {
        let login = |password: &str| RegistryAuth { password: password.into(), ..RegistryAuth::default() };
        let mut spec = ServiceSpec::default();
        spec.task.container.image = format!("private.test/app:1@sha256:{}", "0".repeat(64));
        record("private.test/app:1", Some(&login("wrong")), Some(&Error::forbidden("denied")));
        assert!(is_login_refused(&login("wrong"), &spec, &spec) && !is_login_refused(&login("right"), &spec, &spec));
        record("private.test/app:1", Some(&login("right")), Some(&Error::internal("503")));
        assert!(!is_login_refused(&login("right"), &spec, &spec));
    }
}
