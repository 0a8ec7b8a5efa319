//! Provides the file that installs skep on a server: one of a release, checked against its `SHA256SUMS`, or an archive
//! made from this program.

use super::server::HostFacts;
use crate::Edition;
use anyhow::{Context, Result, bail, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use minisign_verify::{PublicKey, Signature};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use url::{Host, Url};

const CHECKSUMS_FILE: &str = "SHA256SUMS";
const SIGNATURE_FILE: &str = "SHA256SUMS.minisig";
const DOWNLOAD_BYTES_MAX: usize = 1 << 30;
/// How long a download may take to connect, or stall.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The installer and the files that it reads, for the archive made from this program.
const INSTALLER_FILES: [(&str, &str); 3] = [
    ("install.sh", include_str!("../../../../../deploy/install.sh")),
    ("skep.service", include_str!("../../../../../deploy/skep.service")),
    ("skep-shutdown.service", include_str!("../../../../../deploy/skep-shutdown.service")),
];

/// One version of skep, and where its files come from.
pub(super) struct Release {
    pub(super) version: String,
    source: Source,
    /// The files that have been loaded, by name.
    loaded: tokio::sync::Mutex<BTreeMap<String, Arc<Artifact>>>,
}

enum Source {
    ThisProgram(Edition),
    /// `checksums` maps each file's name to its SHA-256 in hexadecimal.
    Published {
        location: Location,
        checksums: BTreeMap<String, String>,
    },
}

/// A release archive or Debian package.
pub(super) struct Artifact {
    pub(super) content: Vec<u8>,
    pub(super) sha256: String,
}

impl Release {
    /// Opens the newest release in a directory or at a URL. Without a `location`, the release is this program.
    ///
    /// # Errors
    /// The checksums cannot be read, list no archive, or are not signed with `key`.
    pub(super) async fn open(location: Option<&str>, key: Option<&str>, edition: Edition) -> Result<Self> {
        let key = key.filter(|key| !key.is_empty());
        let Some(text) = location.filter(|text| !text.is_empty()) else {
            ensure!(key.is_none(), "--release-key needs --release: this program itself has no signature");
            return Ok(Self {
                version: OWN_VERSION.to_owned(),
                source: Source::ThisProgram(edition),
                loaded: Default::default(),
            });
        };
        let location = Location::parse(text)?;
        let listed = location.read(CHECKSUMS_FILE).await.context("--release needs a release's files and checksums")?;
        if let Some(key) = key {
            let signature = location.read(SIGNATURE_FILE).await.context("--release-key needs a signed release")?;
            verify_signature(&listed, &String::from_utf8_lossy(&signature), key)?;
        }
        let checksums = parse_checksums(&String::from_utf8_lossy(&listed));
        let versions = checksums.keys().filter_map(|name| Some(name.strip_prefix("skep-")?.split_once("-linux-")?.0));
        let newest = versions.max_by_key(|version| version_order(version));
        let version =
            newest.with_context(|| format!("--release: {CHECKSUMS_FILE} lists no skep-VERSION-linux-* archive"))?;
        Ok(Self {
            version: version.to_owned(),
            source: Source::Published { location, checksums },
            loaded: Default::default(),
        })
    }

    /// Returns the file for a server: the Debian package if it has skep from one, and otherwise the archive.
    ///
    /// # Errors
    /// The release has no file for the server, or the file differs from its checksum.
    pub(super) async fn artifact_for(&self, facts: &HostFacts) -> Result<Arc<Artifact>> {
        let architecture = facts.architecture.as_str();
        let name = file_name(&self.version, architecture, facts.has_package);
        let mut loaded = self.loaded.lock().await;
        if let Some(artifact) = loaded.get(&name) {
            return Ok(artifact.clone());
        }
        let artifact = match &self.source {
            Source::ThisProgram(edition) => {
                let remedy = format!("use --release with a directory or URL that has {name}");
                ensure!(*edition == Edition::Complete, "this program is only the client: {remedy}");
                ensure!(!facts.has_package, "skep is installed there as a Debian package: {remedy}");
                let own = (std::env::consts::OS, std::env::consts::ARCH);
                ensure!(own == ("linux", architecture), "this program is for {} on {}: {remedy}", own.0, own.1);
                Artifact::new(
                    tokio::task::spawn_blocking(pack_this_program).await?.context("cannot pack this program")?,
                )
            }
            Source::Published { location, checksums } => {
                let expected = checksums.get(&name);
                let expected = expected.with_context(|| format!("the release's {CHECKSUMS_FILE} lists no {name}"))?;
                let artifact = Artifact::new(location.read(&name).await?);
                ensure!(artifact.sha256 == *expected, "{name} does not match its checksum: get the release again");
                artifact
            }
        };
        Ok(loaded.entry(name).or_insert_with(|| Arc::new(artifact)).clone())
    }

    /// Whether this release is newer than the daemon that reports `server_version`.
    pub(super) fn is_newer_than(&self, server_version: &str) -> bool {
        version_order(&self.version) > version_order(skep_version(server_version))
    }
}

impl Artifact {
    /// Returns the files in the archive's top directory, by name.
    ///
    /// # Errors
    /// It is no archive.
    pub(super) fn unpack(&self) -> Result<BTreeMap<String, Self>> {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(GzDecoder::new(self.content.as_slice())).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            if entry.header().entry_type().is_file()
                && path.components().count() == 2
                && let Some(name) = path.file_name()
            {
                let mut content = Vec::new();
                entry.read_to_end(&mut content)?;
                files.insert(name.to_string_lossy().into_owned(), Self::new(content));
            }
        }
        Ok(files)
    }

    fn new(content: Vec<u8>) -> Self {
        Self { sha256: hex::encode(Sha256::digest(&content)), content }
    }
}

