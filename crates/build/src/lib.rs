//! Builds an image from a Dockerfile and a build context. The engine runs the containers, through [`StepRunner`].
//!
//! `execute` runs the stages, and `step_cache`, `cache_mounts` and `context_cache` hold the caches.
//! `context_sources`, `context_tar`, `url_download`, `git`, `copy`, `layer_path_lookup` and
//! `mount_namespace` work on files, whereas `parse`, `variable_expansion`, `build_args` and
//! `stage_dependencies` do no I/O.
//!
//! A build keeps its temporary files in one directory of the image store, and removes it at the end. Each `RUN` step
//! removes its own container.

mod build_args;
mod cache_mounts;
mod client_secrets_and_auth;
mod confinement;
mod context_cache;
mod context_sources;
mod context_tar;
mod copy;
mod engine_traits;
mod error;
mod execute;
#[cfg(fuzzing)]
pub mod fuzzing;
mod git;
mod image_builder;
mod layer_path_lookup;
mod lint;
mod mount_namespace;
mod output;
mod parse;
mod size_limited_reader;
mod ssh_agent;
mod stage_dependencies;
mod step_cache;
mod url_download;
mod variable_expansion;

pub use cache_mounts::CacheMountInfo;
pub use client_secrets_and_auth::{BuildClient, SECRET_BYTES_MAX, SshAgentStream, StaticCredentialsBuildClient};
pub use confinement::{BuildConfinement, ImagePolicy};
pub use context_sources::{BuildContextSource, NamedBuildContext};
pub use engine_traits::{ImageCatalog, RunningStep, StepExit, StepOutput, StepRunner};
use error::{BuildError, BuildResult};
use execute::BuildContexts;
pub use execute::config_instructions::apply_config_changes;
use futures_util::future::BoxFuture;
pub use image_builder::{ImageBuilder, PruneOptions, PruneReport, prune_build_cache};
pub use lint::{BuildTarget, LintResult, LintWarning, lint_dockerfile, list_build_targets};
pub use output::OutputStyle;
use output::ProgressPrinter;
use parse::Dockerfile;
pub use skep_image::progress::BuildEvent;
use skep_image::progress::ProgressSender;
use skep_image::{ImageStore, Platform, TemporaryPath, non_host_platform_or_empty};
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use tokio::io::AsyncRead;

/// The inputs of a build: its contexts, its Dockerfile, and the client that supplies secrets and credentials.
pub struct BuildInput {
    pub context: BuildContextSource,
    /// The Dockerfile's text, if the client sent it separately from the context. Such a client has already applied
    /// `.dockerignore` to the context.
    pub dockerfile: Option<String>,
    /// Named contexts (`--build-context`).
    pub named: BTreeMap<String, NamedBuildContext>,
    pub client: Arc<dyn BuildClient>,
}

impl BuildInput {
    /// Creates the input from a tar stream that contains the Dockerfile.
    #[must_use]
    pub fn from_tar(tar: Box<dyn AsyncRead + Send + Unpin>, client: Arc<dyn BuildClient>) -> Self {
        Self { context: BuildContextSource::Tar(tar), dockerfile: None, named: BTreeMap::new(), client }
    }
}

/// Selects which of Docker's two builders to imitate where they interpret a Dockerfile differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DockerfileDialect {
    /// Builds every stage up to the target, also those that the target does not use.
    #[default]
    Classic,
    /// Behaves like BuildKit: `RUN` treats a `VOLUME` as a plain directory, `WORKDIR` creates directories owned by the
    /// current `USER`, `--chown=NAME` uses that user's primary group, and a `COPY` glob that matches no files is not an
    /// error.
    BuildKit,
}

/// The options of a build.
#[derive(Debug, Clone, Default)]
pub struct BuildOptions {
    pub rules: DockerfileDialect,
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
    pub style: OutputStyle,
    pub network_mode: String,
    pub extra_hosts: Vec<String>,
    /// A comma-separated list of `os/architecture[/variant]`; empty for the host's platform.
    pub platform: String,
    /// The limits of each `RUN` step.
    pub resources: skep_model::container::Resources,
    pub shm_size: u64,
    pub ulimits: Vec<skep_model::container::Ulimit>,
    pub confinement: Option<BuildConfinement>,
}

/// Parses a `.dockerignore` file into normalized patterns, in order. Exceptions start with `!`.
///
/// # Errors
/// A pattern is malformed.
pub fn parse_dockerignore(text: &str) -> Result<Vec<String>> {
    skep_model::dockerignore::parse_patterns(text).map_err(Error::invalid)
}

const DEFAULT_DOCKERFILE: &str = "Dockerfile";

/// The images that a build produced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuiltImages {
    /// The ID of the image that received the build's tags. In a multi-platform build, this is the image for the host's
    /// platform, or the first image if there is none for the host.
    pub image: String,
    /// Image IDs for all platforms, in the requested order.
    pub images: Vec<String>,
}

/// Runs a build and sends its output to `progress`, either as the text lines of Docker's classic builder or as
/// structured build events.
///
/// Dropping the progress receiver cancels the build, which then cleans up.
///
/// # Errors
/// `InvalidArgument` for a bad Dockerfile, context or tag, `NotImplemented` for an unsupported feature, or the failed
/// step's error. Tags are unchanged on failure.
pub fn build_image(
    builds: &(dyn AsRef<ImageBuilder> + Sync),
    input: BuildInput,
    options: BuildOptions,
    progress: ProgressSender,
) -> BoxFuture<'_, Result<BuiltImages>> {
    Box::pin(async move {
        let builds = builds.as_ref().clone();
        let runtime = builds.tokio_runtime().clone();
        // Spawn a task so that containers are cleaned up even if the caller is cancelled.
        let task = runtime.spawn(async move {
            let mut printer = ProgressPrinter::new(progress, options.style);
            let result = build_in_temp_dir(builds, input, options, &mut printer).await;
            if result.is_err() {
                printer.print_suppressed_output().await;
            }
            result
        });
        task.await.map_err(|error| Error::internal(format!("the build was interrupted: {error}")))?.map_err(Error::from)
    })
}

