//! Writes the decisions on paths into the specs of a stack.

use super::data_labels::data_labels;
use super::layout::{LONE_DATABASE_ADVICE, PathVolume, Placed};
use super::mount_points::find_mount_points;
use super::names::{name_after_path, volume_mount};
use super::project_path::{follow_links, strictly_inside};
use super::set_permissions::SetPermissions;
use super::survey::{Shape, has_write_ahead_log};
use super::{Deployed, archive};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_api_types::mount::{Mount, TmpfsOptions};
use skep_api_types::secret::SecretOrConfigSpec as SecretBody;
use skep_api_types::service::{ContainerSpec, FileTarget, SecretReference};
use skep_compose::{MountedPaths, NAMESPACE_LABEL, Refusals, SecretOrConfigSpec, Stack};
use skep_model::project_paths::{FILES_BYTES_MAX, PathKind, path_label, piece_file_name};
use skep_rollout::specs::data_protection::host_path_of;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A little less than a secret can hold.
const PIECE_BYTES: usize = 500_000;

/// Replaces the mounts of the `placed` paths with volumes and secrets. Returns lines for the plan.
pub(super) fn mount_project_paths(
    name: &str,
    stack: &mut Stack,
    placed: &[Placed],
    deployed: &Deployed,
    refusals: &mut Refusals,
) -> Vec<String> {
    for service in &mut stack.services {
        add_inner_mounts(&mut service.spec.container_mut().mounts, placed);
    }
    let mut bytes_left = FILES_BYTES_MAX;
    let mut pieces = BTreeMap::new();
    let mut notes = Vec::new();
    for one in placed {
        let path = &one.path;
        let covered = covered_paths(one, placed, stack);
        let is_empty = path.found.shape == Shape::Missing && one.volume.is_none() && covered.is_empty();
        if is_empty && (!path.may_create || had_content(one, stack, deployed)) {
            let advice = format!("restore it, or use the server's with x-skep: {{paths: {{{}: host}}}}", path.key);
            refusals.add(&path.position, format!("{} does not exist on this machine", path.key), advice);
        }
        if one.volume.is_some() && path.key.contains("{{") {
            refusals.add(&path.position, format!("{} has braces", path.key), "rename it, or use a named volume");
        }
        if let Some(other) = find_linked(one, placed) {
            let reason =
                format!("{} and {} overlap through a symlink, and would get separate data", path.key, other.path.key);
            refusals.add(&path.position, reason, "write the real path, or mount the directory above the link");
        }
        if one.is_lone_database(placed) && has_write_ahead_log(&path.local) {
            refusals.add(&path.position, format!("{} is in WAL mode", path.key), LONE_DATABASE_ADVICE);
        }
        let mut permissions = SetPermissions::new(&path.key, &path.local, deployed);
        let mount_points = find_mount_points(one, placed, stack);
        match mount_points.and_then(|points| archive::pack(one, &covered, &points, &mut permissions, &mut bytes_left)) {
            Ok(archive) => drop(pieces.insert(&path.key, add_secrets(name, stack, &path.key, &archive))),
            Err(error) => refusals.add(&path.position, format!("cannot send {}", path.key), format!("{error:#}")),
        }
        notes.extend(permissions.describe());
        for service in &mut stack.services {
            if service.spec.task_template.mounts().iter().any(|mount| path.sources.contains(&mount.source)) {
                service.spec.labels.extend(permissions.to_label());
            }
        }
    }
    for service in &mut stack.services {
        let container = service.spec.container_mut();
        for mount in std::mem::take(&mut container.mounts) {
            match find_placed(placed, &mount) {
                Some(one) => {
                    container.labels.extend(data_labels(
                        one,
                        &mount.target,
                        deployed_container(deployed, &service.name),
                    ));
                    add_mount(name, container, &mount, one, pieces.get(&one.path.key).map_or(&[], Vec::as_slice))
                }
                None => container.mounts.push(mount),
            }
        }
    }
    notes
}

