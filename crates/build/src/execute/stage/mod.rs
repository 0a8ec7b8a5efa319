//! Builds one stage, from its `FROM` to its last step.

mod batched_image_writes;

use super::config_instructions::{self, ImageConfigEditor};
use super::{
    BuildInProgress, StageImageAndConfig, StepToCommit, format_step_header, history_entry, instruction_needs_rootfs,
    random_container_id, wrap_expansion_error,
};
use crate::build_args::BuildArgs;
use crate::context_sources::ResolvedNamedContext;
use crate::error::{BuildError, BuildResult};
use crate::output::StageProgressReporter;
use crate::parse::{self, BuildStep, Instruction, ShellOrExecCommand};
use crate::{stage_dependencies, step_cache, variable_expansion};
use skep_image::non_host_platform_or_empty;

/// The `PATH` for images that do not set one.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The name of the empty base image.
const SCRATCH: &str = "scratch";

/// Executes one stage of a running build.
pub(super) struct StageBuilder<'b> {
    pub(super) build: &'b BuildInProgress<'b>,
    pub(super) index: usize,
    /// Whether this stage's image is the result of the build.
    pub(super) is_target: bool,
    pub(super) args: BuildArgs,
    pub(super) output: StageProgressReporter,
    pub(super) pending: batched_image_writes::UnsavedImageChain,
    /// Whether the current step was a cache hit.
    pub(super) was_cached: bool,
    /// The final `LABEL` step generated from `--label`.
    labels: Option<BuildStep>,
    /// The number of the current step, which is the `N` in the `Step N/M` output.
    number: usize,
    count: usize,
    /// How many of this stage's steps have been reported to the client as started. It is shown as the `2` in `[builder
    /// 2/5]`.
    shown: usize,
}

/// A stage's index and result: its final state and the build arguments it declared.
pub(super) type StageResult = (usize, BuildResult<(StageImageAndConfig, Vec<String>)>);

impl<'b> StageBuilder<'b> {
    pub(super) fn new(
        build: &'b BuildInProgress<'b>,
        index: usize,
        labels: Option<BuildStep>,
        output: StageProgressReporter,
        number: usize,
        count: usize,
    ) -> Self {
        Self {
            build,
            index,
            is_target: false,
            args: build.args.clone(),
            output,
            pending: batched_image_writes::UnsavedImageChain::default(),
            was_cached: false,
            labels,
            number,
            count,
            shown: 0,
        }
    }

    /// Builds the stage. Steps that succeeded before a failure stay cached.
    pub(super) async fn build_stage(mut self) -> StageResult {
        let built = Box::pin(self.run_steps()).await;
        if built.is_err()
            && let Err(error) = self.store_unsaved_images().await
        {
            tracing::debug!(%error, "cannot cache the steps before the failed one");
        }
        (self.index, built.map(|state| (state, self.args.declared_names())))
    }

    async fn run_steps(&mut self) -> BuildResult<StageImageAndConfig> {
        let build = self.build;
        let stage = &build.stages[self.index];
        let base = build.images[self.index].as_str();
        let parent = stage_dependencies::find_stage_by_name(&build.stages, self.index, base)
            .filter(|stage| build.includes_stage(*stage));
        let parent = parent.filter(|_| build.find_named_context(base).is_none());
        let parent = match parent {
            Some(parent) => Some(StageImageAndConfig::clone(&*build.wait_for_stage(parent).await?)),
            None => None,
        };
        let text = self.next_step_header(&stage.from);
        self.output.print(text).await?;
        self.report_step_started(&format!("FROM {base}")).await?;
        let found = self.resolve_base_image(base, parent).await;
        let mut state = self.report_step_finished(found).await?;
        self.print_image_id(&state).await?;
        self.run_onbuild_triggers(&mut state).await?;
        let labels = self.labels.take();
        for step in stage.steps.iter().chain(&labels) {
            if instruction_needs_rootfs(&step.instruction) {
                self.flush_unsaved_images(&mut state).await?;
            }
            let text = self.next_step_header(step);
            self.print_or_buffer(text).await?;
            self.execute_step(step, &mut state).await.map_err(|error| error.with_line_number(step.line))?;
            self.print_image_id(&state).await?;
        }
        self.flush_unsaved_images(&mut state).await?;
        if self.is_target {
            build.apply_source_date(&mut state).await?;
        }
        if let Some(image) = &state.image {
            self.output.report_image_id(image).await?;
        }
        Ok(state)
    }

