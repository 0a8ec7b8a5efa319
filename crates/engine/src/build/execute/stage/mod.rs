//! Builds one stage, from its `FROM` to its last step.

mod pending;

use super::settings::{self, Settings};
use super::{Build, Change, State, changes_files, container_id, expand_error, format_step_header, history_entry};
use crate::build::args::BuildArgs;
use crate::build::context_sources::ResolvedContext;
use crate::build::error::{BuildError, BuildResult};
use crate::build::output::Output;
use crate::build::parse::{self, Instruction, Step};
use crate::build::{cache, expand, stages};
use crate::image::foreign_platform;

/// The `PATH` for images that do not set one.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The name of the empty base image.
const SCRATCH: &str = "scratch";

/// Executes one stage of a running build.
pub(super) struct StageBuilder<'b> {
    pub(super) build: &'b Build<'b>,
    pub(super) index: usize,
    pub(super) args: BuildArgs,
    pub(super) output: Output,
    pub(super) pending: pending::Pending,
    /// Whether the current step was a cache hit.
    pub(super) was_cached: bool,
    /// The final `LABEL` step generated from `--label`.
    labels: Option<Step>,
    /// The number of the current step, which is the `N` in the `Step N/M` output.
    number: usize,
    count: usize,
    /// How many of this stage's steps have been reported as started, which is the `2` in `[builder 2/5]`.
    shown: usize,
}

/// A stage's index and result: its final state and the build arguments it declared.
pub(super) type StageResult = (usize, BuildResult<(State, Vec<String>)>);

impl<'b> StageBuilder<'b> {
    pub(super) fn new(
        build: &'b Build<'b>,
        index: usize,
        labels: Option<Step>,
        output: Output,
        number: usize,
        count: usize,
    ) -> Self {
        Self {
            build,
            index,
            args: build.args.clone(),
            output,
            pending: pending::Pending::default(),
            was_cached: false,
            labels,
            number,
            count,
            shown: 0,
        }
    }

    /// Builds the stage. Steps that succeeded before a failure stay cached.
    pub(super) async fn run(mut self) -> StageResult {
        let built = Box::pin(self.run_steps()).await;
        if built.is_err()
            && let Err(error) = self.store_pending().await
        {
            tracing::debug!(%error, "cannot cache the steps before the failed one");
        }
        (self.index, built.map(|state| (state, self.args.declared())))
    }

    async fn run_steps(&mut self) -> BuildResult<State> {
        let build = self.build;
        let stage = &build.stages[self.index];
        let base = build.images[self.index].as_str();
        let parent = stages::find_by_name(&build.stages, self.index, base).filter(|stage| build.is_built(*stage));
        let parent = parent.filter(|_| build.find_named_context(base).is_none());
        let parent = match parent {
            Some(parent) => Some(State::clone(&*build.wait_for_stage(parent).await?)),
            None => None,
        };
        let text = self.next_step_header(&stage.from);
        self.output.print(text).await?;
        self.begin(&format!("FROM {base}")).await?;
        let found = self.base(base, parent).await;
        let mut state = self.end(found).await?;
        self.print_image_id(&state).await?;
        self.run_onbuild_triggers(&mut state).await?;
        let labels = self.labels.take();
        for step in stage.steps.iter().chain(&labels) {
            if changes_files(&step.instruction) {
                self.flush(&mut state).await?;
            }
            let text = self.next_step_header(step);
            self.print_ordered(text).await?;
            self.step(step, &mut state).await.map_err(|error| error.at_line(step.line))?;
            self.print_image_id(&state).await?;
        }
        self.flush(&mut state).await?;
        if let Some(image) = &state.image {
            self.output.image(image).await?;
        }
        Ok(state)
    }

    fn next_step_header(&mut self, step: &Step) -> String {
        self.number += 1;
        format_step_header(self.number, self.count, step)
    }

    /// Emits the start event of a step, such as `[builder 2/5] RUN make`.
    async fn begin(&mut self, text: &str) -> BuildResult<()> {
        let build = self.build;
        let stage = &build.stages[self.index];
        let steps = 1 + stage.steps.iter().filter(|step| changes_files(&step.instruction)).count();
        self.shown = (self.shown + 1).min(steps);
        let label = match (&stage.name, build.stages.len()) {
            (_, 1) => String::new(),
            (Some(name), _) => format!("{name} "),
            (None, _) => format!("stage-{} ", self.index),
        };
        self.was_cached = false;
        self.output.begin(&format!("{label}{}/{steps}", self.shown), text).await
    }

    async fn end<T>(&mut self, result: BuildResult<T>) -> BuildResult<T> {
        self.output.finish(self.was_cached, result.as_ref().err()).await?;
        result
    }

