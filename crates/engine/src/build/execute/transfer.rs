//! Executes `COPY`, `ADD` and `WORKDIR`.

use super::cached::Candidate;
use super::settings::absolute_path;
use super::stage::StageBuilder;
use super::{Change, State, container_id, expand_error, history_entry, remove_directory};
use crate::build::context_sources::ResolvedContext;
use crate::build::copy::{self, Origin, Outcome, Request, SourceSpec, StepDirs};
use crate::build::error::{BuildError, BuildResult};
use crate::build::parse::{Chmod, CopySource, Transfer};
use crate::build::{BuilderRules, cache, expand, fetch, git, mount_namespace, stages};
use skep_model::ignore;
use std::path::PathBuf;

/// The resolved source of a `--from` option.
pub(super) struct Source {
    pub(super) origin: Origin,
    /// The source image's ID, for the cache key. Empty for a build context.
    pub(super) image: String,
}

/// A cache hit for a copy: a local image or a step of a `--cache-from` image.
enum Cached {
    Image(String),
    Candidate(Candidate),
}

impl StageBuilder<'_> {
    pub(super) async fn transfer_step(&mut self, state: &mut State, transfer: &Transfer) -> BuildResult<()> {
        let (wanted, destination) = self.expand_copy_paths(state, transfer).await?;
        let chown = transfer.chown.as_deref().map(|owner| self.expand(state, owner)).transpose()?;
        let chmod = match &transfer.chmod {
            Some(text) => Some(Chmod::parse(&self.expand(state, text)?).map_err(BuildError::Instruction)?),
            None => None,
        };
        let source = self.source(transfer.from.as_deref()).await?;
        let comment = CopyHistoryEntry::new(transfer, chown.as_deref(), chmod.as_ref(), &destination);
        // The same paths in the same image give the same files, so they need no hashing.
        let fast = (!source.image.is_empty()).then(|| {
            let created_by = comment.created_by(state, &format!("{} {wanted:?} {:?}", source.image, transfer.excludes));
            // "with owners" invalidates entries cached when copied files always belonged to root.
            self.key(state, &created_by, &["unhashed", "with owners"])
        });
        if let Some(key) = &fast
            && self.use_cached(state, key, None).await?
        {
            return Ok(());
        }
        let request = Request {
            keyword: transfer.keyword(),
            origin: source.origin,
            wanted,
            destination: absolute_path(&state.config.working_dir, &destination),
            chown,
            chmod,
            rules: self.build.options.rules,
            unpack: transfer.unpack,
            excludes: transfer.excludes.clone(),
            parents: transfer.parents,
            layers: self.layers(state.image.as_deref())?,
        };
        self.copy(state, request, &comment, fast).await
    }

    async fn copy(
        &mut self,
        state: &mut State,
        request: Request,
        comment: &CopyHistoryEntry,
        fast: Option<String>,
    ) -> BuildResult<()> {
        let directory = self.build.step_directory();
        let known = (!self.build.options.no_cache).then(|| self.build.cache().known());
        let candidates = self.cache_candidates(state)?;
        let images = self.build.builds.images().clone();
        let key_state = state.clone();
        let key_comment = comment.clone();
        let step_directory = directory.clone();
        let outcome = mount_namespace::run(move |space| {
            let known = |digest: &str| {
                let key = copy_key(&key_state, &key_comment, digest);
                let image = known.as_ref().and_then(|known| images.resolve(known.get(&key)?).ok());
                if let Some(image) = image {
                    return Some((key, Cached::Image(image.id)));
                }
                let created_by = key_comment.created_by(&key_state, digest);
                let candidate = candidates.into_iter().find(|candidate| candidate.created_by == created_by)?;
                Some((key, Cached::Candidate(candidate)))
            };
            let make_dirs = || {
                std::fs::create_dir(&step_directory).map_err(BuildError::io("create a step's directory"))?;
                StepDirs::create(&step_directory)
            };
            copy::run(space, &request, make_dirs, known)
        })
        .await?;
        match outcome {
            Outcome::Cached((key, known)) => {
                match known {
                    Cached::Image(image) => self.continue_from_cached(state, image).await?,
                    Cached::Candidate(candidate) => self.commit_candidate(state, &key, candidate).await?,
                }
                if let Some(key) = fast {
                    self.build.cache().insert(key, state.image().to_owned());
                }
                Ok(())
            }
            Outcome::Copied { digest } => {
                let upper = directory.join("upper");
                let layer = self.build.builds.images().commit_dir(state.image.as_deref(), &upper).await?;
                let keys = std::iter::once(copy_key(state, comment, &digest)).chain(fast).collect();
                let created_by = comment.created_by(state, &digest);
                self.commit(state, Change { created_by, layer: Some(layer), keys }).await?;
                self.build.save_cache();
                remove_directory(directory).await;
                Ok(())
            }
        }
    }

    /// Returns the sources and the destination with variables expanded.
    async fn expand_copy_paths(
        &mut self,
        state: &State,
        transfer: &Transfer,
    ) -> BuildResult<(Vec<SourceSpec>, String)> {
        let mut wanted = Vec::new();
        let destination = self.expand(state, &transfer.destination)?;
        let checksum = transfer.checksum.as_deref().map(|text| self.expand(state, text)).transpose()?;
        for source in &transfer.sources {
            wanted.push(match source {
                CopySource::Path(path) => {
                    let path = self.expand(state, path)?;
                    self.path(transfer, path, &destination, checksum.as_deref()).await?
                }
                CopySource::Inline(heredoc) => {
                    let content = if heredoc.expand {
                        let lookup = self.lookup(state);
                        expand::text(&heredoc.content, self.build.escape, &lookup)
                            .map_err(expand_error(&heredoc.name))?
                    } else {
                        heredoc.content.clone()
                    };
                    SourceSpec::Inline { name: heredoc.name.clone(), content }
                }
            });
        }
        Ok((wanted, destination))
    }

    /// Resolves one source path. For `ADD`, downloads a URL or clones a Git repository.
    async fn path(
        &mut self,
        transfer: &Transfer,
        path: String,
        destination: &str,
        checksum: Option<&str>,
    ) -> BuildResult<SourceSpec> {
        if !transfer.add {
            return match fetch::is_url(&path) {
                true => Err(BuildError::Instruction(format!("COPY failed: source can't be a URL: {path}"))),
                false => Ok(SourceSpec::Path(path)),
            };
        }
        if let Some(repository) = git::Repository::parse(&path) {
            let directory = self.build.step_directory();
            let tree = tokio::select! {
                cloned = git::clone(&repository, &directory, transfer.keep_git_dir, checksum) => cloned?,
                () = self.output.ended() => return Err(BuildError::Cancelled),
            };
            return Ok(SourceSpec::Tree { tree });
        }
        if !fetch::is_url(&path) {
            if checksum.is_some() {
                let message = "checksum can't be specified for non-HTTP(S) sources".to_owned();
                return Err(BuildError::Instruction(format!("ADD failed: {message}")));
            }
            return Ok(SourceSpec::Path(path));
        }
        self.fetch(&path, destination, checksum).await
    }

    async fn fetch(&mut self, url: &str, destination: &str, checksum: Option<&str>) -> BuildResult<SourceSpec> {
        let directory = self.build.step_directory();
        let fetched = tokio::select! {
            fetched = fetch::fetch(url, &directory, checksum) => fetched?,
            () = self.output.ended() => return Err(BuildError::Cancelled),
        };
        if fetched.name.is_empty() && (destination.ends_with('/') || destination == ".") {
            return Err(BuildError::Instruction(format!("ADD failed: cannot determine filename from url: {url}")));
        }
        let name = if fetched.name.is_empty() { fetch::CONTENT.to_owned() } else { fetched.name };
        Ok(SourceSpec::Other { tree: fetched.tree, path: PathBuf::from(fetch::CONTENT), name })
    }

    /// Resolves the `--from` of a `COPY` or a mount to a context, a stage or an image.
    pub(super) async fn source(&mut self, from: Option<&str>) -> BuildResult<Source> {
        let build = self.build;
        let Some(from) = from else {
            return Ok(Source { origin: Origin::Context(build.files.context.clone()), image: String::new() });
        };
        match build.find_named_context(from) {
            Some(ResolvedContext::Files(tree)) => {
                return Ok(Source { origin: Origin::Context(tree.clone()), image: String::new() });
            }
            Some(ResolvedContext::Image(name)) => {
                let image = self.image(name, &build.options.platform, false).await?.id;
                return Ok(Source { origin: Origin::Image(self.layers(Some(&image))?), image });
            }
            None => {}
        }
        let stage = stages::find(&build.stages, self.index, from);
        if stage.is_none() && from.parse::<usize>().is_ok() {
            return Err(BuildError::Instruction(format!("invalid from flag value {from}: index out of bounds")));
        }
        let image = match stage.filter(|stage| build.is_built(*stage)) {
            Some(stage) => build.wait_for_stage(stage).await?.image.clone(),
            None => Some(self.image(from, &build.options.platform, false).await?.id),
        };
        let layers = self.layers(image.as_deref())?;
        // A stage that is still `scratch` has no ID, but its content is always the same.
        Ok(Source { origin: Origin::Image(layers), image: image.unwrap_or_else(|| "scratch".to_owned()) })
    }

    fn layers(&self, image: Option<&str>) -> BuildResult<Vec<PathBuf>> {
        image.map_or(Ok(Vec::new()), |image| Ok(self.build.builds.images().layer_dirs(image)?))
    }

    /// Sets the working directory and creates it.
    pub(super) async fn workdir_step(&mut self, state: &mut State, path: &str) -> BuildResult<()> {
        let path = self.expand(state, path)?;
        if path.is_empty() {
            return Err(BuildError::Instruction("cannot normalize nothing".to_owned()));
        }
        let joined = absolute_path(&state.config.working_dir, &path);
        state.config.working_dir = match ignore::clean(&joined).as_str() {
            "." => "/".to_owned(),
            path => format!("/{path}"),
        };
        let created_by =
            history_entry::nop_history_entry(&state.shell(), &format!("WORKDIR {}", state.config.working_dir));
        let rules = self.build.options.rules;
        let user =
            (rules == BuilderRules::BuildKit && !state.config.user.is_empty()).then(|| state.config.user.clone());
        let owner = user.as_ref().map(|user| format!("of {user}"));
        let key = self.key(state, &created_by, owner.as_deref().as_slice());
        if self.use_cached(state, &key, Some(&created_by)).await? {
            return Ok(());
        }
        let id = container_id();
        self.output.print(format!(" ---> Running in {id}\n")).await?;
        let directory = self.build.step_directory();
        let layers = self.layers(state.image.as_deref())?;
        let step_directory = directory.clone();
        let path = state.config.working_dir.clone();
        let is_new = mount_namespace::run(move |space| {
            std::fs::create_dir(&step_directory).map_err(BuildError::io("create a step's directory"))?;
            let dirs = StepDirs::create(&step_directory)?;
            copy::make_directory(space, &layers, &dirs, &path, user.as_deref())?;
            space.leave()?;
            let mut made = std::fs::read_dir(&dirs.upper).map_err(BuildError::io("inspect a step's directory"))?;
            Ok(made.next().is_some())
        })
        .await?;
        let layer = if is_new {
            let upper = directory.join("upper");
            Some(self.build.builds.images().commit_dir(state.image.as_deref(), &upper).await?)
        } else {
            None
        };
        self.commit(state, Change { created_by, layer, keys: vec![key] }).await?;
        remove_directory(directory).await;
        self.output.print(format!("Removing intermediate container {id}\n")).await
    }
}

