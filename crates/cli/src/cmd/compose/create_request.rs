//! Builds the request that creates a container for a compose service. This adds labels, resolves service names to
//! container IDs and reuses the anonymous volumes of the container being replaced. Does no I/O.

use super::labels;
use super::observed_containers::ProjectContainer;
use super::shared_namespaces::{NAMESPACE_FIELDS, json_to_strings, normalize_path, text_before_colon};
use crate::table_cell::format_cell;
use anyhow::{Result, anyhow};
use serde_json::{Value, json};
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
) -> Result<Value> {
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
    labels::add_labels_to_create_body(&mut body, &all);
    resolve_service_references(&mut body, seen)?;
    Ok(body)
}

/// Replaces references to services in namespaces, `VolumesFrom` and links with their containers' IDs or names.
fn resolve_service_references(body: &mut Value, seen: &[ProjectContainer]) -> Result<()> {
    let containers = |key: &str| {
        let all: Vec<&ProjectContainer> = seen.iter().filter(|one| one.service == key && !one.one_off).collect();
        if all.is_empty() {
            Err(anyhow!("service \"{key}\", whose namespaces or volumes are shared, has no container"))
        } else {
            Ok(all)
        }
    };
    let host = &mut body["HostConfig"];
    for field in NAMESPACE_FIELDS {
        let mode = format_cell(&host[field]);
        if let Some(key) = mode.strip_prefix("service:") {
            host[field] = format!("container:{}", containers(key)?[0].id).into();
        }
    }
    let mut from = Vec::new();
    for requested in json_to_strings(&host["VolumesFrom"]) {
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
    host["VolumesFrom"] = from.into();
    let mut links = Vec::new();
    for requested in json_to_strings(&host["Links"]) {
        let (key, alias) = requested.split_once(':').unwrap_or((&requested, &requested));
        links.extend(containers(key)?.iter().map(|one| format!("{}:{alias}", one.name)));
    }
    host["Links"] = links.into();
    Ok(())
}

/// Returns the names of the other services whose namespaces or volumes the create request `body` uses.
pub(super) fn referenced_services(body: &Value) -> BTreeSet<String> {
    let host = &body["HostConfig"];
    let spaces = NAMESPACE_FIELDS
        .iter()
        .filter_map(|field| format_cell(&host[*field]).strip_prefix("service:").map(str::to_owned));
    let from =
        json_to_strings(&host["VolumesFrom"]).into_iter().filter(|requested| !requested.starts_with("container:"));
    spaces.chain(from.map(|requested| text_before_colon(&requested))).collect()
}

/// Returns the names of the services that the create request `body` links to.
pub(super) fn linked_services(body: &Value) -> BTreeSet<String> {
    json_to_strings(&body["HostConfig"]["Links"]).iter().map(|link| text_before_colon(link)).collect()
}

/// Returns the name and target path of each named volume in a create request.
pub(super) fn named_volumes(body: &Value) -> Vec<(String, String)> {
    let host = &body["HostConfig"];
    let of_bind = |bind: String| {
        let (source, rest) = bind.split_once(':')?;
        (!source.starts_with('/')).then(|| (source.to_owned(), normalize_path(&text_before_colon(rest))))
    };
    let mounts = host["Mounts"].as_array().into_iter().flatten();
    let mounts = mounts.filter(|mount| mount["Type"] == "volume" && mount.get("Source").is_some());
    let binds = json_to_strings(&host["Binds"]).into_iter().filter_map(of_bind);
    binds
        .chain(mounts.map(|mount| (format_cell(&mount["Source"]), normalize_path(&format_cell(&mount["Target"])))))
        .collect()
}

/// Edits the create request `body` so that a replacement container reuses the anonymous volumes of the old container. A
/// volume is reused if the request or the image still declares an anonymous volume at the same path.
///
/// `old` is the old container's `inspect` output, and `of_image` is the `Volumes` object of the new container's image.
pub(super) fn inherit_anonymous_volumes(body: &mut Value, old: &Value, of_image: &Value) {
    let host = &body["HostConfig"];
    let of_bind = |bind: String| bind.split(':').nth(1).unwrap_or_default().to_owned();
    let mut taken: BTreeSet<String> = json_to_strings(&host["Binds"]).into_iter().map(of_bind).collect();
    taken.extend(host["Tmpfs"].as_object().into_iter().flatten().map(|(target, _)| target.clone()));
    let named = |mount: &&Value| mount["Type"] != "volume" || mount.get("Source").is_some();
    let mounts = host["Mounts"].as_array().cloned().unwrap_or_default();
    taken.extend(mounts.iter().filter(named).map(|mount| format_cell(&mount["Target"])));
    let mut kept: Vec<Value> = mounts;
    for mount in old["Mounts"].as_array().into_iter().flatten().filter(|mount| mount["Type"] == "volume") {
        let name = format_cell(&mount["Name"]);
        let target = format_cell(&mount["Destination"]);
        if taken.contains(&target) || !is_anonymous_volume(&name) {
            continue;
        }
        match kept
            .iter_mut()
            .find(|requested| normalize_path(&format_cell(&requested["Target"])) == normalize_path(&target))
        {
            Some(requested) => requested["Source"] = name.into(),
            None if of_image
                .as_object()
                .into_iter()
                .flatten()
                .any(|(place, _)| normalize_path(place) == normalize_path(&target)) =>
            {
                kept.push(json!({"Type": "volume", "Source": name, "Target": target, "ReadOnly": mount["RW"] == false}))
            }
            // Neither the service nor the image uses this volume any more.
            None => {}
        }
    }
    body["HostConfig"]["Mounts"] = kept.into();
}

/// Whether a volume name looks daemon-generated (64 hexadecimal digits).
pub(super) fn is_anonymous_volume(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::compose::shared_namespaces::containers_providing_namespaces_or_volumes;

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
        resolve_service_references(&mut body, std::slice::from_ref(&db)).unwrap();
        assert_eq!(
            body["HostConfig"],
            json!({"NetworkMode": "container:77", "PidMode": "host", "VolumesFrom": ["77:ro", "x:rw"],
                "Links": ["shop-db-1:store", "shop-db-1:db"]})
        );
        let mut body = json!({"HostConfig": {"NetworkMode": "service:db"}});
        assert!(resolve_service_references(&mut body, &[]).is_err());
    }

    #[test]
    fn a_body_names_what_it_depends_on() {
        let set = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<BTreeSet<_>>();
        let body = json!({"HostConfig": {"NetworkMode": "service:gw", "PidMode": "host", "IpcMode": "container:x",
            "VolumesFrom": ["db:ro", "container:y"], "Links": ["cache:store"],
            "Binds": ["/here:/there:rw", "shop_data:/data/:rw"],
            "Mounts": [{"Type": "volume", "Target": "/new"}, {"Type": "volume", "Source": "v", "Target": "/v"}]}});
        assert_eq!((referenced_services(&body), linked_services(&body)), (set(&["gw", "db"]), set(&["cache"])));
        let named = |name: &str, target: &str| (name.to_owned(), target.to_owned());
        assert_eq!(named_volumes(&body), [named("shop_data", "/data"), named("v", "/v")]);
        let made =
            json!({"HostConfig": {"NetworkMode": "container:77", "IpcMode": "private", "VolumesFrom": ["88:ro"]}});
        assert_eq!(containers_providing_namespaces_or_volumes(&made), set(&["77", "88"]));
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
        inherit_anonymous_volumes(&mut body, &old, &json!({"/data/": {}, "/bound": {}}));
        assert_eq!(
            body["HostConfig"]["Mounts"],
            json!([
                {"Type": "volume", "Target": "/listed", "Source": anonymous},
                {"Type": "bind", "Source": "/x", "Target": "/y"},
                {"Type": "volume", "Source": anonymous, "Target": "/data", "ReadOnly": false},
            ])
        );
    }
}
