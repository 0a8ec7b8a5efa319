//! Executes `COPY`, `ADD` and `WORKDIR`.

use super::cache_lookup::CacheFromCandidate;
use super::config_instructions::resolve_against_workdir;
use super::stage::StageBuilder;
use super::{
    StageImageAndConfig, StepToCommit, history_entry, random_container_id, remove_step_directory, wrap_expansion_error,
};
use crate::context_sources::ResolvedNamedContext;
use crate::copy::{self, BuildStepTempDirs, CopyOutcome, CopyRequest, CopySourceFilesystem, ExpandedCopySource};
use crate::error::{BuildError, BuildResult};
use crate::parse::{Chmod, CopyOrAdd, CopySource};
use crate::{
    DockerfileDialect, git, mount_namespace, stage_dependencies, step_cache, url_download, variable_expansion,
};
use skep_model::dockerignore;
use std::path::PathBuf;

/// The files that the `--from` option of a `COPY` or `RUN --mount` refers to: those of a build context, an earlier
/// stage or an image.
pub(super) struct CopyFromSource {
    pub(super) origin: CopySourceFilesystem,
    /// The source image's ID, for the cache key. Empty for a build context.
    pub(super) image: String,
}

/// A cache hit for a copy: a local image or a step of a `--cache-from` image.
enum CopyCacheHit {
    Image(String),
    Candidate(CacheFromCandidate),
}