/// Extracts skep's version from the one that a daemon reports, such as `28.2.2+skep-0.4.0`.
pub(super) fn skep_version(server_version: &str) -> &str {
    server_version.rsplit_once("skep-").map_or(server_version, |(_, version)| version)
}

/// Returns a key that sorts versions by age. A pre-release comes before its release.
fn version_order(version: &str) -> (Vec<u64>, bool, &str) {
    let (numbers, pre_release) = version.split_once('-').unwrap_or((version, ""));
    (numbers.split('.').map(|number| number.parse().unwrap_or(0)).collect(), pre_release.is_empty(), pre_release)
}

fn file_name(version: &str, architecture: &str, is_package: bool) -> String {
    match (is_package, architecture) {
        (false, _) => format!("skep-{version}-linux-{architecture}.tar.gz"),
        (true, "x86_64") => format!("skep_{version}_amd64.deb"),
        (true, "aarch64") => format!("skep_{version}_arm64.deb"),
        (true, _) => format!("skep_{version}_{architecture}.deb"),
    }
}

/// `key` is the text of a public key, or the path of its file.
fn verify_signature(checksums: &[u8], signature: &str, key: &str) -> Result<()> {
    let key = PublicKey::from_base64(key.trim()).or_else(|_| PublicKey::from_file(key));
    let key = key.context("--release-key is neither a public key of minisign nor a file with one")?;
    let verified = Signature::decode(signature).and_then(|signature| key.verify(checksums, &signature, false));
    verified.with_context(|| format!("{CHECKSUMS_FILE} is not signed with that key, so nothing is installed: check the key, and get the release again"))
}

/// Parses the output of `sha256sum`, and skips names that are paths.
fn parse_checksums(text: &str) -> BTreeMap<String, String> {
    let entry = |line: &str| {
        let (checksum, name) = line.split_once(' ')?;
        let name = name.trim().trim_start_matches('*');
        (!name.contains('/')).then(|| (name.to_owned(), checksum.to_ascii_lowercase()))
    };
    text.lines().filter_map(entry).collect()
}