    fn next_step_header(&mut self, step: &BuildStep) -> String {
        self.number += 1;
        format_step_header(self.number, self.count, step)
    }

    /// Emits the start event of a step, such as `[builder 2/5] RUN make`.
    async fn report_step_started(&mut self, text: &str) -> BuildResult<()> {
        let build = self.build;
        let stage = &build.stages[self.index];
        let steps = 1 + stage.steps.iter().filter(|step| instruction_needs_rootfs(&step.instruction)).count();
        self.shown = (self.shown + 1).min(steps);
        let label = match (&stage.name, build.stages.len()) {
            (_, 1) => String::new(),
            (Some(name), _) => format!("{name} "),
            (None, _) => format!("stage-{} ", self.index),
        };
        self.was_cached = false;
        self.output.report_step_started(&format!("{label}{}/{steps}", self.shown), text).await
    }

    async fn report_step_finished<T>(&mut self, result: BuildResult<T>) -> BuildResult<T> {
        self.output.report_step_finished(self.was_cached, result.as_ref().err()).await?;
        result
    }

    /// Returns a stage's initial image and config, taken from the base that its `FROM` names: `scratch`, an image or an
    /// earlier stage. In the last case, `parent` holds that stage's final state.
    async fn resolve_base_image(
        &mut self,
        name: &str,
        parent: Option<StageImageAndConfig>,
    ) -> BuildResult<StageImageAndConfig> {
        let build = self.build;
        let stage = &build.stages[self.index];
        if name.is_empty() {
            let message = format!("base name ({}) should not be blank", stage.image);
            return Err(BuildError::Instruction(message));
        }
        let platform = match &stage.platform {
            Some(platform) => build.expand_global_args(platform)?,
            None => build.options.platform.clone(),
        };
        let mut state = match parent {
            Some(state) => StageImageAndConfig { has_own_cmd: false, ..state },
            None if name == SCRATCH => StageImageAndConfig {
                platform: non_host_platform_or_empty(&platform)?,
                ..StageImageAndConfig::default()
            },
            None => match build.find_named_context(name) {
                Some(ResolvedNamedContext::Files(tree)) => {
                    let layer = build.builds.images().commit_upper_dir(None, tree.path()).await?;
                    let mut state = StageImageAndConfig {
                        platform: non_host_platform_or_empty(&platform)?,
                        ..StageImageAndConfig::default()
                    };
                    let created_by = format!("FROM {name}");
                    self.commit_step(&mut state, StepToCommit { created_by, layer: Some(layer), keys: Vec::new() })
                        .await?;
                    state
                }
                Some(ResolvedNamedContext::Image(image)) => StageImageAndConfig::from_image(
                    self.find_or_pull_image(image, &platform, build.options.pull).await?,
                ),
                None => {
                    StageImageAndConfig::from_image(self.find_or_pull_image(name, &platform, build.options.pull).await?)
                }
            },
        };
        state.config.open_stdin = false;
        state.config.stdin_once = false;
        if !state.config.env.iter().any(|entry| entry.starts_with("PATH=")) {
            state.config.env.push(DEFAULT_PATH.to_owned());
        }
        Ok(state)
    }

