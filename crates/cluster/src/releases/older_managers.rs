//! The form in which version 0.4 stores a release: as a secret that is named by the release's id.
//!
//! It is written for as long as a manager may go back to 0.4. Clients see every release in this form, with its stack's
//! label, so that the `stack rm` of Docker and of 0.4 removes it.

use crate::edit;
use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Result;
use skep_model::cluster::ObjectMeta;
use skep_model::feature_level::FeatureLevel;
use skep_model::release::{ConfidentialJson, RELEASE_PREFIX, Release, ReleaseStatus};
use skep_model::secret::{Secret, SecretSpec};
use skep_settings::STACK_LABEL;
use std::collections::BTreeSet;
use std::sync::Arc;

const IMAGES_LABEL: &str = "skep.release-images";
const STATUS_LABEL: &str = "skep.release-status";
const CAUSE_LABEL: &str = "skep.release-cause";
const FAILED_SERVICES_LABEL: &str = "skep.release-failed-services";
const RESOLVED_LABEL: &str = "skep.release-resolved";
/// A secret's name has 64 characters at most. This leaves room for the prefix and a number of six digits.
const STACK_NAME_LENGTH_MAX: usize = 44;
const CONTENT_BYTES_MAX: usize = 511_999;
const MIGRATIONS_PER_COMMAND: usize = 8;

/// Whether the swarm has used nothing yet that keeps a manager of 0.4 out.
pub(super) fn may_return(store: &Store) -> bool {
    store.cluster().is_none_or(|cluster| cluster.level_in_use < FeatureLevel::OPERATIONS)
}

/// Names what keeps `release` from fitting into a secret.
pub(super) fn describe_excess(release: &Release) -> Option<String> {
    let stack = &release.stack;
    if stack.len() > STACK_NAME_LENGTH_MAX {
        return Some(format!(
            "a release of stack {stack}, whose name has more than {STACK_NAME_LENGTH_MAX} characters,"
        ));
    }
    (release.content.0.len() > CONTENT_BYTES_MAX).then(|| format!("a release of stack {stack} with more than 500 KiB"))
}

pub fn is_release(secret: &SecretSpec) -> bool {
    stack_and_number(secret).is_some()
}

fn stack_and_number(secret: &SecretSpec) -> Option<(&str, u64)> {
    let (stack, number) = secret.name.strip_prefix(RELEASE_PREFIX)?.rsplit_once('.')?;
    secret.labels.contains_key(IMAGES_LABEL).then_some((stack, number.parse().ok()?))
}

fn secrets(store: &Store) -> impl Iterator<Item = &Arc<Secret>> {
    store.secrets().filter(|secret| secret.former_of.is_none() && is_release(&secret.spec))
}

pub(super) fn releases_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = Arc<Release>> {
    let own = secrets(store).filter(move |secret| stack_and_number(&secret.spec).is_some_and(|(of, _)| of == stack));
    own.filter_map(|secret| read(secret)).map(Arc::new)
}

pub(super) fn headers(store: &Store) -> impl Iterator<Item = Arc<Release>> {
    secrets(store).filter_map(|secret| read_header(secret)).map(Arc::new)
}

fn read(secret: &Secret) -> Option<Release> {
    let content = ConfidentialJson(String::from_utf8_lossy(&secret.spec.data).into_owned());
    Some(Release { content, ..read_header(secret)? })
}

fn read_header(Secret { meta, spec, .. }: &Secret) -> Option<Release> {
    let (stack, number) = stack_and_number(spec)?;
    let label = |key: &str| spec.labels.get(key).map_or("", String::as_str);
    let list = |key: &str| label(key).split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect();
    Some(Release {
        id: spec.name.clone(),
        meta: meta.clone(),
        stack: stack.to_owned(),
        number,
        status: ReleaseStatus::parse(label(STATUS_LABEL)).unwrap_or(ReleaseStatus::Failed),
        created_at: meta.created_at,
        images: list(IMAGES_LABEL),
        cause: label(CAUSE_LABEL).to_owned(),
        failed_services: list(FAILED_SERVICES_LABEL),
        is_resolved: !label(RESOLVED_LABEL).is_empty(),
        ..Release::default()
    })
}

/// Returns the secret that clients see for a release of the stored kind. It has no content.
pub fn shown_as_secret(release: &Release) -> Secret {
    Secret {
        id: release.id.clone().into(),
        meta: release.meta.clone(),
        spec: header_spec(release),
        ..Secret::default()
    }
}

fn header_spec(release: &Release) -> SecretSpec {
    let join = |items: &BTreeSet<String>| Vec::from_iter(items.iter().map(String::as_str)).join(",");
    let labels = [
        (STACK_LABEL, release.stack.clone()),
        (STATUS_LABEL, release.status.as_str().to_owned()),
        (IMAGES_LABEL, join(&release.images)),
        (CAUSE_LABEL, release.cause.clone()),
        (FAILED_SERVICES_LABEL, join(&release.failed_services)),
        (RESOLVED_LABEL, if release.is_resolved { "true".to_owned() } else { String::new() }),
    ];
    let labels = labels.into_iter().filter(|(key, value)| *key == IMAGES_LABEL || !value.is_empty());
    let labels = labels.map(|(key, value)| (key.to_owned(), value)).collect();
    SecretSpec { name: release.id.clone(), labels, ..SecretSpec::default() }
}

pub(super) fn create(store: &Store, release: &Release, ids: &mut dyn IdSource) -> Result<Vec<Write>> {
    let spec = SecretSpec { data: release.content.0.clone().into_bytes(), ..header_spec(release) };
    Ok(edit::create_secret(store, spec, ids)?.1)
}

pub(super) fn secret_of<'a>(store: &'a Store, release: &Release) -> Option<&'a Arc<Secret>> {
    store.secret_by_name(&release.id).filter(|secret| is_release(&secret.spec))
}

/// Returns `None` if the release is not in a secret.
pub(super) fn update(store: &Store, release: &Release) -> Option<Write> {
    let mut secret = Secret::clone(secret_of(store, release)?);
    secret.spec.labels = header_spec(release).labels;
    Some(Write::put(Object::Secret(secret.into())))
}

/// Moves some releases out of their secrets, once no manager can go back to 0.4.
pub fn migrate(store: &Store) -> Vec<Write> {
    let mut writes = Vec::new();
    if may_return(store) {
        return writes;
    }
    for secret in secrets(store).filter(|secret| store.release(&secret.spec.name).is_none()) {
        // A secret that a service mounts stays, and is still read.
        let (Some(release), Ok(removal)) = (read(secret), edit::remove_secret(store, &secret.id)) else { continue };
        writes.push(Write::put(Object::Release(Release { meta: ObjectMeta::default(), ..release }.into())));
        writes.extend(removal);
        if writes.len() >= 2 * MIGRATIONS_PER_COMMAND {
            break;
        }
    }
    writes
}
