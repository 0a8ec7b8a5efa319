//! Builds the request that creates a container for a compose service. This adds labels, resolves service names to
//! container IDs and reuses the anonymous volumes of the container being replaced. Does no I/O.

use super::labels;
use super::observed_containers::ProjectContainer;
use super::shared_namespaces::{normalize_path, text_before_colon};
use anyhow::{Result, anyhow};
use skep_api_types::container::ContainerDetails;
use skep_api_types::container_config::ContainerCreateRequest;
use skep_api_types::host_config::HostConfig;
use skep_api_types::mount::Mount;
use skep_compose::LocalService;
use std::collections::BTreeSet;

/// Label values that all containers of a project share.
#[derive(Debug, Clone, Default)]
pub(super) struct ProjectLabels {
    pub(super) project: String,
    pub(super) directory: String,
    pub(super) files: String,
    pub(super) variables: String,
}

/// The kind of container to create: a numbered replica or a one-off.
#[derive(Debug, Clone, Copy)]
pub(super) enum ComposeContainerKind<'a> {
    Number(u64),
    /// A container created by `compose run`. Holds the random suffix of its name.
    OneOff(&'a str),
}

/// Builds the create request for a service's container, including the project labels.
///
/// # Errors
/// The service uses the namespaces or volumes of another service, and that service has no container.
pub(super) fn build_create_body(
    service: &LocalService,
    origin: &ProjectLabels,
    purpose: ComposeContainerKind<'_>,
    image_id: &str,
    seen: &[ProjectContainer],
) -> Result<Box<ContainerCreateRequest>> {
    let mut body = service.body.clone();
    let mut all = vec![
        (labels::PROJECT, origin.project.clone()),
        (labels::SERVICE, service.key.clone()),
        (labels::HASH, labels::config_hash(service)),
        (labels::WORKING_DIR, origin.directory.clone()),
        (labels::CONFIG_FILES, origin.files.clone()),
        (labels::DEPENDS_ON, labels::format_depends_on(service)),
        (labels::IMAGE, image_id.to_owned()),
        (labels::VERSION, env!("CARGO_PKG_VERSION").to_owned()),
    ];
    match purpose {
        ComposeContainerKind::Number(number) => {
            all.extend([(labels::NUMBER, number.to_string()), (labels::ONE_OFF, "False".into())]);
        }
        ComposeContainerKind::OneOff(slug) => all.extend([
            (labels::SLUG, slug.to_owned()),
            (labels::NUMBER, "1".into()),
            (labels::ONE_OFF, "True".into()),
        ]),
    }
    if !origin.variables.is_empty() {
        all.push((labels::VARIABLES, origin.variables.clone()));
    }
    labels::add_labels(body.config.labels.get_or_insert_default(), &all);
    resolve_service_references(&mut body, seen)?;
    Ok(body)
}

/// Replaces references to services in namespaces, `VolumesFrom` and links with their containers' IDs or names.
fn resolve_service_references(body: &mut ContainerCreateRequest, seen: &[ProjectContainer]) -> Result<()> {
    let containers = |key: &str| {
        let all: Vec<&ProjectContainer> = seen.iter().filter(|one| one.service == key && !one.one_off).collect();
        if all.is_empty() {
            Err(anyhow!("service \"{key}\", whose namespaces or volumes are shared, has no container"))
        } else {
            Ok(all)
        }
    };
    let host = &mut body.host_config;
    for mode in host.namespace_modes_mut() {
        if let Some(key) = mode.strip_prefix("service:") {
            *mode = format!("container:{}", containers(key)?[0].id);
        }
    }
    let mut from = Vec::new();
    for requested in host.volumes_from.iter().flatten() {
        let (source, mode) = match requested.strip_prefix("container:") {
            Some(rest) => {
                from.push(rest.to_owned());
                continue;
            }
            None => requested.split_once(':').map_or((requested.as_str(), ""), |(source, mode)| (source, mode)),
        };
        let mode = if mode.is_empty() { String::new() } else { format!(":{mode}") };
        from.extend(containers(source)?.iter().map(|one| format!("{}{mode}", one.id)));
    }
    host.volumes_from = Some(from);
    let mut links = Vec::new();
    for requested in host.links.iter().flatten() {
        let (key, alias) = requested.split_once(':').unwrap_or((requested, requested));
        links.extend(containers(key)?.iter().map(|one| format!("{}:{alias}", one.name)));
    }
    host.links = Some(links);
    Ok(())
}

/// Returns the names of the other services whose namespaces or volumes the create request `body` uses.
pub(super) fn referenced_services(body: &ContainerCreateRequest) -> BTreeSet<String> {
    let mut services = BTreeSet::new();
    for mode in body.host_config.namespace_modes() {
        services.extend(mode.strip_prefix("service:").map(str::to_owned));
    }
    for source in body.host_config.volumes_from.iter().flatten() {
        if !source.starts_with("container:") {
            services.insert(text_before_colon(source));
        }
    }
    services
}

/// Returns the names of the services that the create request `body` links to.
pub(super) fn linked_services(body: &ContainerCreateRequest) -> BTreeSet<String> {
    body.host_config.links.iter().flatten().map(|link| text_before_colon(link)).collect()
}

/// Returns the name and target path of each named volume in a create request.
pub(super) fn named_volumes(body: &ContainerCreateRequest) -> Vec<(String, String)> {
    let mut volumes = Vec::new();
    for bind in body.host_config.binds.iter().flatten() {
        if let Some((source, rest)) = bind.split_once(':')
            && !source.starts_with('/')
        {
            volumes.push((source.to_owned(), normalize_path(&text_before_colon(rest))));
        }
    }
    for mount in &body.host_config.mounts {
        if mount.kind == "volume" && !mount.source.is_empty() {
            volumes.push((mount.source.clone(), normalize_path(&mount.target)));
        }
    }
    volumes
}