/// Makes an archive with the layout of a release's, which holds this program and the installer.
fn pack_this_program() -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    let header = |size: u64| {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o755);
        header.set_size(size);
        header
    };
    for (name, text) in INSTALLER_FILES {
        archive.append_data(&mut header(text.len() as u64), format!("skep/{name}"), text.as_bytes())?;
    }
    let program = File::open("/proc/self/exe")?;
    archive.append_data(&mut header(program.metadata()?.len()), "skep/skep", program)?;
    Ok(archive.into_inner()?.finish()?)
}

/// The directory or URL that holds a release's files.
enum Location {
    Directory(PathBuf),
    Url(Url),
}

impl Location {
    fn parse(text: &str) -> Result<Self> {
        if !text.contains("://") {
            return Ok(Self::Directory(text.into()));
        }
        let url = Url::parse(text).context("--release: invalid URL")?;
        // The checksums come from the same place, so they do not protect against a changed download.
        if url.scheme() != "https" && !(url.scheme() == "http" && is_loopback(&url)) {
            bail!("--release: the program runs as root, so its URL must be https://; or name a directory");
        }
        Ok(Self::Url(url))
    }

    async fn read(&self, name: &str) -> Result<Vec<u8>> {
        match self {
            Self::Directory(directory) => {
                let path = directory.join(name);
                tokio::fs::read(&path).await.with_context(|| format!("cannot read {}", path.display()))
            }
            Self::Url(base) => {
                let mut url = base.clone();
                url.set_path(&format!("{}/{name}", base.path().trim_end_matches('/')));
                download(url).await.with_context(|| format!("cannot download {name}"))
            }
        }
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

async fn download(url: Url) -> Result<Vec<u8>> {
    let builder = skep_http_client::builder(url.as_str(), None)?.https_only(url.scheme() == "https");
    let builder = builder.connect_timeout(DOWNLOAD_IDLE_TIMEOUT).read_timeout(DOWNLOAD_IDLE_TIMEOUT);
    let mut response = builder.build()?.get(url).send().await?.error_for_status()?;
    let mut content = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(content.len() + chunk.len() <= DOWNLOAD_BYTES_MAX, "it is too large to be part of a release");
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(architecture: &str, has_package: bool) -> HostFacts {
        HostFacts { architecture: architecture.into(), has_package, ..HostFacts::default() }
    }

    /// Lists `names` as files that each contain their own name.
    fn checksums(names: &[&str]) -> String {
        names.iter().map(|name| format!("{}  {name}\n", Artifact::new(name.as_bytes().into()).sha256)).collect()
    }

    async fn refusal(release: &Release, facts: &HostFacts) -> String {
        format!("{:#}", release.artifact_for(facts).await.err().unwrap())
    }

    #[tokio::test]
    async fn a_server_gets_the_newest_intact_file_for_its_architecture() {
        let directory = tempfile::tempdir().unwrap();
        let names = [
            "skep-0.10.0-linux-aarch64.tar.gz",
            "skep_0.10.0_arm64.deb",
            "skep-0.10.0-linux-x86_64.tar.gz",
            "skep-0.9.0-linux-riscv64.tar.gz",
        ];
        names.iter().for_each(|name| std::fs::write(directory.path().join(name), name).unwrap());
        std::fs::write(directory.path().join(names[2]), "damaged").unwrap();
        std::fs::write(directory.path().join(CHECKSUMS_FILE), checksums(&names)).unwrap();
        let release = Release::open(directory.path().to_str(), None, Edition::ClientOnly).await.unwrap();
        assert_eq!(release.artifact_for(&facts("aarch64", false)).await.unwrap().content, names[0].as_bytes());
        assert_eq!(release.artifact_for(&facts("aarch64", true)).await.unwrap().content, names[1].as_bytes());
        assert!(refusal(&release, &facts("x86_64", false)).await.contains("does not match its checksum"));
        assert!(refusal(&release, &facts("riscv64", false)).await.contains("lists no skep-0.10.0-linux-riscv64"));
    }

    #[tokio::test]
    async fn with_a_key_only_checksums_that_minisign_has_signed_with_it_are_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let minisign = |args: &str| {
            let run = std::process::Command::new("minisign").args(args.split(' ')).current_dir(&directory).output();
            assert!(run.unwrap().status.success(), "minisign {args}");
        };
        let opens =
            async |key: &str| Release::open(directory.path().to_str(), Some(key), Edition::ClientOnly).await.is_ok();
        minisign("-G -W -p own.pub -s own.key");
        minisign("-G -W -p other.pub -s other.key");
        let [own, other] = ["own.pub", "other.pub"].map(|name| path(name).to_string_lossy().into_owned());
        std::fs::write(path(CHECKSUMS_FILE), checksums(&["skep-1.0.0-linux-x86_64.tar.gz"])).unwrap();
        assert!(!opens(&own).await, "there is no signature");
        minisign("-S -s own.key -m SHA256SUMS");
        let text = std::fs::read_to_string(&own).unwrap();
        assert!(opens(&own).await && opens(text.lines().last().unwrap()).await && !opens(&other).await);
        std::fs::write(path(CHECKSUMS_FILE), checksums(&["skep-2.0.0-linux-x86_64.tar.gz"])).unwrap();
        assert!(!opens(&own).await, "the checksums have changed");
        assert!(Release::open(None, Some(&own), Edition::Complete).await.is_err());
    }

    #[tokio::test]
    async fn a_release_is_downloaded_but_not_in_the_clear_from_another_host() {
        const NAME: &str = "skep-1.0.0-linux-x86_64.tar.gz";
        let (server, _) = crate::fake_daemon::start_fake_daemon(|request| match request {
            "GET /sha256sums" => (200, "", checksums(&[NAME])),
            _ => (200, "", NAME.to_owned()),
        });
        let release =
            Release::open(Some(&format!("{}/v1/", server.host().replace("tcp:", "http:"))), None, Edition::ClientOnly)
                .await
                .unwrap();
        assert_eq!(release.artifact_for(&facts("x86_64", false)).await.unwrap().content, NAME.as_bytes());
        assert!(Location::parse("http://releases.invalid/").is_err());
    }

    #[tokio::test]
    async fn this_program_is_sent_only_where_it_fits() {
        let client = Release::open(None, None, Edition::ClientOnly).await.unwrap();
        assert!(refusal(&client, &facts(std::env::consts::ARCH, false)).await.contains("only the client"));
        let release = Release::open(None, None, Edition::Complete).await.unwrap();
        assert!(refusal(&release, &facts("s390x", false)).await.contains("linux-s390x.tar.gz"));
        assert!(refusal(&release, &facts(std::env::consts::ARCH, true)).await.contains("Debian package"));
    }

    #[test]
    fn versions_compare_by_their_numbers() {
        let ascending = ["0.3.0", "0.4.0-rc1", "0.4.0", "0.10.0", "1.0.0"];
        assert!(ascending.is_sorted_by_key(|version| version_order(version)));
        assert_eq!(skep_version("28.2.2+skep-0.3.0"), "0.3.0");
    }

    #[test]
    fn an_archive_is_unpacked_for_a_server_without_tar() {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for path in ["skep-1/install.sh", "skep-1/docs/limits.md"] {
            let mut header = tar::Header::new_ustar();
            header.set_size(2);
            archive.append_data(&mut header, path, &b"ok"[..]).unwrap();
        }
        let files = Artifact::new(archive.into_inner().unwrap().finish().unwrap()).unpack().unwrap();
        assert_eq!((files.len(), files["install.sh"].content.as_slice()), (1, &b"ok"[..]));
    }
}
