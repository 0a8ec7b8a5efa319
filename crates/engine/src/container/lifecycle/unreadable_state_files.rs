//! Handles containers whose state file is damaged or was written by a newer version of skep. They are listed with
//! whatever fields can be recovered, and their data is kept until they are removed by force.

use super::ContainerLifecycle;
use crate::container::index::{Container, unreadable_state_file_error};
use crate::container::lifecycle::network_endpoints::record_network_settings;
use crate::container::mounts::volumes_not_named_by_user;
use crate::container::shim_launcher::read_saved_network_setup;
use crate::container::state_file::RECORD;
use crate::container::{RemoveOptions, shim_client};
use crate::network::endpoint_config::clear_endpoint_runtime_fields;
use crate::sys::process;
use serde_json::{Map, Value};
use skep_fs::state_file::{self, UnreadableFileError, take_field_or_default};
use skep_model::Result;
use skep_model::container::{ContainerInfo, ContainerStatus, MountPoint};
use skep_model::id::ContainerId;
use skep_model::shim_protocol::ProcessStartRecord;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the shim of a force-removed container to exit.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a container directory that has no state file was left by an interrupted `create`. That is the case if it
/// holds at most a half-written state file, and the writable layer in `overlay` is empty.
pub(super) fn is_interrupted_create(directory: &Path, overlay: &Path) -> bool {
    let names = |directory: &Path| match std::fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Some(Vec::new()),
        Err(_) => None,
        Ok(entries) => entries.map(|entry| entry.ok().map(|entry| entry.file_name())).collect(),
    };
    let partial = state_file::temp_file_names(RECORD);
    names(directory).is_some_and(|names| names.iter().all(|name| partial.iter().any(|known| *name == **known)))
        && names(&overlay.join("diff")).is_some_and(|names| names.is_empty())
}

/// Rebuilds a container's state from the intact fields of its damaged state file. Labels and similar fields are left
/// out on purpose. Tools such as compose select containers by label, and could otherwise replace or remove this one
/// automatically.
fn recover_damaged_state_file(id: &ContainerId, error: &UnreadableFileError) -> ContainerInfo {
    let mut fields = state_file::recover_json_object_fields(&error.bytes);
    let mut config: Map<String, Value> = take_field_or_default(&mut fields, "config");
    let mut host: Map<String, Value> = take_field_or_default(&mut fields, "host");
    let mounts: Option<Vec<MountPoint>> =
        fields.remove("mounts").and_then(|mounts| serde_json::from_value(mounts).ok());
    let mut info = ContainerInfo {
        id: id.clone(),
        name: take_field_or_default(&mut fields, "name"),
        created: take_field_or_default(&mut fields, "created"),
        path: take_field_or_default(&mut fields, "path"),
        args: take_field_or_default(&mut fields, "args"),
        image_id: take_field_or_default(&mut fields, "image_id"),
        endpoints: take_field_or_default(&mut fields, "endpoints"),
        ports: take_field_or_default(&mut fields, "ports"),
        log_path: take_field_or_default(&mut fields, "log_path"),
        hostname_path: take_field_or_default(&mut fields, "hostname_path"),
        hosts_path: take_field_or_default(&mut fields, "hosts_path"),
        resolv_conf_path: take_field_or_default(&mut fields, "resolv_conf_path"),
        sandbox_key: take_field_or_default(&mut fields, "sandbox_key"),
        lower_dir: take_field_or_default(&mut fields, "lower_dir"),
        merged_dir: take_field_or_default(&mut fields, "merged_dir"),
        upper_dir: take_field_or_default(&mut fields, "upper_dir"),
        work_dir: take_field_or_default(&mut fields, "work_dir"),
        ..ContainerInfo::default()
    };
    info.config.image = take_field_or_default(&mut config, "image");
    info.config.hostname = take_field_or_default(&mut config, "hostname");
    info.config.tty = take_field_or_default(&mut config, "tty");
    info.host.cgroup_parent = take_field_or_default(&mut host, "cgroup_parent");
    info.host.network_mode = take_field_or_default(&mut host, "network_mode");
    info.state.error = format!("its record {} cannot be read ({})", error.path.display(), error.why);
    info.unreadable = Some(skep_model::container::UnreadableContainerRecord {
        reason: info.state.error.clone(),
        knows_mounts: mounts.is_some(),
    });
    info.mounts = mounts.unwrap_or_default();
    info
}

