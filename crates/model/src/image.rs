//! Image metadata and image references.

use crate::container::ContainerConfig;
use crate::error::{Error, Result};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// One entry of an image's layer history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryEntry {
    pub created: Timestamp,
    pub created_by: String,
    pub comment: String,
    pub empty_layer: bool,
    /// Bytes of the layer, 0 for an empty one.
    pub size: u64,
    /// If this history entry is the last step of a local image, that image's tags; otherwise empty.
    pub tags: Vec<String>,
    /// If this history entry is the last step of a local image, that image's id; otherwise `<missing>`.
    pub id: String,
}

/// An image as `inspect` shows it.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageInfo {
    /// `sha256:` and the digest of the config blob.
    pub id: String,
    /// The image's tags as `name:tag` in Docker's short form, such as `busybox:latest`.
    pub repo_tags: Vec<String>,
    /// `name@sha256:...`, known after a pull or push.
    pub repo_digests: Vec<String>,
    pub parent: String,
    pub comment: String,
    pub author: String,
    pub created: Timestamp,
    pub config: ContainerConfig,
    pub architecture: String,
    pub variant: String,
    pub os: String,
    /// Unpacked bytes over all layers.
    pub size: u64,
    /// `sha256:` ids of the unpacked layers, bottom first.
    pub diff_ids: Vec<String>,
    pub last_tag_time: Timestamp,
}

/// A parsed image reference: `[registry/]repository[:tag][@digest]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageReference {
    /// Registry host; `docker.io` if none was given.
    pub registry: String,
    /// The repository path. On docker.io, a name without a slash gets the prefix `library/`.
    pub repository: String,
    pub tag: Option<String>,
    /// Digest in the form `sha256:...`.
    pub digest: Option<String>,
}

const DEFAULT_REGISTRY: &str = "docker.io";
const REFERENCE_LENGTH_MAX: usize = 255;

impl ImageReference {
    /// Parses and normalises a reference without adding a default tag.
    ///
    /// # Errors
    /// The reference is malformed (Docker's `invalid reference format`).
    pub fn parse(text: &str) -> Result<Self> {
        let bad = || Error::invalid("invalid reference format");
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest.to_owned())),
            None => (text, None),
        };
        if digest.as_deref().is_some_and(|d| !is_valid_digest(d)) {
            return Err(bad());
        }
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag.to_owned())),
            _ => (rest, None),
        };
        if tag.as_deref().is_some_and(|t| !is_valid_tag(t)) {
            return Err(bad());
        }
        let (registry, path) = split_registry(name);
        if path.chars().any(|c| c.is_ascii_uppercase()) {
            return Err(Error::invalid(format!(
                "invalid reference format: repository name ({path}) must be lowercase"
            )));
        }
        if path.is_empty() || !path.split('/').all(is_valid_path_component) || !is_valid_registry_host(registry) {
            return Err(bad());
        }
        if name.len() > REFERENCE_LENGTH_MAX {
            return Err(Error::invalid(format!(
                "invalid reference format: repository name must not be more than {REFERENCE_LENGTH_MAX} characters"
            )));
        }
        let repository = if registry == DEFAULT_REGISTRY && !path.contains('/') {
            format!("library/{path}")
        } else {
            path.to_owned()
        };
        Ok(Self { registry: registry.to_owned(), repository, tag, digest })
    }

    /// Splits a stored `REGISTRY/REPOSITORY[:TAG][@DIGEST]` without validation, since the version that stored it may
    /// have accepted more names.
    #[must_use]
    pub fn from_canonical(text: &str) -> Option<Self> {
        let (rest, digest) =
            text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest.to_owned())));
        let (registry, path) = rest.split_once('/')?;
        let (repository, tag) = path.rsplit_once(':').map_or((path, None), |(path, tag)| (path, Some(tag.to_owned())));
        Some(Self { registry: registry.to_owned(), repository: repository.to_owned(), tag, digest })
    }

    /// Adds the tag `latest` if the reference has neither tag nor digest.
    #[must_use]
    pub fn with_default_tag(mut self) -> Self {
        if self.tag.is_none() && self.digest.is_none() {
            self.tag = Some("latest".into());
        }
        self
    }

    /// The name as people write it: `busybox`, `quay.io/a/b`.
    pub fn familiar_name(&self) -> String {
        if self.registry != DEFAULT_REGISTRY {
            return format!("{}/{}", self.registry, self.repository);
        }
        let short = self.repository.strip_prefix("library/").filter(|name| !name.contains('/'));
        short.unwrap_or(&self.repository).to_owned()
    }

    /// Formats the reference in Docker's short form, without the default registry but with its tag and digest.
    pub fn to_familiar_string(&self) -> String {
        let mut text = self.familiar_name();
        if let Some(tag) = &self.tag {
            text.push(':');
            text.push_str(tag);
        }
        if let Some(digest) = &self.digest {
            text.push('@');
            text.push_str(digest);
        }
        text
    }
}