/// Finds a path in which `one` lies, but at another place than their names say, if a container may write there.
fn find_linked<'a>(one: &Placed, placed: &'a [Placed]) -> Option<&'a Placed> {
    let real = follow_links(&one.path.local);
    placed.iter().filter(|other| one.path.is_written || other.path.is_written).find(|other| {
        let inside = real.strip_prefix(follow_links(&other.path.local));
        inside.is_ok() && inside != one.path.local.strip_prefix(&other.path.local)
    })
}

fn find_placed<'a>(placed: &'a [Placed], mount: &Mount) -> Option<&'a Placed> {
    placed.iter().find(|one| one.path.sources.contains(&mount.source))
}

/// Lets a service that mounts a directory see the paths inside it that are stored elsewhere.
fn add_inner_mounts(mounts: &mut Vec<Mount>, placed: &[Placed]) {
    let written = mounts.clone();
    let is_stored_apart = |inner: &&Placed| {
        let around = placed.iter().rfind(|around| strictly_inside(&inner.path.local, &around.path.local).is_some());
        around.is_some_and(|around| around.volume != inner.volume)
    };
    for mount in &written {
        let Some(outer) = find_placed(placed, mount) else { continue };
        let mut inner_mounts = Vec::new();
        for inner in placed.iter().filter(is_stored_apart) {
            let inside = strictly_inside(&inner.path.local, &outer.path.local);
            if let Some((inside, source)) = inside.zip(inner.path.sources.first()) {
                inner_mounts.push((inside, Mount::new("bind", source, "")));
            }
        }
        for (inside, inner) in inner_mounts {
            let target = Path::new(&mount.target).join(inside);
            let hides_it = |other: &Mount| {
                target.starts_with(&other.target)
                    && strictly_inside(other.target.as_ref(), mount.target.as_ref()).is_some()
            };
            if !written.iter().any(hides_it) {
                mounts.push(Mount {
                    target: target.to_string_lossy().into_owned(),
                    read_only: mount.read_only,
                    ..inner
                });
            }
        }
    }
}

/// Whether a deployed service has files where it would now get an empty directory.
fn had_content(placed: &Placed, stack: &Stack, deployed: &Deployed) -> bool {
    stack.services.iter().any(|service| {
        let Some(old) = deployed_container(deployed, &service.name) else { return false };
        let mut mounts =
            service.spec.task_template.mounts().iter().filter(|it| placed.path.sources.contains(&it.source));
        mounts.any(|mount| {
            old.labels.contains_key(&path_label(&mount.target))
                || old.mounts.iter().any(|old| old.target == mount.target && host_path_of(old).is_some())
        })
    })
}

fn deployed_container<'a>(deployed: &'a Deployed, service: &str) -> Option<&'a ContainerSpec> {
    deployed.get(service)?.spec.task_template.container_spec.as_ref()
}

/// Lists the paths inside `one` that are not sent with it: data, and what other mounts hide from all its users.
fn covered_paths(one: &Placed, placed: &[Placed], stack: &Stack) -> BTreeSet<PathBuf> {
    let mut by_user: Vec<BTreeSet<&Path>> = Vec::new();
    for service in &stack.services {
        let mounts = service.spec.task_template.mounts();
        for mount in mounts.iter().filter(|mount| one.path.sources.contains(&mount.source)) {
            let inside =
                mounts.iter().filter_map(|other| strictly_inside(other.target.as_ref(), mount.target.as_ref()));
            by_user.push(inside.collect());
        }
    }
    let mut covered = by_user.into_iter().reduce(|first, second| &first & &second).unwrap_or_default();
    for inner in placed.iter().filter(|inner| inner.kind == PathKind::Data) {
        covered.extend(strictly_inside(&inner.path.local, &one.path.local));
    }
    covered.into_iter().map(Path::to_owned).collect()
}

/// Returns the names of the secrets.
fn add_secrets(stack_name: &str, stack: &mut Stack, key: &str, archive: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    for (number, piece) in archive.chunks(PIECE_BYTES).enumerate() {
        let name = format!("{}-{}", name_after_path(stack_name, key), number + 1);
        let labels = [(NAMESPACE_LABEL.into(), stack_name.into())].into();
        let body =
            SecretBody { name: name.clone(), labels, data: Some(STANDARD.encode(piece)), ..SecretBody::default() };
        stack.secrets.push(SecretOrConfigSpec { name: name.clone(), body });
        names.push(name);
    }
    names
}

