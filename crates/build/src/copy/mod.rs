//! Copies files from a source tree into an image for `COPY` and `ADD`, and creates the directory of `WORKDIR`.
//!
//! [`source`] finds the files, [`digest`] hashes them for the cache key, [`destination`] writes them, and [`owner`]
//! resolves user and group names. The cache is checked before anything is written.

mod destination;
mod digest;
mod owner;
mod source;

pub(crate) use source::{SourceTree, is_archive};

use super::DockerfileDialect;
use super::error::{BuildError, BuildResult};
use super::mount_namespace::MountNamespace;
use super::parse::Chmod;
use source::ResolvedCopySource;
use std::path::{Path, PathBuf};

/// The working directories of one build step. The overlayfs `upper` directory becomes the step's layer.
#[derive(Debug, Clone)]
pub(crate) struct BuildStepTempDirs {
    pub(crate) upper: PathBuf,
    work: PathBuf,
    tree: PathBuf,
    from: PathBuf,
    inline: PathBuf,
}

impl BuildStepTempDirs {
    /// Creates the step's directories in `parent`.
    pub(crate) fn create(parent: &Path) -> BuildResult<Self> {
        let dirs = Self {
            upper: parent.join("upper"),
            work: parent.join("work"),
            tree: parent.join("tree"),
            from: parent.join("from"),
            inline: parent.join("inline"),
        };
        for dir in [&dirs.upper, &dirs.work, &dirs.tree, &dirs.from, &dirs.inline] {
            std::fs::create_dir(dir).map_err(BuildError::wrap_io_error(format!("create {}", dir.display())))?;
        }
        Ok(dirs)
    }
}

/// The file system that a `COPY` or `ADD` reads its sources from.
#[derive(Debug, Clone)]
pub(crate) enum CopySourceFilesystem {
    /// The build context.
    Context(SourceTree),
    /// Layers of an image or an earlier stage, topmost first.
    Image(Vec<PathBuf>),
}

/// One source of a `COPY` or `ADD`, after variable expansion.
#[derive(Debug, Clone)]
pub(crate) enum ExpandedCopySource {
    /// A path or glob to copy, within the build context or the `--from` image.
    Path(String),
    /// A here-document in the Dockerfile.
    Inline { name: String, content: String },
    /// A file from outside the build context, such as a download. It is read from `path` in the directory `tree`, and
    /// copied under the file name `name`.
    Other { tree: SourceTree, path: PathBuf, name: String },
    /// The whole content of a directory outside the build context, such as a Git clone.
    Tree { tree: SourceTree },
}

/// A fully resolved `COPY` or `ADD` instruction.
#[derive(Debug, Clone)]
pub(crate) struct CopyRequest {
    /// `COPY` or `ADD`, for messages.
    pub(crate) keyword: &'static str,
    pub(crate) origin: CopySourceFilesystem,
    pub(crate) wanted: Vec<ExpandedCopySource>,
    /// The absolute destination path. A trailing slash means a directory.
    pub(crate) destination: String,
    pub(crate) chown: Option<String>,
    pub(crate) chmod: Option<Chmod>,
    pub(crate) rules: DockerfileDialect,
    /// Whether to unpack archives. `None` is the default: `ADD` unpacks archives from the context.
    pub(crate) unpack: Option<bool>,
    /// The `--exclude` patterns, relative to each source.
    pub(crate) excludes: Vec<String>,
    /// Whether to preserve the sources' parent directories (`--parents`).
    pub(crate) parents: bool,
    /// Layers of the destination image, topmost first.
    pub(crate) layers: Vec<PathBuf>,
}

/// The result of a copy step.
#[derive(Debug)]
pub(crate) enum CopyOutcome<T> {
    /// A cache hit; nothing was copied.
    Cached(T),
    /// The files were copied to the new layer's overlayfs upper directory. `digest` is the content hash of the sources,
    /// as `file:…`, `dir:…` or `multi:…`.
    Copied { digest: String },
}

