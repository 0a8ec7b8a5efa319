//! Prepares the mounts of `RUN --mount` and computes their contribution to the step's cache key.

use super::StageImageAndConfig;
use super::stage::StageBuilder;
use crate::cache_mounts::{CacheLocks, CacheMount, CacheMountSpec};
use crate::client_secrets_and_auth::SECRET_BYTES_MAX;
use crate::copy::{self, CopySourceFilesystem};
use crate::error::{BuildError, BuildResult};
use crate::parse::{CacheSharing, RunInstruction, RunMount, RunMountKind};
use crate::ssh_agent::ForwardedAgentSocket;
use crate::{layer_path_lookup, variable_expansion};
use skep_fs::normalize_absolute_path;
use skep_model::container::{HostConfig, InjectedFile, Mount, MountKind, OverlayfsMountPoint};
use skep_model::shim_protocol::supports_lowerdir_append;
use skep_model::stored::UnknownFields;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The default directory for secret mounts.
const SECRETS_DIRECTORY: &str = "/run/secrets";
/// The default path of an SSH agent socket; the mount's index is appended.
const AGENT_PREFIX: &str = "/run/buildkit/ssh_agent.";
const AGENT_VARIABLE: &str = "SSH_AUTH_SOCK";
const CACHE_MODE: u32 = 0o755;
const SECRET_MODE: u32 = 0o400;
const AGENT_MODE: u32 = 0o600;
/// The kernel's length limit for one overlay layer path, in bytes.
const OPTION_LENGTH_MAX: usize = 255;
const DEFAULT_ID: &str = "default";

/// A `RUN --mount` with its variables, target and source resolved.
pub(super) struct ResolvedMount {
    mount: RunMount,
    /// The absolute, normalized target path.
    target: String,
    /// The files to mount for `type=bind`, or the files that a new cache starts with for `type=cache`.
    source: Option<MountSource>,
}

impl ResolvedMount {
    /// Returns the ID of a `type=cache` mount: its `id` option, or else its target path. Any `from` and `source` are
    /// appended, so that caches with different initial content are not shared.
    fn cache_id(&self) -> String {
        let Self { mount, target, .. } = self;
        let id = if mount.id.is_empty() { target.clone() } else { normalize_absolute_path(&mount.id) };
        mount.from.as_ref().map_or_else(|| id.clone(), |from| format!("{id} from {from}:{}", mount.source))
    }
}

enum MountSource {
    /// A path in the context.
    Path(PathBuf),
    /// The layers of an image or a stage.
    Layers(Vec<PathBuf>),
}

/// The prepared mounts for the container of one `RUN` step. Dropping this releases its cache mounts and closes its SSH
/// agent sockets.
#[derive(Default)]
pub(super) struct StepMounts {
    /// The prepared mounts, each with the position of its `--mount` flag in the instruction. That order must be kept,
    /// because a mount may be nested in an earlier one.
    binds: Vec<(usize, Mount)>,
    /// The position of the mount being prepared among the instruction's `--mount` flags.
    place: usize,
    overlays: Vec<OverlayfsMountPoint>,
    pub(super) files: Vec<InjectedFile>,
    /// Environment variables set only for this command.
    pub(super) env: Vec<(String, String)>,
    caches: Vec<CacheMount>,
    locks: CacheLocks,
    sockets: Vec<ForwardedAgentSocket>,
}

impl StepMounts {
    pub(super) fn add_to_host_config(&self, host: &mut HostConfig) {
        let mut binds: Vec<&(usize, Mount)> = self.binds.iter().collect();
        binds.sort_by_key(|(place, _)| *place);
        host.mounts.extend(binds.into_iter().map(|(_, mount)| mount.clone()));
        host.overlays.extend(self.overlays.iter().cloned());
    }

    /// Adds a bind mount of a host path.
    pub(super) fn add_bind_mount(&mut self, source: &Path, target: &str, readonly: bool) {
        self.add_mount(Mount {
            kind: MountKind::Bind,
            source: source.to_string_lossy().into_owned(),
            target: target.to_owned(),
            readonly,
            ..Mount::default()
        });
    }

    fn add_mount(&mut self, mount: Mount) {
        self.binds.push((self.place, mount));
    }

    /// Returns the target paths of all mounts.
    pub(super) fn target_paths(&self) -> Vec<String> {
        let binds = self.binds.iter().map(|(_, mount)| &mount.target);
        let overlays = self.overlays.iter().map(|overlay| &overlay.target);
        binds
            .chain(overlays)
            .chain(self.files.iter().filter(|file| file.variable.is_none()).map(|file| &file.target))
            .cloned()
            .collect()
    }
}

