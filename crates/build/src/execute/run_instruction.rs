//! Executes `RUN` in a container of the current image and commits its changes as a layer.

use super::run_mounts::{StepMounts, mount_heredoc_script};
use super::stage::StageBuilder;
use super::{StageImageAndConfig, StepToCommit, config_instructions, history_entry, remove_step_directory};
use crate::DockerfileDialect;
use crate::error::{BuildError, BuildResult};
use crate::output::short_id;
use crate::parse::{RunInstruction, ShellOrExecCommand, inline_heredocs_into_command};
use futures_util::StreamExt;
use skep_image::NewLayer;
use skep_image::binfmt_emulators;
use skep_model::container::{ContainerConfig, ContainerSpec, HealthConfig, HostConfig};
use skep_model::id::ContainerId;
use std::collections::BTreeMap;

/// The command of a `RUN` step.
enum RunCommand {
    Words(Vec<String>),
    /// A here-document that starts with a shebang line.
    Script {
        name: String,
        content: String,
    },
}

impl RunCommand {
    fn from_instruction(state: &StageImageAndConfig, run: &RunInstruction) -> Self {
        match &run.command {
            ShellOrExecCommand::Shell(text) if !run.heredocs.is_empty() => {
                let content = inline_heredocs_into_command(text, &run.heredocs);
                if content.starts_with("#!") {
                    let name = run.heredocs.first().map(|heredoc| heredoc.name.clone()).unwrap_or_default();
                    return Self::Script { name, content };
                }
                Self::Words(config_instructions::command_to_argv(state, &ShellOrExecCommand::Shell(content)))
            }
            other => Self::Words(config_instructions::command_to_argv(state, other)),
        }
    }

    /// Returns the command as shown in the image history.
    fn history_text(&self) -> Vec<String> {
        match self {
            Self::Words(words) => words.clone(),
            Self::Script { content, .. } => vec![content.clone()],
        }
    }
}

