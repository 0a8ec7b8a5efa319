//! JSON types for image manifests, indexes and archive manifests.

use super::config::{ImageConfig, deserialize_null_as_default};
use super::error::{ImageError, ImageResult};
use serde::{Deserialize, Serialize};
use skep_model::image::ImageInfo;
use skep_registry::Digest;
pub(crate) use skep_registry::media_type::{DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST};
use std::collections::BTreeMap;
use std::fmt;

pub(crate) const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
pub(crate) const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
pub(crate) const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
pub(crate) const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

/// The annotation that holds an image's full name in an OCI layout.
pub(crate) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotation that should hold a tag but in practice often holds a full name.
pub(crate) const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// Maximum nesting depth of OCI indexes.
pub(crate) const NESTING_MAX: usize = 4;

/// An OCI content descriptor: the media type, digest and size of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    #[serde(default, deserialize_with = "deserialize_null_as_default", skip_serializing_if = "Option::is_none")]
    pub(crate) platform: Option<Platform>,
    #[serde(default, deserialize_with = "deserialize_null_as_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
}

/// Creates a descriptor without a platform or annotations.
pub(crate) fn new_descriptor(media_type: &str, digest: &Digest, size: u64) -> Descriptor {
    let platform = None;
    let annotations = BTreeMap::new();
    Descriptor { media_type: media_type.to_owned(), digest: digest.clone(), size, platform, annotations }
}

/// The platform of a manifest in an index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    pub(crate) architecture: String,
    pub(crate) os: String,
    #[serde(deserialize_with = "deserialize_null_as_default", skip_serializing_if = "String::is_empty")]
    pub(crate) variant: String,
}

/// An image manifest, which lists the config and layers of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) config: Descriptor,
    #[serde(default, deserialize_with = "deserialize_null_as_default")]
    pub(crate) layers: Vec<Descriptor>,
}

/// A manifest list or OCI index: images for several platforms, or the content of an OCI layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ManifestList {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    #[serde(default, deserialize_with = "deserialize_null_as_default")]
    pub(crate) manifests: Vec<Descriptor>,
}

/// A parsed manifest body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ManifestOrList {
    Image(Manifest),
    List(ManifestList),
}

/// Parses a manifest or a manifest list, distinguishing them by their fields.
pub(crate) fn parse_manifest_or_list(body: &[u8]) -> ImageResult<ManifestOrList> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct ManifestTypeFields {
        #[serde(default)]
        schema_version: u32,
        #[serde(default)]
        manifests: Option<serde::de::IgnoredAny>,
    }
    let bad = |e: serde_json::Error| ImageError::Archive(format!("manifest: {e}"));
    let shape: ManifestTypeFields = serde_json::from_slice(body).map_err(bad)?;
    if shape.schema_version == 1 {
        return Err(ImageError::Archive(
            "manifest: schema version 1 is not supported; the image must be pushed again by a newer client".into(),
        ));
    }
    if shape.manifests.is_some() {
        return serde_json::from_slice(body).map(ManifestOrList::List).map_err(bad);
    }
    serde_json::from_slice(body).map(ManifestOrList::Image).map_err(bad)
}

pub(crate) fn nesting_error() -> ImageError {
    ImageError::Archive("image indexes are nested too deeply".into())
}

impl ManifestList {
    /// Returns the manifest that best matches the platform `wanted`. Among compatible CPU variants, the highest is
    /// chosen, such as `arm/v7` over `arm/v6`. An entry without a platform, such as a nested index, comes last.
    pub(crate) fn best_match_for_platform(&self, wanted: &Platform) -> Option<&Descriptor> {
        let runs = wanted.compatible_variants();
        let rank = |descriptor: &Descriptor| {
            let Some(offered) = descriptor.platform.clone().map(Platform::normalize) else { return Some(runs.len()) };
            let is_same = offered.os == wanted.os && offered.architecture == wanted.architecture;
            runs.iter().position(|variant| *variant == offered.variant).filter(|_| is_same)
        };
        let ranked = self.manifests.iter().filter_map(|descriptor| Some((rank(descriptor)?, descriptor)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, descriptor)| descriptor)
    }
}

/// Returns the level of the x86-64 instruction set that this CPU has, from 1 to 4.
#[cfg(target_arch = "x86_64")]
fn host_amd64_level() -> usize {
    use std::arch::is_x86_feature_detected as has;
    let levels = [
        has!("sse4.2") && has!("ssse3") && has!("popcnt"),
        has!("avx2") && has!("bmi2") && has!("fma") && has!("movbe"),
        has!("avx512bw") && has!("avx512cd") && has!("avx512dq") && has!("avx512vl"),
    ];
    1 + levels.into_iter().take_while(|is_present| *is_present).count()
}

