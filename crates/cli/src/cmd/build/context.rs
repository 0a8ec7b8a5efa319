//! Packs the build context: the directory without its ignored files, plus the Dockerfile, which may be outside it.

use crate::flags::image::ImageBuildFlags;
use crate::tar_packer::{TarProgress, TarSource};
use anyhow::{Context, anyhow};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use skep_model::dockerignore::DockerignoreRules;
use std::hash::{BuildHasher, Hasher};
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::SyncIoBridge;

const DOCKERFILE: &str = "Dockerfile";
const IGNORE_FILE: &str = ".dockerignore";
/// Size of a tar block in bytes. Reading one block from stdin is enough to tell whether it holds an archive or a
/// Dockerfile.
const BLOCK_BYTES: usize = 512;
/// Magic numbers of gzip, bzip2, xz and zstd.
const COMPRESSION_MAGIC: [&[u8]; 4] =
    [&[0x1f, 0x8b, 0x08], b"BZh", &[0xfd, b'7', b'z', b'X', b'Z', 0], &[0x28, 0xb5, 0x2f, 0xfd]];

/// The directory in the archive that holds the `--build-context` directories.
const NAMED_CONTEXTS_DIR: &str = ".skep-contexts";
/// Prefixes that identify a build context as a URL or Git remote.
const URL_PREFIXES: [&str; 6] = ["http://", "https://", "git://", "ssh://", "git@", "github.com/"];

/// A build context, ready to be sent to the daemon.
pub(super) struct BuildContext {
    /// The URL from which the daemon fetches the context, or empty if it is uploaded.
    pub(super) address: String,
    /// The `--build-context` sources by name, in the format of the build request's `contexts` parameter.
    pub(super) named: Map<String, Value>,
    pub(super) reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The Dockerfile's path in the archive, or empty for the default.
    pub(super) dockerfile: String,
    pub(super) packing: TarProgress,
}

pub(super) async fn prepare_context(flags: &ImageBuildFlags) -> anyhow::Result<BuildContext> {
    let (named, directories) = parse_named_contexts(&flags.build_context)?;
    if is_remote_context(&flags.context) {
        if flags.file.as_deref() == Some("-") {
            return Err(anyhow!("the Dockerfile of {} is remote and cannot come from standard input", flags.context));
        }
        let dockerfile = flags.file.clone().unwrap_or_default();
        if !directories.is_empty() {
            return Err(anyhow!("--build-context cannot name directories when the context is a URL"));
        }
        let packed = context_from_archive((TarSource::default(), dockerfile))?;
        return Ok(BuildContext { address: flags.context.clone(), named, ..packed });
    }
    if flags.context == "-" {
        if !directories.is_empty() {
            return Err(anyhow!(
                "--build-context cannot name directories when the context is read from standard input"
            ));
        }
        return Ok(BuildContext { named, ..read_context_from_stdin(flags).await? });
    }
    let directory = Path::new(&flags.context)
        .canonicalize()
        .with_context(|| format!("unable to prepare context: path \"{}\" not found", flags.context))?;
    if !directory.is_dir() {
        return Err(anyhow!("unable to prepare context: context must be a directory: {}", directory.display()));
    }
    let (mut pack, dockerfile) = pack_directory(directory, flags.file.as_deref(), std::io::stdin())?;
    pack.also = directories;
    Ok(BuildContext { named, ..context_from_archive((pack, dockerfile))? })
}

/// Hashes the names, modes and contents of the files in a build context, but not their times or owners. An empty
/// `dockerfile` means the default.
///
/// # Errors
/// A file cannot be read.
pub(crate) async fn hash_directory_context(directory: &str, dockerfile: &str) -> anyhow::Result<String> {
    let file = Some(dockerfile).filter(|file| !file.is_empty());
    let (pack, dockerfile) = pack_directory(Path::new(directory).canonicalize()?, file, std::io::empty())?;
    let mut archive = tar::Archive::new(SyncIoBridge::new(pack.start_packing().0));
    let hash = move || {
        let mut hasher = Sha256::new_with_prefix(dockerfile);
        let mut buffer = vec![0; 64 << 10];
        for entry in archive.entries()? {
            let mut entry = entry?;
            let header = entry.header();
            let kind = (header.entry_type().as_byte(), header.mode()?, entry.size());
            hasher.update(serde_json::to_vec(&(entry.path_bytes(), entry.link_name_bytes(), kind))?);
            while let length @ 1.. = entry.read(&mut buffer)? {
                hasher.update(&buffer[..length]);
            }
        }
        Ok(hex::encode(hasher.finalize()))
    };
    tokio::task::spawn_blocking(hash).await?
}

