//! The build context: a tar stream from the client, unpacked below the data root.

use super::copy::SourceTree;
use super::error::{BuildError, BuildResult};
use super::parse::DOCKERFILE_BYTES_MAX;
use super::size_limited_reader::SizeLimitedReader;
use skep_fs::dedicated_thread;
use skep_image::{decompress, unpack};
use skep_model::Error;
use skep_model::dockerignore::{DockerignoreRules, IGNORE_BYTES_MAX};
use std::io::{self, Read};
use std::path::Path;
use tokio::io::AsyncRead;
use tokio_util::io::SyncIoBridge;

/// Maximum size of a build context after decompression.
const CONTEXT_BYTES_MAX: u64 = 64 << 30;
/// Unpacks the context's tar stream into the empty `directory`.
pub(crate) async fn receive_context_tar(
    stream: impl AsyncRead + Send + Unpin + 'static,
    directory: &Path,
) -> BuildResult<SourceTree> {
    let target = directory.to_owned();
    let mut bridge = SyncIoBridge::new(stream);
    let unpacking = dedicated_thread::spawn("build-context", move || {
        unpack_tar_stream(&mut bridge, &target)?;
        SourceTree::open(&target, true)
    })
    .map_err(BuildError::wrap_io_error("start a thread for the build context"))?;
    unpacking.await.map_err(|error| BuildError::wrap_io_error("unpack the build context")(io::Error::other(error)))?
}

fn unpack_tar_stream(stream: impl Read, target: &Path) -> BuildResult<()> {
    let failed = |error: Error| BuildError::Context(format!("Error processing tar file: {error}"));
    let (compression, stream) = decompress::detect_compression(stream).map_err(|error| failed(error.into()))?;
    let plain = decompress::decompressing_reader(compression, stream).map_err(|error| failed(error.into()))?;
    unpack::unpack_layer(SizeLimitedReader::new(plain, CONTEXT_BYTES_MAX), target)
        .map(drop)
        .map_err(|error| failed(error.into()))
}

/// Removes the files that `.dockerignore` excludes from the build context. Call this after reading the Dockerfile,
/// because that file may be excluded too.
pub(crate) fn apply_dockerignore(tree: &SourceTree, dockerfile: &str) -> BuildResult<()> {
    // A Dockerfile's own ignore file takes precedence over `.dockerignore`.
    let own = format!("{dockerfile}.dockerignore");
    let text = match read_text_file(tree, &own, IGNORE_BYTES_MAX)? {
        Some(text) => Some(text),
        None => read_text_file(tree, ".dockerignore", IGNORE_BYTES_MAX)?,
    };
    let ignore = DockerignoreRules::parse(text.as_deref().unwrap_or_default()).map_err(BuildError::Context)?;
    if !ignore.is_empty() {
        remove_ignored_files(tree.path(), &ignore)?;
    }
    Ok(())
}

/// Removes excluded entries depth-first. A directory is removed only if it ends up empty.
fn remove_ignored_files(root: &Path, ignore: &DockerignoreRules) -> BuildResult<()> {
    for found in skep_fs::walk_tree(root).min_depth(1).contents_first(true) {
        let found = found.map_err(|error| BuildError::wrap_io_error("list the build context")(error))?;
        let Ok(path) = found.path().strip_prefix(root) else { continue };
        if !ignore.excludes(&path.to_string_lossy()) {
            continue;
        }
        let removed = if found.file_type().is_dir() {
            match std::fs::remove_dir(found.path()) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
                other => other,
            }
        } else {
            std::fs::remove_file(found.path())
        };
        removed.map_err(BuildError::wrap_io_error(format!("exclude {}", path.display())))?;
    }
    Ok(())
}

/// Reads the Dockerfile from the context. Call this before ignored files are removed.
pub(crate) fn read_dockerfile(tree: &SourceTree, name: &str) -> BuildResult<String> {
    match read_text_file(tree, name, DOCKERFILE_BYTES_MAX)? {
        Some(text) => Ok(text),
        None => Err(BuildError::MissingDockerfile(name.to_owned())),
    }
}

fn read_text_file(tree: &SourceTree, name: &str, bytes_max: u64) -> BuildResult<Option<String>> {
    let Some(real) = tree.resolve_symlinks(Path::new(name.trim_start_matches('/')))? else { return Ok(None) };
    if !tree.path().join(&real).is_file() {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    let file = tree.open_file(&real)?;
    file.take(bytes_max + 1).read_to_end(&mut bytes).map_err(BuildError::wrap_io_error(format!("read {name}")))?;
    if bytes.len() as u64 > bytes_max {
        return Err(BuildError::Context(format!("{name} has more than {bytes_max} bytes")));
    }
    // Decode lossily: a comment or label may use a legacy encoding.
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}
