//! Simulated node disks for the volume tests: tasks create their volumes, and moves copy them.

use crate::edit;
use crate::testing::{TestCluster, spec};
use crate::volumes::{self, CopyStatus};
use skep_model::Timestamp;
use skep_model::container::{Mount, MountKind};
use skep_model::id::ServiceId;
use skep_model::inventory::Inventory;
use skep_model::node::NodeState;
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::task::TaskState;
use skep_model::volume::{MovePhase, VolumeCopy, VolumeMove};
use skep_model::volume_mounts::SlotMounts;

pub(crate) const VOLUME_BYTES: u64 = 1000;

pub(crate) fn with_volumes(name: &str, replicas: u64, volumes: &[&str]) -> ServiceSpec {
    let mount = |name: &&str| Mount {
        kind: MountKind::Volume,
        source: (*name).into(),
        target: format!("/{name}"),
        ..Mount::default()
    };
    let mut spec = spec(name, replicas);
    spec.task.container.mounts = volumes.iter().map(mount).collect();
    spec
}

pub(crate) fn with_label(mut spec: ServiceSpec, key: &str, value: &str) -> ServiceSpec {
    spec.labels.insert(key.into(), value.into());
    spec
}

pub(crate) fn constrained_to_node(mut spec: ServiceSpec, node: &str) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname=={node}")];
    spec
}

/// Runs `db` on n2 of three nodes, with the volumes `data` and `wal`.
pub(crate) fn cluster_with_database() -> (TestCluster, ServiceId) {
    let mut world = TestCluster::current(3);
    world.create_volumes("n2", &["data", "wal"]);
    let id = world.create(with_volumes("db", 1, &["data", "wal"]));
    assert_eq!(world.places(&id), ["n2"]);
    (world, id)
}

impl TestCluster {
    /// Simulates a report from `node` whose content is the node's last inventory, modified by the closure `change`.
    pub(crate) fn change_disk(&mut self, node: &str, change: impl FnOnce(&mut Inventory)) {
        let known = self.store.node(node).unwrap();
        let mut report = Inventory {
            copies: known.copies.clone(),
            volume_space_bytes: known.volume_space_bytes,
            ..Inventory::default()
        };
        change(&mut report);
        report.volumes = report.copies.keys().cloned().collect();
        self.apply(edit::node_volumes(&self.store, &node.into(), &report).unwrap()).unwrap();
    }

    pub(crate) fn create_volumes(&mut self, node: &str, names: &[&str]) {
        let created = Timestamp(self.store.index() as i64);
        let copy = VolumeCopy { created, size_bytes: Some(VOLUME_BYTES), has_content: true, ..VolumeCopy::default() };
        self.change_disk(node, |disk| {
            for name in names {
                disk.copies.entry((*name).to_owned()).or_insert_with(|| copy.clone());
            }
        });
    }

    pub(crate) fn remove_volumes(&mut self, node: &str, names: &[&str]) {
        self.change_disk(node, |disk| disk.copies.retain(|name, _| !names.contains(&name.as_str())));
    }

    /// Like [`TestCluster::work`], but tasks also create their volumes, and nodes mark the copies that services no
    /// longer use as stale.
    pub(crate) fn work_with_volumes(&mut self) {
        for _ in 0..100 {
            self.settle();
            let marks = volumes::stale_marks(&self.store);
            let steps = self.steps();
            if steps.is_empty() && marks.is_empty() {
                return;
            }
            for mark in marks {
                self.change_disk(mark.node.as_str(), |disk| {
                    disk.copies.get_mut(&mark.volume).unwrap().stale_since = mark.stale_since
                });
            }
            for (task, state) in steps {
                if state == TaskState::Ready {
                    let names = SlotMounts::of_task(&task).plain_names();
                    self.create_volumes(task.node_id.as_str(), &names.iter().map(String::as_str).collect::<Vec<_>>());
                }
                self.report(&task, state);
            }
        }
        panic!("nodes and leader never rest");
    }

    /// Runs until idle, and returns the node of each of a service's slots.
    pub(crate) fn places(&mut self, id: &ServiceId) -> Vec<String> {
        self.work_with_volumes();
        self.running(id).iter().map(|task| task.node_id.0.clone()).collect()
    }

    pub(crate) fn scale(&mut self, id: &ServiceId, replicas: u64) -> Vec<String> {
        self.update(id, |spec| spec.mode = ServiceMode::Replicated { replicas });
        self.places(id)
    }

    /// Returns the reason why the service's task is waiting, and asserts that none of its tasks is running.
    pub(crate) fn waiting_reason(&mut self, id: &ServiceId) -> String {
        assert_eq!(self.places(id), [""; 0]);
        self.tasks(id).iter().find(|task| task.is_wanted()).unwrap().status.err.clone()
    }

    pub(crate) fn why(&self, id: &ServiceId) -> String {
        let why = crate::plan::why(&self.store, self.store.service(id.as_str()).unwrap(), self.now);
        [why.causes, why.waiting].concat().join("\n")
    }

    /// Advances the newest volume move away from `node` to the phase `next`.
    pub(crate) fn advance(&mut self, node: &str, next: MovePhase) -> VolumeMove {
        let seen = self.store.node(node).unwrap().moves[0].clone();
        let writes = edit::advance_move(&self.store, &node.into(), &seen, (Some(next), "no space left"), self.now);
        self.apply(writes.unwrap()).unwrap();
        self.work_with_volumes();
        seen
    }

    /// Completes the move that has just started on `node`.
    pub(crate) fn finish_move(&mut self, node: &str) -> VolumeMove {
        self.work_with_volumes();
        let moving = self.advance(node, MovePhase::Stopping);
        let names: Vec<&str> = moving.volumes.iter().map(String::as_str).collect();
        self.create_volumes(moving.to.as_str(), &names);
        self.advance(node, MovePhase::Removing);
        self.remove_volumes(node, &names);
        moving
    }

    pub(crate) fn use_copy(&mut self, volume: &str, node: &str) -> skep_model::Result<()> {
        let writes = edit::use_copy(&self.store, (volume, None), &node.into(), self.now, &mut self.ids)?;
        self.apply(writes).unwrap();
        Ok(())
    }

    pub(crate) fn abandon(&mut self, volume: &str) -> skep_model::Result<()> {
        let writes = edit::abandon_volume(&self.store, (volume, None), self.now, &mut self.ids)?;
        self.apply(writes).unwrap();
        Ok(())
    }

    pub(crate) fn lose_node(&mut self, node: &str) {
        self.node_state(node, NodeState::Down);
        self.work_with_volumes();
        self.pass(61);
    }

    /// Lists the copies of a volume with their nodes.
    pub(crate) fn copies(&self, volume: &str) -> Vec<(String, CopyStatus)> {
        let copies = volumes::list(&self.store).into_iter().filter(|copy| copy.name == volume);
        copies.map(|copy| (copy.hostname, copy.status)).collect()
    }
}
