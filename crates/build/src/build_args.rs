//! Build arguments: `--build-arg` values, `ARG` declarations and their scopes. Pure.

use skep_model::Timestamp;
use skep_model::image::host_architecture;
use std::collections::{BTreeMap, BTreeSet};

/// The HTTP proxy build arguments, which a Dockerfile can use without an `ARG` instruction. They appear in the image
/// history only if an `ARG` declares them.
const PREDEFINED: [&str; 10] = [
    "HTTP_PROXY",
    "http_proxy",
    "HTTPS_PROXY",
    "https_proxy",
    "FTP_PROXY",
    "ftp_proxy",
    "ALL_PROXY",
    "all_proxy",
    "NO_PROXY",
    "no_proxy",
];

/// The build argument that fixes image creation times (in Unix seconds) for reproducible builds.
const EPOCH: &str = "SOURCE_DATE_EPOCH";

#[derive(Debug, Clone, Default)]
pub(crate) struct BuildArgs {
    given: BTreeMap<String, String>,
    /// Arguments declared before the first `FROM`, with their expanded defaults.
    global: BTreeMap<String, Option<String>>,
    /// Arguments declared in the current stage.
    stage: BTreeMap<String, Option<String>>,
    ever_declared: BTreeSet<String>,
}

impl BuildArgs {
    /// Creates the build arguments from `given`, the `--build-arg` values of the API request. A `None` value means that
    /// the variable is unset in the client's environment.
    pub(crate) fn new(given: &BTreeMap<String, Option<String>>, platform: &str) -> Self {
        let given = given.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
        let global =
            automatic_platform_args(platform).into_iter().map(|(name, value)| (name.to_owned(), Some(value))).collect();
        Self { given, global, ..Self::default() }
    }

    pub(crate) fn declare_global(&mut self, name: &str, default: Option<String>) {
        self.ever_declared.insert(name.to_owned());
        self.global.insert(name.to_owned(), default);
    }

    pub(crate) fn declare_in_stage(&mut self, name: &str, default: Option<String>) {
        self.ever_declared.insert(name.to_owned());
        self.stage.insert(name.to_owned(), default);
    }

    /// Returns the names of all arguments declared so far.
    pub(crate) fn declared_names(&self) -> Vec<String> {
        self.ever_declared.iter().cloned().collect()
    }

    /// Returns a global argument's value, for expanding `FROM` and the defaults of other global arguments.
    pub(crate) fn global_value(&self, name: &str) -> Option<String> {
        let default = self.global.get(name)?;
        self.given.get(name).cloned().or_else(|| default.clone())
    }

    /// Whether the argument is declared before the first `FROM` or is an automatic platform argument.
    pub(crate) fn is_global(&self, name: &str) -> bool {
        self.global.contains_key(name)
    }

    /// Whether the argument is available without an `ARG` declaration.
    pub(crate) fn is_predefined(name: &str) -> bool {
        PREDEFINED.contains(&name)
    }

    /// Returns the build arguments visible in the current stage. Arguments that share a name with one of the stage's
    /// environment variables (`env`) are left out, because `ENV` overrides `ARG`.
    pub(crate) fn visible_in_stage(&self, env: &[String]) -> BTreeMap<String, String> {
        let names = self.stage.keys().map(String::as_str).chain(PREDEFINED);
        names
            .filter(|name| !env.iter().any(|entry| entry.split_once('=').is_some_and(|(key, _)| key == *name)))
            .filter_map(|name| Some((name.to_owned(), self.value(name)?)))
            .collect()
    }

    fn value(&self, name: &str) -> Option<String> {
        if let Some(given) = self.given.get(name) {
            return Some(given.clone());
        }
        let default = self.stage.get(name).cloned().flatten();
        default.or_else(|| self.stage.get(name).and_then(|_| self.global.get(name).cloned().flatten()))
    }

    /// Whether the argument's value appears in the image history and therefore affects the cache key.
    pub(crate) fn is_recorded_in_image_history(&self, name: &str) -> bool {
        !PREDEFINED.contains(&name) || self.ever_declared.contains(name)
    }

