//! `cp`: copies files between a container and the host as a tar stream.

use super::copy_paths::{DestinationFileType, resolve_unpack_target, split_container_path};
use crate::client::{RequestPayload, build_query_string, encode_path_segment};
use crate::flags::container_files::CpFlags;
use crate::tar_packer::{TarProgress, TarSource};
use crate::{Client, CommandError, CommandResult, stream};
use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::makedev;
use serde_json::Value;
use skep_units::size;
use std::io::{BufReader, BufWriter, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Size of the pipe buffer between the thread that renames tar entries and the thread that unpacks them.
const PIPE_BUFFER_BYTES: usize = 64 * 1024;
/// The bit of Go's `os.FileMode` that marks a directory.
const MODE_DIR: u64 = 1 << 31;
const MODE_LINK: u64 = 1 << 27;
/// Maximum number of symlinks followed inside a container.
const SYMLINKS_MAX: usize = 8;

pub(crate) async fn copy_files(client: &Client, flags: &CpFlags) -> CommandResult {
    match (split_container_path(&flags.source), split_container_path(&flags.destination)) {
        ((Some(_), _), (Some(_), _)) => Err(anyhow!("copying between containers is not supported").into()),
        ((None, _), (None, _)) => Err(anyhow!("must specify at least one container source").into()),
        ((Some(container), path), (None, target)) => copy_from_container(client, flags, container, path, target).await,
        ((None, path), (Some(container), target)) => copy_to_container(client, flags, path, container, target).await,
    }
}

async fn copy_from_container(
    client: &Client,
    flags: &CpFlags,
    container: &str,
    path: &str,
    target: &str,
) -> CommandResult {
    let mut path = path.to_owned();
    if flags.follow_link {
        path = follow_symlinks(client, container, &path).await?.0;
    }
    let response = send_archive_request(client, Method::GET, container, &path, false, RequestPayload::Empty).await?;
    let is_directory = parse_file_mode(response.headers())? & MODE_DIR != 0;
    if target == "-" {
        return stream::print_body(response).await;
    }
    // Like cp(1), write to the file that a link names, and keep the link.
    let linked = std::fs::canonicalize(target).ok().filter(|real| real.is_file());
    let place = linked.as_deref().and_then(Path::to_str).unwrap_or(target);
    let landing = resolve_unpack_target(&path, is_directory, place, local_destination_file_type(place))
        .map_err(CommandError::from)?;
    let directory = PathBuf::from(&landing.directory);
    let keep_owner = flags.archive;
    let unpacking =
        move |reader: &mut dyn Read| unpack_tar_renaming_root(reader, &directory, landing.rename, keep_owner);
    let bytes = stream::pipe_body_to_blocking_reader(response, unpacking).await?;
    print_copy_summary(flags, bytes, target);
    Ok(())
}

async fn copy_to_container(
    client: &Client,
    flags: &CpFlags,
    path: &str,
    container: &str,
    target: &str,
) -> CommandResult {
    let (target, state) = follow_symlinks(client, container, target).await?;
    let body: Box<dyn tokio::io::AsyncRead + Send + Sync + Unpin>;
    let directory;
    let mut packing = TarProgress::default();
    if path == "-" {
        if state != DestinationFileType::Directory {
            return Err(anyhow!("destination \"{container}:{target}\" must be a directory").into());
        }
        body = Box::new(tokio::io::stdin());
        directory = target.clone();
    } else {
        let source = if flags.follow_link { std::fs::canonicalize(path) } else { Ok(PathBuf::from(path)) };
        let source = source.with_context(|| format!("lstat {path}"))?;
        let seen = std::fs::symlink_metadata(&source).with_context(|| format!("lstat {path}"))?;
        let landing = resolve_unpack_target(path, seen.is_dir(), &target, state).map_err(CommandError::from)?;
        directory = landing.directory.clone();
        let name = landing.rename.unwrap_or_else(|| base_name(path));
        let (packed, progress) = TarSource { source, name: Some(name.into()), ..TarSource::default() }.start_packing();
        body = Box::new(packed);
        packing = progress;
    }
    let payload = RequestPayload::Stream { reader: body, content_type: "application/x-tar" };
    packing.replace_error_if_packing_failed(
        send_archive_request(client, Method::PUT, container, &directory, flags.archive, payload).await,
    )?;
    print_copy_summary(flags, packing.bytes_packed(), &format!("{container}:{target}"));
    Ok(())
}

fn print_copy_summary(flags: &CpFlags, bytes: u64, target: &str) {
    if !flags.quiet && flags.source != "-" {
        eprintln!("Successfully copied {} to {target}", size::format_decimal(bytes as f64));
    }
}

async fn send_archive_request(
    client: &Client,
    method: Method,
    container: &str,
    path: &str,
    as_user: bool,
    payload: RequestPayload,
) -> CommandResult<hyper::Response<hyper::body::Incoming>> {
    let overwrite = if method == Method::PUT { "true" } else { "" };
    let options = build_query_string(&[
        ("path", path),
        ("noOverwriteDirNonDir", overwrite),
        ("copyUIDGID", if as_user { "true" } else { "" }),
    ]);
    client.send(method, &format!("/containers/{}/archive{options}", encode_path_segment(container)), &[], payload).await
}

/// Follows symlinks in a container. Returns the final path, and whether it is a file, a directory or missing.
async fn follow_symlinks(client: &Client, container: &str, path: &str) -> CommandResult<(String, DestinationFileType)> {
    let mut path = path.to_owned();
    for _ in 0..SYMLINKS_MAX {
        let send = |method| send_archive_request(client, method, container, &path, false, RequestPayload::Empty);
        // A HEAD response has no body, so other requests must tell the reason.
        let response = match send(Method::HEAD).await {
            Err(error) if error.is_not_found() => {
                client.get(&format!("/containers/{}/json", encode_path_segment(container))).await?;
                return Ok((path, DestinationFileType::Nothing));
            }
            Err(CommandError::Api(_)) => send(Method::GET).await?,
            response => response?,
        };
        let seen = parse_stat_header(response.headers())?;
        let mode = seen["mode"].as_u64().unwrap_or(0);
        if mode & MODE_LINK == 0 {
            let kind = if mode & MODE_DIR == 0 { DestinationFileType::File } else { DestinationFileType::Directory };
            return Ok((path, kind));
        }
        let link = seen["linkTarget"].as_str().unwrap_or_default();
        let parent = Path::new(&path).parent().unwrap_or_else(|| Path::new("/"));
        path = parent.join(link).to_string_lossy().into_owned();
    }
    Err(anyhow!("{path}: too many symbolic links").into())
}

pub(crate) async fn fetch_file_size(client: &Client, container: &str, path: &str) -> CommandResult<u64> {
    let response = send_archive_request(client, Method::HEAD, container, path, false, RequestPayload::Empty).await?;
    Ok(parse_stat_header(response.headers())?["size"].as_u64().unwrap_or(0))
}

fn parse_stat_header(headers: &hyper::HeaderMap) -> anyhow::Result<Value> {
    let header = headers
        .get("X-Docker-Container-Path-Stat")
        .context("the daemon's response has no file information for the path")?;
    Ok(serde_json::from_slice(&STANDARD.decode(header.as_bytes()).context("a malformed path stat")?)?)
}

fn parse_file_mode(headers: &hyper::HeaderMap) -> anyhow::Result<u64> {
    Ok(parse_stat_header(headers)?["mode"].as_u64().unwrap_or(0))
}

fn local_destination_file_type(path: &str) -> DestinationFileType {
    match std::fs::metadata(path) {
        Ok(seen) if seen.is_dir() => DestinationFileType::Directory,
        Ok(_) => DestinationFileType::File,
        Err(_) => DestinationFileType::Nothing,
    }
}

fn base_name(path: &str) -> String {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.into());
    absolute.file_name().map_or_else(|| ".".into(), |name| name.to_string_lossy().into_owned())
}