fn add_mount(stack: &str, container: &mut ContainerSpec, written: &Mount, placed: &Placed, pieces: &[String]) {
    let target = &written.target;
    if let Some(volume) = &placed.volume {
        let mut local = placed.path.local.clone();
        local.extend(written.volume_options.iter().map(|options| &options.subpath));
        let mut mount = Mount { read_only: written.read_only, ..mount_of_volume(stack, volume, &local, target) };
        // Unlike a bind mount, a volume with `o=bind` starts with the image's files.
        if let Some(options) = written.volume_options.as_ref().filter(|_| placed.kind == PathKind::Data) {
            mount.volume_options.get_or_insert_default().no_copy = options.no_copy;
        }
        container.mounts.push(mount);
    } else if pieces.is_empty() {
        let tmpfs_options = Some(TmpfsOptions { mode: 0o755, ..TmpfsOptions::default() });
        container.mounts.push(Mount { read_only: true, tmpfs_options, ..Mount::new("tmpfs", "", target) });
        return;
    }
    container.labels.insert(path_label(target), placed.kind.name().into());
    for (number, name) in pieces.iter().enumerate() {
        let file = FileTarget { name: piece_file_name(target, number), uid: "0".into(), gid: "0".into(), mode: 0o400 };
        container.secrets.push(SecretReference {
            file: Some(file),
            secret_name: name.clone(),
            secret_id: String::new(),
        });
    }
}

pub(super) fn mount_of_volume(stack: &str, volume: &PathVolume, local: &Path, target: &str) -> Mount {
    let mut mount = volume_mount(stack, &volume.name, &volume.key, target);
    let options = mount.volume_options.get_or_insert_default();
    options.subpath = volume.subpath(local);
    options.no_copy = true;
    mount
}

/// Lets nodes create the sources of the remaining bind mounts, and returns a line for each. A path that is known to
/// exist on some node is not created: the task must find that node, and not start empty on another.
pub(super) fn mark_host_paths(
    stack: &mut Stack,
    mounted: &MountedPaths,
    deployed: &Deployed,
    is_on_node: bool,
) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for service in &mut stack.services {
        let old = deployed_container(deployed, &service.name);
        let container = service.spec.container_mut();
        for mount in container.mounts.iter_mut().filter(|mount| mount.kind == "bind") {
            let Some(given) = mounted.by_source.get(&mount.source) else { continue };
            if let Some(source) = find_deployed_source(&given.written, mount, deployed) {
                source.clone_into(&mut mount.source);
            }
            let label = path_label(&mount.target);
            let is_same = |other: &Mount| other.source == mount.source && other.target == mount.target;
            let may_be_missing = match old.filter(|old| old.mounts.iter().any(is_same)) {
                Some(old) => old.labels.contains_key(&label),
                None => !(mount.source.ends_with(".sock") || (is_on_node && given.path.exists())),
            };
            let mut line = format!("Path {}: on the node that runs the task", mount.source);
            if may_be_missing && given.may_create {
                container.labels.insert(label, PathKind::Host.name().into());
                line.push_str(", and created there if it is missing");
            }
            lines.insert(line);
        }
    }
    lines
}

/// A relative path of the node stays where the stack has it, even if this checkout is in another directory.
fn find_deployed_source<'a>(written: &str, mount: &Mount, deployed: &'a Deployed) -> Option<&'a str> {
    let tail =
        written.strip_prefix("./").or_else(|| written.strip_prefix("../")).or_else(|| written.strip_prefix("~/"))?;
    let old = deployed.values().flat_map(|old| old.spec.task_template.mounts());
    let alike = old.filter(|old| old.kind == "bind" && Path::new(&old.source).ends_with(tail));
    // `./data` is also the end of a longer path, such as `./db/data`.
    let best = alike.min_by_key(|old| (old.source != mount.source, old.target != mount.target, old.source.len()))?;
    (best.target == mount.target).then_some(&best.source)
}