impl StageBuilder<'_> {
    /// Resolves the `--mount` options of a `RUN` step. Also returns the text that the mounts add to the step's cache
    /// key.
    pub(super) async fn resolve_mounts(
        &mut self,
        state: &StageImageAndConfig,
        run: &RunInstruction,
    ) -> BuildResult<(Vec<ResolvedMount>, String)> {
        let mut resolved = Vec::new();
        let mut identity = String::new();
        for text in &run.mounts {
            let mount = {
                let lookup = self.env_then_arg_lookup(state);
                let escape = self.build.escape;
                let word = |value: &str| {
                    variable_expansion::expand_word(value, escape, &lookup).map_err(|error| error.to_string())
                };
                text.expand_and_parse(&word).map_err(BuildError::Instruction)?
            };
            let target = self.resolve_mount_target(state, &mount, resolved.len());
            let (source, content) = self.resolve_mount_source(&mount).await?;
            // Only the presence of a cache or secret affects the key, not its content.
            let RunMount { kind, read_only, id, env, .. } = &mount;
            identity.push_str(&format!("{kind:?} {target:?} {read_only} {id:?} {content:?}\n"));
            if !env.is_empty() {
                identity.push_str(&format!("as {env:?}\n"));
            }
            resolved.push(ResolvedMount { mount, target, source });
        }
        Ok((resolved, identity))
    }

    fn resolve_mount_target(&self, state: &StageImageAndConfig, mount: &RunMount, number: usize) -> String {
        let wanted = match (mount.kind, mount.target.as_str()) {
            (RunMountKind::Secret, "") => {
                let name = mount.id.rsplit('/').next().unwrap_or(&mount.id);
                format!("{SECRETS_DIRECTORY}/{name}")
            }
            (RunMountKind::Ssh, "") => format!("{AGENT_PREFIX}{number}"),
            (_, target) if target.starts_with('/') => target.to_owned(),
            (_, target) => format!("/{}/{target}", state.config.working_dir),
        };
        normalize_absolute_path(&wanted)
    }

    /// Resolves the source of a bind mount, or the initial content of a cache mount. Also returns the source's content
    /// digest or image ID, for the cache key.
    async fn resolve_mount_source(&mut self, mount: &RunMount) -> BuildResult<(Option<MountSource>, String)> {
        let is_cache = mount.kind == RunMountKind::Cache;
        if !matches!(mount.kind, RunMountKind::Bind | RunMountKind::Cache) || (is_cache && mount.from.is_none()) {
            return Ok((None, String::new()));
        }
        let source = self.resolve_copy_from_source(mount.from.as_deref()).await?;
        match source.origin {
            CopySourceFilesystem::Image(layers) => {
                Ok((Some(MountSource::Layers(layers)), format!("{} {}", source.image, mount.source)))
            }
            CopySourceFilesystem::Context(tree) => {
                let path = mount.source.clone();
                let hashing = tokio::task::spawn_blocking(move || copy::resolve_and_hash_path(&tree, &path));
                let (digest, path) = hashing.await.map_err(|error| {
                    BuildError::wrap_io_error("hash the source of a mount")(std::io::Error::other(error))
                })??;
                Ok((Some(MountSource::Path(path)), digest))
            }
        }
    }

    /// Prepares the `--mount` options of a `RUN` step for its container. `directory` is the step's temporary directory,
    /// which must already exist.
    pub(super) async fn prepare_mounts(
        &mut self,
        mounts: Vec<ResolvedMount>,
        directory: &Path,
    ) -> BuildResult<StepMounts> {
        let mut step_mounts = StepMounts::default();
        let is_cache = |(_, resolved): &(usize, ResolvedMount)| resolved.mount.kind == RunMountKind::Cache;
        let (caches, others): (Vec<_>, Vec<_>) = mounts.into_iter().enumerate().partition(is_cache);
        // Query the client before locking caches, so that a slow client does not block other builds.
        for (number, resolved) in others {
            step_mounts.place = number;
            let own = directory.join(format!("mount-{number}"));
            match resolved.mount.kind {
                RunMountKind::Bind => prepare_bind_mount(&mut step_mounts, resolved, own).await?,
                RunMountKind::Tmpfs => step_mounts.add_mount(Mount {
                    kind: MountKind::Tmpfs,
                    target: resolved.target,
                    tmpfs_size_bytes: resolved.mount.size,
                    ..Mount::default()
                }),
                RunMountKind::Cache => {}
                RunMountKind::Secret => self.mount_secret(&mut step_mounts, resolved).await?,
                RunMountKind::Ssh => self.mount_ssh_agent(&mut step_mounts, resolved, &own).await?,
            }
        }
        step_mounts.locks = self.lock_cache_mounts(&caches).await?;
        for (number, resolved) in caches {
            step_mounts.place = number;
            self.mount_cache(&mut step_mounts, resolved).await?;
        }
        Ok(step_mounts)
    }

    async fn lock_cache_mounts(&self, mounts: &[(usize, ResolvedMount)]) -> BuildResult<CacheLocks> {
        let locked = mounts.iter().filter(|(_, resolved)| resolved.mount.sharing == CacheSharing::Locked);
        let ids: BTreeSet<String> =
            locked.map(|(_, resolved)| self.build.options.cache_prefix() + &resolved.cache_id()).collect();
        let caches = self.build.builds.cache_mounts();
        for id in &ids {
            if caches.is_locked(id) {
                let text = format!("waiting for another build that has the cache {id} locked\n");
                self.output.print_command_output(text, false).await?;
            }
        }
        tokio::select! {
            locks = caches.lock(&ids) => Ok(locks),
            () = self.output.wait_for_cancellation() => Err(BuildError::Cancelled),
        }
    }

    async fn mount_cache(&mut self, step_mounts: &mut StepMounts, resolved: ResolvedMount) -> BuildResult<()> {
        let id = self.build.options.cache_prefix() + &resolved.cache_id();
        let ResolvedMount { mount, target, source } = resolved;
        let spec = CacheMountSpec {
            id,
            target: target.clone(),
            sharing: mount.sharing,
            mode: mount.mode.unwrap_or(CACHE_MODE),
            uid: mount.uid,
            gid: mount.gid,
        };
        let caches = self.build.builds.cache_mounts();
        let cache = tokio::select! {
            cache = caches.acquire(spec, source.map(|found| initial_cache_content(found, mount.source))) => cache?,
            () = self.output.wait_for_cancellation() => return Err(BuildError::Cancelled),
        };
        step_mounts.add_bind_mount(cache.path(), &target, mount.read_only);
        step_mounts.caches.push(cache);
        Ok(())
    }

    async fn mount_secret(&mut self, step_mounts: &mut StepMounts, resolved: ResolvedMount) -> BuildResult<()> {
        let ResolvedMount { mount, target, .. } = resolved;
        let name =
            if mount.target.is_empty() { mount.env.as_str() } else { target.rsplit('/').next().unwrap_or(&target) };
        let id = if mount.id.is_empty() { name.to_owned() } else { mount.id };
        match self.build.client.secret(&id).await? {
            Some(data) if data.len() > SECRET_BYTES_MAX => {
                let message = format!("secret {id} has more than {SECRET_BYTES_MAX} bytes");
                Err(BuildError::Instruction(message))
            }
            Some(data) => {
                let mode = mount.mode.unwrap_or(SECRET_MODE);
                if mount.env.is_empty() || !mount.target.is_empty() {
                    let data = data.clone();
                    step_mounts.files.push(InjectedFile {
                        archive_kind: None,
                        target,
                        uid: mount.uid,
                        gid: mount.gid,
                        mode,
                        data,
                        variable: None,
                    });
                }
                if !mount.env.is_empty() {
                    step_mounts.files.push(InjectedFile { variable: Some(mount.env), data, ..InjectedFile::default() });
                }
                Ok(())
            }
            None if mount.required => Err(BuildError::Instruction(format!("secret {id}: not found"))),
            None => Ok(()),
        }
    }

    async fn mount_ssh_agent(
        &mut self,
        step_mounts: &mut StepMounts,
        resolved: ResolvedMount,
        own: &Path,
    ) -> BuildResult<()> {
        let ResolvedMount { mount, target, .. } = resolved;
        let id = if mount.id.is_empty() { DEFAULT_ID.to_owned() } else { mount.id };
        if !self.build.client.has_ssh_agent(&id).await? {
            return match mount.required {
                true => Err(BuildError::Instruction(format!("no SSH key \"{id}\" forwarded from the client"))),
                false => Ok(()),
            };
        }
        std::fs::create_dir(own).map_err(BuildError::wrap_io_error("create a directory for an agent's socket"))?;
        let mode = mount.mode.unwrap_or(AGENT_MODE);
        let socket = ForwardedAgentSocket::listen(own, std::sync::Arc::clone(&self.build.client), id)?;
        let given = std::os::unix::fs::chown(socket.path(), Some(mount.uid), Some(mount.gid));
        given.map_err(BuildError::wrap_io_error("set the owner of an agent's socket"))?;
        std::fs::set_permissions(socket.path(), std::fs::Permissions::from_mode(mode))
            .map_err(BuildError::wrap_io_error("set the mode of an agent's socket"))?;
        step_mounts.add_bind_mount(socket.path(), &target, false);
        if !step_mounts.env.iter().any(|(name, _)| name == AGENT_VARIABLE) {
            step_mounts.env.push((AGENT_VARIABLE.to_owned(), target));
        }
        step_mounts.sockets.push(socket);
        Ok(())
    }
}