/// Reads only the Dockerfile, and returns its name and content.
pub(super) fn read_dockerfile(flags: &ImageBuildFlags) -> anyhow::Result<(String, String)> {
    if is_remote_context(&flags.context) {
        return Err(anyhow!("only a local Dockerfile can be checked without a build"));
    }
    let found = Dockerfile::find(Path::new(&flags.context), flags.file.as_deref(), std::io::stdin())?;
    let name = found
        .path
        .as_deref()
        .and_then(Path::file_name)
        .map_or_else(|| DOCKERFILE.into(), |name| name.to_string_lossy());
    let text = match (&found.path, found.source) {
        (_, DockerfileSource::Elsewhere(text)) => text,
        (Some(path), DockerfileSource::Inside(_)) => std::fs::read(path).with_context(|| path.display().to_string())?,
        (None, DockerfileSource::Inside(_)) => Vec::new(),
    };
    Ok((name.into_owned(), String::from_utf8_lossy(&text).into_owned()))
}

fn is_remote_context(context: &str) -> bool {
    URL_PREFIXES.iter().any(|start| context.starts_with(start)) && !Path::new(context).exists()
}

/// Parses `--build-context NAME=SOURCE` flags. Returns the value of the build request's `contexts` parameter, and the
/// local directories to upload.
fn parse_named_contexts(given: &[String]) -> anyhow::Result<(Map<String, Value>, Vec<TarSource>)> {
    let mut named = Map::new();
    let mut directories = Vec::new();
    for (number, text) in given.iter().enumerate() {
        let (name, value) = text
            .split_once('=')
            .with_context(|| format!("--build-context {text}: give NAME=DIR, or an address or image"))?;
        if value.contains("://") || is_remote_context(value) {
            named.insert(name.to_owned(), value.into());
            continue;
        }
        let source = Path::new(value).canonicalize().with_context(|| format!("--build-context {text}"))?;
        let rules = read_ignore_file(&source.join(IGNORE_FILE))?.unwrap_or_default();
        let ignore = DockerignoreRules::parse(&rules).map_err(|text| anyhow!(text))?;
        let entry = format!("{NAMED_CONTEXTS_DIR}/{number}");
        named.insert(name.to_owned(), format!("folder:{entry}").into());
        directories.push(TarSource { source, name: Some(entry.into()), ignore, ..TarSource::default() });
    }
    Ok((named, directories))
}

fn context_from_archive((pack, dockerfile): (TarSource, String)) -> anyhow::Result<BuildContext> {
    let (reader, packing) = pack.start_packing();
    let address = String::new();
    let named = Map::new();
    Ok(BuildContext { address, named, reader: Box::new(reader), dockerfile, packing })
}

/// Reads the context for `build -` from stdin, which holds either an archive or a bare Dockerfile.
async fn read_context_from_stdin(flags: &ImageBuildFlags) -> anyhow::Result<BuildContext> {
    let mut input = tokio::io::stdin();
    let mut first = Vec::new();
    (&mut input).take(BLOCK_BYTES as u64).read_to_end(&mut first).await.context("read the standard input")?;
    if is_archive(&first) {
        let reader = Box::new(AsyncReadExt::chain(std::io::Cursor::new(first), input));
        let dockerfile = flags.file.clone().unwrap_or_default();
        let address = String::new();
        let named = Map::new();
        return Ok(BuildContext { address, named, reader, dockerfile, packing: TarProgress::default() });
    }
    if flags.file.is_some() {
        return Err(anyhow!("the standard input is a Dockerfile, and --file names another: leave one out"));
    }
    input.read_to_end(&mut first).await.context("read the standard input")?;
    context_from_archive((
        TarSource { texts: vec![(DOCKERFILE.to_owned(), first)], ..TarSource::default() },
        String::new(),
    ))
}