    /// Returns the stage's initial state, from the base that its `FROM` names: `scratch`, an image, or an earlier
    /// stage, whose final state is then passed as `parent`.
    async fn base(&mut self, name: &str, parent: Option<State>) -> BuildResult<State> {
        let build = self.build;
        let stage = &build.stages[self.index];
        if name.is_empty() {
            let message = format!("base name ({}) should not be blank", stage.image);
            return Err(BuildError::Instruction(message));
        }
        let platform = match &stage.platform {
            Some(platform) => build.expand_global(platform)?,
            None => build.options.platform.clone(),
        };
        let mut state = match parent {
            Some(state) => State { has_own_cmd: false, ..state },
            None if name == SCRATCH => State { platform: foreign_platform(&platform)?, ..State::default() },
            None => match build.find_named_context(name) {
                Some(ResolvedContext::Files(tree)) => {
                    let layer = build.builds.images().commit_dir(None, tree.path()).await?;
                    let mut state = State { platform: foreign_platform(&platform)?, ..State::default() };
                    let created_by = format!("FROM {name}");
                    self.commit(&mut state, Change { created_by, layer: Some(layer), keys: Vec::new() }).await?;
                    state
                }
                Some(ResolvedContext::Image(image)) => {
                    State::of(self.image(image, &platform, build.options.pull).await?)
                }
                None => State::of(self.image(name, &platform, build.options.pull).await?),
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
    async fn run_onbuild_triggers(&mut self, state: &mut State) -> BuildResult<()> {
        let triggers = std::mem::take(&mut state.config.on_build);
        if triggers.is_empty() {
            return Ok(());
        }
        let plural = if triggers.len() == 1 { "" } else { "s" };
        self.output.print(format!("# Executing {} build trigger{plural}\n", triggers.len())).await?;
        for trigger in &triggers {
            let step = parse::parse_trigger(trigger)?;
            if changes_files(&step.instruction) {
                self.flush(state).await?;
            }
            self.step(&step, state).await?;
        }
        Ok(())
    }

    async fn step(&mut self, step: &Step, state: &mut State) -> BuildResult<()> {
        if !changes_files(&step.instruction) {
            let comment = self.settings(state, &step.instruction)?;
            return self.settings_step(state, &comment).await;
        }
        self.begin(&step.text).await?;
        let done = match &step.instruction {
            Instruction::Run(run) => self.run_step(state, run).await,
            Instruction::Transfer(transfer) => self.transfer_step(state, transfer).await,
            Instruction::Workdir(path) => self.workdir_step(state, path).await,
            _ => Ok(()),
        };
        self.end(done).await
    }

    /// Records a step that changes only the config.
    async fn settings_step(&mut self, state: &mut State, comment: &str) -> BuildResult<()> {
        let created_by = history_entry::nop_history_entry(&state.shell(), &format!(" {comment}"));
        // The cache cannot have entries on top of a pending image.
        if self.pending.is_empty() {
            let key = self.key(state, &created_by, &[]);
            if self.use_cached(state, &key, Some(&created_by)).await? {
                return Ok(());
            }
        }
        self.pending.push(self.build.new_image(state, created_by, None));
        // Docker creates a container for every step. Here only a made-up ID is printed.
        let id = container_id();
        self.print_ordered(format!(" ---> Running in {id}\nRemoving intermediate container {id}\n")).await
    }

    pub(super) fn key(&self, state: &State, created_by: &str, extra: &[&str]) -> String {
        let author = [state.author.as_str()];
        let extra: Vec<&str> = author.iter().chain(extra).copied().collect();
        cache::Step { parent: state.base(), created_by, config: &state.config, extra: &extra }.key()
    }

    pub(super) async fn commit(&mut self, state: &mut State, change: Change) -> BuildResult<()> {
        let new = self.build.new_image(state, change.created_by, change.layer);
        let image = self.build.builds.images().commit_image(new).await?;
        for key in change.keys {
            self.build.cache().insert(key, image.clone());
        }
        state.image = Some(image);
        Ok(())
    }

    pub(super) fn settings(&mut self, state: &mut State, instruction: &Instruction) -> BuildResult<String> {
        Settings { args: &mut self.args, escape: self.build.escape }.apply(state, instruction)
    }

    /// Expands the stage's variables in one word of an instruction.
    pub(super) fn expand(&self, state: &State, text: &str) -> BuildResult<String> {
        let lookup = self.lookup(state);
        expand::word(text, self.build.escape, &lookup).map_err(expand_error(text))
    }

    pub(super) fn lookup<'s>(&self, state: &'s State) -> impl Fn(&str) -> Option<String> + 's {
        settings::lookup(&self.args, state)
    }
}
