//! Build requests, parsed from the attributes of BuildKit's Dockerfile frontend. Pure.

use serde::Deserialize;
use skep_build::{BuildOptions, DockerfileDialect, OutputStyle};
use skep_model::container::Ulimit;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// The only supported BuildKit frontend.
pub(crate) const DOCKERFILE_FRONTEND: &str = "dockerfile.v0";

const DEFAULT_DOCKERFILE: &str = "Dockerfile";

/// A build request from a client that has an open session.
#[derive(Debug, Clone, Default)]
pub struct BuildKitRequest {
    pub session: String,
    pub options: BuildOptions,
    /// The ID of the BuildKit session that serves each of the client's directories, by directory name. Directories not
    /// listed here are served by the request's main `session`.
    pub(crate) directory_sessions: BTreeMap<String, String>,
    /// The name under which the client's session serves the build context directory.
    pub(crate) context_directory: String,
    pub(crate) dockerfile_directory: String,
    /// Whether the Dockerfile is read from a directory on the client, even if the build context is remote.
    pub(crate) has_own_dockerfile: bool,
    /// URL of a remote or uploaded context; empty if the context is a directory on the client.
    pub(crate) address: String,
    /// The additional build contexts by name, each as the client wrote it, such as `docker-image://NAME` or a URL.
    pub(crate) named: BTreeMap<String, String>,
    /// Whether to push the image's tags after the build.
    pub(crate) push: bool,
    pub(crate) output: BuildOutputKind,
    /// A query about the Dockerfile, such as a lint check, to answer instead of running the build.
    pub(crate) question: Option<FrontendSubrequest>,
    /// Warnings for the client about ignored options.
    pub(crate) warnings: Vec<String>,
}

/// The destination of a build's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum BuildOutputKind {
    /// The image is kept in the local image store.
    #[default]
    Image,
    /// The image's files are sent to the client as a directory.
    Directory,
    /// The image's files are sent to the client as a tar archive.
    Tar,
    /// The image is sent to the client as an OCI layout archive that `load` can read.
    Archive,
}

/// Frontend attributes that are ignored because they have no effect on this builder.
const IGNORED_ATTRIBUTES: [&str; 7] =
    ["source", "multi-platform", "frontend.caps", "cmdline", "platform-split", "build-arg-defaults", "sharedkeyhint"];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CacheImport {
    #[serde(default, rename = "Type")]
    kind: String,
    #[serde(default)]
    attrs: BTreeMap<String, String>,
}