/// Executes a `COPY` or `ADD` unless its result is cached. The callback `known` takes the content digest of the sources
/// and looks it up in the build cache. The callback `make_dirs` creates the step's working directories, and is called
/// only if they are needed.
pub(crate) fn copy_unless_cached<T>(
    space: &mut MountNamespace,
    request: &CopyRequest,
    make_dirs: impl FnOnce() -> BuildResult<BuildStepTempDirs>,
    known: impl FnOnce(&str) -> Option<T>,
) -> BuildResult<CopyOutcome<T>> {
    let failed = |error: BuildError| match error {
        BuildError::Instruction(message) => BuildError::Instruction(format!("{} failed: {message}", request.keyword)),
        other => other,
    };
    // The context is hashed in place. Step directories are needed only for a mount or a new layer.
    match &request.origin {
        CopySourceFilesystem::Context(tree) => {
            let items = source::resolve_sources(tree, request).map_err(failed)?;
            copy_sources_unless_cached(space, request, tree, items, make_dirs, known).map_err(failed)
        }
        CopySourceFilesystem::Image(layers) => {
            let dirs = make_dirs()?;
            let path = space.mount_read_only(layers, &dirs.from)?;
            let tree = SourceTree::open(&path, false)?;
            let items = source::resolve_sources(&tree, request).map_err(failed)?;
            copy_sources_unless_cached(space, request, &tree, items, || Ok(dirs), known).map_err(failed)
        }
    }
}

fn copy_sources_unless_cached<T>(
    space: &mut MountNamespace,
    request: &CopyRequest,
    tree: &SourceTree,
    items: Vec<ResolvedCopySource>,
    make_dirs: impl FnOnce() -> BuildResult<BuildStepTempDirs>,
    known: impl FnOnce(&str) -> Option<T>,
) -> BuildResult<CopyOutcome<T>> {
    if items.len() > 1 && !request.destination.ends_with('/') {
        return Err(BuildError::Instruction(format!(
            "When using {} with more than one source file, the destination must be a directory and end with a /",
            request.keyword
        )));
    }
    let digest = digest::compute_content_digest(tree, &items)?;
    if let Some(known) = known(&digest) {
        return Ok(CopyOutcome::Cached(known));
    }
    let dirs = make_dirs()?;
    let root = space.mount_writable(&request.layers, &dirs.upper, &dirs.work, &dirs.tree)?;
    space.enter_chroot(&root)?;
    let chown = request.chown.as_deref().map(|chown| owner::resolve_chown(chown, request.rules)).transpose()?;
    destination::copy_to_destination(tree, &items, request, chown)?;
    Ok(CopyOutcome::Copied { digest })
}

/// Returns the content digest and the resolved host path of `path` in `tree`. Blocks while it reads all content.
pub(crate) fn resolve_and_hash_path(tree: &SourceTree, path: &str) -> BuildResult<(String, PathBuf)> {
    let item = source::resolve_literal_path(tree, path)?;
    let real = tree.path().join(item.source_path());
    Ok((digest::compute_content_digest(tree, &[item])?, real))
}

/// Creates the directory `path` on top of the image `layers`, owned by `user` if given. The change is written to the
/// overlayfs upper directory in `dirs`, which stays empty if `path` already exists.
pub(crate) fn create_dir_in_image(
    space: &mut MountNamespace,
    layers: &[PathBuf],
    dirs: &BuildStepTempDirs,
    path: &str,
    user: Option<&str>,
) -> BuildResult<()> {
    let root = space.mount_writable(layers, &dirs.upper, &dirs.work, &dirs.tree)?;
    space.enter_chroot(&root)?;
    // An unknown user is reported later, by the command that runs as that user.
    let owner =
        user.and_then(|user| owner::resolve_chown(user, DockerfileDialect::BuildKit).ok()).unwrap_or(owner::ROOT);
    destination::create_dirs_with_owner(Path::new(path), owner)
}

#[cfg(test)]
mod tests;