#[cfg(not(target_arch = "x86_64"))]
fn host_amd64_level() -> usize {
    1
}

/// Architecture aliases, as (alias, canonical name, implied variant).
const ALIASES: [(&str, &str, &str); 8] = [
    ("x86_64", "amd64", ""),
    ("x86-64", "amd64", ""),
    ("aarch64", "arm64", ""),
    ("armhf", "arm", "v7"),
    ("armel", "arm", "v6"),
    ("i386", "386", ""),
    ("i486", "386", ""),
    ("i686", "386", ""),
];
/// Architectures that are recognised without an `os/` prefix.
const ARCHITECTURES: [&str; 9] = ["amd64", "arm64", "arm", "386", "ppc64le", "s390x", "riscv64", "loong64", "mips64le"];

/// Returns Go's name for an architecture that may have the kernel's.
pub(crate) fn canonical_architecture(name: &str) -> &str {
    ALIASES.iter().find(|(alias, ..)| *alias == name).map_or(name, |(_, canonical, _)| canonical)
}

impl Platform {
    /// Returns the platform that an image declares.
    pub(crate) fn from_image_config(config: &ImageConfig) -> Self {
        let architecture = config.architecture.clone();
        let os = config.os.clone();
        Self { architecture, os, variant: config.variant.clone() }
    }

    /// Normalizes the platform for comparison. The default variant of a 64-bit architecture is dropped, and `arm`
    /// without a variant becomes `arm/v7`.
    fn normalize(mut self) -> Self {
        self.architecture.make_ascii_lowercase();
        self.variant.make_ascii_lowercase();
        if let Some((_, architecture, variant)) = ALIASES.iter().find(|(alias, ..)| *alias == self.architecture) {
            (*architecture).clone_into(&mut self.architecture);
            if self.variant.is_empty() {
                (*variant).clone_into(&mut self.variant);
            }
        }
        if self.variant.starts_with(|first: char| first.is_ascii_digit()) {
            self.variant.insert(0, 'v');
        }
        match (self.architecture.as_str(), self.variant.as_str()) {
            ("amd64", "v1") | ("arm64", "v8") => self.variant.clear(),
            ("arm", "") => "v7".clone_into(&mut self.variant),
            _ => {}
        }
        self
    }

    /// Returns the variants whose binaries run on this platform, best first.
    fn compatible_variants(&self) -> Vec<String> {
        if self.architecture == "amd64" && self.variant.is_empty() {
            // The lowest comes first, because nodes with other CPUs copy the image from this one.
            let higher = (2..=host_amd64_level()).map(|level| format!("v{level}"));
            return [String::new()].into_iter().chain(higher).collect();
        }
        let Some(highest) = self.variant.strip_prefix('v').and_then(|number| number.parse::<u32>().ok()) else {
            return vec![self.variant.clone()];
        };
        let lowest = match self.architecture.as_str() {
            "arm" => 5,
            "amd64" => 1,
            "arm64" => 8,
            _ => highest,
        };
        let named = (lowest..=highest).rev();
        named.map(|number| Self { variant: format!("v{number}"), ..self.clone() }.normalize().variant).collect()
    }

    /// Parses `os[/architecture[/variant]]` or `architecture[/variant]`. Empty text means the host's platform.
    pub fn parse(text: &str) -> Result<Self, skep_model::Error> {
        let here = skep_model::image::host_architecture();
        let mut parts = text.split('/').filter(|part| !part.is_empty()).peekable();
        let is_architecture = |word: &&str| {
            let word = word.to_ascii_lowercase();
            ARCHITECTURES.contains(&word.as_str()) || ALIASES.iter().any(|(alias, ..)| *alias == word)
        };
        let os = match parts.next_if(|word| !is_architecture(word)) {
            Some(os) => os.to_ascii_lowercase(),
            None => "linux".to_owned(),
        };
        let architecture = parts.next().unwrap_or(here);
        let variant = parts.next().unwrap_or_default();
        if os != "linux" || parts.next().is_some() {
            return Err(skep_model::Error::invalid(format!(
                "\"{text}\": unknown operating system or architecture: invalid argument"
            )));
        }
        Ok(Self { os, architecture: architecture.to_owned(), variant: variant.to_owned() }.normalize())
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.variant.is_empty() { "" } else { "/" };
        write!(f, "{}/{}{slash}{}", self.os, self.architecture, self.variant)
    }
}

/// Normalizes a platform string. Returns an empty string for the host's platform.
pub fn non_host_platform_or_empty(text: &str) -> Result<String, skep_model::Error> {
    let wanted = Platform::parse(text)?;
    let here = Platform::parse("")?;
    Ok(if wanted == here { String::new() } else { wanted.to_string() })
}