impl ContainerLifecycle {
    /// Adds a container whose state file cannot be read to the list of containers, so that its name, addresses and
    /// files are preserved.
    pub(super) fn register_unreadable_container(self: &Arc<Self>, id: &ContainerId, error: &UnreadableFileError) {
        let run_dir = self.paths.container_run_dir(id);
        let started = shim_client::read_start_record(&run_dir).ok().flatten();
        let started = started.filter(|started| process::is_alive(started.shim_pid, started.shim_start_ticks));
        let mut info = recover_damaged_state_file(id, error);
        self.rebase_paths_on_data_root(&mut info);
        info.state.status = ContainerStatus::Dead;
        if let Some(started) = &started {
            info.state.status = ContainerStatus::Running;
            info.state.pid = started.pid;
            info.state.started_at = started.at;
        }
        let container = Container::new(info, Vec::new());
        if let Some(started) = started {
            self.restore_network_endpoints(&container, &started);
            self.watch_unreadable_container(container.clone(), started);
        }
        let info = container.update_info(|info| {
            if info.name.is_empty() {
                // An endpoint's first DNS name is the container's name.
                let known = info.endpoints.values().find_map(|endpoint| endpoint.dns_names.first().cloned());
                info.name = known.unwrap_or_else(|| info.id.short_id().to_owned());
            }
        });
        self.registry.insert(container);
        tracing::error!(
            container = %id, name = info.name, file = %error.path.display(), reason = error.why,
            "the record of a container cannot be read: the container is left as it is, with its data. \
             Restore the record and start the daemon again, or remove the container by force"
        );
    }

    /// Restores the network endpoints of a running container whose state file is damaged. If that file lacks them, they
    /// are read from the network setup saved in the container's run directory.
    fn restore_network_endpoints(&self, container: &Container, started: &ProcessStartRecord) {
        if container.info().endpoints.is_empty() || container.info().sandbox_key.is_empty() {
            match read_saved_network_setup(&self.paths.container_run_dir(&container.info().id)) {
                Ok(plan) => record_network_settings(container, &plan, started),
                Err(error) => tracing::error!(id = %container.info().id, %error, "a running container has no network"),
            }
        }
        let info = container.update_info(|info| info.sandbox_start_ticks = started.shim_start_ticks);
        self.networks.restore_reservations(&info);
    }

    /// Spawns a task that records the exit of a running container whose state file cannot be read.
    fn watch_unreadable_container(self: &Arc<Self>, container: Arc<Container>, started: ProcessStartRecord) {
        let this = self.clone();
        self.tasks.spawn_background(async move {
            shim_client::wait_for_pid_exit(started.shim_pid, started.shim_start_ticks).await;
            let _owned = container.lock().await;
            this.mark_unreadable_container_exited(&container).await;
        });
    }

    async fn mark_unreadable_container_exited(self: &Arc<Self>, container: &Container) {
        if !container.info().state.status.is_running() {
            return;
        }
        self.networks.disconnect_and_free_addresses(&container.info()).await;
        container.update_info_and_count_exit(|info| {
            info.endpoints.values_mut().for_each(clear_endpoint_runtime_fields);
            info.ports.clear();
            info.sandbox_key.clear();
            info.state.status = ContainerStatus::Dead;
            info.state.pid = 0;
        });
    }

    /// Removes a container whose state file cannot be read. Requires `force`.
    pub(super) async fn remove_unreadable_container(
        self: &Arc<Self>,
        container: &Arc<Container>,
        options: RemoveOptions,
    ) -> Result<()> {
        let _owned = container.lock().await;
        let info = container.info();
        if let Some(unreadable_state_file_error) = unreadable_state_file_error(&info).filter(|_| !options.force) {
            return Err(unreadable_state_file_error);
        }
        if container.is_removed() {
            return Ok(());
        }
        self.kill_unreadable_container(&info).await;
        self.mark_unreadable_container_exited(container).await;
        self.volumes.release_container_volumes(&info).await;
        let own = self.volumes.list().into_iter().filter(|volume| volume.made_for == info.id).map(|volume| volume.name);
        let mounted = volumes_not_named_by_user(&info);
        let volumes: Vec<String> = own.chain(mounted).collect();
        if !options.volumes {
            volumes.iter().try_for_each(|name| self.volumes.keep_after_container_removal(name))?;
        }
        self.delete_files(&info).await.map_err(|error| error.context(format!("container {}", info.id)))?;
        self.registry.remove(&info.id);
        for name in volumes.iter().filter(|_| options.volumes) {
            self.volumes.remove_if_anonymous(name, &*self.registry).await;
        }
        self.release_retained_images().await;
        self.events.emit_container_event(&info, "destroy", &[]);
        container.mark_removed();
        Ok(())
    }