impl StageBuilder<'_> {
    pub(super) async fn execute_run_instruction(
        &mut self,
        state: &mut StageImageAndConfig,
        run: &RunInstruction,
    ) -> BuildResult<()> {
        let work = RunCommand::from_instruction(state, run);
        let words = work.history_text();
        let visible = self.args.visible_in_stage(&state.config.env);
        let created_by = history_entry::format_run_history_entry(&words, &self.args, &visible);
        let (mounts, identity) = self.resolve_mounts(state, run).await?;
        let network = run.network.as_deref();
        let keeps_volumes = self.build.options.rules == DockerfileDialect::BuildKit;
        let mut extra = vec!["run", network.unwrap_or_default(), &identity];
        if keeps_volumes && !state.config.volumes.is_empty() {
            extra.push("with what is in volumes");
        }
        let key = self.step_cache_key(state, &created_by, &extra);
        // The history does not record mounts, so a step with mounts cannot match `--cache-from`.
        let shown_command = mounts.is_empty().then_some(created_by.as_str());
        if self.try_use_cached_step(state, &key, shown_command).await? {
            return Ok(());
        }
        let Some(image) = state.image.clone() else {
            let message =
                format!("RUN needs an image with a program to run, and nothing is in it yet: {}", words.join(" "));
            return Err(BuildError::Instruction(message));
        };
        let architecture = self.build.builds.images().resolve(&image)?.architecture;
        if !binfmt_emulators::can_run_architecture(&architecture) {
            return Err(BuildError::Instruction(format!(
                "RUN of a program for {architecture} needs an emulator, and none is registered on this machine: install \
                 qemu-user-static, or begin the stage with FROM --platform=$BUILDPLATFORM"
            )));
        }
        let directory = self.build.next_step_dir_path();
        std::fs::create_dir(&directory).map_err(BuildError::wrap_io_error("create a step's directory"))?;
        let mut step_mounts = self.prepare_mounts(mounts, &directory).await?;
        let words = match work {
            RunCommand::Words(words) => words,
            RunCommand::Script { name, content } => {
                vec![mount_heredoc_script(&mut step_mounts, &directory, &name, &content)?]
            }
        };
        let mut host = self.host_config(network);
        if !matches!(host.network_mode.as_str(), "default" | "bridge" | "none") {
            let what = format!("the network {} in a build", host.network_mode);
            self.build.options.require_host_network(&what, "remove --network")?;
        }
        step_mounts.add_to_host_config(&mut host);
        let config = self.container_config(state, &image, &words, &visible, &step_mounts);
        let targets = step_mounts.target_paths();
        let files = std::mem::take(&mut step_mounts.files);
        let spec =
            ContainerSpec { config, host, files, without_image_volumes: keeps_volumes, ..ContainerSpec::default() };
        let (id, warnings) = self.build.builds.step_runner().create(spec).await?;
        let ran = self.run_container(&id, &image, &words.join(" "), warnings, targets).await;
        let done = match ran {
            Ok(layer) => {
                self.commit_step(state, StepToCommit { created_by, layer: Some(layer), keys: vec![key] }).await
            }
            Err(error) => Err(error),
        };
        let removed = self.build.builds.step_runner().remove(&id).await;
        // Caches and agent sockets must outlive the container.
        drop(step_mounts);
        remove_step_directory(directory).await;
        done?;
        removed?;
        self.build.save_step_cache();
        self.output.print(format!("Removing intermediate container {}\n", short_id(id.as_str()))).await
    }

    fn container_config(
        &self,
        state: &StageImageAndConfig,
        image: &str,
        words: &[String],
        visible: &BTreeMap<String, String>,
        step_mounts: &StepMounts,
    ) -> ContainerConfig {
        let mut config = ContainerConfig {
            image: image.to_owned(),
            cmd: Some(words.to_vec()),
            // An explicitly empty entrypoint overrides the image's.
            entrypoint: Some(Vec::new()),
            env: state.config.env.clone(),
            user: state.config.user.clone(),
            working_dir: state.config.working_dir.clone(),
            attach_stdout: true,
            attach_stderr: true,
            healthcheck: Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() }),
            ..ContainerConfig::default()
        };
        for (name, value) in visible.iter().chain(step_mounts.env.iter().map(|(name, value)| (name, value))) {
            config_instructions::set_env(&mut config, name, value);
        }
        config
    }

    fn host_config(&self, network: Option<&str>) -> HostConfig {
        let options = &self.build.options;
        let chosen = network.unwrap_or(&options.network_mode);
        HostConfig {
            network_mode: if chosen.is_empty() { "default".to_owned() } else { chosen.to_owned() },
            extra_hosts: options.extra_hosts.clone(),
            shm_size: options.shm_size,
            ulimits: options.ulimits.clone(),
            resources: options.resources.clone(),
            ..HostConfig::default()
        }
    }

    /// Runs the step's container to completion and commits its changes as a layer.
    async fn run_container(
        &mut self,
        id: &ContainerId,
        image: &str,
        command: &str,
        warnings: Vec<String>,
        targets: Vec<String>,
    ) -> BuildResult<NewLayer> {
        for warning in warnings {
            self.output.print_command_output(format!("[Warning] {warning}\n"), true).await?;
        }
        self.output.print(format!(" ---> Running in {}\n", short_id(id.as_str()))).await?;
        self.run_container_until_exit(id, command).await?;
        Ok(self.build.builds.step_runner().commit(id, image, targets).await?)
    }

    async fn run_container_until_exit(&mut self, id: &ContainerId, command: &str) -> BuildResult<()> {
        let mut step = self.build.builds.step_runner().start(id).await?;
        let mut text = [Utf8Decoder::default(), Utf8Decoder::default()];
        loop {
            tokio::select! {
                chunk = step.output.next() => match chunk {
                    Some(chunk) => {
                        let is_error = chunk.is_stderr;
                        let piece = text[usize::from(is_error)].decode_chunk(&chunk.data);
                        if !piece.is_empty() {
                            self.output.print_command_output(piece, is_error).await?;
                        }
                    }
                    None => break,
                },
                () = self.output.wait_for_cancellation() => return Err(BuildError::Cancelled),
            }
        }
        for (rest, is_error) in text.into_iter().zip([false, true]) {
            let rest = rest.finish();
            if !rest.is_empty() {
                self.output.print_command_output(rest, is_error).await?;
            }
        }
        let exit = tokio::select! {
            exit = step.exit => exit,
            () = self.output.wait_for_cancellation() => return Err(BuildError::Cancelled),
        };
        let command = command.to_owned();
        match exit.code {
            0 if exit.oom_killed => {
                let warning = "WARNING: this step ran out of memory, and the kernel killed some of its processes\n";
                self.output.print_command_output(warning.to_owned(), true).await
            }
            0 => Ok(()),
            code if exit.filled_disk => Err(BuildError::DiskFull { command, code }),
            code if exit.oom_killed => {
                let has_own_limit = self.build.options.resources.memory_bytes > 0;
                let remedy =
                    if has_own_limit { "Raise --memory" } else { "Add memory or swap, or build on another machine" };
                Err(BuildError::OutOfMemory { command, code, remedy })
            }
            code => Err(BuildError::Command { command, code }),
        }
    }
}

/// Streaming UTF-8 decoder that handles characters split across chunks.
#[derive(Debug, Default)]
struct Utf8Decoder {
    held: Vec<u8>,
}

impl Utf8Decoder {
    fn decode_chunk(&mut self, data: &[u8]) -> String {
        self.held.extend_from_slice(data);
        let whole = match std::str::from_utf8(&self.held) {
            Ok(_) => self.held.len(),
            // Hold back an incomplete trailing character until the next chunk.
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            Err(_) => self.held.len(),
        };
        let rest = self.held.split_off(whole);
        let text = String::from_utf8_lossy(&self.held).into_owned();
        self.held = rest;
        text
    }

    fn finish(self) -> String {
        String::from_utf8_lossy(&self.held).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_are_not_cut() {
        let mut text = Utf8Decoder::default();
        let bytes = "aé".as_bytes();
        assert_eq!(text.decode_chunk(&bytes[..2]), "a");
        assert_eq!(text.decode_chunk(&bytes[2..]), "é");
        assert_eq!(text.decode_chunk(b"\xffx"), "\u{fffd}x");
        assert_eq!(text.finish(), "");
    }
}
