//! The build context: the folder less its ignored files, and the Dockerfile wherever it lies.

use crate::flags::image::Build;
use crate::pack::{Pack, Packing};
use anyhow::{Context, anyhow};
use serde_json::{Map, Value};
use skep_model::ignore::Ignore;
use std::hash::{BuildHasher, Hasher};
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt};

const DOCKERFILE: &str = "Dockerfile";
const IGNORE_FILE: &str = ".dockerignore";
/// A tar's first block: enough to tell an archive from a text.
const BLOCK_BYTES: usize = 512;
/// Beginnings of gzip, bzip2, xz and zstd.
const COMPRESSED: [&[u8]; 4] =
    [&[0x1f, 0x8b, 0x08], b"BZh", &[0xfd, b'7', b'z', b'X', b'Z', 0], &[0x28, 0xb5, 0x2f, 0xfd]];

/// Where the archive has folders of `--build-context`.
const NAMED_FOLDERS: &str = ".skep-contexts";
/// Beginnings of addresses.
const ADDRESSES: [&str; 6] = ["http://", "https://", "git://", "ssh://", "git@", "github.com/"];

/// The archive to send.
pub(super) struct BuildContext {
    /// The daemon fetches it from there.
    pub(super) address: String,
    /// Named contexts, in the daemon's notation.
    pub(super) named: Map<String, Value>,
    pub(super) reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// Where the archive has the Dockerfile; empty for the usual place.
    pub(super) dockerfile: String,
    pub(super) packing: Packing,
}

pub(super) async fn context(flags: &Build) -> anyhow::Result<BuildContext> {
    let (named, folders) = named(&flags.build_context)?;
    if is_address(&flags.context) {
        if flags.file.as_deref() == Some("-") {
            return Err(anyhow!("the Dockerfile of {} is there, not on the standard input", flags.context));
        }
        let dockerfile = flags.file.clone().unwrap_or_default();
        if !folders.is_empty() {
            return Err(anyhow!("--build-context takes no folders when the context is behind an address"));
        }
        let packed = packed((Pack::default(), dockerfile))?;
        return Ok(BuildContext { address: flags.context.clone(), named, ..packed });
    }
    if flags.context == "-" {
        if !folders.is_empty() {
            return Err(anyhow!("--build-context takes no folders when the context is the standard input"));
        }
        return Ok(BuildContext { named, ..from_input(flags).await? });
    }
    let folder = Path::new(&flags.context)
        .canonicalize()
        .with_context(|| format!("unable to prepare context: path \"{}\" not found", flags.context))?;
    if !folder.is_dir() {
        return Err(anyhow!("unable to prepare context: context must be a directory: {}", folder.display()));
    }
    let (mut pack, dockerfile) = folder_pack(folder, flags.file.as_deref(), std::io::stdin())?;
    pack.also = folders;
    Ok(BuildContext { named, ..packed((pack, dockerfile))? })
}