fn is_archive(first: &[u8]) -> bool {
    let is_tar = || tar::Header::from_byte_slice(first).cksum().is_ok_and(|sum| sum == tar_header_checksum(first));
    COMPRESSION_MAGIC.iter().any(|magic| first.starts_with(magic)) || (first.len() == BLOCK_BYTES && is_tar())
}

/// Computes a tar header's checksum: the sum of its bytes, with the checksum field counted as spaces.
fn tar_header_checksum(block: &[u8]) -> u32 {
    let byte = |(at, byte): (usize, &u8)| u32::from(if (148..156).contains(&at) { b' ' } else { *byte });
    block.iter().enumerate().map(byte).sum()
}

/// Prepares the archive of a build context directory. Returns the archive and the Dockerfile's path inside it.
///
/// A Dockerfile from outside the directory is added under a random name, with an ignore rule so that `COPY` does not
/// see it.
fn pack_directory(directory: PathBuf, file: Option<&str>, input: impl Read) -> anyhow::Result<(TarSource, String)> {
    let dockerfile = Dockerfile::find(&directory, file, input)?;
    // A Dockerfile-specific ignore file takes precedence over `.dockerignore`.
    let own =
        dockerfile.path.as_deref().map_or(Ok(None), |path| read_ignore_file(&append_path_suffix(path, IGNORE_FILE)))?;
    let rules = match own {
        Some(rules) => rules,
        None => read_ignore_file(&directory.join(IGNORE_FILE))?.unwrap_or_default(),
    };
    let ignore = DockerignoreRules::parse(&rules).map_err(|text| anyhow!(text))?;
    let mut pack =
        TarSource { source: directory, ignore, always: vec![IGNORE_FILE.to_owned()], ..TarSource::default() };
    match dockerfile.source {
        DockerfileSource::Inside(name) => {
            pack.always.extend([name.clone(), format!("{name}{IGNORE_FILE}")]);
            Ok((pack, name))
        }
        DockerfileSource::Elsewhere(text) => {
            let name = format!(".dockerfile.{:016x}", std::hash::RandomState::new().build_hasher().finish());
            let own_rules = format!("{name}{IGNORE_FILE}");
            let rules = format!("{rules}\n{name}\n{own_rules}\n");
            pack.texts = vec![(name.clone(), text), (own_rules, rules.into_bytes())];
            Ok((pack, name))
        }
    }
}

struct Dockerfile {
    /// The Dockerfile's local path, or `None` if it was read from stdin.
    path: Option<PathBuf>,
    source: DockerfileSource,
}

enum DockerfileSource {
    /// A Dockerfile inside the context, by its relative path.
    Inside(String),
    /// The content of a Dockerfile from outside the context.
    Elsewhere(Vec<u8>),
}

impl Dockerfile {
    fn find(directory: &Path, file: Option<&str>, mut input: impl Read) -> anyhow::Result<Self> {
        let path = match file {
            Some("-") => {
                let mut text = Vec::new();
                input.read_to_end(&mut text).context("read the standard input")?;
                return Ok(Self { path: None, source: DockerfileSource::Elsewhere(text) });
            }
            Some(file) => {
                let found = Path::new(file).canonicalize().or_else(|_| directory.join(file).canonicalize());
                found.with_context(|| {
                    format!("unable to prepare context: unable to evaluate symlinks in Dockerfile path: {file}")
                })?
            }
            // If there is no Dockerfile, the daemon reports the error.
            None => [DOCKERFILE, "dockerfile"]
                .into_iter()
                .find_map(|name| directory.join(name).canonicalize().ok())
                .unwrap_or_else(|| directory.join(DOCKERFILE)),
        };
        let source = match path.strip_prefix(directory) {
            Ok(inside) => DockerfileSource::Inside(inside.to_string_lossy().into_owned()),
            Err(_) => DockerfileSource::Elsewhere(std::fs::read(&path).with_context(|| path.display().to_string())?),
        };
        Ok(Self { path: Some(path), source })
    }
}

fn append_path_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Reads an ignore file. Returns `None` if it does not exist.
fn read_ignore_file(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read(path) {
        // Decode lossily, because comments may use a legacy encoding.
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(anyhow!("{}: {error}", path.display())),
    }
}

#[cfg(test)]
#[path = "context_tests.rs"]
mod tests;