fn initial_cache_content(found: MountSource, source: String) -> (Vec<PathBuf>, String) {
    match found {
        MountSource::Layers(layers) => (layers, source),
        MountSource::Path(path) => (vec![path], String::new()),
    }
}

async fn prepare_bind_mount(step_mounts: &mut StepMounts, resolved: ResolvedMount, own: PathBuf) -> BuildResult<()> {
    let ResolvedMount { mount, target, source } = resolved;
    let read_only = mount.read_only;
    let find = move || match source {
        Some(MountSource::Layers(layers)) => layer_path_lookup::find_in_layers(&layers, &mount.source),
        Some(MountSource::Path(path)) if path.is_dir() => {
            Ok(layer_path_lookup::MergedLayerEntry::Directories(vec![path]))
        }
        Some(MountSource::Path(path)) => Ok(layer_path_lookup::MergedLayerEntry::File(path)),
        None => Ok(layer_path_lookup::MergedLayerEntry::Directories(Vec::new())),
    };
    let part = tokio::task::spawn_blocking(find)
        .await
        .map_err(|error| BuildError::wrap_io_error("find the source of a mount")(std::io::Error::other(error)))??;
    let made =
        |path: &Path| std::fs::create_dir(path).map_err(BuildError::wrap_io_error("create a directory for a mount"));
    made(&own)?;
    match part {
        layer_path_lookup::MergedLayerEntry::File(path) if read_only => {
            step_mounts.add_bind_mount(&path, &target, true)
        }
        layer_path_lookup::MergedLayerEntry::File(path) => {
            // Writes must be discarded, so mount a copy.
            let copy = own.join("file");
            std::fs::copy(&path, &copy).map_err(BuildError::wrap_io_error(format!("copy {}", path.display())))?;
            step_mounts.add_bind_mount(&copy, &target, false);
        }
        layer_path_lookup::MergedLayerEntry::Directories(lower) => match lower.as_slice() {
            [] => {
                let empty = own.join("empty");
                made(&empty)?;
                step_mounts.add_bind_mount(&empty, &target, read_only);
            }
            [only] if read_only => step_mounts.add_bind_mount(only, &target, true),
            _ if !can_mount_overlay(&lower, &own) => {
                let copy = own.join("copy");
                copy_layers(lower, copy.clone()).await?;
                step_mounts.add_bind_mount(&copy, &target, read_only);
            }
            _ => {
                let upper = own.join("upper");
                let work = own.join("work");
                made(&upper)?;
                made(&work)?;
                layer_path_lookup::copy_owner_and_mode(&upper, &lower[0])?;
                step_mounts.overlays.push(OverlayfsMountPoint {
                    target,
                    lower,
                    writable: (!read_only).then_some((upper, work)),
                    unknown: UnknownFields::NONE,
                });
            }
        },
    }
    Ok(())
}

