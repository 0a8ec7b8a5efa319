//! Receives a build's context: a tar from the client, or the content at a URL.

use super::context_tar;
use super::copy::{SourceTree, is_archive};
use super::error::{BuildError, BuildResult};
use super::git::{self, GitSource};
use super::parse::DOCKERFILE_BYTES_MAX;
use super::url_download::{self, CONTENT};
use skep_model::image::ImageReference;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::io::AsyncRead;

/// The prefix of repository addresses that may omit the URL scheme.
const GITHUB_PREFIX: &str = "github.com/";

/// The source of a build context, the files that `COPY` reads.
pub enum BuildContextSource {
    /// A tar stream, optionally compressed.
    Tar(Box<dyn AsyncRead + Send + Unpin>),
    /// The URL of a git repository, an archive, or a Dockerfile that needs no files.
    Address(String),
}

/// An additional build context (`--build-context NAME=...`). When `FROM` or `--from` uses `NAME`, this context takes
/// precedence over a stage or image of that name.
pub enum NamedBuildContext {
    Image(String),
    /// The named context is this subdirectory of the main build context. The subdirectory is moved out of the main
    /// context.
    Directory(String),
    Files(BuildContextSource),
}

/// A [`NamedBuildContext`] whose files have been received.
#[derive(Debug, Clone)]
pub(crate) enum ResolvedNamedContext {
    Image(String),
    Files(SourceTree),
}

/// A [`BuildContextSource`] that has been unpacked on disk.
pub(crate) struct UnpackedBuildContext {
    pub(crate) tree: SourceTree,
    /// The Dockerfile's text, if the context URL pointed to a Dockerfile.
    pub(crate) dockerfile: Option<String>,
}

/// Creates `directory` and unpacks, clones or downloads the context into it.
pub(crate) async fn fetch_build_context(
    context: BuildContextSource,
    directory: &Path,
) -> BuildResult<UnpackedBuildContext> {
    let address = match context {
        BuildContextSource::Tar(stream) => return unpack_context(stream, directory).await,
        BuildContextSource::Address(address) => address,
    };
    let failed = |error: BuildError| match error {
        BuildError::Instruction(text) => {
            let why = text.strip_prefix("ADD failed: ").unwrap_or(&text);
            BuildError::Context(format!("unable to prepare context: {why}"))
        }
        other => other,
    };
    if let Some(repository) = parse_git_url(&address) {
        let tree = git::clone_repository(&repository, directory, false, None).await.map_err(failed)?;
        // Open the clone as a context, so that its files count as owned by root.
        return Ok(UnpackedBuildContext { tree: SourceTree::open(tree.path(), true)?, dockerfile: None });
    }
    if !url_download::is_url(&address) {
        return Err(BuildError::Context(format!("unable to prepare context: {address} is not a valid context URL")));
    }
    let fetched =
        url_download::download_add_source(&address, &download_dir_path(directory), None).await.map_err(failed)?;
    let file = fetched.tree.path().join(CONTENT);
    if is_archive(&fetched.tree, Path::new(CONTENT))? {
        let file = tokio::fs::File::open(&file).await.map_err(BuildError::wrap_io_error("open a fetched context"))?;
        return unpack_context(Box::new(file), directory).await;
    }
    create_context_dir(directory)?;
    let mut text = Vec::new();
    let read = std::fs::File::open(&file).and_then(|file| file.take(DOCKERFILE_BYTES_MAX).read_to_end(&mut text));
    read.map_err(BuildError::wrap_io_error(format!("read {address} as a Dockerfile")))?;
    let text = String::from_utf8_lossy(&text).into_owned();
    Ok(UnpackedBuildContext { tree: SourceTree::open(directory, true)?, dockerfile: Some(text) })
}