    /// Returns the image creation time set by `SOURCE_DATE_EPOCH`, if any.
    pub(crate) fn source_date_epoch(&self) -> Option<Timestamp> {
        let seconds: i64 = self.given.get(EPOCH)?.parse().ok()?;
        Some(Timestamp(seconds.checked_mul(1_000_000_000)?))
    }

    /// Returns the arguments that were passed but never declared.
    pub(crate) fn undeclared_names(&self) -> Vec<&str> {
        let names = self.given.keys().map(String::as_str);
        let is_for_builder = |name: &str| name.starts_with("BUILDKIT_") || name == EPOCH;
        let names = names.filter(|name| !PREDEFINED.contains(name) && !is_for_builder(name));
        names.filter(|name| !self.ever_declared.contains(*name)).collect()
    }
}

/// Returns the automatic platform arguments such as `TARGETARCH`. `platform` is `os[/arch[/variant]]` or empty.
fn automatic_platform_args(platform: &str) -> Vec<(&'static str, String)> {
    let native = host_architecture();
    let mut parts = platform.split('/').filter(|part| !part.is_empty());
    let os = parts.next().unwrap_or("linux").to_owned();
    let arch = parts.next().unwrap_or(native).to_owned();
    let variant = parts.next().unwrap_or_default().to_owned();
    let target = if variant.is_empty() { format!("{os}/{arch}") } else { format!("{os}/{arch}/{variant}") };
    vec![
        ("BUILDARCH", native.to_owned()),
        ("BUILDOS", "linux".to_owned()),
        ("BUILDPLATFORM", format!("linux/{native}")),
        ("BUILDVARIANT", String::new()),
        ("TARGETARCH", arch),
        ("TARGETOS", os),
        ("TARGETPLATFORM", target),
        ("TARGETVARIANT", variant),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(given: &[(&str, &str)]) -> BuildArgs {
        let given = given.iter().map(|(k, v)| ((*k).to_owned(), Some((*v).to_owned()))).collect();
        BuildArgs::new(&given, "")
    }

    fn some(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn a_global_argument_is_seen_in_a_stage_only_after_a_declaration() {
        let mut args = args(&[]);
        args.declare_global("v", some("1"));
        assert_eq!(args.global_value("v"), some("1"));
        assert!(args.visible_in_stage(&[]).is_empty());
        args.declare_in_stage("v", None);
        assert_eq!(args.visible_in_stage(&[]).get("v"), Some(&"1".to_owned()));
    }

    #[test]
    fn the_command_line_beats_defaults_and_env_beats_both() {
        let mut args = args(&[("v", "cli")]);
        args.declare_in_stage("v", some("default"));
        assert_eq!(args.visible_in_stage(&[]).get("v"), Some(&"cli".to_owned()));
        assert!(args.visible_in_stage(&["v=env".to_owned()]).is_empty());
    }

    #[test]
    fn proxies_need_no_declaration_and_stay_out_of_the_history() {
        let mut args = args(&[("http_proxy", "p"), ("nope", "x")]);
        assert_eq!(args.visible_in_stage(&[]).get("http_proxy"), Some(&"p".to_owned()));
        assert!(!args.is_recorded_in_image_history("http_proxy"));
        assert_eq!(args.undeclared_names(), vec!["nope"]);
        args.declare_in_stage("http_proxy", None);
        assert!(args.is_recorded_in_image_history("http_proxy"));
    }

    #[test]
    fn what_is_for_the_builder_needs_no_declaration() {
        let args = args(&[("BUILDKIT_INLINE_CACHE", "1"), ("SOURCE_DATE_EPOCH", "1700000000")]);
        assert!(args.undeclared_names().is_empty());
        assert_eq!(args.source_date_epoch(), Some(Timestamp(1_700_000_000_000_000_000)));
        assert_eq!(self::args(&[("SOURCE_DATE_EPOCH", "today")]).source_date_epoch(), None);
    }

    #[test]
    fn the_platform_is_known_globally() {
        let args = BuildArgs::new(&BTreeMap::new(), "linux/arm/v7");
        assert_eq!(args.global_value("TARGETPLATFORM"), some("linux/arm/v7"));
        assert_eq!(args.global_value("TARGETVARIANT"), some("v7"));
        assert!(args.global_value("BUILDARCH").is_some());
    }
}