/// Unpacks an archive into `directory`. If `rename` is set, it replaces the name of the top-level entry.
fn unpack_tar_renaming_root(
    reader: &mut dyn Read,
    directory: &Path,
    rename: Option<String>,
    keep_owner: bool,
) -> anyhow::Result<()> {
    let Some(name) = rename else { return extract_tar(reader, directory, keep_owner) };
    let (renamed, writer) = std::io::pipe()?;
    std::thread::scope(|scope| {
        let extracting =
            scope.spawn(|| extract_tar(BufReader::with_capacity(PIPE_BUFFER_BYTES, renamed), directory, keep_owner));
        let result = rename_tar_entries(reader, BufWriter::with_capacity(PIPE_BUFFER_BYTES, writer), &name);
        let extracted = extracting.join().map_err(|_| anyhow!("the archive could not be read"))?;
        extracted.and(result)
    })
}

/// Extracts a tar archive into `directory`. The tar crate skips entries that would escape the directory.
pub(crate) fn extract_tar(reader: impl Read, directory: &Path, keep_owner: bool) -> anyhow::Result<()> {
    let mut archive = tar::Archive::new(reader);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(keep_owner);
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_hard_link() && entry.link_name()? != Some(entry.path()?) {
            make_room_for_hard_link(directory, &entry.path()?)?;
        }
        let is_inside = entry.unpack_in(directory)?;
        if is_inside && let Some(kind) = special_file_type(entry.header().entry_type()) {
            create_special_file(&entry, directory, kind)?;
        }
    }
    Ok(())
}