impl BuildKitRequest {
    /// Creates the build request for the client session with the ID `session`, from the options of `POST /build`.
    #[must_use]
    pub fn new(session: &str, options: BuildOptions) -> Self {
        Self {
            session: session.to_owned(),
            options: BuildOptions { style: OutputStyle::Events, rules: DockerfileDialect::BuildKit, ..options },
            context_directory: "context".to_owned(),
            dockerfile_directory: "dockerfile".to_owned(),
            has_own_dockerfile: false,
            address: String::new(),
            named: BTreeMap::new(),
            push: false,
            output: BuildOutputKind::Image,
            question: None,
            directory_sessions: BTreeMap::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns the Dockerfile's file name, `Dockerfile` by default.
    pub(crate) fn dockerfile_name(&self) -> &str {
        match self.options.dockerfile.as_str() {
            "" => DEFAULT_DOCKERFILE,
            name => name,
        }
    }

    /// Sets the URL of a remote context, which is used instead of a client directory.
    #[must_use]
    pub fn with_context_url(self, address: &str) -> Self {
        Self { address: address.to_owned(), ..self }
    }

    /// Parses a request from frontend attributes.
    ///
    /// # Errors
    /// An attribute is unknown or has an invalid value.
    pub(crate) fn from_attributes<'a>(
        session: &str,
        attributes: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self> {
        let mut request = Self::new(session, BuildOptions::default());
        for (name, value) in attributes {
            request.set_attribute(name, value)?;
        }
        Ok(request)
    }

    fn set_attribute(&mut self, name: &str, value: &str) -> Result<()> {
        let options = &mut self.options;
        if let Some(argument) = name.strip_prefix("build-arg:") {
            options.build_args.insert(argument.to_owned(), Some(value.to_owned()));
            return Ok(());
        }
        if let Some(label) = name.strip_prefix("label:") {
            options.labels.insert(label.to_owned(), value.to_owned());
            return Ok(());
        }
        if let Some(directory) = name.strip_prefix("local-sessionid:") {
            self.directory_sessions.insert(directory.to_owned(), value.to_owned());
            return Ok(());
        }
        if let Some(context) = name.strip_prefix("context:") {
            self.named.insert(context.to_owned(), value.to_owned());
            return Ok(());
        }
        match name {
            "requestid" => self.question = Some(FrontendSubrequest::parse(value)?),
            "filename" => value.clone_into(&mut options.dockerfile),
            "target" => value.clone_into(&mut options.target),
            "no-cache" if value.is_empty() => options.no_cache = true,
            "no-cache" => {
                options.no_cache = true;
                self.warnings.push(format!("the cache is disabled for every stage, not only for {value}"));
            }
            "image-resolve-mode" => options.pull = value == "pull",
            "platform" => value.clone_into(&mut options.platform),
            "force-network-mode" => value.clone_into(&mut options.network_mode),
            "add-hosts" => options.extra_hosts = parse_extra_hosts(value),
            "shm-size" => {
                options.shm_size = value.parse().map_err(|_| Error::invalid(format!("invalid shm-size {value}")))?;
            }
            "cache-from" => {
                options.cache_from = value.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
            }
            "cache-imports" => self.parse_cache_imports(value)?,
            "contextkey" => value.clone_into(&mut self.context_directory),
            "dockerfilekey" => {
                value.clone_into(&mut self.dockerfile_directory);
                self.has_own_dockerfile = true;
            }
            "ulimit" => options.ulimits = value.split_terminator(',').map(parse_ulimit).collect::<Result<_>>()?,
            "cgroup-parent" | "hostname" if !value.is_empty() => {
                self.warnings.push(format!("{name} is ignored: build steps do not support it"));
            }
            "context" => value.clone_into(&mut self.address),
            "cgroup-parent" | "hostname" => {}
            _ if IGNORED_ATTRIBUTES.contains(&name) || name.starts_with("vcs:") => {}
            _ if name.starts_with("attest:") => {
                self.warnings.push(format!("{name} is ignored: images get no attestations"));
            }
            _ => return Err(Error::not_implemented(format!("the build option {name} is not supported yet"))),
        }
        Ok(())
    }

    fn parse_cache_imports(&mut self, value: &str) -> Result<()> {
        let imports: Vec<CacheImport> =
            serde_json::from_str(value).map_err(|error| Error::invalid(format!("cache-imports: {error}")))?;
        for import in imports {
            self.add_cache_import(&import.kind, import.attrs.get("ref"));
        }
        Ok(())
    }

    /// Adds a registry cache to `cache_from`. Other cache types only produce a warning.
    pub(crate) fn add_cache_import(&mut self, kind: &str, name: Option<&String>) {
        match (kind, name) {
            ("registry", Some(name)) => self.options.cache_from.push(name.clone()),
            (kind, _) => self.warnings.push(format!("a cache of type {kind} is not used")),
        }
    }

    /// Sets the output type, tags and push flag from an exporter's type and attributes.
    ///
    /// # Errors
    /// The output type is not supported.
    pub(crate) fn apply_exporter<'a>(
        &mut self,
        kind: &str,
        attributes: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Result<()> {
        self.output = match kind {
            "" | "moby" | "image" => BuildOutputKind::Image,
            "local" => BuildOutputKind::Directory,
            "tar" => BuildOutputKind::Tar,
            "docker" | "oci" => BuildOutputKind::Archive,
            _ => return Err(Error::not_implemented(format!("the output type {kind} is not supported"))),
        };
        for (name, value) in attributes {
            match (name.as_str(), value.as_str()) {
                ("name", names) => {
                    self.options.tags = names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
                }
                ("push", wanted) => self.push = wanted == "true",
                ("tar", "false") if self.output == BuildOutputKind::Archive => {
                    return Err(Error::not_implemented("an OCI layout is written as one file, not as a directory"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Converts `name=ip,name=ip` to a list of `name:ip`.
fn parse_extra_hosts(text: &str) -> Vec<String> {
    text.split(',').filter(|entry| !entry.is_empty()).map(|entry| entry.replacen('=', ":", 1)).collect()
}

/// A query about a Dockerfile that is answered without building it, which BuildKit calls a frontend subrequest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrontendSubrequest {
    /// Lint warnings for the Dockerfile.
    Lint,
    /// The stages that can be built.
    Targets,
}

impl FrontendSubrequest {
    /// Parses a subrequest ID such as `frontend.lint`.
    ///
    /// # Errors
    /// The subrequest is not supported. The message matches BuildKit's.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match text {
            "frontend.lint" => Ok(Self::Lint),
            "frontend.targets" => Ok(Self::Targets),
            _ => Err(Error::not_implemented(format!("unsupported request {text}"))),
        }
    }
}

/// Parses `name=soft:hard` or `name=limit`.
fn parse_ulimit(text: &str) -> Result<Ulimit> {
    let parse = || {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some(Ulimit {
            name: name.into(),
            soft: soft.parse().ok()?,
            hard: hard.parse().ok()?,
            unknown: UnknownFields::NONE,
        })
    };
    parse().ok_or_else(|| Error::invalid(format!("invalid ulimit {text:?}: use NAME=SOFT[:HARD]")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(attributes: &[(&str, &str)]) -> Result<BuildKitRequest> {
        let attributes: BTreeMap<String, String> =
            attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        BuildKitRequest::from_attributes("s", &attributes)
    }

    #[test]
    fn what_buildx_sends_is_understood() {
        let request = request(&[
            ("filename", "Dockerfile.x"),
            ("target", "t"),
            ("build-arg:A", "1"),
            ("label:l", "v"),
            ("no-cache", ""),
            ("image-resolve-mode", "pull"),
            ("add-hosts", "a=1.2.3.4,b=::1"),
            ("cache-imports", r#"[{"Type":"registry","Attrs":{"ref":"r/c:1"}},{"Type":"gha"}]"#),
            ("force-network-mode", "none"),
            ("vcs:revision", "abc"),
            ("local-sessionid:context", "shared"),
            ("attest:provenance", "mode=min"),
        ])
        .unwrap();
        let options = request.options;
        assert_eq!((options.dockerfile.as_str(), options.target.as_str()), ("Dockerfile.x", "t"));
        assert_eq!(options.build_args["A"].as_deref(), Some("1"));
        assert!(options.no_cache && options.pull);
        assert_eq!(options.extra_hosts, ["a:1.2.3.4", "b:::1"]);
        assert_eq!((options.cache_from, options.network_mode.as_str()), (vec!["r/c:1".to_owned()], "none"));
        assert_eq!(request.directory_sessions["context"], "shared");
        assert_eq!(request.warnings.len(), 2);
    }

    #[test]
    fn what_is_not_done_is_said() {
        assert!(request(&[("requestid", "frontend.outline")]).is_err());
        let mut plain = request(&[]).unwrap();
        let names: BTreeMap<String, String> = [("name".to_owned(), "a,b:2".to_owned())].into();
        plain.apply_exporter("moby", &names).unwrap();
        assert_eq!(plain.options.tags, ["a", "b:2"]);
        plain.apply_exporter("local", &names).unwrap();
        assert_eq!(plain.output, BuildOutputKind::Directory);
        assert!(plain.apply_exporter("registry", &names).is_err());
        let push: BTreeMap<String, String> = [("push".to_owned(), "true".to_owned())].into();
        plain.apply_exporter("image", &push).unwrap();
        assert!(plain.push);
    }
}
