//! Finds what the runtime would have to create inside a mounted path. It cannot do that in a read-only one.

use super::layout::Placed;
use super::project_path::{follow_links, join_inside, strictly_inside};
use super::survey::Shape;
use anyhow::{Result, bail};
use skep_api_types::service::{ContainerSpec, FileTarget};
use skep_compose::Stack;
use skep_model::project_paths::PathKind;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Whether a file or a directory is needed, by the path inside the mount.
pub(super) type MountPoints = BTreeMap<PathBuf, Shape>;

/// Lists the targets of mounts, secrets and configs, and the working directories, that any service has inside `outer`.
///
/// # Errors
/// A missing path would have to be both a file and a directory.
pub(super) fn find_mount_points(outer: &Placed, placed: &[Placed], stack: &Stack) -> Result<MountPoints> {
    let mut found = MountPoints::new();
    if outer.kind != PathKind::Files {
        return Ok(found);
    }
    for container in stack.services.iter().filter_map(|service| service.spec.task_template.container_spec.as_ref()) {
        let targets = list_targets(container, placed);
        for mount in container.mounts.iter().filter(|mount| outer.path.sources.contains(&mount.source)) {
            let inner_mounts = container.mounts.iter().map(|other| Path::new(&other.target));
            let inner_mounts: Vec<&Path> =
                inner_mounts.filter(|other| strictly_inside(other, mount.target.as_ref()).is_some()).collect();
            for (target, shape) in &targets {
                let is_direct = inner_mounts.iter().all(|other| strictly_inside(target, other).is_none());
                let Some(inside) = strictly_inside(target, mount.target.as_ref()).filter(|_| is_direct) else {
                    continue;
                };
                let inside = follow_links_inside(&outer.path.local, inside);
                let other = found.insert(inside.clone(), *shape);
                if other.is_some_and(|other| other != *shape) && !outer.path.local.join(&inside).exists() {
                    bail!("one service needs a file at {} in it, and another a directory: move one", inside.display());
                }
            }
        }
    }
    Ok(found)
}

/// Resolves the symlinks in `inside`, unless they leave `root`.
pub(super) fn follow_links_inside(root: &Path, inside: &Path) -> PathBuf {
    let real = follow_links(&root.join(inside));
    join_inside(Path::new(""), strictly_inside(&real, &follow_links(root)).unwrap_or(inside))
}

fn list_targets(container: &ContainerSpec, placed: &[Placed]) -> Vec<(PathBuf, Shape)> {
    let mut targets = vec![(PathBuf::from(&container.dir), Shape::Directory)];
    for mount in &container.mounts {
        let is_file = match placed.iter().find(|one| one.path.sources.contains(&mount.source)) {
            Some(one) => one.path.found.shape == Shape::File,
            // A path of the node, such as `/etc/localtime`, is probably what it is here.
            None => mount.kind == "bind" && Path::new(&mount.source).metadata().is_ok_and(|found| !found.is_dir()),
        };
        targets.push((mount.target.clone().into(), if is_file { Shape::File } else { Shape::Directory }));
    }
    let file = |directory: &str, file: &FileTarget| (Path::new(directory).join(&file.name), Shape::File);
    targets.extend(container.secrets.iter().filter_map(|secret| Some(file("/run/secrets", secret.file.as_ref()?))));
    targets.extend(container.configs.iter().filter_map(|config| Some(file("/", config.file.as_ref()?))));
    targets
}
