//! The named volumes that a task mounts, and write conflicts between tasks on them.

use crate::container::{Mount, MountKind};
use crate::service::{Service, ServiceSpec, TaskSpec};
use crate::task::Task;
use crate::task_template::{NO_VALUE, build_template_map, service_template_value, spec_template_functions};
use skep_gotemplate::{RenderLimits, Template, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a templated volume name that the managers render, both before and after rendering.
const NAME_TEMPLATE_BYTES_MAX: usize = 4096;
/// Limits for rendering a volume's name. They are low because the planner renders it for every task.
const NAME_RENDER_LIMITS: RenderLimits = RenderLimits { output_bytes: NAME_TEMPLATE_BYTES_MAX, steps: 10_000 };

/// Renders the name of a volume for the first replica of a service that may have no id yet.
pub fn volume_of_first_replica(
    service_name: &str,
    service_labels: &BTreeMap<String, String>,
    template: &str,
) -> String {
    SlotVolumeMounts { spec: &TaskSpec::default(), service_id: "ID", service_name, service_labels, public_slot: 1 }
        .expand_volume_name(template)
}

/// The volume mounts of one replica (slot) of a service, with the values needed to render templated volume names.
#[derive(Debug, Clone, Copy)]
pub struct SlotVolumeMounts<'a> {
    pub spec: &'a TaskSpec,
    pub service_id: &'a str,
    pub service_name: &'a str,
    pub service_labels: &'a BTreeMap<String, String>,
    /// The replica number shown to API clients; see [`Task::api_slot_number`].
    pub public_slot: u64,
}

impl<'a> SlotVolumeMounts<'a> {
    pub fn for_task(task: &'a Task) -> Self {
        Self {
            spec: &task.spec,
            service_id: task.service_id.as_str(),
            service_name: &task.service_name,
            service_labels: &task.service_labels,
            public_slot: task.api_slot_number(),
        }
    }

    /// The mounts that the next task of `slot` gets.
    pub fn for_service_slot(service: &'a Service, slot: u64) -> Self {
        Self {
            spec: &service.spec.task,
            service_id: service.id.as_str(),
            service_name: &service.spec.name,
            service_labels: &service.spec.labels,
            public_slot: slot.saturating_sub(u64::from(service.spec.mode.is_job())),
        }
    }

    /// The mounts of a service that may have no id yet. `{{.Service.ID}}` in a volume's name becomes `ID`.
    pub fn for_service_spec(spec: &'a ServiceSpec, public_slot: u64) -> Self {
        Self { spec: &spec.task, service_id: "ID", service_name: &spec.name, service_labels: &spec.labels, public_slot }
    }

    /// Lists the names of the named volumes that are mounted. A Go template in a name is rendered if it depends only on
    /// the service and replica number, as in `data-{{.Task.Slot}}`. Other templates are left as they are, because their
    /// result differs for each task or node.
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

    /// Returns a node-local volume that this replica writes to and the replica `other` also mounts.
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
            .map(|mount| self.expand_volume_name(&mount.source))
            .collect()
    }

    fn expand_volume_name(self, template: &str) -> String {
        if !template.contains("{{") {
            return template.to_owned();
        }
        // Plain placeholders are the usual case, and replacing them is much cheaper than parsing a template.
        let mut name = template
            .replace(' ', "")
            .replace("{{.Service.Name}}", self.service_name)
            .replace("{{.Service.ID}}", self.service_id);
        if let Some(slot) = self.slot_template_value() {
            name = name.replace("{{.Task.Slot}}", &slot);
        }
        if !name.contains("{{") {
            return name;
        }
        self.render_volume_name(template).unwrap_or(name)
    }

    /// Returns the replica number as the value of the template field `.Task.Slot`. Returns `None` for a task without a
    /// number, for which that field is the node's id.
    fn slot_template_value(self) -> Option<String> {
        (self.public_slot > 0).then(|| self.public_slot.to_string())
    }

    /// Renders a volume's name as the agent will. Returns `None` if the name depends on the node or on the individual
    /// task, or if the template is invalid, which the agent reports.
    fn render_volume_name(self, source: &str) -> Option<String> {
        let slot = self.slot_template_value();
        let varies = [".Node", ".Task.ID", ".Task.Name"].iter().any(|field| source.contains(field))
            || (slot.is_none() && source.contains(".Task"));
        if varies || source.len() > NAME_TEMPLATE_BYTES_MAX {
            return None;
        }
        let context = build_template_map([
            ("Service", service_template_value(self.service_id, self.service_name, self.service_labels)),
            ("Task", build_template_map(slot.map(|slot| ("Slot", Value::from(slot))))),
        ]);
        let template = Template::parse(source, spec_template_functions()).ok()?;
        let name = template.render_with_limits(&context, NAME_RENDER_LIMITS).ok()?;
        (!name.is_empty() && !name.contains(NO_VALUE)).then_some(name)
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
        let service_labels = &BTreeMap::from([("my.stack".to_owned(), "shop".to_owned())]);
        let [old, new] = slots.map(|public_slot| SlotVolumeMounts {
            spec,
            service_id: "id",
            service_name: "db",
            service_labels,
            public_slot,
        });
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
    fn a_name_is_rendered_unless_it_depends_on_the_node() {
        let name = |source: &str, slot: u64| conflict(&spec(source, |_| {}), [slot, slot]).unwrap();
        assert_eq!(name("{{printf `pg%02s` .Task.Slot}}", 2), "pg02");
        assert_eq!(name("{{index .Service.Labels `my.stack`}}_pg-{{.Task.Slot}}", 2), "shop_pg-2");
        assert_eq!(name("{{- join `-` .Service.Name .Task.Slot -}}", 2), "db-2");
        for (source, slot) in [("{{if eq .Node.ID `n`}}a{{else}}b{{end}}", 1), ("pg-{{.Task.Slot}}", 0), ("{{.No}}", 1)]
        {
            assert!(name(source, slot).contains("{{"), "{source}");
        }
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
