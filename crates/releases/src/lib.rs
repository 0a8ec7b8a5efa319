//! Stores the releases of a stack. Each one is a secret, because its environment variables may hold passwords. It has
//! the stack's label, so that any client's `stack rm` removes it.

use skep_manager::ControlApi;
use skep_model::release::{RELEASE_IMAGES_LABEL, RELEASE_PREFIX, is_release};
use skep_model::secret::{Secret, SecretSpec};
use skep_model::{Error, Result, Timestamp};
use skep_settings::STACK_LABEL;
use std::collections::{BTreeMap, BTreeSet};

const STATUS_LABEL: &str = "skep.release-status";
/// How many releases of a stack are kept.
const RELEASES_KEPT: usize = 10;
/// A secret's name has 64 characters at most. This leaves room for the prefix and a number of six digits.
const STACK_NAME_LENGTH_MAX: usize = 44;

/// One release of a stack. Does not implement `Debug`, because of its content.
pub struct StoredRelease {
    pub number: u64,
    pub status: String,
    pub created_at: Timestamp,
    /// What the client stored.
    pub content: Vec<u8>,
}

/// Lists the releases of `stack`, oldest first.
///
/// # Errors
/// The stack's name is too long to have releases.
pub fn list_releases(control: &ControlApi, stack: &str) -> Result<Vec<StoredRelease>> {
    if stack.len() > STACK_NAME_LENGTH_MAX {
        return Err(Error::invalid(format!(
            "stack {stack} cannot have releases, because its name has more than {STACK_NAME_LENGTH_MAX} characters: \
             choose a shorter one"
        )));
    }
    let read = |secret: &Secret| {
        let number = release_number(&secret.spec, stack)?;
        let Secret { meta, spec, .. } = control.unredacted_secret(&secret.spec.name, None)?;
        let status = spec.labels.get(STATUS_LABEL).cloned().unwrap_or_default();
        Some(StoredRelease { number, status, created_at: meta.created_at, content: spec.data })
    };
    let mut releases: Vec<StoredRelease> = control.secrets().iter().filter_map(|secret| read(secret)).collect();
    releases.sort_by_key(|release| release.number);
    Ok(releases)
}

/// Returns the newest release of each stack, without its content.
pub fn newest_releases(control: &ControlApi) -> BTreeMap<String, StoredRelease> {
    let mut newest = BTreeMap::<String, StoredRelease>::new();
    for secret in control.secrets() {
        let Some(stack) = secret.spec.labels.get(STACK_LABEL) else { continue };
        let Some(number) = release_number(&secret.spec, stack) else { continue };
        if newest.get(stack).is_none_or(|known| known.number < number) {
            let status = secret.spec.labels.get(STATUS_LABEL).cloned().unwrap_or_default();
            let release = StoredRelease { number, status, created_at: secret.meta.created_at, content: Vec::new() };
            newest.insert(stack.clone(), release);
        }
    }
    newest
}

fn release_number(secret: &SecretSpec, stack: &str) -> Option<u64> {
    let number = secret.name.strip_prefix(RELEASE_PREFIX)?.strip_prefix(stack)?.strip_prefix('.')?;
    number.parse().ok().filter(|_| is_release(secret))
}

fn secret_name(stack: &str, number: u64) -> String {
    format!("{RELEASE_PREFIX}{stack}.{number}")
}

/// Stores the next release of `stack`, and returns its number. Pruning keeps its `images` for as long as it exists.
///
/// # Errors
/// The content is too large for a secret, or another client has just taken the number.
pub async fn create_release(
    control: &ControlApi,
    stack: &str,
    status: &str,
    images: &BTreeSet<&str>,
    content: Vec<u8>,
) -> Result<u64> {
    let number = list_releases(control, stack)?.last().map_or(1, |last| last.number.saturating_add(1));
    let images = images.iter().copied().collect::<Vec<_>>().join(",");
    let labels = [(STACK_LABEL, stack), (STATUS_LABEL, status), (RELEASE_IMAGES_LABEL, &images)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let spec = SecretSpec { name: secret_name(stack, number), labels, data: content, ..SecretSpec::default() };
    let created = control.create_secret(spec).await;
    created.map(|_| number).map_err(|error| error.context(format!("cannot store release {number} of stack {stack}")))
}

/// Sets the status of a release, and removes the releases that are no longer kept. `success` is the status of the
/// releases that one can roll back to.
///
/// # Errors
/// There is no such release, or a write fails.
pub async fn finish_release(control: &ControlApi, stack: &str, number: u64, status: &str, success: &str) -> Result<()> {
    let name = secret_name(stack, number);
    let secret = control.secret(&name).ok().filter(|secret| is_release(&secret.spec));
    let secret = secret.ok_or_else(|| Error::not_found(format!("stack {stack} has no release {number}")))?;
    // The spec has no data, so the update keeps the content.
    let mut spec = secret.spec.clone();
    spec.labels.insert(STATUS_LABEL.into(), status.into());
    control.update_secret(&name, secret.meta.version, spec).await?;
    let releases = list_releases(control, stack)?;
    let releases: Vec<_> = releases.iter().map(|release| (release.number, release.status == success)).collect();
    for number in expired_releases(&releases) {
        control.remove_secret(&secret_name(stack, number)).await?;
    }
    Ok(())
}

/// Given each release's number and whether it succeeded, oldest first, returns those that are no longer kept. The last
/// successful ones are kept in addition to the last ones, so that a series of failures cannot displace them.
fn expired_releases(releases: &[(u64, bool)]) -> Vec<u64> {
    let newest = releases.iter().rev().take(RELEASES_KEPT);
    let successful = releases.iter().rev().filter(|(_, has_succeeded)| *has_succeeded).take(RELEASES_KEPT);
    let kept: BTreeSet<u64> = newest.chain(successful).map(|(number, _)| *number).collect();
    releases.iter().map(|(number, _)| *number).filter(|number| !kept.contains(number)).collect()
}

/// Whether the secret `name` has the content and the template driver of `wanted`.
///
/// # Errors
/// There is no such secret.
pub fn has_secret_content(control: &ControlApi, name: &str, wanted: &SecretSpec) -> Result<bool> {
    let secret = control.unredacted_secret(&control.secret(name)?.spec.name, None);
    Ok(secret
        .is_some_and(|Secret { spec, .. }| spec.data == wanted.data && spec.template_driver == wanted.template_driver))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_ten_releases_and_the_last_ten_successful_ones_are_kept() {
        let expired = |count, has_succeeded: fn(u64) -> bool| {
            expired_releases(&(1..=count).map(|number| (number, has_succeeded(number))).collect::<Vec<_>>())
        };
        assert!(expired(10, |_| true).is_empty());
        assert_eq!(expired(12, |_| true), [1, 2]);
        assert_eq!(expired(13, |number| number == 2), [1, 3]);
    }

    #[test]
    fn a_release_belongs_to_exactly_one_stack() {
        let labels = [(RELEASE_IMAGES_LABEL.to_owned(), String::new())].into();
        let secret = SecretSpec { name: secret_name("shop.1", 2), labels, ..SecretSpec::default() };
        assert_eq!(["shop.1", "shop", "sho"].map(|stack| release_number(&secret, stack)), [Some(2), None, None]);
        assert_eq!(release_number(&SecretSpec { labels: Default::default(), ..secret }, "shop.1"), None);
    }
}