/// Whether the container runtime can mount the layer directories `lower` as an overlayfs whose upper directory is
/// inside `own`. This depends on the kernel version and on the lengths of the paths. If it cannot, the caller copies
/// the layers instead.
fn can_mount_overlay(lower: &[PathBuf], own: &Path) -> bool {
    let release = rustix::system::uname();
    let is_short = |path: &Path| path.as_os_str().len() <= OPTION_LENGTH_MAX;
    supports_lowerdir_append(&release.release().to_string_lossy())
        && lower.iter().all(|path| is_short(path))
        && is_short(&own.join("upper"))
}

async fn copy_layers(lower: Vec<PathBuf>, to: PathBuf) -> BuildResult<()> {
    let copying = tokio::task::spawn_blocking(move || {
        std::fs::create_dir(&to).map_err(BuildError::wrap_io_error("create a directory for a mount"))?;
        layer_path_lookup::copy_owner_and_mode(&to, &lower[0])?;
        layer_path_lookup::copy_merged_layers(&lower, &to)
    });
    copying
        .await
        .map_err(|error| BuildError::wrap_io_error("copy the source of a mount")(std::io::Error::other(error)))?
}

/// Writes a here-document script, mounts it into the container and returns its path there.
pub(super) fn mount_heredoc_script(
    step_mounts: &mut StepMounts,
    directory: &Path,
    name: &str,
    content: &str,
) -> BuildResult<String> {
    let path = directory.join("script");
    std::fs::write(&path, content).map_err(BuildError::wrap_io_error("write a here-document's script"))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
        .map_err(BuildError::wrap_io_error("write a here-document's script"))?;
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    let target = format!("/dev/pipes/{name}");
    step_mounts.add_bind_mount(&path, &target, true);
    Ok(target)
}