/// The Dockerfile alone, with its name.
pub(super) fn dockerfile(flags: &Build) -> anyhow::Result<(String, String)> {
    if is_address(&flags.context) {
        return Err(anyhow!("only a Dockerfile of this machine can be looked at without a build"));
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

fn is_address(context: &str) -> bool {
    ADDRESSES.iter().any(|start| context.starts_with(start)) && !Path::new(context).exists()
}

/// Parses `--build-context` into the daemon's parameter and the folders to send.
fn named(given: &[String]) -> anyhow::Result<(Map<String, Value>, Vec<Pack>)> {
    let (mut named, mut folders) = (Map::new(), Vec::new());
    for (number, text) in given.iter().enumerate() {
        let (name, value) = text
            .split_once('=')
            .with_context(|| format!("--build-context {text}: give NAME=FOLDER, or an address or image"))?;
        if value.contains("://") || is_address(value) {
            named.insert(name.to_owned(), value.into());
            continue;
        }
        let source = Path::new(value).canonicalize().with_context(|| format!("--build-context {text}"))?;
        let rules = read_rules(&source.join(IGNORE_FILE))?.unwrap_or_default();
        let ignore = Ignore::parse(&rules).map_err(|text| anyhow!(text))?;
        let entry = format!("{NAMED_FOLDERS}/{number}");
        named.insert(name.to_owned(), format!("folder:{entry}").into());
        folders.push(Pack { source, name: Some(entry.into()), ignore, ..Pack::default() });
    }
    Ok((named, folders))
}

fn packed((pack, dockerfile): (Pack, String)) -> anyhow::Result<BuildContext> {
    let (reader, packing) = pack.start();
    let (address, named) = (String::new(), Map::new());
    Ok(BuildContext { address, named, reader: Box::new(reader), dockerfile, packing })
}

/// `build -`: the input is an archive of the context, or a Dockerfile that needs none.
async fn from_input(flags: &Build) -> anyhow::Result<BuildContext> {
    let mut input = tokio::io::stdin();
    let mut first = Vec::new();
    (&mut input).take(BLOCK_BYTES as u64).read_to_end(&mut first).await.context("read the standard input")?;
    if is_archive(&first) {
        let reader = Box::new(AsyncReadExt::chain(std::io::Cursor::new(first), input));
        let dockerfile = flags.file.clone().unwrap_or_default();
        let (address, named) = (String::new(), Map::new());
        return Ok(BuildContext { address, named, reader, dockerfile, packing: Packing::default() });
    }
    if flags.file.is_some() {
        return Err(anyhow!("the standard input is a Dockerfile, and --file names another: leave one out"));
    }
    input.read_to_end(&mut first).await.context("read the standard input")?;
    packed((Pack { texts: vec![(DOCKERFILE.to_owned(), first)], ..Pack::default() }, String::new()))
}

fn is_archive(first: &[u8]) -> bool {
    let is_tar = || tar::Header::from_byte_slice(first).cksum().is_ok_and(|sum| sum == checksum(first));
    COMPRESSED.iter().any(|magic| first.starts_with(magic)) || (first.len() == BLOCK_BYTES && is_tar())
}

/// A header's bytes together, those of the checksum itself taken as blanks.
fn checksum(block: &[u8]) -> u32 {
    let byte = |(at, byte): (usize, &u8)| u32::from(if (148..156).contains(&at) { b' ' } else { *byte });
    block.iter().enumerate().map(byte).sum()
}

/// The folder's archive and the Dockerfile's name in it. One from elsewhere gets a name that no `COPY` sees.
fn folder_pack(folder: PathBuf, file: Option<&str>, input: impl Read) -> anyhow::Result<(Pack, String)> {
    let dockerfile = Dockerfile::find(&folder, file, input)?;
    // Rules that belong to one Dockerfile win over the common ones.
    let own = dockerfile.path.as_deref().map_or(Ok(None), |path| read_rules(&with_suffix(path, IGNORE_FILE)))?;
    let rules = match own {
        Some(rules) => rules,
        None => read_rules(&folder.join(IGNORE_FILE))?.unwrap_or_default(),
    };
    let ignore = Ignore::parse(&rules).map_err(|text| anyhow!(text))?;
    let mut pack = Pack { source: folder, ignore, always: vec![IGNORE_FILE.to_owned()], ..Pack::default() };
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
    /// `None` for one from the standard input.
    path: Option<PathBuf>,
    source: DockerfileSource,
}

enum DockerfileSource {
    /// Relative to the context.
    Inside(String),
    /// Its text.
    Elsewhere(Vec<u8>),
}

impl Dockerfile {
    fn find(folder: &Path, file: Option<&str>, mut input: impl Read) -> anyhow::Result<Self> {
        let path = match file {
            Some("-") => {
                let mut text = Vec::new();
                input.read_to_end(&mut text).context("read the standard input")?;
                return Ok(Self { path: None, source: DockerfileSource::Elsewhere(text) });
            }
            Some(file) => {
                let found = Path::new(file).canonicalize().or_else(|_| folder.join(file).canonicalize());
                found.with_context(|| {
                    format!("unable to prepare context: unable to evaluate symlinks in Dockerfile path: {file}")
                })?
            }
            // The daemon says it when there is none.
            None => [DOCKERFILE, "dockerfile"]
                .into_iter()
                .find_map(|name| folder.join(name).canonicalize().ok())
                .unwrap_or_else(|| folder.join(DOCKERFILE)),
        };
        let source = match path.strip_prefix(folder) {
            Ok(inside) => DockerfileSource::Inside(inside.to_string_lossy().into_owned()),
            Err(_) => DockerfileSource::Elsewhere(std::fs::read(&path).with_context(|| path.display().to_string())?),
        };
        Ok(Self { path: Some(path), source })
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// `None` when there is no such file.
fn read_rules(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read(path) {
        // A comment may be in an old encoding.
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(anyhow!("{}: {error}", path.display())),
    }
}

#[cfg(test)]
#[path = "build_context_tests.rs"]
mod tests;
