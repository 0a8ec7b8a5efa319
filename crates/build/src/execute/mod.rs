//! Executes a Dockerfile's stages and steps.
//!
//! [`BuildInProgress`] holds the state shared by all stages. Each required stage has a [`StageBuilder`], and all run
//! concurrently on one task. A stage waits for the stages it is based on or copies from.

mod cache_lookup;
pub(super) mod config_instructions;
mod copy_add_workdir;
mod history_entry;
mod pull;
mod run_instruction;
mod run_mounts;
mod source_date;
mod stage;

use super::DockerfileDialect;
use super::build_args::BuildArgs;
use super::client_secrets_and_auth::BuildClient;
use super::context_sources::{self, ResolvedNamedContext};
use super::copy::SourceTree;
use super::error::{BuildError, BuildResult};
use super::output::{ProgressPrinter, short_id};
use super::parse::{BuildStep, Dockerfile, Instruction, Stage};
use super::step_cache::StepCache;
use super::variable_expansion::{self, ExpandError};
use super::{BuildOptions, stage_dependencies};
use crate::ImageBuilder;
use crate::layer_path_lookup::{MergedLayerEntry, find_in_layers};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use skep_image::{NewImage, NewLayer};
use skep_model::container::ContainerConfig;
use skep_model::image::ImageInfo;
use skep_os::now;
use stage::StageBuilder;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The shell for shell-form commands, unless `SHELL` overrides it.
const DEFAULT_SHELL: [&str; 2] = ["/bin/sh", "-c"];

/// The state of a running build, shared by its stages.
pub(crate) struct BuildInProgress<'a> {
    builds: ImageBuilder,
    options: BuildOptions,
    client: Arc<dyn BuildClient>,
    escape: char,
    stages: Vec<Stage>,
    /// Each stage's base image name, after variable expansion.
    images: Vec<String>,
    /// `ARG`s before the first FROM.
    globals: Vec<BuildStep>,
    args: BuildArgs,
    files: Arc<BuildContexts>,
    /// The parent of the steps' temporary directories.
    directory: &'a Path,
    directories_made: AtomicUsize,
    cache: Mutex<StepCache>,
    /// The `--cache-from` images, whose steps can be reused.
    sources: Vec<ImageInfo>,
    /// A channel that publishes the status of each stage, by stage index; `None` for stages that this build skips.
    outcomes: Vec<Option<watch::Sender<StageStatus>>>,
    /// Cancelled when a stage fails, to stop the other stages.
    stopped: CancellationToken,
}

/// The build context and the named contexts.
pub(crate) struct BuildContexts {
    pub(crate) context: SourceTree,
    /// Named contexts, by their normalised names.
    pub(crate) named: BTreeMap<String, ResolvedNamedContext>,
}

/// The status of a stage.
#[derive(Debug, Clone, Default)]
enum StageStatus {
    #[default]
    Pending,
    Built(Arc<StageImageAndConfig>),
    Failed,
}

/// A stage's current image and config, on which the next step builds.
#[derive(Debug, Clone, Default)]
struct StageImageAndConfig {
    /// The current image's ID; `None` for `scratch`.
    image: Option<String>,
    /// The image below all steps of this build; `None` for `scratch`.
    base_image: Option<String>,
    /// The platform of a stage that is based on `scratch`; empty for the host's platform.
    platform: String,
    config: ContainerConfig,
    author: String,
    /// Whether this stage has its own `CMD` instruction. `ENTRYPOINT` clears a command inherited from the base image,
    /// but not one set in the same stage.
    has_own_cmd: bool,
}

impl StageImageAndConfig {
    fn from_image(image: ImageInfo) -> Self {
        let base_image = Some(image.id.clone());
        Self { image: Some(image.id), base_image, config: image.config, author: image.author, ..Self::default() }
    }

    fn image_id(&self) -> &str {
        self.image.as_deref().unwrap_or_default()
    }

    /// Returns the value that identifies the parent image in the next step's cache key. This is the current image's ID,
    /// or the platform if the stage is still at `scratch`.
    fn parent_id_for_cache_key(&self) -> &str {
        self.image.as_deref().unwrap_or(&self.platform)
    }

    fn shell(&self) -> Vec<String> {
        self.config.shell.clone().unwrap_or_else(|| DEFAULT_SHELL.map(str::to_owned).to_vec())
    }
}

/// The history entry and file system changes that one build step adds to the image.
struct StepToCommit {
    created_by: String,
    layer: Option<NewLayer>,
    /// The cache keys under which the result is stored.
    keys: Vec<String>,
}