/// Edits the create request `body` so that a replacement container reuses the anonymous volumes of the old container. A
/// volume is reused if the request or the image still declares an anonymous volume at the same path.
///
/// `old` is the old container's `inspect` output, and `of_image` has the volume paths of the new container's image.
pub(super) fn inherit_anonymous_volumes(
    body: &mut ContainerCreateRequest,
    old: &ContainerDetails,
    of_image: &[String],
) {
    let taken = targets_of_other_mounts(&body.host_config);
    let mounts = &mut body.host_config.mounts;
    for mount in &old.mounts {
        if mount.kind != "volume" || taken.contains(&mount.destination) || !is_anonymous_volume(&mount.name) {
            continue;
        }
        let target = normalize_path(&mount.destination);
        match mounts.iter_mut().find(|requested| normalize_path(&requested.target) == target) {
            Some(requested) => requested.source.clone_from(&mount.name),
            None if of_image.iter().any(|path| normalize_path(path) == target) => {
                mounts.push(Mount { read_only: !mount.rw, ..Mount::new("volume", &mount.name, &mount.destination) });
            }
            // Neither the service nor the image uses this volume any more.
            None => {}
        }
    }
}

/// Returns the paths at which something other than an anonymous volume is mounted.
fn targets_of_other_mounts(host: &HostConfig) -> BTreeSet<String> {
    let mut targets: BTreeSet<String> = host.tmpfs.keys().cloned().collect();
    for bind in host.binds.iter().flatten() {
        targets.insert(bind.split(':').nth(1).unwrap_or_default().to_owned());
    }
    for mount in &host.mounts {
        if mount.kind != "volume" || !mount.source.is_empty() {
            targets.insert(mount.target.clone());
        }
    }
    targets
}

/// Whether a volume name looks daemon-generated (64 hexadecimal digits).
pub(super) fn is_anonymous_volume(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::compose::shared_namespaces::containers_providing_namespaces_or_volumes;
    use crate::response::{decode_test_json, edit_test_json};
    use serde_json::json;

    #[test]
    fn shared_spaces_name_containers() {
        let mut body = json!({"HostConfig": {"NetworkMode": "service:db", "PidMode": "host",
            "VolumesFrom": ["db:ro", "container:x:rw"], "Links": ["db:store", "db"]}});
        let db = ProjectContainer {
            id: "77".into(),
            name: "shop-db-1".into(),
            service: "db".into(),
            ..ProjectContainer::default()
        };
        edit_test_json(&mut body, |body| resolve_service_references(body, std::slice::from_ref(&db))).unwrap();
        assert_eq!(
            body["HostConfig"],
            json!({"NetworkMode": "container:77", "PidMode": "host", "VolumesFrom": ["77:ro", "x:rw"],
                "Links": ["shop-db-1:store", "shop-db-1:db"]})
        );
        let mut body = decode_test_json(json!({"HostConfig": {"NetworkMode": "service:db"}}));
        assert!(resolve_service_references(&mut body, &[]).is_err());
    }

    #[test]
    fn a_body_names_what_it_depends_on() {
        let set = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<BTreeSet<_>>();
        let body = json!({"HostConfig": {"NetworkMode": "service:gw", "PidMode": "host", "IpcMode": "container:x",
            "VolumesFrom": ["db:ro", "container:y"], "Links": ["cache:store"],
            "Binds": ["/here:/there:rw", "shop_data:/data/:rw"],
            "Mounts": [{"Type": "volume", "Target": "/new"}, {"Type": "volume", "Source": "v", "Target": "/v"}]}});
        let body = decode_test_json(body);
        assert_eq!((referenced_services(&body), linked_services(&body)), (set(&["gw", "db"]), set(&["cache"])));
        let named = |name: &str, target: &str| (name.to_owned(), target.to_owned());
        assert_eq!(named_volumes(&body), [named("shop_data", "/data"), named("v", "/v")]);
        let made =
            json!({"HostConfig": {"NetworkMode": "container:77", "IpcMode": "private", "VolumesFrom": ["88:ro"]}});
        assert_eq!(
            containers_providing_namespaces_or_volumes(&decode_test_json(made["HostConfig"].clone())),
            set(&["77", "88"])
        );
    }

    #[test]
    fn anonymous_volumes_follow_and_named_ones_do_not() {
        let anonymous = "0".repeat(64);
        let old = json!({"Mounts": [
            {"Type": "volume", "Name": anonymous, "Destination": "/data", "RW": true},
            {"Type": "volume", "Name": anonymous, "Destination": "/listed", "RW": true},
            {"Type": "volume", "Name": anonymous, "Destination": "/bound", "RW": true},
            {"Type": "volume", "Name": anonymous, "Destination": "/of/another/image", "RW": true},
            {"Type": "volume", "Name": "named", "Destination": "/named", "RW": true},
        ]});
        let mut body = json!({"HostConfig": {"Binds": ["/a:/bound:rw"],
            "Mounts": [{"Type": "volume", "Target": "/listed"}, {"Type": "bind", "Source": "/x", "Target": "/y"}]}});
        let of_image = ["/data/".into(), "/bound".into()];
        edit_test_json(&mut body, |body| inherit_anonymous_volumes(body, &decode_test_json(old), &of_image));
        assert_eq!(
            body["HostConfig"]["Mounts"],
            json!([
                {"Type": "volume", "Target": "/listed", "Source": anonymous},
                {"Type": "bind", "Source": "/x", "Target": "/y"},
                {"Type": "volume", "Source": anonymous, "Target": "/data"},
            ])
        );
    }
}