impl StageBuilder<'_> {
    pub(super) async fn execute_copy_or_add(
        &mut self,
        state: &mut StageImageAndConfig,
        transfer: &CopyOrAdd,
    ) -> BuildResult<()> {
        let (wanted, destination) = self.expand_copy_paths(state, transfer).await?;
        let chown = transfer.chown.as_deref().map(|owner| self.expand_variables(state, owner)).transpose()?;
        let chmod = match &transfer.chmod {
            Some(text) => Some(Chmod::parse(&self.expand_variables(state, text)?).map_err(BuildError::Instruction)?),
            None => None,
        };
        let source = self.resolve_copy_from_source(transfer.from.as_deref()).await?;
        let comment = CopyHistoryEntry::new(transfer, chown.as_deref(), chmod.as_ref(), &destination);
        // The same paths in the same image give the same files, so they need no hashing.
        let fast = (!source.image.is_empty()).then(|| {
            let created_by =
                comment.format_created_by(state, &format!("{} {wanted:?} {:?}", source.image, transfer.excludes));
            // "with owners" invalidates entries cached when copied files always belonged to root.
            self.step_cache_key(state, &created_by, &["unhashed", "with owners"])
        });
        if let Some(key) = &fast
            && self.try_use_cached_step(state, key, None).await?
        {
            return Ok(());
        }
        let request = CopyRequest {
            keyword: transfer.keyword(),
            origin: source.origin,
            wanted,
            destination: resolve_against_workdir(&state.config.working_dir, &destination),
            chown,
            chmod,
            rules: self.build.options.rules,
            unpack: transfer.unpack,
            excludes: transfer.excludes.clone(),
            parents: transfer.parents,
            layers: self.image_layer_dirs(state.image.as_deref())?,
        };
        self.copy_and_commit(state, request, &comment, fast).await
    }

    async fn copy_and_commit(
        &mut self,
        state: &mut StageImageAndConfig,
        request: CopyRequest,
        comment: &CopyHistoryEntry,
        fast: Option<String>,
    ) -> BuildResult<()> {
        let directory = self.build.next_step_dir_path();
        let known = (!self.build.options.no_cache).then(|| self.build.lock_step_cache().entries_snapshot());
        let candidates = self.find_cache_from_candidates(state)?;
        let images = self.build.builds.images().clone();
        let key_state = state.clone();
        let key_comment = comment.clone();
        let step_directory = directory.clone();
        let outcome = mount_namespace::run_in_mount_namespace(move |space| {
            let known = |digest: &str| {
                let key = copy_step_cache_key(&key_state, &key_comment, digest);
                let image = known.as_ref().and_then(|known| images.resolve(known.get(&key)?).ok());
                if let Some(image) = image {
                    return Some((key, CopyCacheHit::Image(image.id)));
                }
                let created_by = key_comment.format_created_by(&key_state, digest);
                let candidate = candidates.into_iter().find(|candidate| candidate.created_by == created_by)?;
                Some((key, CopyCacheHit::Candidate(candidate)))
            };
            let make_dirs = || {
                std::fs::create_dir(&step_directory).map_err(BuildError::wrap_io_error("create a step's directory"))?;
                BuildStepTempDirs::create(&step_directory)
            };
            copy::copy_unless_cached(space, &request, make_dirs, known)
        })
        .await?;
        match outcome {
            CopyOutcome::Cached((key, known)) => {
                match known {
                    CopyCacheHit::Image(image) => self.continue_from_cached_image(state, image).await?,
                    CopyCacheHit::Candidate(candidate) => {
                        self.commit_step_from_cache_image(state, &key, candidate).await?
                    }
                }
                if let Some(key) = fast {
                    self.build.lock_step_cache().insert(key, state.image_id().to_owned());
                }
                Ok(())
            }
            CopyOutcome::Copied { digest } => {
                let upper = directory.join("upper");
                let layer = self.build.builds.images().commit_upper_dir(state.image.as_deref(), &upper).await?;
                let keys = std::iter::once(copy_step_cache_key(state, comment, &digest)).chain(fast).collect();
                let created_by = comment.format_created_by(state, &digest);
                self.commit_step(state, StepToCommit { created_by, layer: Some(layer), keys }).await?;
                self.build.save_step_cache();
                remove_step_directory(directory).await;
                Ok(())
            }
        }
    }

    /// Returns the sources and the destination with variables expanded.
    async fn expand_copy_paths(
        &mut self,
        state: &StageImageAndConfig,
        transfer: &CopyOrAdd,
    ) -> BuildResult<(Vec<ExpandedCopySource>, String)> {
        let mut wanted = Vec::new();
        let destination = self.expand_variables(state, &transfer.destination)?;
        let checksum = transfer.checksum.as_deref().map(|text| self.expand_variables(state, text)).transpose()?;
        for source in &transfer.sources {
            wanted.push(match source {
                CopySource::Path(path) => {
                    let path = self.expand_variables(state, path)?;
                    self.resolve_copy_source(transfer, path, &destination, checksum.as_deref()).await?
                }
                CopySource::Inline(heredoc) => {
                    let content = if heredoc.expand {
                        let lookup = self.env_then_arg_lookup(state);
                        variable_expansion::expand_heredoc(&heredoc.content, self.build.escape, &lookup)
                            .map_err(wrap_expansion_error(&heredoc.name))?
                    } else {
                        heredoc.content.clone()
                    };
                    ExpandedCopySource::Inline { name: heredoc.name.clone(), content }
                }
            });
        }
        Ok((wanted, destination))
    }

    /// Resolves one source path. For `ADD`, downloads a URL or clones a Git repository.
    async fn resolve_copy_source(
        &mut self,
        transfer: &CopyOrAdd,
        path: String,
        destination: &str,
        checksum: Option<&str>,
    ) -> BuildResult<ExpandedCopySource> {
        if !transfer.add {
            return match url_download::is_url(&path) {
                true => Err(BuildError::Instruction(format!("COPY failed: source can't be a URL: {path}"))),
                false => Ok(ExpandedCopySource::Path(path)),
            };
        }
        let repository = git::GitSource::parse(&path);
        if repository.is_some() || url_download::is_url(&path) {
            self.build.options.require_host_network("ADD with a URL", "download the file in a RUN step")?;
        }
        if let Some(repository) = repository {
            let directory = self.build.next_step_dir_path();
            let tree = tokio::select! {
                cloned = git::clone_repository(&repository, &directory, transfer.keep_git_dir, checksum) => cloned?,
                () = self.output.wait_for_cancellation() => return Err(BuildError::Cancelled),
            };
            return Ok(ExpandedCopySource::Tree { tree });
        }
        if !url_download::is_url(&path) {
            if checksum.is_some() {
                let message = "checksum can't be specified for non-HTTP(S) sources".to_owned();
                return Err(BuildError::Instruction(format!("ADD failed: {message}")));
            }
            return Ok(ExpandedCopySource::Path(path));
        }
        self.download_source(&path, destination, checksum).await
    }

    async fn download_source(
        &mut self,
        url: &str,
        destination: &str,
        checksum: Option<&str>,
    ) -> BuildResult<ExpandedCopySource> {
        let directory = self.build.next_step_dir_path();
        let fetched = tokio::select! {
            fetched = url_download::download_add_source(url, &directory, checksum) => fetched?,
            () = self.output.wait_for_cancellation() => return Err(BuildError::Cancelled),
        };
        if fetched.name.is_empty() && (destination.ends_with('/') || destination == ".") {
            return Err(BuildError::Instruction(format!("ADD failed: cannot determine filename from url: {url}")));
        }
        let name = if fetched.name.is_empty() { url_download::CONTENT.to_owned() } else { fetched.name };
        Ok(ExpandedCopySource::Other { tree: fetched.tree, path: PathBuf::from(url_download::CONTENT), name })
    }

    /// Resolves the `--from` of a `COPY` or a mount to a context, a stage or an image.
    pub(super) async fn resolve_copy_from_source(&mut self, from: Option<&str>) -> BuildResult<CopyFromSource> {
        let build = self.build;
        let Some(from) = from else {
            return Ok(CopyFromSource {
                origin: CopySourceFilesystem::Context(build.files.context.clone()),
                image: String::new(),
            });
        };
        match build.find_named_context(from) {
            Some(ResolvedNamedContext::Files(tree)) => {
                return Ok(CopyFromSource {
                    origin: CopySourceFilesystem::Context(tree.clone()),
                    image: String::new(),
                });
            }
            Some(ResolvedNamedContext::Image(name)) => {
                let image = self.find_or_pull_image(name, &build.options.platform, false).await?.id;
                return Ok(CopyFromSource {
                    origin: CopySourceFilesystem::Image(self.image_layer_dirs(Some(&image))?),
                    image,
                });
            }
            None => {}
        }
        let stage = stage_dependencies::find_stage_by_name_or_index(&build.stages, self.index, from);
        if stage.is_none() && from.parse::<usize>().is_ok() {
            return Err(BuildError::Instruction(format!("invalid from flag value {from}: index out of bounds")));
        }
        let image = match stage.filter(|stage| build.includes_stage(*stage)) {
            Some(stage) => build.wait_for_stage(stage).await?.image.clone(),
            None => Some(self.find_or_pull_image(from, &build.options.platform, false).await?.id),
        };
        let layers = self.image_layer_dirs(image.as_deref())?;
        // A stage that is still `scratch` has no ID, but its content is always the same.
        Ok(CopyFromSource {
            origin: CopySourceFilesystem::Image(layers),
            image: image.unwrap_or_else(|| "scratch".to_owned()),
        })
    }

    fn image_layer_dirs(&self, image: Option<&str>) -> BuildResult<Vec<PathBuf>> {
        image.map_or(Ok(Vec::new()), |image| Ok(self.build.builds.images().layer_dirs(image)?))
    }

    /// Sets the working directory and creates it.
    pub(super) async fn execute_workdir(&mut self, state: &mut StageImageAndConfig, path: &str) -> BuildResult<()> {
        let path = self.expand_variables(state, path)?;
        if path.is_empty() {
            return Err(BuildError::Instruction("cannot normalize nothing".to_owned()));
        }
        let joined = resolve_against_workdir(&state.config.working_dir, &path);
        state.config.working_dir = match dockerignore::clean_path_lexically(&joined).as_str() {
            "." => "/".to_owned(),
            path => format!("/{path}"),
        };
        let created_by =
            history_entry::format_nop_history_entry(&state.shell(), &format!("WORKDIR {}", state.config.working_dir));
        let rules = self.build.options.rules;
        let user =
            (rules == DockerfileDialect::BuildKit && !state.config.user.is_empty()).then(|| state.config.user.clone());
        let owner = user.as_ref().map(|user| format!("of {user}"));
        let key = self.step_cache_key(state, &created_by, owner.as_deref().as_slice());
        if self.try_use_cached_step(state, &key, Some(&created_by)).await? {
            return Ok(());
        }
        let id = random_container_id();
        self.output.print(format!(" ---> Running in {id}\n")).await?;
        let directory = self.build.next_step_dir_path();
        let layers = self.image_layer_dirs(state.image.as_deref())?;
        let step_directory = directory.clone();
        let path = state.config.working_dir.clone();
        let is_new = mount_namespace::run_in_mount_namespace(move |space| {
            std::fs::create_dir(&step_directory).map_err(BuildError::wrap_io_error("create a step's directory"))?;
            let dirs = BuildStepTempDirs::create(&step_directory)?;
            copy::create_dir_in_image(space, &layers, &dirs, &path, user.as_deref())?;
            space.leave_chroot()?;
            let mut made =
                std::fs::read_dir(&dirs.upper).map_err(BuildError::wrap_io_error("inspect a step's directory"))?;
            Ok(made.next().is_some())
        })
        .await?;
        let layer = if is_new {
            let upper = directory.join("upper");
            Some(self.build.builds.images().commit_upper_dir(state.image.as_deref(), &upper).await?)
        } else {
            None
        };
        self.commit_step(state, StepToCommit { created_by, layer, keys: vec![key] }).await?;
        remove_step_directory(directory).await;
        self.output.print(format!("Removing intermediate container {id}\n")).await
    }
}

