//! Downloads the URL of an `ADD` instruction.

use super::copy::SourceTree;
use super::error::{BuildError, BuildResult};
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

/// Maximum size of a downloaded file.
const FILE_BYTES_MAX: u64 = 16 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The read timeout of a download.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;
/// Mode of a downloaded file: accessible only to its owner, as in Docker.
const FILE_MODE: u32 = 0o600;
/// The temporary file name of a download until it is copied.
pub(crate) const CONTENT: &str = "content";

/// A file downloaded for `ADD`, stored under the name [`CONTENT`] in its own temporary directory.
#[derive(Debug)]
pub(crate) struct DownloadedFile {
    pub(crate) tree: SourceTree,
    /// The last segment of the URL's path; empty if there is none.
    pub(crate) name: String,
}

/// Whether an `ADD` source is an HTTP(S) URL. The caller must check for Git repositories separately.
pub(crate) fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

/// Creates `directory` and downloads `url` into it. `checksum` is the expected `sha256:` digest of the content.
pub(crate) async fn download_add_source(
    url: &str,
    directory: &Path,
    checksum: Option<&str>,
) -> BuildResult<DownloadedFile> {
    let failed = |what: String| BuildError::Instruction(format!("ADD failed: {what}"));
    let parsed = url::Url::parse(url).map_err(|error| failed(format!("parse {url:?}: {error}")))?;
    if let Some(checksum) = checksum {
        validate_checksum(checksum).map_err(failed)?;
    }
    let name = file_name_from_url(&parsed);
    std::fs::create_dir(directory).map_err(BuildError::wrap_io_error("create a directory for ADD"))?;
    let path = directory.join(CONTENT);
    let (modified, digest) = download_to_file(parsed, &path).await.map_err(failed)?;
    if let Some(expected) = checksum
        && expected != digest
    {
        return Err(failed(format!("digest mismatch for {url}: {digest} (expected: {expected})")));
    }
    let directory = directory.to_owned();
    let finish = move || {
        let doing = || format!("write {}", path.display());
        let file = std::fs::File::options().write(true).open(&path).map_err(BuildError::wrap_io_error(doing()))?;
        let mode = std::os::unix::fs::PermissionsExt::from_mode(FILE_MODE);
        file.set_permissions(mode).map_err(BuildError::wrap_io_error(doing()))?;
        file.set_modified(modified).map_err(BuildError::wrap_io_error(doing()))?;
        SourceTree::open(&directory, false)
    };
    let tree = tokio::task::spawn_blocking(finish)
        .await
        .map_err(|error| BuildError::wrap_io_error("keep the file of ADD")(std::io::Error::other(error)))??;
    Ok(DownloadedFile { tree, name })
}

/// Returns the percent-decoded last segment of the URL's path.
fn file_name_from_url(url: &url::Url) -> String {
    let path = percent_decode_str(url.path()).decode_utf8_lossy().into_owned();
    let name = path.rsplit('/').next().unwrap_or_default();
    if matches!(name, "." | "..") || name.contains('\0') { String::new() } else { name.to_owned() }
}

fn validate_checksum(checksum: &str) -> Result<(), String> {
    let is_digest =
        |hex: &str| hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    match checksum.strip_prefix("sha256:") {
        Some(hex) if is_digest(hex) => Ok(()),
        _ => Err(format!("invalid checksum {checksum}: only sha256:<64 hexadecimal digits> is supported")),
    }
}

/// Downloads `url` to `path`. Returns its `Last-Modified` time and the digest of the content.
async fn download_to_file(url: url::Url, path: &Path) -> Result<(SystemTime, String), String> {
    let explain = |error: reqwest::Error| format!("{error}: {}", skep_http_client::failure_reason(&error));
    let client = skep_http_client::builder(url.as_str(), None)
        .map_err(|error| error.message)?
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(reqwest::redirect::Policy::limited(REDIRECTS_MAX))
        .build()
        .map_err(explain)?;
    let mut response = client.get(url.clone()).send().await.map_err(explain)?;
    if !response.status().is_success() {
        return Err(format!("failed to GET {url} with status {}", response.status()));
    }
    let modified = response
        .headers()
        .get("last-modified")
        .and_then(|value| chrono::DateTime::parse_from_rfc2822(value.to_str().ok()?).ok())
        .map_or(SystemTime::UNIX_EPOCH, SystemTime::from);
    let write = |error: std::io::Error| format!("write {}: {error}", path.display());
    let mut file = File::create_new(path).await.map_err(write)?;
    let mut size = 0_u64;
    let mut hasher = Sha256::new();
    while let Some(piece) = response.chunk().await.map_err(explain)? {
        size += piece.len() as u64;
        if size > FILE_BYTES_MAX {
            return Err(format!("{url} has more than {FILE_BYTES_MAX} bytes"));
        }
        hasher.update(&piece);
        file.write_all(&piece).await.map_err(write)?;
    }
    file.flush().await.map_err(write)?;
    Ok((modified, format!("sha256:{}", hex::encode(hasher.finalize()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_called_as_people_read_its_address() {
        let check = |path: &str, expect: &str| {
            assert_eq!(file_name_from_url(&url::Url::parse(&format!("http://h/{path}")).unwrap()), expect, "{path}");
        };
        check("d/a%20b.tar?x=1", "a b.tar");
        check("d/", "");
        check("", "");
        check("%2e%2e%2fetc%2fpasswd", "passwd");
        check("x%2f..", "");
        check("a%00b", "");
    }
}
