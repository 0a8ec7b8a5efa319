//! What the files say about the paths that services mount. A converted spec has only the resolved source.

use crate::error::{Result, SourcePosition};
use crate::long_syntax::{RESOLVED_DEVICE, WRITTEN_PATH};
use crate::project::Project;
use crate::refusals::Refusals;
use crate::yaml_tree::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The key of `x-skep` that says how a service's paths are understood.
pub(crate) const PATHS_KEY: &str = "paths";
const KINDS: [&str; 4] = ["files", "merged", "data", "host"];
const TEMPORARY: &str = "temporary";

#[derive(Debug, Default)]
pub struct MountedPaths {
    /// By the source of the mount in the spec: a path, or the name of a volume with `o=bind`.
    pub by_source: BTreeMap<String, MountedPath>,
    /// The service key and the target of each anonymous volume that need not survive its task.
    pub temporary: BTreeSet<(String, PathBuf)>,
    /// The entries of `volumes_from`, such as `app:ro`, by service key.
    pub volumes_from: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone)]
pub struct MountedPath {
    pub position: SourcePosition,
    /// The path as it is written, after interpolation.
    pub written: String,
    /// The absolute path on this machine.
    pub path: PathBuf,
    pub may_create: bool,
    /// The kind that `x-skep` chooses.
    pub kind: Option<String>,
}

impl Project {
    /// Lists the mounted paths of a project that was loaded for a deploy as `stack`.
    ///
    /// # Errors
    /// `x-skep` names an unknown path or kind.
    pub fn mounted_paths(&self, stack: &str) -> Result<MountedPaths> {
        let mut paths = MountedPaths::default();
        let mut refusals = Refusals::default();
        for (key, service) in self.section_entries("services") {
            let lenders = service.items_at("volumes_from").iter().filter_map(Node::as_text);
            paths.volumes_from.insert(key.clone(), lenders.collect());
            let mut sources = BTreeMap::new();
            for mount in service.get("volumes").map_or(&[][..], Node::list_items) {
                let Some((source, path)) = refusals.keep(self.path_of_mount(stack, mount)).flatten() else { continue };
                sources.insert(PathBuf::from(&path.written), source.clone());
                sources.entry(mount.get_string_or_empty("target").into()).or_insert_with(|| source.clone());
                paths.by_source.entry(source).or_insert(path);
            }
            let Some(choices) = service.get("x-skep").and_then(|own| own.get(PATHS_KEY)) else { continue };
            if choices.as_map().is_none() && !choices.is_null() {
                refusals.add(&choices.at, "x-skep: paths must be a mapping", "write paths: {./data: data}");
            }
            for (name, choice) in choices.entries() {
                refusals.keep(paths.choose_kind(key, name, sources.get(Path::new(name)), choice));
            }
        }
        refusals.into_result().map(|()| paths)
    }

    fn path_of_mount(&self, stack: &str, mount: &Node) -> Result<Option<(String, MountedPath)>> {
        let source = mount.get_string_or_empty("source");
        let (source, path, written) = match self.find_definition("volumes", &source) {
            _ if mount.get(WRITTEN_PATH).is_some() => (source.clone(), source, mount.get_string_or_empty(WRITTEN_PATH)),
            Some(volume) if binds_directory(volume) => {
                let name = volume.get("name").and_then(Node::as_text).unwrap_or_else(|| format!("{stack}_{source}"));
                (name, volume.get_string_or_empty(RESOLVED_DEVICE), volume.get_string_or_empty(WRITTEN_PATH))
            }
            _ => return Ok(None),
        };
        let may_create =
            mount.get("bind").and_then(|bind| bind.get("create_host_path")).map_or(Ok(true), Node::as_bool)?;
        Ok(Some((
            source,
            MountedPath { position: mount.at.clone(), written, path: path.into(), may_create, kind: None },
        )))
    }
}

fn binds_directory(volume: &Node) -> bool {
    let options = volume.get("driver_opts").map(|options| options.get_string_or_empty("o")).unwrap_or_default();
    volume.get(WRITTEN_PATH).is_some()
        && matches!(volume.get_string_or_empty("driver").as_str(), "" | "local")
        && options.split(',').any(|option| matches!(option.trim(), "bind" | "rbind"))
}

impl MountedPaths {
    fn choose_kind(&mut self, service: &str, name: &str, source: Option<&String>, choice: &Node) -> Result<()> {
        let kind = choice.as_text().unwrap_or_default();
        let problem = match source.and_then(|source| self.by_source.get_mut(source)) {
            None if kind == TEMPORARY && name.starts_with('/') => {
                self.temporary.insert((service.to_owned(), name.into()));
                return Ok(());
            }
            None => format!("service {service} mounts no path {name}: write the source or the target of a mount"),
            Some(_) if !KINDS.contains(&kind.as_str()) => format!("{name} must be one of {}", KINDS.join(", ")),
            Some(MountedPath { kind: Some(other), .. }) if *other != kind => {
                format!("{name} is {other} elsewhere in the project: choose one kind")
            }
            Some(path) => {
                path.kind = Some(kind);
                return Ok(());
            }
        };
        Err(choice.error_at_node(&format!("x-skep: paths: {problem}")))
    }
}