/// The text of a `COPY` or `ADD` in the image history, except for the content digest of the sources. The digest is
/// inserted later, once the sources have been hashed.
#[derive(Debug, Clone)]
struct CopyHistoryEntry {
    /// The keyword and flags, such as `COPY --chown=x `.
    start: String,
    destination: String,
}

impl CopyHistoryEntry {
    fn new(transfer: &CopyOrAdd, chown: Option<&str>, chmod: Option<&Chmod>, destination: &str) -> Self {
        let chown = chown.map(|owner| format!("--chown={owner} ")).unwrap_or_default();
        let chmod = chmod.map(|mode| format!("--chmod={mode} ")).unwrap_or_default();
        let unpack = transfer.unpack.map(|unpack| format!("--unpack={unpack} ")).unwrap_or_default();
        let parents = if transfer.parents { "--parents " } else { "" };
        let start = format!("{} {chown}{chmod}{unpack}{parents}", transfer.keyword());
        Self { start, destination: destination.to_owned() }
    }

    fn format_created_by(&self, state: &StageImageAndConfig, digest: &str) -> String {
        let comment = format!("{}{digest} in {} ", self.start, self.destination);
        history_entry::format_nop_history_entry(&state.shell(), &comment)
    }
}

fn copy_step_cache_key(state: &StageImageAndConfig, comment: &CopyHistoryEntry, digest: &str) -> String {
    let created_by = comment.format_created_by(state, digest);
    let extra = [state.author.as_str()];
    step_cache::CacheKeyInputs {
        parent: state.parent_id_for_cache_key(),
        created_by: &created_by,
        config: &state.config,
        extra: &extra,
    }
    .cache_key()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_absolute_and_keep_their_meaning() {
        for (working_dir, path, expect) in [
            ("", "x", "/x"),
            ("/src", "x", "/src/x"),
            ("/src", ".", "/src/"),
            ("/src", "./", "/src/"),
            ("/src", "/a//b/", "/a/b/"),
            ("/src", "../x", "/x"),
            ("", "/../..", "/"),
            ("", ".", "/"),
        ] {
            assert_eq!(resolve_against_workdir(working_dir, path), expect, "{working_dir} {path}");
        }
    }
}