/// Removes the file at `name`, because the tar crate replaces an existing file with anything but a hard link.
fn make_room_for_hard_link(directory: &Path, name: &Path) -> anyhow::Result<()> {
    let place = directory.join(normal_path_components(name).collect::<PathBuf>());
    // A missing parent has no file, and the tar crate refuses one outside the directory.
    let Some(Ok(parent)) = place.parent().map(Path::canonicalize) else { return Ok(()) };
    if parent.starts_with(directory.canonicalize()?) && place.symlink_metadata().is_ok_and(|seen| !seen.is_dir()) {
        std::fs::remove_file(&place).with_context(|| format!("cannot replace {}", place.display()))?;
    }
    Ok(())
}

fn special_file_type(kind: tar::EntryType) -> Option<SFlag> {
    match kind {
        tar::EntryType::Fifo => Some(SFlag::S_IFIFO),
        tar::EntryType::Char => Some(SFlag::S_IFCHR),
        tar::EntryType::Block => Some(SFlag::S_IFBLK),
        _ => None,
    }
}

/// Creates a FIFO or device node in place of the empty file that the tar crate extracted for it.
fn create_special_file(entry: &tar::Entry<'_, impl Read>, directory: &Path, kind: SFlag) -> anyhow::Result<()> {
    let name = entry.path()?.into_owned();
    let place =
        directory.join(name.components().filter(|part| matches!(part, Component::Normal(_))).collect::<PathBuf>());
    let header = entry.header();
    let made = std::fs::metadata(&place)?;
    // A FIFO has no device numbers, and some tar writers leave those fields blank.
    let number = |field: std::io::Result<Option<u32>>| field.ok().flatten().unwrap_or_default();
    let device = makedev(number(header.device_major()), number(header.device_minor()));
    std::fs::remove_file(&place)?;
    mknod(&place, kind, Mode::empty(), device).with_context(|| format!("cannot create {}", place.display()))?;
    std::os::unix::fs::chown(&place, Some(made.uid()), Some(made.gid()))?;
    std::fs::set_permissions(&place, made.permissions())?;
    Ok(())
}

