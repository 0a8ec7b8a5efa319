//! Builds an image from a Dockerfile and a context.
//!
//! [`parse`], [`expand`], [`args`] and [`stages`] are pure. [`context_sources`], [`context`], [`fetch`], [`git`],
//! [`copy`], [`layer_paths`] and [`mount_namespace`] work on files. [`cache`] and [`cache_mounts`] hold the caches, and
//! [`execute`] runs the stages. Temporary files live in one directory of the image store, which is removed at the end.
//! Each `RUN` step removes its own container.

mod args;
mod builds;
mod cache;
mod cache_mounts;
mod check;
mod client;
mod context;
mod context_sources;
mod copy;
mod error;
mod execute;
mod expand;
mod fetch;
mod git;
mod layer_paths;
mod limited_reader;
mod mount_namespace;
mod output;
mod parse;
mod ssh_agent;
mod stages;
mod step_containers;

use crate::image::{ImageStore, Platform, TemporaryPath, foreign_platform};
pub use crate::progress::BuildEvent;
use crate::progress::ProgressSender;
pub(crate) use builds::prune;
pub use builds::{Builds, PruneOptions, PruneReport};
pub use cache_mounts::CacheRecord;
pub use check::{LintResult, Target, Warning, check, targets};
pub use client::{AgentStream, BuildClient, SECRET_BYTES_MAX, StaticClient};
pub use context_sources::{Context, NamedContext};
use error::{BuildError, BuildResult};
use execute::Files;
pub(crate) use execute::run::remove_leftovers;
pub use execute::settings::change_config;
use futures_util::future::BoxFuture;
use output::Printer;
pub use output::Style;
use parse::Dockerfile;
use skep_model::image::Reference;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
pub(crate) use step_containers::StepContainers;
use tokio::io::AsyncRead;

/// The inputs of a build: its contexts, its Dockerfile, and the client that supplies secrets and credentials.
pub struct BuildInput {
    pub context: Context,
    /// The Dockerfile's text, if the client sent it separately from the context. Such a client has already applied
    /// `.dockerignore` to the context.
    pub dockerfile: Option<String>,
    /// Named contexts (`--build-context`).
    pub named: BTreeMap<String, NamedContext>,
    pub client: Arc<dyn BuildClient>,
}

impl BuildInput {
    /// Creates the input from a tar stream that contains the Dockerfile.
    #[must_use]
    pub fn of_tar(tar: Box<dyn AsyncRead + Send + Unpin>, client: Arc<dyn BuildClient>) -> Self {
        Self { context: Context::Tar(tar), dockerfile: None, named: BTreeMap::new(), client }
    }
}

/// Selects which of Docker's two builders to imitate where they interpret a Dockerfile differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BuilderRules {
    #[default]
    Classic,
    /// Behaves like BuildKit: `RUN` treats a `VOLUME` as a plain directory, `WORKDIR` creates directories owned by the
    /// current user, `--chown=NAME` uses that user's primary group, and a `COPY` glob may match no files.
    BuildKit,
}

/// The options of a build.
#[derive(Debug, Clone, Default)]
pub struct BuildOptions {
    pub rules: BuilderRules,
    /// Path of the Dockerfile inside the context; empty means `Dockerfile`.
    pub dockerfile: String,
    pub tags: Vec<String>,
    pub build_args: BTreeMap<String, Option<String>>,
    pub labels: BTreeMap<String, String>,
    pub target: String,
    pub no_cache: bool,
    /// Images whose steps can be reused as a cache. They are pulled if necessary.
    pub cache_from: Vec<String>,
    pub pull: bool,
    pub style: Style,
    pub network_mode: String,
    pub extra_hosts: Vec<String>,
    /// A comma-separated list of `os/architecture[/variant]`; empty for the host's platform.
    pub platform: String,
    pub memory_bytes: i64,
    pub cpu_shares: i64,
    pub shm_size: u64,
}

/// Parses a `.dockerignore` file into normalized patterns, in order. Exceptions start with `!`.
///
/// # Errors
/// A pattern is malformed.
pub fn ignore_patterns(text: &str) -> Result<Vec<String>> {
    skep_model::ignore::patterns(text).map_err(Error::invalid)
}