    /// Runs the base image's `ONBUILD` instructions and clears them from the config.
    async fn run_onbuild_triggers(&mut self, state: &mut StageImageAndConfig) -> BuildResult<()> {
        let triggers = std::mem::take(&mut state.config.on_build);
        if triggers.is_empty() {
            return Ok(());
        }
        let plural = if triggers.len() == 1 { "" } else { "s" };
        self.output.print(format!("# Executing {} build trigger{plural}\n", triggers.len())).await?;
        for trigger in &triggers {
            let step = parse::parse_onbuild_trigger(trigger)?;
            if instruction_needs_rootfs(&step.instruction) {
                self.flush_unsaved_images(state).await?;
            }
            self.execute_step(&step, state).await?;
        }
        Ok(())
    }

    async fn execute_step(&mut self, step: &BuildStep, state: &mut StageImageAndConfig) -> BuildResult<()> {
        if !instruction_needs_rootfs(&step.instruction) {
            let comment = self.apply_config_instruction(state, &step.instruction)?;
            return self.record_config_only_step(state, &comment).await;
        }
        self.report_step_started(&step.text).await?;
        let done = match &step.instruction {
            Instruction::Run(run) if matches!(&run.command, ShellOrExecCommand::Exec(words) if words.is_empty()) => {
                Ok(())
            }
            Instruction::Run(run) => self.execute_run_instruction(state, run).await,
            Instruction::Transfer(transfer) => self.execute_copy_or_add(state, transfer).await,
            Instruction::Workdir(path) => self.execute_workdir(state, path).await,
            _ => Ok(()),
        };
        self.report_step_finished(done).await
    }

    /// Records a step that changes only the config.
    async fn record_config_only_step(&mut self, state: &mut StageImageAndConfig, comment: &str) -> BuildResult<()> {
        let created_by = history_entry::format_nop_history_entry(&state.shell(), &format!(" {comment}"));
        // The cache cannot have entries on top of a pending image.
        if self.pending.is_empty() {
            let key = self.step_cache_key(state, &created_by, &[]);
            if self.try_use_cached_step(state, &key, Some(&created_by)).await? {
                return Ok(());
            }
        }
        self.pending.push(self.build.new_image_for_step(state, created_by, None));
        // Docker creates a container for every step. Here only a made-up ID is printed.
        let id = random_container_id();
        self.print_or_buffer(format!(" ---> Running in {id}\nRemoving intermediate container {id}\n")).await
    }

    pub(super) fn step_cache_key(&self, state: &StageImageAndConfig, created_by: &str, extra: &[&str]) -> String {
        let author = [state.author.as_str()];
        let extra: Vec<&str> = author.iter().chain(extra).copied().collect();
        step_cache::CacheKeyInputs {
            parent: state.parent_id_for_cache_key(),
            created_by,
            config: &state.config,
            extra: &extra,
        }
        .cache_key()
    }

    pub(super) async fn commit_step(
        &mut self,
        state: &mut StageImageAndConfig,
        change: StepToCommit,
    ) -> BuildResult<()> {
        let new = self.build.new_image_for_step(state, change.created_by, change.layer);
        let image = self.build.builds.images().commit_image(new).await?;
        for key in change.keys {
            self.build.lock_step_cache().insert(key, image.clone());
        }
        state.image = Some(image);
        Ok(())
    }

    pub(super) fn apply_config_instruction(
        &mut self,
        state: &mut StageImageAndConfig,
        instruction: &Instruction,
    ) -> BuildResult<String> {
        ImageConfigEditor { args: &mut self.args, escape: self.build.escape }.apply_instruction(state, instruction)
    }

    /// Expands the stage's variables in one word of an instruction.
    pub(super) fn expand_variables(&self, state: &StageImageAndConfig, text: &str) -> BuildResult<String> {
        let lookup = self.env_then_arg_lookup(state);
        variable_expansion::expand_word(text, self.build.escape, &lookup).map_err(wrap_expansion_error(text))
    }

    pub(super) fn env_then_arg_lookup<'s>(
        &self,
        state: &'s StageImageAndConfig,
    ) -> impl Fn(&str) -> Option<String> + 's {
        config_instructions::env_then_arg_lookup(&self.args, state)
    }
}