async fn build_in_temp_dir(
    builds: ImageBuilder,
    input: BuildInput,
    options: BuildOptions,
    printer: &mut ProgressPrinter,
) -> BuildResult<BuiltImages> {
    let tags = options.tags.iter().map(|tag| parse_tag(tag)).collect::<BuildResult<Vec<_>>>()?;
    let temporary = builds.images().new_temp_path();
    let result = async {
        let built = receive_context_and_build(&builds, input, options, &temporary, printer).await?;
        builds.emit_create_event(&built.image);
        for tag in tags {
            let name = tag.to_familiar_string();
            builds.tag_image(&built.image, &name)?;
            printer.print(format!("Successfully tagged {name}\n")).await?;
        }
        printer.print_image_id_if_quiet(&built.image).await?;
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

async fn receive_context_and_build(
    builds: &ImageBuilder,
    input: BuildInput,
    options: BuildOptions,
    temporary: &TemporaryPath,
    printer: &mut ProgressPrinter,
) -> BuildResult<BuiltImages> {
    let directory = temporary.path();
    // Mode 0700 keeps a context's setuid files away from other users.
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .map_err(BuildError::wrap_io_error("create a build directory"))?;
    let client = input.client.clone();
    let platforms = parse_platforms(&options.platform)?;
    let (dockerfile, files) = receive_build_input(builds, input, &options, directory).await?;
    let files = Arc::new(files);
    let mut images = Vec::new();
    let mut runs_here = 0;
    for (number, platform) in platforms.iter().enumerate() {
        if platforms.len() > 1 {
            printer.set_platform_label(platform);
            printer.print(format!("Building for {platform}\n")).await?;
        }
        if non_host_platform_or_empty(platform)?.is_empty() {
            runs_here = number;
        }
        let directory = &directory.join(format!("platform-{number}"));
        std::fs::create_dir(directory).map_err(BuildError::wrap_io_error("create a build directory"))?;
        let options = BuildOptions { platform: platform.clone(), ..options.clone() };
        let client = client.clone();
        let dockerfile = dockerfile.clone();
        let files = files.clone();
        let build = execute::BuildInProgress::new(builds.clone(), options, client, dockerfile, files, directory)?;
        images.push(build.build_image(printer).await?);
    }
    Ok(BuiltImages { image: images[runs_here].clone(), images })
}

/// Validates a comma-separated list of platforms.
///
/// # Errors
/// A platform is unknown.
pub fn validate_platforms(list: &str) -> Result<()> {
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

async fn receive_build_input(
    builds: &ImageBuilder,
    input: BuildInput,
    options: &BuildOptions,
    directory: &Path,
) -> BuildResult<(Dockerfile, BuildContexts)> {
    let name = if options.dockerfile.is_empty() { DEFAULT_DOCKERFILE.to_owned() } else { options.dockerfile.clone() };
    // Parse first, so that an invalid Dockerfile fails before the context is transferred.
    let strict = LintingDockerfileParser {
        images: builds.images().clone(),
        arguments: options.build_args.clone(),
        rules: options.rules,
    };
    let dockerfile = input.dockerfile.map(|text| strict.parse(&text, &name)).transpose()?;
    let received = context_sources::fetch_build_context(input.context, &directory.join("context")).await?;
    let named = context_sources::receive_named_contexts(input.named, &received.tree, directory).await?;
    let context = received.tree;
    if let Some(dockerfile) = dockerfile {
        return Ok((dockerfile, BuildContexts { context, named }));
    }
    let read = move || {
        let text = match received.dockerfile {
            Some(text) => text,
            None => context_tar::read_dockerfile(&context, &name)?,
        };
        let dockerfile = strict.parse(&text, &name)?;
        context_tar::apply_dockerignore(&context, &name)?;
        BuildResult::Ok((dockerfile, BuildContexts { context, named }))
    };
    tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| BuildError::wrap_io_error("read the Dockerfile")(std::io::Error::other(error)))?
}

/// A Dockerfile parser that also fails on lint warnings if the Dockerfile has the directive `# check=error=true`.
struct LintingDockerfileParser {
    images: ImageStore,
    arguments: BTreeMap<String, Option<String>>,
    rules: DockerfileDialect,
}

impl LintingDockerfileParser {
    fn parse(&self, text: &str, name: &str) -> BuildResult<Dockerfile> {
        let dockerfile = parse::parse_dockerfile(text, name)?;
        if self.rules == DockerfileDialect::Classic {
            return Ok(dockerfile);
        }
        let variables = |image: &str| self.images.resolve(image).ok().map(|image| image.config.env);
        let checked = lint_dockerfile(text, &self.arguments, &variables);
        if checked.is_strict && !checked.warnings.is_empty() {
            let found = checked.warnings.iter().map(|warning| format!("{} (line {})", warning.rule, warning.line));
            let found = found.collect::<Vec<_>>().join(", ");
            return Err(BuildError::Instruction(format!("lint violation found for rules: {found}")));
        }
        Ok(dockerfile)
    }
}

fn parse_tag(tag: &str) -> BuildResult<ImageReference> {
    let reference = ImageReference::parse(tag)?;
    if reference.digest.is_some() {
        return Err(Error::invalid("refusing to create a tag with a digest reference").into());
    }
    Ok(reference.with_default_tag())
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