const DEFAULT_DOCKERFILE: &str = "Dockerfile";

/// The images that a build produced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Built {
    /// The ID of the image that received the build's tags. In a multi-platform build, this is the image for the host's
    /// platform, or the first image if there is none for the host.
    pub image: String,
    /// Image IDs for all platforms, in the requested order.
    pub images: Vec<String>,
}

/// Runs a build and sends Docker's step lines or build events to `progress`.
///
/// Dropping the progress receiver cancels the build, which then cleans up.
///
/// # Errors
/// `InvalidArgument` for a bad Dockerfile, context or tag, `NotImplemented` for an unsupported feature, or the failed
/// step's error. Tags are unchanged on failure.
pub fn build(
    builds: &(dyn AsRef<Builds> + Sync),
    input: BuildInput,
    options: BuildOptions,
    progress: ProgressSender,
) -> BoxFuture<'_, Result<Built>> {
    Box::pin(async move {
        let builds = builds.as_ref().clone();
        let runtime = builds.runtime().clone();
        // Spawn a task so that containers are cleaned up even if the caller is cancelled.
        let task = runtime.spawn(async move {
            let mut printer = Printer::new(progress, options.style);
            let result = build_in_temporary(builds, input, options, &mut printer).await;
            if result.is_err() {
                printer.flush_quiet_output().await;
            }
            result
        });
        task.await.map_err(|error| Error::internal(format!("the build was interrupted: {error}")))?.map_err(Error::from)
    })
}

async fn build_in_temporary(
    builds: Builds,
    input: BuildInput,
    options: BuildOptions,
    printer: &mut Printer,
) -> BuildResult<Built> {
    let tags = options.tags.iter().map(|tag| parse_tag(tag)).collect::<BuildResult<Vec<_>>>()?;
    let temporary = builds.images().temporary();
    let result = async {
        let built = receive_and_run(&builds, input, options, &temporary, printer).await?;
        for tag in tags {
            let name = tag.familiar();
            builds.tag(&built.image, &name)?;
            printer.print(format!("Successfully tagged {name}\n")).await?;
        }
        printer.result(&built.image).await?;
        Ok(built)
    };
    let result = result.await;
    // Unlinking many files must not block a runtime thread.
    let removed = tokio::task::spawn_blocking(move || drop(temporary)).await;
    if let Err(error) = removed {
        tracing::warn!(%error, "the build's temporary directory may remain until the next start");
    }
    result
}

async fn receive_and_run(
    builds: &Builds,
    input: BuildInput,
    options: BuildOptions,
    temporary: &TemporaryPath,
    printer: &mut Printer,
) -> BuildResult<Built> {
    let directory = temporary.path();
    // Mode 0700 keeps a context's setuid files away from other users.
    std::fs::DirBuilder::new().mode(0o700).create(directory).map_err(BuildError::io("create a build directory"))?;
    let client = input.client.clone();
    let platforms = parse_platforms(&options.platform)?;
    let (dockerfile, files) = receive(builds, input, &options, directory).await?;
    let files = Arc::new(files);
    let mut images = Vec::new();
    let mut runs_here = 0;
    for (number, platform) in platforms.iter().enumerate() {
        if platforms.len() > 1 {
            printer.set_platform_label(platform);
            printer.print(format!("Building for {platform}\n")).await?;
        }
        if foreign_platform(platform)?.is_empty() {
            runs_here = number;
        }
        let directory = &directory.join(format!("platform-{number}"));
        std::fs::create_dir(directory).map_err(BuildError::io("create a build directory"))?;
        let options = BuildOptions { platform: platform.clone(), ..options.clone() };
        let client = client.clone();
        let dockerfile = dockerfile.clone();
        let files = files.clone();
        let build = execute::Build::new(builds.clone(), options, client, dockerfile, files, directory)?;
        images.push(build.run(printer).await?);
    }
    Ok(Built { image: images[runs_here].clone(), images })
}

/// Validates a comma-separated list of platforms.
///
/// # Errors
/// A platform is unknown.
pub fn check_platforms(list: &str) -> Result<()> {
    parse_platforms(list).map(drop)
}