/// Receives all named contexts, each into its own subdirectory of `directory`.
pub(crate) async fn receive_named_contexts(
    contexts: BTreeMap<String, NamedBuildContext>,
    context: &SourceTree,
    directory: &Path,
) -> BuildResult<BTreeMap<String, ResolvedNamedContext>> {
    let mut named = BTreeMap::new();
    for (number, (name, wanted)) in contexts.into_iter().enumerate() {
        let found = match wanted {
            NamedBuildContext::Image(image) => ResolvedNamedContext::Image(image),
            NamedBuildContext::Directory(path) => ResolvedNamedContext::Files(move_dir_out_of_context(
                context,
                &path,
                &directory.join(format!("named-{number}")),
            )?),
            NamedBuildContext::Files(files) => ResolvedNamedContext::Files(
                fetch_build_context(files, &directory.join(format!("named-{number}"))).await?.tree,
            ),
        };
        named.insert(normalize_context_name(&name), found);
    }
    Ok(named)
}

fn move_dir_out_of_context(context: &SourceTree, path: &str, to: &Path) -> BuildResult<SourceTree> {
    let inside = context.resolve_symlinks(Path::new(path))?.filter(|inside| !inside.as_os_str().is_empty());
    let inside = inside.ok_or_else(|| BuildError::Context(format!("the context has no directory {path}")))?;
    let from = context.path().join(&inside);
    std::fs::rename(&from, to).map_err(BuildError::wrap_io_error(format!("take {path} out of the context")))?;
    // Remove the parent directory once the last named context has been moved out of it.
    let _ = from.parent().filter(|parent| *parent != context.path()).map(std::fs::remove_dir);
    SourceTree::open(to, true)
}

/// Normalizes a context name, so that `alpine`, `alpine:latest` and `docker.io/library/alpine` are equal.
pub(crate) fn normalize_context_name(name: &str) -> String {
    let familiar = ImageReference::parse(name).map(|reference| reference.to_familiar_string());
    let name = familiar.unwrap_or_else(|_| name.to_lowercase());
    name.strip_suffix(":latest").map_or_else(|| name.clone(), str::to_owned)
}

fn parse_git_url(address: &str) -> Option<GitSource> {
    let Some(path) = address.strip_prefix(GITHUB_PREFIX) else { return GitSource::parse(address) };
    let (path, fragment) = path.split_once('#').unwrap_or((path, ""));
    let path = path.trim_end_matches('/').trim_end_matches(".git");
    GitSource::parse(&format!("https://{GITHUB_PREFIX}{path}.git#{fragment}"))
}

async fn unpack_context(
    stream: Box<dyn AsyncRead + Send + Unpin>,
    directory: &Path,
) -> BuildResult<UnpackedBuildContext> {
    create_context_dir(directory)?;
    Ok(UnpackedBuildContext { tree: context_tar::receive_context_tar(stream, directory).await?, dockerfile: None })
}

fn create_context_dir(directory: &Path) -> BuildResult<()> {
    std::fs::create_dir(directory).map_err(BuildError::wrap_io_error("create the context's directory"))
}

fn download_dir_path(directory: &Path) -> PathBuf {
    directory.with_extension("fetched")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_one_whatever_their_form() {
        for (name, expect) in [
            ("alpine", "alpine"),
            ("alpine:latest", "alpine"),
            ("docker.io/library/alpine:latest", "alpine"),
            ("golang:1.17", "golang:1.17"),
            ("Src", "src"),
        ] {
            assert_eq!(normalize_context_name(name), expect);
        }
    }

    #[test]
    fn well_known_repositories_need_no_scheme() {
        let same = |one: &str, other: &str| assert_eq!(parse_git_url(one), GitSource::parse(other), "{one}");
        same("github.com/a/b", "https://github.com/a/b.git");
        same("github.com/a/b.git#v1:sub", "https://github.com/a/b.git#v1:sub");
        same("https://h/b.git", "https://h/b.git");
        assert_eq!(parse_git_url("https://h/b.tar"), None);
    }
}