/// Rewrites an archive with its top-level entry renamed to `name`, adjusting hard link targets too.
fn rename_tar_entries(reader: impl Read, writer: impl std::io::Write, name: &str) -> anyhow::Result<()> {
    let mut archive = tar::Archive::new(reader);
    let mut renamed = tar::Builder::new(writer);
    // The first entry is the top-level one. Its name is empty for a directory's contents and for the root directory.
    let mut topmost = None;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let topmost = *topmost.get_or_insert(normal_path_components(&entry.path()?).count());
        let path = replace_leading_components(name, &entry.path()?, topmost);
        if path == Path::new(".") {
            continue;
        }
        let mut header = entry.header().clone();
        let link = entry.link_name()?.map(std::borrow::Cow::into_owned);
        match (header.entry_type(), link) {
            (tar::EntryType::Link, Some(link)) => {
                renamed.append_link(&mut header, path, replace_leading_components(name, &link, topmost))?;
            }
            (tar::EntryType::Symlink, Some(link)) => renamed.append_link(&mut header, path, link)?,
            _ => renamed.append_data(&mut header, path, &mut entry)?,
        }
    }
    Ok(renamed.finish()?)
}

fn normal_path_components(path: &Path) -> impl Iterator<Item = Component<'_>> {
    path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir))
}

/// Replaces the first `topmost` components of `path` with `name`.
fn replace_leading_components(name: &str, path: &Path, topmost: usize) -> PathBuf {
    normal_path_components(path).skip(topmost).fold(PathBuf::from(name), |path, part| path.join(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an archive with these entries. Names that end in a slash are directories.
    fn archive(names: &[&str]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for name in names {
            let mut header = tar::Header::new_gnu();
            let kind = if name.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular };
            header.set_entry_type(kind);
            header.set_mode(0o755);
            header.set_size(0);
            // Write the name directly, as the daemon does. The tar builder would reject the root's name.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            archive.append(&header, std::io::empty()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn a_hard_link_replaces_a_file_but_only_inside_the_directory() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("out");
        std::fs::create_dir(&directory).unwrap();
        let extract = |link: &str, text: &str| {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, "file", text.as_bytes()).unwrap();
            header.set_size(0);
            header.set_entry_type(tar::EntryType::Link);
            archive.append_link(&mut header, link, "file").unwrap();
            extract_tar(&*archive.into_inner().unwrap(), &directory, false)
        };
        for text in ["first", "second"] {
            extract("link", text).unwrap();
            assert_eq!(std::fs::read_to_string(directory.join("link")).unwrap(), text);
        }
        std::fs::write(top.path().join("other"), "kept").unwrap();
        std::os::unix::fs::symlink("..", directory.join("up")).unwrap();
        assert!(extract("up/other", "third").is_err());
        assert_eq!(std::fs::read_to_string(top.path().join("other")).unwrap(), "kept");
    }

    #[test]
    fn what_is_copied_gets_the_destinations_name() {
        let check = |names: &[&str], name: &str, expect: &[&str]| {
            let mut renamed = Vec::new();
            rename_tar_entries(&*archive(names), &mut renamed, name).unwrap();
            let mut renamed = tar::Archive::new(&*renamed);
            let entries = renamed.entries().unwrap();
            let found: Vec<String> =
                entries.map(|entry| entry.unwrap().path().unwrap().to_string_lossy().into_owned()).collect();
            assert_eq!(found, expect, "{names:?} as {name}");
        };
        check(&["d/", "d/one"], "x", &["x", "x/one"]);
        check(&["./", "./one", "./sub/two"], "x", &["x", "x/one", "x/sub/two"]);
        check(&["./", "./one"], ".", &["one"]);
        check(&["/", "/bin/", "/bin/sh"], "x", &["x", "x/bin", "x/bin/sh"]);
        check(&["one"], "x", &["x"]);
    }

    #[test]
    fn pipes_arrive_as_pipes() {
        let directory = tempfile::tempdir().unwrap();
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Fifo);
        header.set_mode(0o620);
        header.set_size(0);
        header.set_mtime(1);
        archive.append_data(&mut header, "deep/pipe", std::io::empty()).unwrap();
        extract_tar(&*archive.into_inner().unwrap(), directory.path(), false).unwrap();
        let made = std::fs::metadata(directory.path().join("deep/pipe")).unwrap();
        assert!(std::os::unix::fs::FileTypeExt::is_fifo(&made.file_type()));
        assert_eq!(made.mode() & 0o777, 0o620);
    }
}