/// Parses a comma-separated platform list, normalized and deduplicated. An empty list means the host's platform.
fn parse_platforms(list: &str) -> Result<Vec<String>> {
    let mut platforms: Vec<String> = Vec::new();
    for platform in list.split(',').map(str::trim).filter(|platform| !platform.is_empty()) {
        let platform = Platform::parse(platform)?.to_string();
        if !platforms.contains(&platform) {
            platforms.push(platform);
        }
    }
    if platforms.is_empty() {
        platforms.push(String::new());
    }
    Ok(platforms)
}

async fn receive(
    builds: &Builds,
    input: BuildInput,
    options: &BuildOptions,
    directory: &Path,
) -> BuildResult<(Dockerfile, Files)> {
    let name = if options.dockerfile.is_empty() { DEFAULT_DOCKERFILE.to_owned() } else { options.dockerfile.clone() };
    // Parse first, so that an invalid Dockerfile fails before the context is transferred.
    let strict =
        LintingParser { images: builds.images().clone(), arguments: options.build_args.clone(), rules: options.rules };
    let dockerfile = input.dockerfile.map(|text| strict.parse(&text, &name)).transpose()?;
    let received = context_sources::receive(input.context, &directory.join("context")).await?;
    let named = context_sources::receive_named(input.named, &received.tree, directory).await?;
    let context = received.tree;
    if let Some(dockerfile) = dockerfile {
        return Ok((dockerfile, Files { context, named }));
    }
    let read = move || {
        let text = match received.dockerfile {
            Some(text) => text,
            None => context::read_dockerfile(&context, &name)?,
        };
        let dockerfile = strict.parse(&text, &name)?;
        context::apply_ignore(&context, &name)?;
        BuildResult::Ok((dockerfile, Files { context, named }))
    };
    tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| BuildError::io("read the Dockerfile")(std::io::Error::other(error)))?
}

/// A Dockerfile parser that also fails on lint warnings if the Dockerfile has the directive `# check=error=true`.
struct LintingParser {
    images: ImageStore,
    arguments: BTreeMap<String, Option<String>>,
    rules: BuilderRules,
}

impl LintingParser {
    fn parse(&self, text: &str, name: &str) -> BuildResult<Dockerfile> {
        let dockerfile = parse::parse(text, name)?;
        if self.rules == BuilderRules::Classic {
            return Ok(dockerfile);
        }
        let variables = |image: &str| self.images.resolve(image).ok().map(|image| image.config.env);
        let checked = check(text, &self.arguments, &variables);
        if checked.is_strict && !checked.warnings.is_empty() {
            let found = checked.warnings.iter().map(|warning| format!("{} (line {})", warning.rule, warning.line));
            let found = found.collect::<Vec<_>>().join(", ");
            return Err(BuildError::Instruction(format!("lint violation found for rules: {found}")));
        }
        Ok(dockerfile)
    }
}

fn parse_tag(tag: &str) -> BuildResult<Reference> {
    let reference = Reference::parse(tag)?;
    if reference.digest.is_some() {
        return Err(Error::invalid("refusing to create a tag with a digest reference").into());
    }
    Ok(reference.with_default_tag())
}

/// Fuzz target that runs all of the builder's parsers on one input.
#[cfg(fuzzing)]
pub(crate) fn fuzz(input: &str) {
    let _ = parse::parse(input, DEFAULT_DOCKERFILE);
    let (rules, path) = input.split_once('\0').unwrap_or((input, "a/b"));
    if let Ok(rules) = skep_model::ignore::Ignore::parse(rules) {
        let _ = rules.excludes(path);
    }
    let lookup = |name: &str| (name.len() < 3).then(|| name.repeat(2));
    for escape in ['\\', '`'] {
        let _ = expand::word(input, escape, &lookup);
        let _ = expand::words(input, escape, &lookup);
        let _ = expand::text(input, escape, &lookup);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_are_distinguished_by_what_they_are() {
        let check = |list: &str, expect: &[&str]| assert_eq!(parse_platforms(list).unwrap(), expect, "{list}");
        check("", &[""]);
        check("linux/amd64, linux/x86_64,arm64/v8", &["linux/amd64", "linux/arm64"]);
        check("linux/arm,linux/arm/v6", &["linux/arm/v7", "linux/arm/v6"]);
        assert!(parse_platforms("linux/amd64,windows/amd64").is_err());
    }
}
