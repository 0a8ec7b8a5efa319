//! Versions of secrets and configs. A release never changes one in place, which would restart the running services
//! before the migrations and take the old content from earlier releases. It creates `NAME.v2` instead.

use crate::client::encode_path_segment;
use crate::cmd::stack::list_objects;
use crate::{Client, CommandResult};
use skep_api_types::release::SecretComparison;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::ContainerSpec;
use skep_compose::{SecretOrConfigSpec, Stack};
use skep_rollout::specs::files::{FileKind, VERSION_OF_LABEL};
use skep_settings::variables::names_in_secret;
use std::collections::BTreeSet;

/// A name has 64 characters at most. This leaves room for `.v` and five digits.
const VERSIONED_NAME_LENGTH_MAX: usize = 57;

/// A secret or config, or a version of one, that does not exist yet.
pub(super) struct NewFile {
    pub(super) kind: FileKind,
    pub(super) spec: SecretOrConfigSpec,
}

/// Takes the secrets and configs out of `stack`, and makes its services refer to the versions that have their content.
/// Returns the versions that must be created. One that no service uses, such as a build secret, is left out.
pub(super) async fn choose_versions(client: &Client, name: &str, stack: &mut Stack) -> CommandResult<Vec<NewFile>> {
    let mut new_files = Vec::new();
    for (kind, mut all) in
        [(FileKind::Secret, std::mem::take(&mut stack.secrets)), (FileKind::Config, std::mem::take(&mut stack.configs))]
    {
        all.retain(|file| stack.services.iter().any(|service| kind.is_used_by(&service.spec, name, &file.name)));
        let present = list_files(client, name, kind).await?;
        for mut wanted in all {
            let original = wanted.name.clone();
            let is_version = |file: &&SecretOrConfig| {
                file.spec.name == original || file.spec.labels.get(VERSION_OF_LABEL) == Some(&original)
            };
            let versions: Vec<&SecretOrConfig> = present.iter().filter(is_version).collect();
            let equal = find_equal_version(client, kind, &wanted, &versions).await?;
            let version = equal.clone().unwrap_or_else(|| next_version_name(&original, &versions));
            if version != original {
                stack
                    .services
                    .iter_mut()
                    .for_each(|service| kind.use_version(&mut service.spec, name, &original, &version));
                wanted.body.labels.insert(VERSION_OF_LABEL.into(), original);
                wanted.body.name.clone_from(&version);
                wanted.name = version;
            }
            if equal.is_none() {
                new_files.push(NewFile { kind, spec: wanted });
            }
        }
    }
    Ok(new_files)
}

/// Lists the secrets or the configs of a stack, newest first.
pub(super) async fn list_files(client: &Client, stack: &str, kind: FileKind) -> CommandResult<Vec<SecretOrConfig>> {
    let mut files: Vec<SecretOrConfig> =
        list_objects::list_stack_objects(client, &format!("{}s", kind.word()), stack, &[]).await?;
    files.sort_by_key(|file| std::cmp::Reverse(file.meta.version.index));
    Ok(files)
}

/// Lists the stored variables in those of the stack's `secrets` that `container` mounts.
pub(super) fn variables_in_secrets(container: &ContainerSpec, secrets: &[SecretOrConfig]) -> BTreeSet<String> {
    let is_mounted =
        |secret: &&SecretOrConfig| container.secrets.iter().any(|used| used.secret_name == secret.spec.name);
    secrets.iter().filter(is_mounted).flat_map(|secret| names_in_secret(&secret.spec.labels)).collect()
}

/// Returns the name of the version that has the content and labels of `wanted`.
async fn find_equal_version(
    client: &Client,
    kind: FileKind,
    wanted: &SecretOrConfigSpec,
    versions: &[&SecretOrConfig],
) -> CommandResult<Option<String>> {
    let spec = &wanted.body;
    for version in versions {
        let labels = version.spec.labels.iter().filter(|(key, _)| *key != VERSION_OF_LABEL);
        if !labels.eq(&spec.labels) {
            continue;
        }
        let is_equal = match kind {
            FileKind::Config => version.spec.data == spec.data && version.spec.templating == spec.templating,
            // The API never returns a secret's content, and a hash in a label would give away a weak password.
            FileKind::Secret => {
                let path = format!("/skep/secrets/{}/compare", encode_path_segment(&version.id));
                client.post_decoded::<SecretComparison>(&path, spec).await?.is_equal
            }
        };
        if is_equal {
            return Ok(Some(version.spec.name.clone()));
        }
    }
    Ok(None)
}

/// Names the version that follows `versions`. The first one has the plain name, as it has with `stack deploy`.
fn next_version_name(name: &str, versions: &[&SecretOrConfig]) -> String {
    let number = |version: &&SecretOrConfig| {
        let suffix = version.spec.name.rsplit_once(".v").filter(|_| version.spec.name != name);
        suffix.and_then(|(_, number)| number.parse::<u64>().ok()).unwrap_or(1)
    };
    match versions.iter().map(number).max() {
        None => name.to_owned(),
        Some(last) => format!("{}.v{}", name.get(..VERSIONED_NAME_LENGTH_MAX).unwrap_or(name), last.saturating_add(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;
    use skep_api_types::service::ServiceSpec;

    #[test]
    fn the_first_version_has_the_plain_name_and_later_ones_count_up() {
        let next = |name: &str, present: &[&str]| {
            let versions: Vec<SecretOrConfig> =
                present.iter().map(|name| decode_test_json(json!({"Spec": {"Name": name}}))).collect();
            next_version_name(name, &versions.iter().collect::<Vec<_>>())
        };
        assert_eq!(next("key", &[]), "key");
        assert_eq!(next("key.v7", &["key.v7"]), "key.v7.v2");
        assert_eq!(next("key", &["key.v9", "key.v10"]), "key.v11");
        let long = "k".repeat(64);
        assert!(next(&long, &[&long]).len() <= 64);
    }

    #[test]
    fn references_and_labels_move_to_the_version_and_the_file_keeps_its_name() {
        let reference = |name: &str| json!([{"SecretName": name, "File": {"Name": "cert"}}]);
        let spec = |name: &str, label: &str| json!({"Labels": {"skep.https-secret": label}, "TaskTemplate": {"ContainerSpec": {"Secrets": reference(name)}}});
        let mut changed: ServiceSpec = decode_test_json(spec("shop_cert", "cert"));
        assert!(!FileKind::Config.is_used_by(&changed, "shop", "shop_cert"));
        FileKind::Secret.use_version(&mut changed, "shop", "shop_cert", "shop_cert.v2");
        assert_eq!(changed, decode_test_json(spec("shop_cert.v2", "shop_cert.v2")));
        assert!(!FileKind::Secret.is_used_by(&changed, "shop", "shop_cert"));
    }
}