impl<'a> BuildInProgress<'a> {
    pub(crate) fn new(
        builds: ImageBuilder,
        options: BuildOptions,
        client: Arc<dyn BuildClient>,
        dockerfile: Dockerfile,
        files: Arc<BuildContexts>,
        directory: &'a Path,
    ) -> BuildResult<Self> {
        let cache = Mutex::new(StepCache::load(builds.images().root_dir(), options.cache_prefix()));
        let mut args = BuildArgs::new(&options.build_args, &options.platform);
        for step in &dockerfile.global_args {
            declare_global_arg(&mut args, step, dockerfile.escape)?;
        }
        let expanded = |stage: &Stage| expand_global_args(&args, &stage.image, dockerfile.escape);
        let images = dockerfile.stages.iter().map(expanded).collect::<BuildResult<Vec<_>>>()?;
        let outcomes = dockerfile.stages.iter().map(|_| None).collect();
        Ok(Self {
            builds,
            options,
            client,
            escape: dockerfile.escape,
            stages: dockerfile.stages,
            images,
            globals: dockerfile.global_args,
            args,
            files,
            directory,
            directories_made: AtomicUsize::new(0),
            cache,
            sources: Vec::new(),
            outcomes,
            stopped: CancellationToken::new(),
        })
    }

    /// Builds the target stage and returns its image ID.
    pub(crate) async fn build_image(mut self, printer: &mut ProgressPrinter) -> BuildResult<String> {
        self.load_cache_from_images(printer).await?;
        let built = self.build_target_stage(printer).await;
        // Cache the successful steps even if a later one failed.
        self.save_step_cache();
        let image = built?;
        printer.print(format!("Successfully built {}\n", short_id(&image))).await?;
        Ok(image)
    }

    async fn build_target_stage(&mut self, printer: &mut ProgressPrinter) -> BuildResult<String> {
        let mut order = stage_dependencies::required_stages(&self.stages, &self.images, &self.options.target)?;
        let target = *order.last().ok_or(BuildError::NoImage)?;
        if self.options.rules == DockerfileDialect::Classic {
            order = (0..=target).collect();
        }
        for index in &order {
            self.outcomes[*index] = Some(watch::Sender::default());
        }
        let labels = self.label_flags_to_build_step();
        let count = self.globals.len()
            + usize::from(labels.is_some())
            + order.iter().map(|index| 1 + self.stages[*index].steps.len()).sum::<usize>();
        for (number, step) in self.globals.iter().enumerate() {
            printer.print(format_step_header(number + 1, count, step)).await?;
        }
        let (outputs, lanes) = printer.create_stage_outputs(order.len(), &self.stopped);
        let mut number = self.globals.len();
        let mut builders = Vec::new();
        for (index, output) in order.iter().zip(outputs) {
            let labels = labels.as_ref().filter(|_| *index == target);
            let mut builder = StageBuilder::new(self, *index, labels.cloned(), output, number, count);
            builder.is_target = *index == target;
            builders.push(builder);
            number += 1 + self.stages[*index].steps.len();
        }
        let (built, ()) = tokio::join!(self.run_stages(builders), printer.forward_stage_output(lanes));
        let declared = built?;
        self.warn_of_unused_args(&declared, printer).await?;
        let state = self.wait_for_stage(target).await?;
        let image = state.image.clone().ok_or(BuildError::NoImage)?;
        self.warn_of_volumes_on_files(&state, printer).await?;
        Ok(image)
    }

    /// Runs all stages concurrently; the first error cancels the others. Returns the build arguments declared in any
    /// stage.
    async fn run_stages(&self, builders: Vec<StageBuilder<'_>>) -> BuildResult<Vec<String>> {
        let mut running: FuturesUnordered<_> = builders.into_iter().map(StageBuilder::build_stage).collect();
        let mut declared = Vec::new();
        let mut failure = None;
        // Await every stage: dropping one would leak its container.
        while let Some((index, result)) = running.next().await {
            let outcome = match result {
                Ok((state, args)) => {
                    declared.extend(args);
                    StageStatus::Built(Arc::new(state))
                }
                Err(error) => {
                    self.stopped.cancel();
                    let is_first = matches!(failure, None | Some(BuildError::Cancelled));
                    if is_first {
                        failure = Some(error);
                    }
                    StageStatus::Failed
                }
            };
            if let Some(sender) = &self.outcomes[index] {
                sender.send_replace(outcome);
            }
        }
        failure.map_or(Ok(declared), Err)
    }

    /// Whether the stage is part of this build.
    fn includes_stage(&self, stage: usize) -> bool {
        self.outcomes.get(stage).is_some_and(Option::is_some)
    }

    /// Waits for a stage to finish and returns its final state.
    async fn wait_for_stage(&self, stage: usize) -> BuildResult<Arc<StageImageAndConfig>> {
        let Some(sender) = self.outcomes.get(stage).and_then(Option::as_ref) else { return Err(BuildError::NoImage) };
        let mut outcome = sender.subscribe();
        let reached = outcome.wait_for(|outcome| !matches!(outcome, StageStatus::Pending)).await;
        match reached.as_deref() {
            Ok(StageStatus::Built(state)) => Ok(Arc::clone(state)),
            // The failed stage reports the actual error.
            Ok(StageStatus::Failed | StageStatus::Pending) | Err(_) => Err(BuildError::Cancelled),
        }
    }

