//! The named volumes that a task mounts, and write conflicts between tasks on them.

use crate::container::{Mount, MountKind};
use crate::service::{Service, TaskSpec};
use crate::task::Task;
use std::collections::BTreeSet;

/// The mounts of one slot of a service.
#[derive(Debug, Clone, Copy)]
pub struct SlotVolumeMounts<'a> {
    pub spec: &'a TaskSpec,
    pub service_id: &'a str,
    pub service_name: &'a str,
    /// The slot number shown to clients; see [`Task::api_slot_number`].
    pub public_slot: u64,
}

impl<'a> SlotVolumeMounts<'a> {
    pub fn for_task(task: &'a Task) -> Self {
        Self {
            spec: &task.spec,
            service_id: task.service_id.as_str(),
            service_name: &task.service_name,
            public_slot: task.api_slot_number(),
        }
    }

    /// The mounts that the next task of `slot` gets.
    pub fn for_service_slot(service: &'a Service, slot: u64) -> Self {
        Self {
            spec: &service.spec.task,
            service_id: service.id.as_str(),
            service_name: &service.spec.name,
            public_slot: slot.saturating_sub(u64::from(service.spec.mode.is_job())),
        }
    }

    /// Lists the names of the named volumes that are mounted. Go templates in a name are expanded if they refer to the
    /// slot or the service. Other templates stay unexpanded, because their result differs for each task or node.
    pub fn volume_names(self) -> BTreeSet<String> {
        self.volume_names_where(|_| true)
    }

    /// Lists the mounted volumes that are plain directories in a node's data root, which the node creates if they are
    /// missing.
    pub fn data_root_volume_names(self) -> BTreeSet<String> {
        let mut names = self.volume_names_where(|mount| has_local_driver(mount) && mount.volume_options.is_empty());
        names.retain(|name| !name.contains("{{"));
        names
    }

    /// Lists the node-local volumes that are mounted read-write. Omits volumes whose name contains the task's id or
    /// name, because no other task can mount those.
    pub fn writable_volume_names(self) -> BTreeSet<String> {
        let mut names = self.volume_names_where(|mount| !mount.readonly && is_node_local_volume(mount));
        names.retain(|name| !name.contains(".Task.ID") && !name.contains(".Task.Name"));
        names
    }

    /// Returns a node-local volume that this slot writes to and `other` also mounts.
    pub fn write_conflict_with(self, other: SlotVolumeMounts<'_>) -> Option<String> {
        let written = self.writable_volume_names();
        if written.is_empty() {
            return None;
        }
        other.volume_names().into_iter().find(|name| written.contains(name))
    }

    fn volume_names_where(self, is_chosen: impl Fn(&Mount) -> bool) -> BTreeSet<String> {
        let mounts = self.spec.container.mounts.iter();
        mounts
            .filter(|mount| is_named_volume(mount) && is_chosen(mount))
            .map(|mount| self.expand_volume_name(mount))
            .collect()
    }

    fn expand_volume_name(self, mount: &Mount) -> String {
        if !mount.source.contains("{{") {
            return mount.source.clone();
        }
        mount
            .source
            .replace(' ', "")
            .replace("{{.Task.Slot}}", &self.public_slot.to_string())
            .replace("{{.Service.Name}}", self.service_name)
            .replace("{{.Service.ID}}", self.service_id)
    }
}

/// Whether a task spec mounts a volume that has a name.
pub fn has_named_volume(spec: &TaskSpec) -> bool {
    spec.container.mounts.iter().any(is_named_volume)
}

fn is_named_volume(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && !mount.source.is_empty()
}

fn has_local_driver(mount: &Mount) -> bool {
    matches!(mount.volume_driver.as_str(), "" | "local")
}

/// Whether a volume's data is stored on the node itself. A `device` option that is a plain path counts as local, unlike
/// NFS's `:/path` and CIFS's `//host/share`.
fn is_node_local_volume(mount: &Mount) -> bool {
    let is_path = |device: &String| device.starts_with('/') && !device.starts_with("//");
    has_local_driver(mount) && mount.volume_options.get("device").is_none_or(is_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(source: &str, change: impl FnOnce(&mut Mount)) -> TaskSpec {
        let mut mount = Mount { kind: MountKind::Volume, source: source.into(), ..Mount::default() };
        change(&mut mount);
        let mut spec = TaskSpec::default();
        spec.container.mounts.push(mount);
        spec
    }

    fn conflict(spec: &TaskSpec, slots: [u64; 2]) -> Option<String> {
        let [old, new] =
            slots.map(|public_slot| SlotVolumeMounts { spec, service_id: "id", service_name: "db", public_slot });
        old.write_conflict_with(new)
    }

    fn on_device(device: &str) -> TaskSpec {
        spec("data", |mount| mount.volume_options = [("device".into(), device.into())].into())
    }

    #[test]
    fn only_a_writable_volume_of_the_node_can_have_two_writers() {
        assert_eq!(conflict(&spec("data", |_| {}), [1, 2]).as_deref(), Some("data"));
        assert_eq!(conflict(&on_device("/srv/data"), [1, 1]).as_deref(), Some("data"));
        assert_eq!(conflict(&spec("data", |mount| mount.readonly = true), [1, 1]), None);
        assert_eq!(conflict(&spec("data", |mount| mount.volume_driver = "sshfs".into()), [1, 1]), None);
        assert_eq!(conflict(&on_device(":/export"), [1, 1]), None);
        assert_eq!(conflict(&on_device("//server/share"), [1, 1]), None);
    }

    #[test]
    fn templates_decide_whether_two_tasks_have_the_same_volume() {
        let by_slot = spec("{{.Service.ID}}-{{ .Task.Slot }}", |_| {});
        assert_eq!(conflict(&by_slot, [2, 2]).as_deref(), Some("id-2"));
        assert_eq!(conflict(&by_slot, [1, 2]), None);
        assert!(conflict(&spec("data-{{.Node.Hostname}}", |_| {}), [1, 2]).is_some());
        assert_eq!(conflict(&spec("data-{{.Task.ID}}", |_| {}), [1, 1]), None);
    }
}