/// The image history text of a `COPY` or `ADD`, except for the content digest of its sources, which is filled in later.
#[derive(Debug, Clone)]
struct CopyHistoryEntry {
    /// The keyword and flags, such as `COPY --chown=x `.
    start: String,
    destination: String,
}

impl CopyHistoryEntry {
    fn new(transfer: &Transfer, chown: Option<&str>, chmod: Option<&Chmod>, destination: &str) -> Self {
        let chown = chown.map(|owner| format!("--chown={owner} ")).unwrap_or_default();
        let chmod = chmod.map(|mode| format!("--chmod={mode} ")).unwrap_or_default();
        let unpack = transfer.unpack.map(|unpack| format!("--unpack={unpack} ")).unwrap_or_default();
        let parents = if transfer.parents { "--parents " } else { "" };
        let start = format!("{} {chown}{chmod}{unpack}{parents}", transfer.keyword());
        Self { start, destination: destination.to_owned() }
    }

    fn created_by(&self, state: &State, digest: &str) -> String {
        let comment = format!("{}{digest} in {} ", self.start, self.destination);
        history_entry::nop_history_entry(&state.shell(), &comment)
    }
}

fn copy_key(state: &State, comment: &CopyHistoryEntry, digest: &str) -> String {
    let created_by = comment.created_by(state, digest);
    let extra = [state.author.as_str()];
    cache::Step { parent: state.base(), created_by: &created_by, config: &state.config, extra: &extra }.key()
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
            assert_eq!(absolute_path(working_dir, path), expect, "{working_dir} {path}");
        }
    }
}