    /// Looks up a named build context.
    fn find_named_context(&self, name: &str) -> Option<&ResolvedNamedContext> {
        self.files.named.get(&context_sources::normalize_context_name(name)).filter(|_| !self.files.named.is_empty())
    }

    fn expand_global_args(&self, text: &str) -> BuildResult<String> {
        expand_global_args(&self.args, text, self.escape)
    }

    /// Converts the `--label` options to a final `LABEL` step for the target stage.
    fn label_flags_to_build_step(&self) -> Option<BuildStep> {
        if self.options.labels.is_empty() {
            return None;
        }
        let pairs: Vec<_> = self
            .options
            .labels
            .iter()
            .map(|(k, v)| (quote_to_prevent_expansion(k), quote_to_prevent_expansion(v)))
            .collect();
        let texts: Vec<_> = self.options.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        Some(BuildStep { line: 0, text: format!("LABEL {}", texts.join(" ")), instruction: Instruction::Label(pairs) })
    }

    async fn warn_of_unused_args(&self, declared: &[String], printer: &mut ProgressPrinter) -> BuildResult<()> {
        let unused: Vec<&str> = self
            .args
            .undeclared_names()
            .into_iter()
            .filter(|name| !declared.iter().any(|known| known == name))
            .collect();
        if unused.is_empty() {
            return Ok(());
        }
        printer.warn(&format!("One or more build-args [{}] were not consumed", unused.join(" "))).await
    }

    /// Such a volume is no error, because the image starts if a file is mounted there.
    async fn warn_of_volumes_on_files(
        &self,
        state: &StageImageAndConfig,
        printer: &mut ProgressPrinter,
    ) -> BuildResult<()> {
        let layers = self.builds.images().layer_dirs(state.image_id())?;
        for path in &state.config.volumes {
            // A path that the image lacks is created at the start.
            if matches!(find_in_layers(&layers, path), Ok(MergedLayerEntry::File(_))) {
                let reason = "cannot mount volume over existing file. Name its directory instead";
                printer.warn(&format!("VOLUME {path}: {reason}")).await?;
            }
        }
        Ok(())
    }

    fn lock_step_cache(&self) -> MutexGuard<'_, StepCache> {
        // Poisoning is harmless: entries are inserted in one step.
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves the step cache. A failure is only logged, because it merely slows later builds.
    fn save_step_cache(&self) {
        if let Err(error) = self.lock_step_cache().save() {
            tracing::warn!(%error, "cannot save the build cache");
        }
    }

    /// Returns a unique path for a step's directory, without creating it.
    fn next_step_dir_path(&self) -> PathBuf {
        let number = self.directories_made.fetch_add(1, Ordering::Relaxed) + 1;
        self.directory.join(format!("step-{number}"))
    }
}

fn declare_global_arg(args: &mut BuildArgs, step: &BuildStep, escape: char) -> BuildResult<()> {
    let Instruction::Arg(pairs) = &step.instruction else { return Ok(()) };
    for (name, default) in pairs {
        let default = default.as_deref().map(|text| expand_global_args(args, text, escape)).transpose()?;
        args.declare_global(name, default);
    }
    Ok(())
}

fn expand_global_args(args: &BuildArgs, text: &str, escape: char) -> BuildResult<String> {
    let lookup = |name: &str| args.global_value(name);
    variable_expansion::expand_word(text, escape, &lookup).map_err(wrap_expansion_error(text))
}

fn format_step_header(number: usize, count: usize, step: &BuildStep) -> String {
    format!("Step {number}/{count} : {}\n", step.text)
}

/// Whether the instruction needs the image's file system rather than only its config.
fn instruction_needs_rootfs(instruction: &Instruction) -> bool {
    matches!(instruction, Instruction::Run(_) | Instruction::Transfer(_) | Instruction::Workdir(_))
}

impl BuildInProgress<'_> {
    fn new_image_for_step(&self, state: &StageImageAndConfig, created_by: String, layer: Option<NewLayer>) -> NewImage {
        NewImage {
            parent: state.image.clone(),
            platform: state.platform.clone(),
            layer,
            config: state.config.clone(),
            created: self.args.source_date_epoch().unwrap_or_else(now),
            created_by,
            comment: String::new(),
            author: state.author.clone(),
        }
    }
}

fn wrap_expansion_error(text: &str) -> impl FnOnce(ExpandError) -> BuildError {
    let word = text.to_owned();
    move |source| BuildError::Expand { word, source }
}

/// Quotes `text` so that Dockerfile variable expansion leaves it unchanged.
fn quote_to_prevent_expansion(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\"'\"'"))
}

fn random_container_id() -> String {
    hex::encode(rand::random::<[u8; 6]>())
}

/// Removes a build step's temporary directory on a blocking thread. If that fails, the directory is removed when the
/// build ends.
async fn remove_step_directory(path: PathBuf) {
    let removed = tokio::task::spawn_blocking(move || std::fs::remove_dir_all(path)).await;
    if !matches!(removed, Ok(Ok(()))) {
        tracing::debug!(?removed, "cannot remove a build step's directory before the end of the build");
    }
}
