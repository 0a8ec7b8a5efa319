//! The engine's public face: each verb finds its container, network or volume, and
//! runs to its end even if the caller goes away.

use crate::attach::Attach;
use crate::build::Builds;
use crate::config::EngineConfig;
use crate::container::inner::Inner;
use crate::container::{
    ArchiveStream, AttachOptions, Attached, Change, LogLine, LogOptions, PathStat, PutOptions, RemoveOptions, Stats,
    WaitCondition, WaitResult,
};
use crate::events::Events;
use crate::image::{ImageStore, InUse, NewImage, RegistryAuth, Removed};
use crate::own_thread;
use crate::plugin::{PluginInfo, Privilege};
use crate::progress::ProgressSender;
use crate::sys::kernel::Kernel;
use futures_util::future::BoxFuture;
use skep_model::container::{
    ContainerInfo, ContainerSpec, EndpointConfig, ExecConfig, ExecInfo, Resources, RestartPolicy,
};
use skep_model::id::{ContainerId, NetworkId};
use skep_model::network::{NetworkInfo, NetworkSpec};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::io::{AsyncBufRead, AsyncRead};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Everything of this machine. Cheap to clone; all clones are one engine.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<Inner>,
}

impl Engine {
    /// Reads the data root, adopts the containers whose shims live, records the exits
    /// of those that ended meanwhile, tells [`Attach`] the resulting local state,
    /// removes what nothing refers to, and applies restart policies. Work on
    /// containers runs on the present runtime, whoever asks for it.
    pub fn open(config: EngineConfig, attach: Arc<dyn Attach>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let engine = Self { inner: Inner::open(config, attach).await? };
            crate::build::remove_leftovers(&engine).await;
            Ok(engine)
        })
    }

    pub fn images(&self) -> &ImageStore {
        &self.inner.images
    }

    /// What builds keep besides images.
    pub fn builds(&self) -> &Builds {
        &self.inner.builds
    }

    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    /// Where work on containers runs.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.inner.runtime
    }

    /// What this machine can do.
    pub fn kernel(&self) -> &Kernel {
        &self.inner.kernel
    }

    /// Stops accepting work and waits for what is under way. Containers go on.
    pub async fn shutdown(&self) {
        self.inner.closing.cancel();
        self.inner.verbs.close();
        self.inner.verbs.wait().await;
        self.inner.tasks.close();
    }

    // --- containers; `name` is an id, a unique id prefix or a name with or without slash ---

    /// Returns the id and warnings. 404 `No such image: x:latest`; 409 `Conflict. The
    /// container name "/x" is already in use by container "ID". ...`
    pub fn create(&self, spec: ContainerSpec) -> BoxFuture<'_, Result<(ContainerId, Vec<String>)>> {
        Box::pin(async move {
            let inner = self.inner.clone();
            self.inner.run(async move { inner.create(spec).await }).await
        })
    }

    /// `NotModified` when it runs already.
    pub async fn start(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.start(&name).await }).await
    }

    /// Signal, wait, SIGKILL. `timeout_s`: `None` is the container's own, -1 waits for ever.
    pub async fn stop(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.inner.run(async move { inner.stop(&name, timeout_s, signal.as_deref()).await }).await
    }

    pub async fn restart(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.inner.run(async move { inner.restart(&name, timeout_s, signal.as_deref()).await }).await
    }

    /// `signal`: name with or without SIG, or number.
    pub async fn kill(&self, name: &str, signal: &str) -> Result<()> {
        let inner = self.inner.clone();
        let (name, signal) = (name.to_owned(), signal.to_owned());
        self.inner.run(async move { inner.kill(&name, &signal).await }).await
    }

    pub async fn pause(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.pause(&name).await }).await
    }

    pub async fn unpause(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.unpause(&name).await }).await
    }

    pub async fn remove(&self, name: &str, options: RemoveOptions) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.remove(&name, options).await }).await
    }

    pub async fn rename(&self, name: &str, new_name: &str) -> Result<()> {
        let inner = self.inner.clone();
        let (name, new_name) = (name.to_owned(), new_name.to_owned());
        self.inner.run(async move { inner.rename(&name, &new_name).await }).await
    }

    /// Takes a link of `--link` away; a container that runs goes on knowing it until its next start.
    ///
    /// # Errors
    /// There is no such container, or it has no such link.
    pub async fn unlink(&self, name: &str, alias: &str) -> Result<()> {
        let inner = self.inner.clone();
        let (name, alias) = (name.to_owned(), alias.to_owned());
        self.inner.run(async move { inner.unlink(&name, &alias).await }).await
    }

    /// Changes limits and restart policy of a live container; returns warnings.
    pub async fn update(
        &self,
        name: &str,
        resources: Resources,
        restart: Option<RestartPolicy>,
    ) -> Result<Vec<String>> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.update(&name, resources, restart).await }).await
    }

    /// `No such container: x`
    pub fn inspect(&self, name: &str) -> Result<Arc<ContainerInfo>> {
        Ok(self.inner.registry.find_any(name)?.info())
    }

    /// All containers, newest first, without those of plugins.
    pub fn list(&self) -> Vec<Arc<ContainerInfo>> {
        let all = self.inner.registry.all().into_iter().map(|container| container.info());
        all.filter(|info| info.plugin.is_empty()).collect()
    }

    /// Bytes of the writable layer, and of the whole root filesystem.
    pub async fn size(&self, name: &str) -> Result<(u64, u64)> {
        self.inner.size(name).await
    }

    /// Registers at once (so that nothing between is missed), resolves at the event.
    pub fn wait(
        &self,
        name: &str,
        condition: WaitCondition,
    ) -> Result<impl Future<Output = WaitResult> + Send + 'static + use<>> {
        self.inner.wait(name, condition)
    }

    /// Before start too: the clients are connected before the process runs.
    pub async fn attach(&self, name: &str, options: AttachOptions) -> Result<Attached> {
        self.inner.attach(name, options).await
    }

    pub async fn resize(&self, name: &str, height: u16, width: u16) -> Result<()> {
        self.inner.resize(name, height, width).await
    }

    pub async fn logs(&self, name: &str, options: LogOptions) -> Result<mpsc::Receiver<LogLine>> {
        self.inner.logs(name, options).await
    }

    /// `ps` titles and rows.
    pub async fn top(&self, name: &str, ps_args: &str) -> Result<(Vec<String>, Vec<Vec<String>>)> {
        self.inner.top(name, ps_args)
    }

    /// What the kernel counted of a running container; zeros if it does not run.
    pub async fn stats(&self, name: &str) -> Result<Stats> {
        self.inner.stats(name)
    }

    // --- files ---

    /// What is at a path. `Could not find the file x in container y` is 404.
    pub async fn archive_stat(&self, name: &str, path: &str) -> Result<PathStat> {
        self.inner.archive_stat(name, path).await
    }

    /// A tar archive of a file or directory, named by its last component.
    pub async fn archive_get(&self, name: &str, path: &str) -> Result<(PathStat, ArchiveStream)> {
        self.inner.archive_get(name, path).await
    }

    /// Unpacks an (uncompressed) tar archive into an existing directory.
    pub async fn archive_put(
        &self,
        name: &str,
        path: &str,
        archive: impl AsyncBufRead + Send + Unpin + 'static,
        options: PutOptions,
    ) -> Result<()> {
        self.inner.archive_put(name, path, archive, options).await
    }

    /// The whole root filesystem as a tar archive, without what is mounted into it.
    pub async fn export(&self, name: &str) -> Result<ArchiveStream> {
        self.inner.export(name).await
    }

    /// Differences to the image, by path.
    pub async fn changes(&self, name: &str) -> Result<Vec<Change>> {
        self.inner.changes(name).await
    }

    // --- exec ---

    pub async fn exec_create(&self, name: &str, config: ExecConfig) -> Result<String> {
        self.inner.exec_create(name, config)
    }

    /// `None` when detached.
    pub async fn exec_start(&self, id: &str, detach: bool, console_size: (u16, u16)) -> Result<Option<Attached>> {
        let inner = self.inner.clone();
        let id = id.to_owned();
        self.inner.run(async move { inner.exec_start(&id, detach, console_size).await }).await
    }

    pub async fn exec_resize(&self, id: &str, height: u16, width: u16) -> Result<()> {
        self.inner.exec_resize(id, height, width).await
    }

    pub fn exec_inspect(&self, id: &str) -> Result<ExecInfo> {
        self.inner.exec_inspect(id)
    }

    // --- images that need to know about containers ---

    pub async fn image_remove(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        let name = name.to_owned();
        self.image_change(move |images, in_use| images.remove(&name, force, in_use)).await
    }

    /// [`Engine::image_remove`] that leaves the untagged images below.
    pub async fn image_remove_alone(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        let name = name.to_owned();
        self.image_change(move |images, in_use| images.remove_alone(&name, force, in_use)).await
    }

    /// Removes many images as one change; those that something stands against stay.
    pub async fn image_prune(&self, names: Vec<String>) -> Result<Vec<Removed>> {
        self.image_change(move |images, in_use| images.prune(&names, in_use)).await
    }

    async fn image_change(
        &self,
        remove: impl FnOnce(&ImageStore, InUse<'_>) -> Result<Vec<Removed>> + Send + 'static,
    ) -> Result<Vec<Removed>> {
        let inner = self.inner.clone();
        // Layers may have millions of files.
        let removing = own_thread::start("image", move || inner.image_change(remove))?;
        removing.await.map_err(|_| Error::internal("the removal of images was broken off"))?
    }

    /// Gives an image one more name, and tells of it. Blocking, shortly.
    pub fn image_tag(&self, name: &str, target: &str) -> Result<()> {
        self.images().tag(name, target)?;
        let image = self.images().resolve(target)?;
        self.inner.emit_image("tag", &image.id, target);
        Ok(())
    }

    /// Tells of what was done with an image: `pull`, `push`, `load`, `save` or `import`.
    pub fn image_event(&self, action: &str, id: &str, name: &str) {
        self.inner.emit_image(action, id, name);
    }

    /// The same for who may wait for a disk.
    pub(crate) fn image_remove_blocking(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        self.inner.image_remove(name, force)
    }

    /// `docker commit`. Returns the image id.
    pub async fn commit(&self, name: &str, image: NewImage, reference: Option<&str>, pause: bool) -> Result<String> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        let reference = reference.map(str::to_owned);
        self.inner.run(async move { inner.commit(&name, image, reference.as_deref(), pause).await }).await
    }

    // --- networks; `name` is a name, an id or a unique id prefix ---

    /// `network with name x already exists` is 409.
    pub async fn network_create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        let inner = self.inner.clone();
        self.inner.run(async move { inner.network_create(spec).await }).await
    }

    pub async fn network_remove(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.network_remove(&name).await }).await
    }

    /// `network x not found`
    pub fn network_inspect(&self, name: &str) -> Result<NetworkInfo> {
        self.inner.networks.find(name)
    }

    pub fn network_list(&self) -> Vec<NetworkInfo> {
        self.inner.networks.list()
    }

    pub async fn network_connect(&self, network: &str, container: &str, config: EndpointConfig) -> Result<()> {
        let inner = self.inner.clone();
        let (network, container) = (network.to_owned(), container.to_owned());
        self.inner.run(async move { inner.network_connect(&network, &container, config).await }).await
    }

    pub async fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<()> {
        let inner = self.inner.clone();
        let (network, container) = (network.to_owned(), container.to_owned());
        self.inner.run(async move { inner.network_disconnect(&network, &container, force).await }).await
    }

    /// Makes a network of the swarm known, so that containers may be created on it with
    /// the addresses the swarm chose. netd learns of it from the agent, not from here.
    pub fn network_adopt(&self, info: NetworkInfo) {
        self.inner.network_adopt(info);
    }

    /// The bridge that gives swarm tasks a way out and takes published ports in
    /// (`docker_gwbridge`), made at first need.
    pub async fn gateway_network(&self) -> Result<NetworkInfo> {
        let inner = self.inner.clone();
        self.inner.run(async move { inner.gateway_network().await }).await
    }

    // --- managed plugins; `name` is a name, an id or a unique id prefix ---

    pub fn plugin_list(&self) -> Vec<PluginInfo> {
        self.inner.managed.list()
    }

    /// `plugin "x" not found`
    pub fn plugin_inspect(&self, name: &str) -> Result<PluginInfo> {
        self.inner.managed.get(name)
    }

    /// What a plugin of a registry wants of this machine.
    pub async fn plugin_privileges(&self, remote: &str, auth: Option<RegistryAuth>) -> Result<Vec<Privilege>> {
        self.inner.plugin_privileges(remote, auth).await
    }

    /// Pulls a plugin, disabled. `granted` must be all that it wants.
    pub async fn plugin_install(
        &self,
        remote: &str,
        alias: &str,
        granted: Vec<Privilege>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<String> {
        let inner = self.inner.clone();
        let (remote, alias) = (remote.to_owned(), alias.to_owned());
        self.inner.run(async move { inner.plugin_install(&remote, &alias, &granted, auth, progress).await }).await
    }

    /// Puts another version in the place of a plugin that is disabled.
    pub async fn plugin_upgrade(
        &self,
        name: &str,
        remote: &str,
        granted: Vec<Privilege>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<()> {
        let inner = self.inner.clone();
        let (name, remote) = (name.to_owned(), remote.to_owned());
        self.inner.run(async move { inner.plugin_upgrade(&name, &remote, &granted, auth, progress).await }).await
    }

    /// Makes a plugin of an archive with `config.json` and `rootfs/`.
    pub async fn plugin_create(&self, name: &str, archive: impl AsyncRead + Send + Unpin + 'static) -> Result<String> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.plugin_create(&name, archive).await }).await
    }

    /// Starts it. `timeout_s` for its first answer; 0 is 30.
    pub async fn plugin_enable(&self, name: &str, timeout_s: u64) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.plugin_enable(&name, timeout_s).await }).await
    }

    /// `force`: also while volumes need it.
    pub async fn plugin_disable(&self, name: &str, force: bool) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.plugin_disable(&name, force).await }).await
    }

    pub async fn plugin_set(&self, name: &str, settings: Vec<String>) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.plugin_set(&name, &settings).await }).await
    }

    pub async fn plugin_remove(&self, name: &str, force: bool) -> Result<PluginInfo> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.plugin_remove(&name, force).await }).await
    }

    pub async fn plugin_push(&self, name: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        self.inner.plugin_push(name, auth, progress).await
    }

    // --- volumes ---

    pub async fn volume_create(
        &self,
        name: &str,
        driver: &str,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeInfo> {
        let inner = self.inner.clone();
        let (name, driver) = (name.to_owned(), driver.to_owned());
        self.inner.run(async move { inner.volume_create(&name, &driver, options, labels).await }).await
    }

    /// Plugins are asked too.
    pub async fn volume_inspect(&self, name: &str) -> Result<VolumeInfo> {
        self.inner.volume_anywhere(name).await
    }

    /// Those made here.
    pub fn volume_list(&self) -> Vec<VolumeInfo> {
        self.inner.volumes.list()
    }

    /// Also those that only plugins know, and a warning for each plugin that does not answer.
    pub async fn volume_list_everywhere(&self) -> (Vec<VolumeInfo>, Vec<String>) {
        self.inner.volumes_everywhere().await
    }

    /// Names of the plugins that volumes may have as their driver now. None of them is asked.
    pub fn volume_plugins(&self) -> Vec<String> {
        let managed = self.inner.enabled_plugins().into_iter().map(|plugin| plugin.name);
        managed.chain(self.inner.plugin_places.names()).collect()
    }

    pub async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        let inner = self.inner.clone();
        let name = name.to_owned();
        self.inner.run(async move { inner.volume_remove(&name, force).await }).await
    }
}
