//! One image of a manifest list, in the format that the Docker client stores. Does no I/O.

use anyhow::{Context, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_registry::media_type::{DOCKER_LIST, OCI_MANIFEST};

/// A manifest list entry: an image's manifest and platform.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ManifestListEntry(pub(crate) Value);

/// Platform fields from `manifest annotate`. Empty fields are left unchanged.
#[derive(Debug, Default)]
pub(crate) struct PlatformAnnotations {
    pub(crate) architecture: String,
    pub(crate) os: String,
    pub(crate) variant: String,
    pub(crate) os_version: String,
    pub(crate) os_features: Vec<String>,
}

impl ManifestListEntry {
    /// Creates an entry from a registry's manifest and the image config, which specifies the platform.
    ///
    /// # Errors
    /// The manifest is not JSON.
    pub(crate) fn new(reference: &str, manifest: &[u8], digest: &str, config: &Value) -> Result<Self> {
        let parsed: Value = serde_json::from_slice(manifest).context("the manifest is not JSON")?;
        let kind = parsed["mediaType"].as_str().unwrap_or(OCI_MANIFEST).to_owned();
        let mut platform = json!({});
        for name in ["architecture", "os", "os.version", "os.features", "variant"] {
            if let Some(value) =
                config.get(name).filter(|value| !matches!(value.as_str(), Some("")) && !value.is_null())
            {
                platform[name] = value.clone();
            }
        }
        let whole = if kind == OCI_MANIFEST { "OCIManifest" } else { "SchemaV2Manifest" };
        Ok(Self(json!({
            "Ref": reference,
            "Descriptor": {"mediaType": kind, "digest": digest, "size": manifest.len(), "platform": platform},
            "Raw": STANDARD.encode(manifest),
            whole: parsed,
        })))
    }

    pub(crate) fn reference(&self) -> &str {
        self.0["Ref"].as_str().unwrap_or_default()
    }

    pub(crate) fn digest(&self) -> &str {
        self.0["Descriptor"]["digest"].as_str().unwrap_or_default()
    }

    pub(crate) fn media_type(&self) -> &str {
        self.0["Descriptor"]["mediaType"].as_str().unwrap_or(OCI_MANIFEST)
    }

    /// Returns the manifest's original bytes.
    ///
    /// # Errors
    /// The stored manifest is corrupt, for example after a manual edit.
    pub(crate) fn manifest_bytes(&self) -> Result<Vec<u8>> {
        STANDARD.decode(self.0["Raw"].as_str().unwrap_or_default()).context("the manifest is damaged")
    }

    /// Returns the digests of the image's config and layers.
    pub(crate) fn blob_digests(&self) -> Vec<String> {
        let manifest = ["SchemaV2Manifest", "OCIManifest"].into_iter().find_map(|name| self.0.get(name));
        let manifest = manifest.unwrap_or(&Value::Null);
        let layers = manifest["layers"].as_array().into_iter().flatten();
        let parts = std::iter::once(&manifest["config"]).chain(layers);
        parts.filter_map(|part| part["digest"].as_str()).map(str::to_owned).collect()
    }

    pub(crate) fn annotate(&mut self, with: &PlatformAnnotations) {
        let platform = &mut self.0["Descriptor"]["platform"];
        for (name, value) in [
            ("architecture", &with.architecture),
            ("os", &with.os),
            ("variant", &with.variant),
            ("os.version", &with.os_version),
        ] {
            if !value.is_empty() {
                platform[name] = value.as_str().into();
            }
        }
        if !with.os_features.is_empty() {
            platform["os.features"] = with.os_features.clone().into();
        }
    }
}

/// Serializes the manifest list for these images.
///
/// # Errors
/// An image has no platform, so clients could never select it.
pub(crate) fn serialize_manifest_list(entries: &[ManifestListEntry]) -> Result<String> {
    let mut parts = Vec::new();
    for entry in entries {
        let descriptor = &entry.0["Descriptor"];
        if ["os", "architecture"]
            .iter()
            .any(|name| descriptor["platform"][*name].as_str().unwrap_or_default().is_empty())
        {
            bail!("manifest {} must have an OS and Architecture to be pushed to a registry", entry.reference());
        }
        let kind = Value::from(entry.media_type());
        let size = &descriptor["size"];
        let digest = Value::from(entry.digest());
        let platform = &descriptor["platform"];
        parts.push(format!("{{\"mediaType\":{kind},\"size\":{size},\"digest\":{digest},\"platform\":{platform}}}"));
    }
    let kind = Value::from(DOCKER_LIST);
    Ok(format!("{{\"schemaVersion\":2,\"mediaType\":{kind},\"manifests\":[{}]}}", parts.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> ManifestListEntry {
        let manifest =
            br#"{"schemaVersion":2,"mediaType":"m","config":{"digest":"sha256:1"},"layers":[{"digest":"sha256:2"}]}"#;
        let config = json!({"architecture": "amd64", "os": "linux", "variant": ""});
        ManifestListEntry::new("docker.io/library/a:1", manifest, "sha256:3", &config).unwrap()
    }

    #[test]
    fn an_image_is_kept_whole() {
        let entry = entry();
        assert_eq!((entry.digest(), entry.media_type()), ("sha256:3", "m"));
        assert_eq!(entry.blob_digests(), ["sha256:1", "sha256:2"]);
        assert_eq!(entry.0["Descriptor"]["platform"], json!({"architecture": "amd64", "os": "linux"}));
        let manifest: Value = serde_json::from_slice(&entry.manifest_bytes().unwrap()).unwrap();
        assert_eq!(manifest, entry.0["SchemaV2Manifest"]);
    }

    #[test]
    fn annotations_choose_who_gets_an_image() {
        let mut arm = entry();
        arm.annotate(&PlatformAnnotations {
            architecture: "arm64".into(),
            variant: "v8".into(),
            ..PlatformAnnotations::default()
        });
        let list: Value = serde_json::from_str(&serialize_manifest_list(&[entry(), arm]).unwrap()).unwrap();
        let platform = json!({"architecture": "arm64", "os": "linux", "variant": "v8"});
        assert_eq!((&list["manifests"][1]["platform"], &list["mediaType"]), (&platform, &json!(DOCKER_LIST)));
        let nameless = ManifestListEntry::new("a", b"{}", "sha256:1", &Value::Null).unwrap();
        assert!(super::serialize_manifest_list(&[nameless]).is_err());
    }
}
