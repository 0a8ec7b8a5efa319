//! Finds the mounted paths that belong to the project, and not to the node.

use super::Deployed;
use super::survey::{Found, Shape, survey};
use skep_compose::{MountedPath, MountedPaths, Project, SourcePosition, Stack};
use skep_model::project_paths::PathKind;
use skep_rollout::specs::data_protection::path_of_volume;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) struct ProjectPath {
    /// A name that is the same in every checkout, such as `./data`, `../shared` or `~/media`.
    pub(super) key: String,
    pub(super) local: PathBuf,
    pub(super) position: SourcePosition,
    /// The sources by which the converted specs refer to it.
    pub(super) sources: BTreeSet<String>,
    pub(super) targets: BTreeSet<PathBuf>,
    pub(super) is_written: bool,
    /// The images and users of the services that may write there.
    pub(super) writers: BTreeSet<(String, String)>,
    pub(super) may_create: bool,
    pub(super) chosen: Option<PathKind>,
    pub(super) found: Found,
    /// The user and the group of the project's directory.
    pub(super) checkout_owner: (u32, u32),
}

/// Lists the paths, each directory before those inside it. `earlier` has the keys of the paths that have volumes.
pub(super) fn list_project_paths(
    project: &Project,
    directory: &Path,
    mounted: &MountedPaths,
    stack: &Stack,
    earlier: &BTreeSet<String>,
) -> Vec<ProjectPath> {
    let mut paths = BTreeMap::<PathBuf, ProjectPath>::new();
    let containers = stack.services.iter().filter_map(|service| service.spec.task_template.container_spec.as_ref());
    for (container, mount) in
        containers.flat_map(|container| container.mounts.iter().map(move |mount| (container, mount)))
    {
        let Some(given) = mounted.by_source.get(&mount.source) else { continue };
        let chosen = given.kind.as_deref().and_then(PathKind::parse);
        let (key, local) = match (chosen, locate(project, directory, given)) {
            (Some(PathKind::Host), _) | (None, None) => continue,
            (_, Some(located)) => located,
            (Some(_), None) => (given.path.clone(), given.path.clone()),
        };
        let path = paths.entry(local.clone()).or_insert_with(|| ProjectPath {
            key: key.to_string_lossy().into_owned(),
            local,
            position: given.position.clone(),
            sources: BTreeSet::new(),
            targets: BTreeSet::new(),
            is_written: false,
            writers: BTreeSet::new(),
            may_create: given.may_create,
            chosen,
            checkout_owner: directory.metadata().map_or((0, 0), |metadata| (metadata.uid(), metadata.gid())),
            found: Found::default(),
        });
        path.sources.insert(mount.source.clone());
        path.targets.insert(mount.target.clone().into());
        if !mount.read_only {
            path.is_written = true;
            path.writers.insert((container.image.clone(), container.user.clone()));
        }
    }
    add_earlier_inner_paths(&mut paths, earlier);
    let all: BTreeSet<PathBuf> = paths.keys().cloned().collect();
    for path in paths.values_mut() {
        path.found = survey(&path.local, &path.targets, &all, directory);
    }
    paths.into_values().filter(|path| path.found.shape != Shape::Special).collect()
}

/// A deployed service that is left out of `stack`, as with its profile, still writes to its paths for their readers.
pub(super) fn note_writers_left_out(paths: &mut [ProjectPath], stack: &Stack, deployed: &Deployed) {
    for old in deployed.values().filter(|old| stack.services.iter().all(|new| new.name != old.spec.name)) {
        let written = old.spec.task_template.mounts().iter().filter(|mount| !mount.read_only);
        for key in written.filter_map(path_of_volume) {
            for path in paths.iter_mut().filter(|path| Path::new(&path.key).starts_with(key)) {
                path.is_written = true;
            }
        }
    }
}

/// If the files now mount `./data` instead of `./data/db`, the volume of the latter must show inside the former.
fn add_earlier_inner_paths(paths: &mut BTreeMap<PathBuf, ProjectPath>, earlier: &BTreeSet<String>) {
    for key in earlier {
        let around = paths.values().find_map(|outer| Some((outer, strictly_inside(key.as_ref(), outer.key.as_ref())?)));
        let Some((outer, inside)) = around else { continue };
        let local = outer.local.join(inside);
        let inner = ProjectPath {
            key: key.clone(),
            sources: [local.to_string_lossy().into_owned()].into(),
            targets: outer.targets.iter().map(|target| target.join(inside)).collect(),
            local: local.clone(),
            position: outer.position.clone(),
            is_written: outer.is_written,
            writers: outer.writers.clone(),
            may_create: true,
            chosen: None,
            checkout_owner: outer.checkout_owner,
            found: Found::default(),
        };
        paths.entry(local).or_insert(inner);
    }
}

/// Returns the key and the local path, unless the file names a path of the node.
fn locate(project: &Project, directory: &Path, given: &MountedPath) -> Option<(PathBuf, PathBuf)> {
    let written = Path::new(&given.written);
    if written.starts_with("~") {
        return Some((written.components().collect(), given.path.clone()));
    }
    let mut local = given.path.clone();
    if written.is_absolute() {
        // `${PWD}/data` is a common way to write `./data`.
        project.used_variables().find(|variable| variable.name == "PWD")?;
        let working = Path::new(project.environment().get("PWD")?);
        working.parent()?;
        local = join_inside(&working.canonicalize().ok()?, given.path.strip_prefix(working).ok()?);
    }
    let (levels, inside) = directory
        .ancestors()
        .enumerate()
        .find_map(|(levels, above)| Some((levels, local.strip_prefix(above).ok()?)))?;
    let start: PathBuf = if levels == 0 { ".".into() } else { std::iter::repeat_n("..", levels).collect() };
    Some((join_inside(&start, inside), local))
}

/// Like [`Path::join`], but an empty `inside` adds no slash.
pub(super) fn join_inside(outer: &Path, inside: &Path) -> PathBuf {
    outer.components().chain(inside.components()).collect()
}

/// Like [`Path::canonicalize`], but the end of `path` need not exist.
pub(super) fn follow_links(path: &Path) -> PathBuf {
    let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// Returns the path of `inner` relative to `outer`, if it is inside and not the same.
pub(super) fn strictly_inside<'a>(inner: &'a Path, outer: &Path) -> Option<&'a Path> {
    inner.strip_prefix(outer).ok().filter(|inside| !inside.as_os_str().is_empty())
}