/// Whether the image matches the platform `os/architecture`.
#[must_use]
pub fn matches_platform(image: &ImageInfo, platform: &str) -> bool {
    let architecture = image.architecture.clone();
    let os = image.os.clone();
    let variant = image.variant.clone();
    let own = Platform { architecture, os, variant }.normalize();
    Platform::parse(platform).is_ok_and(|wanted| {
        let runs = wanted.compatible_variants();
        own.architecture.is_empty()
            || own.architecture == wanted.architecture && (own.variant.is_empty() || runs.contains(&own.variant))
    })
}

/// One image's entry in the `manifest.json` of a Docker archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerArchiveManifestEntry {
    pub(crate) config: String,
    #[serde(default, deserialize_with = "deserialize_null_as_default")]
    pub(crate) repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "deserialize_null_as_default")]
    pub(crate) layers: Vec<String>,
    #[serde(default, deserialize_with = "deserialize_null_as_default", skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(architecture: &str, variant: &str) -> Descriptor {
        let platform = Platform { architecture: architecture.into(), os: "linux".into(), variant: variant.into() };
        Descriptor {
            media_type: OCI_MANIFEST.into(),
            digest: Digest::compute(format!("{architecture}{variant}").as_bytes()),
            size: 1,
            platform: Some(platform),
            annotations: BTreeMap::new(),
        }
    }

    fn check(platform: &str, expect: Option<&str>) {
        check_of(&[("arm", "v6"), ("arm", "v7"), ("amd64", "")], platform, expect);
    }

    fn check_of(offered: &[(&str, &str)], platform: &str, expect: Option<&str>) {
        let manifests = offered.iter().map(|(architecture, variant)| descriptor(architecture, variant)).collect();
        let list = ManifestList { schema_version: 2, media_type: OCI_INDEX.into(), manifests };
        let chosen = list.best_match_for_platform(&Platform::parse(platform).unwrap()).map(|d| d.digest.clone());
        assert_eq!(chosen, expect.map(|word| Digest::compute(word.as_bytes())), "{platform}");
    }

    #[test]
    fn the_manifest_for_a_platform_is_found() {
        check("linux/amd64", Some("amd64"));
        check("linux/x86_64", Some("amd64"));
        check("linux/arm/v7", Some("armv7"));
        check("linux/arm", Some("armv7"));
        check("amd64", Some("amd64"));
        check("linux/armel", Some("armv6"));
        check("linux/s390x", None);
        assert!(Platform::parse("windows/amd64").is_err());
        assert_eq!(Platform::parse("").unwrap().os, "linux");
    }

    #[test]
    fn the_best_that_runs_wins_not_the_first() {
        let levels = [("amd64", "v3"), ("amd64", "v2"), ("amd64", "")];
        check_of(&levels, "linux/amd64", Some("amd64"));
        check_of(&levels, "linux/amd64/v2", Some("amd64v2"));
        check_of(&levels[..1], "linux/amd64/v2", None);
        check_of(&levels[..2], "linux/amd64", (host_amd64_level() >= 2).then_some("amd64v2"));
        check_of(&[("amd64", "v5")], "linux/amd64", None);
        let arm = [("arm", "v5"), ("arm", "v7"), ("arm", "v6")];
        check_of(&arm, "linux/arm", Some("armv7"));
        check_of(&arm, "linux/arm/v6", Some("armv6"));
        check_of(&arm[..1], "linux/arm/v7", Some("armv5"));
        check_of(&[("arm64", "")], "linux/arm64/v8", Some("arm64"));
        check_of(&[("arm64", "v8")], "linux/aarch64", Some("arm64v8"));
        check_of(&[("x86_64", "")], "linux/amd64", Some("x86_64"));
    }

    #[test]
    fn lists_and_images_are_distinguished_and_old_ones_refused() {
        assert!(matches!(
            parse_manifest_or_list(br#"{"schemaVersion":2,"manifests":[]}"#).unwrap(),
            ManifestOrList::List(_)
        ));
        let digest = Digest::compute(b"x");
        let image = format!(r#"{{"schemaVersion":2,"config":{{"digest":"{digest}","size":1}},"layers":null}}"#);
        assert!(matches!(parse_manifest_or_list(image.as_bytes()).unwrap(), ManifestOrList::Image(_)));
        assert!(
            parse_manifest_or_list(br#"{"schemaVersion":1,"fsLayers":[]}"#)
                .unwrap_err()
                .to_string()
                .contains("version 1")
        );
        assert!(parse_manifest_or_list(b"{}").is_err());
    }
}