fn split_registry(name: &str) -> (&str, &str) {
    match name.split_once('/') {
        // Repository names are lower case, so a component with upper case is a host.
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" || host.contains(char::is_uppercase) => {
            (if host == "index.docker.io" { DEFAULT_REGISTRY } else { host }, path)
        }
        _ => (DEFAULT_REGISTRY, name),
    }
}

fn is_valid_tag(text: &str) -> bool {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= 128 && text.starts_with(word) && text.chars().all(|c| word(c) || c == '.' || c == '-')
}

fn is_valid_digest(text: &str) -> bool {
    text.strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f')))
}

/// Whether `text` is a host name or IP address (IPv6 in brackets), with an optional port.
fn is_valid_registry_host(text: &str) -> bool {
    let port_of = |port: &str| port.is_empty() || port.strip_prefix(':').is_some_and(is_number);
    if let Some((address, port)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address.parse::<std::net::Ipv6Addr>().is_ok() && port_of(port);
    }
    let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.ends_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    host.split('.').all(is_label) && port_of(port)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

/// Whether `text` is a valid repository path component: lower-case letters and digits separated by one dot, one or two
/// underscores, or dashes.
fn is_valid_path_component(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let mut separators = text.split(is_plain).filter(|separator| !separator.is_empty());
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|b| b == b'-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && separators.all(is_separator)
}

/// Returns the host's architecture as named by images and Go, such as `amd64`.
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(input: &str, familiar: &str) {
        assert_eq!(ImageReference::parse(input).unwrap().with_default_tag().to_familiar_string(), familiar);
    }

    #[test]
    fn familiar_forms() {
        check("busybox", "busybox:latest");
        check("docker.io/library/busybox:1", "busybox:1");
        check("127.0.0.1:5000/a/b", "127.0.0.1:5000/a/b:latest");
        check("localhost/x:1", "localhost/x:1");
        check("user/app", "user/app:latest");
        check("library/foo/bar", "library/foo/bar:latest");
        check("[fd00::1]:5000/a__b/c---d", "[fd00::1]:5000/a__b/c---d:latest");
        check("Reg/app", "Reg/app:latest");
    }

    #[test]
    fn what_was_kept_is_read_by_wider_rules() {
        let kept = |text: &str| ImageReference::from_canonical(text).map(|kept| kept.to_familiar_string());
        assert_eq!(kept("docker.io/library/a:1").as_deref(), Some("a:1"));
        assert_eq!(kept("foo_bar.com:8080/app:1").as_deref(), Some("foo_bar.com:8080/app:1"));
        assert_eq!(kept("h:1/a/b@sha256:12").as_deref(), Some("h:1/a/b@sha256:12"));
        assert_eq!(kept("nothing"), None);
    }

    #[test]
    fn malformed_references_are_refused() {
        for bad in [
            "",
            ":tag",
            "a:b:c",
            "A",
            "a//b",
            "a@sha256:12",
            "-a",
            "a:-t",
            "a/b..c/d",
            "a/b.-c",
            "foo.com:http/bar",
            "foo_bar.com:8080/app",
            &"x".repeat(300),
        ] {
            assert!(ImageReference::parse(bad).is_err(), "{bad}");
        }
    }
}