    /// Kills all processes of a container whose state file cannot be read.
    async fn kill_unreadable_container(&self, info: &ContainerInfo) {
        self.clean_up_after_killed_shim(info).await;
        let Ok(Some(started)) = shim_client::read_start_record(&self.paths.container_run_dir(&info.id)) else { return };
        process::kill_unless_pid_reused(started.pid, started.pid_start_ticks);
        // A shim that is stuck must not block the removal for ever.
        let _ = tokio::time::timeout(
            SHIM_EXIT_TIMEOUT,
            shim_client::wait_for_pid_exit(started.shim_pid, started.shim_start_ticks),
        )
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> ContainerInfo {
        let mut info =
            ContainerInfo { id: "ab".into(), name: "db".into(), image_id: "sha256:1".into(), ..Default::default() };
        info.mounts = vec![MountPoint { name: "data".into(), ..MountPoint::default() }];
        info.config.labels.insert("a".into(), "b".into());
        info
    }

    fn found(bytes: &[u8]) -> ContainerInfo {
        recover_damaged_state_file(&"ab".into(), &UnreadableFileError::new(Path::new("/r"), "why", bytes.to_vec()))
    }

    #[test]
    fn a_record_with_an_unknown_value_yields_its_other_fields() {
        let text = serde_json::to_string(&record()).unwrap().replace("\"created\",\"oom", "\"sleeping\",\"oom");
        assert!(text.contains("sleeping") && serde_json::from_str::<ContainerInfo>(&text).is_err());
        let info = found(text.as_bytes());
        assert_eq!((info.name.as_str(), info.image_id.as_str(), info.mounts.len()), ("db", "sha256:1", 1));
        assert!(info.config.labels.is_empty(), "nobody may take it for his own");
        let unreadable = info.unreadable.unwrap();
        assert!(unreadable.knows_mounts);
        assert_eq!(unreadable.reason, "its record /r cannot be read (why)");
    }

    #[test]
    fn a_container_with_unknown_mounts_may_use_any_volume() {
        let text = serde_json::to_vec(&record()).unwrap();
        let half = found(&text[..text.len() / 2]);
        assert_eq!((half.name.as_str(), half.unreadable.unwrap().knows_mounts), ("db", false));
        let unknown_kind = String::from_utf8(text).unwrap().replace("\"kind\":\"bind\"", "\"kind\":\"cloud\"");
        assert!(!found(unknown_kind.as_bytes()).unreadable.unwrap().knows_mounts);
        let none = serde_json::to_vec(&ContainerInfo::default()).unwrap();
        assert!(found(&none).unreadable.unwrap().knows_mounts);
        assert!(!found(b"").unreadable.unwrap().knows_mounts);
    }

    #[test]
    fn only_an_untouched_directory_is_an_interrupted_create() {
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join("own");
        let overlay = directory.path().join("overlay");
        assert!(is_interrupted_create(&own, &overlay));
        std::fs::create_dir_all(overlay.join("diff")).unwrap();
        std::fs::create_dir(&own).unwrap();
        std::fs::write(own.join("container.json.tmp"), "").unwrap();
        assert!(is_interrupted_create(&own, &overlay));
        std::fs::write(overlay.join("diff/data"), "").unwrap();
        assert!(!is_interrupted_create(&own, &overlay));
        std::fs::remove_file(overlay.join("diff/data")).unwrap();
        std::fs::write(own.join("hosts"), "").unwrap();
        assert!(!is_interrupted_create(&own, &overlay));
    }
}
