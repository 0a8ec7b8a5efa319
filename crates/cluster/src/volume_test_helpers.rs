//! Simulated node disks for the volume tests: tasks create their volumes, and moves copy them.

use crate::edit;
use crate::testing::{TestCluster, replicated_spec};
use crate::volumes::{self, VolumeCopyStatus};
use skep_model::Timestamp;
use skep_model::container::{Mount, MountKind};
use skep_model::id::ServiceId;
use skep_model::node::NodeState;
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::task::TaskState;
use skep_model::volume::{VolumeCopy, VolumeMove, VolumeMovePhase};
use skep_model::volume_mounts::SlotVolumeMounts;

pub(crate) const VOLUME_BYTES: u64 = 1000;

pub(crate) fn spec_with_volumes(name: &str, replicas: u64, volumes: &[&str]) -> ServiceSpec {
    let mount = |name: &&str| Mount {
        kind: MountKind::Volume,
        source: (*name).into(),
        target: format!("/{name}"),
        ..Mount::default()
    };
    let mut spec = replicated_spec(name, replicas);
    spec.task.container.mounts = volumes.iter().map(mount).collect();
    spec
}

pub(crate) fn spec_with_label(mut spec: ServiceSpec, key: &str, value: &str) -> ServiceSpec {
    spec.labels.insert(key.into(), value.into());
    spec
}

pub(crate) fn constrained_to_node(mut spec: ServiceSpec, node: &str) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname=={node}")];
    spec
}

/// Runs `db` on n2 of three nodes, with the volumes `data` and `wal`.
pub(crate) fn cluster_with_database() -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.create_volumes("n2", &["data", "wal"]);
    let id = world.create_service(spec_with_volumes("db", 1, &["data", "wal"]));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    (world, id)
}

impl TestCluster {
    /// Simulates a report from `node` whose content is the node's last inventory, modified by the closure `change`.
    pub(crate) fn simulate_inventory_report(&mut self, node: &str, change: impl FnOnce(&mut NodeImagesAndVolumes)) {
        let known = self.store.node(node).unwrap();
        let mut report = NodeImagesAndVolumes {
            copies: known.copies.clone(),
            volume_space_bytes: known.volume_space_bytes,
            mirrors: known.mirrors.clone(),
            ..NodeImagesAndVolumes::default()
        };
        change(&mut report);
        report.volumes = report.copies.keys().cloned().collect();
        self.apply_writes(edit::record_node_volumes(&self.store, &node.into(), &report).unwrap()).unwrap();
    }

    pub(crate) fn create_volumes(&mut self, node: &str, names: &[&str]) {
        let created = Timestamp(self.store.applied_index() as i64);
        let copy = VolumeCopy { created, size_bytes: Some(VOLUME_BYTES), has_content: true, ..VolumeCopy::default() };
        self.simulate_inventory_report(node, |disk| {
            for name in names {
                disk.copies.entry((*name).to_owned()).or_insert_with(|| copy.clone());
            }
        });
    }

    pub(crate) fn remove_volumes(&mut self, node: &str, names: &[&str]) {
        self.simulate_inventory_report(node, |disk| disk.copies.retain(|name, _| !names.contains(&name.as_str())));
    }

    /// Like [`TestCluster::run_until_idle`], but tasks also create their volumes, and nodes mark the copies that
    /// services no longer use as stale.
    pub(crate) fn run_with_volumes_until_idle(&mut self) {
        for _ in 0..100 {
            self.plan_until_idle();
            let marks = volumes::pending_volume_stale_flag_updates(&self.store);
            let steps = self.next_task_states();
            if steps.is_empty() && marks.is_empty() {
                return;
            }
            for mark in marks {
                self.simulate_inventory_report(mark.node.as_str(), |disk| {
                    disk.copies.get_mut(&mark.volume).unwrap().stale_since = mark.stale_since
                });
            }
            for (task, state) in steps {
                if state == TaskState::Ready {
                    let names = SlotVolumeMounts::for_task(&task).data_root_volume_names();
                    self.create_volumes(task.node_id.as_str(), &names.iter().map(String::as_str).collect::<Vec<_>>());
                }
                self.report_task_state(&task, state);
            }
        }
        panic!("nodes and leader never rest");
    }

    pub(crate) fn make_n1_the_only_manager(&mut self) {
        let writes = edit::admit_manager_to_raft(&self.store, &"n1".into(), 1, "192.0.2.1:2377").unwrap();
        self.apply_writes(writes).unwrap();
        let mut node = skep_model::node::Node::clone(self.store.node("n1").unwrap());
        node.manager_status.as_mut().unwrap().learner = false;
        self.apply_writes(vec![crate::Write::put(crate::Object::Node(node.into()))]).unwrap();
    }

    /// Runs until idle, and returns the node of each of a service's slots.
    pub(crate) fn run_and_get_slot_nodes(&mut self, id: &ServiceId) -> Vec<String> {
        self.run_with_volumes_until_idle();
        self.running_tasks(id).iter().map(|task| task.node_id.0.clone()).collect()
    }

    pub(crate) fn scale_service(&mut self, id: &ServiceId, replicas: u64) -> Vec<String> {
        self.update_service(id, |spec| spec.mode = ServiceMode::Replicated { replicas });
        self.run_and_get_slot_nodes(id)
    }

    /// Returns the reason why the service's task is waiting, and asserts that none of its tasks is running.
    pub(crate) fn waiting_reason(&mut self, id: &ServiceId) -> String {
        assert_eq!(self.run_and_get_slot_nodes(id), [""; 0]);
        self.service_tasks(id).iter().find(|task| task.is_active()).unwrap().status.err.clone()
    }

    pub(crate) fn diagnose_service(&self, id: &ServiceId) -> String {
        let why = crate::plan::diagnose_service(&self.store, self.store.service(id.as_str()).unwrap(), self.now);
        [why.causes, why.waiting].concat().join("\n")
    }

    /// Advances the newest volume move away from `node` to the phase `next`.
    pub(crate) fn advance_volume_move(&mut self, node: &str, next: VolumeMovePhase) -> VolumeMove {
        let seen = self.store.node(node).unwrap().moves[0].clone();
        let writes =
            edit::advance_volume_move(&self.store, &node.into(), &seen, (Some(next), "no space left"), self.now);
        self.apply_writes(writes.unwrap()).unwrap();
        self.run_with_volumes_until_idle();
        seen
    }

    /// Completes the move that has just started on `node`.
    pub(crate) fn finish_volume_move(&mut self, node: &str) -> VolumeMove {
        self.run_with_volumes_until_idle();
        let moving = self.advance_volume_move(node, VolumeMovePhase::Stopping);
        let names: Vec<&str> = moving.volumes.iter().map(String::as_str).collect();
        self.create_volumes(moving.to.as_str(), &names);
        self.advance_volume_move(node, VolumeMovePhase::Removing);
        self.remove_volumes(node, &names);
        moving
    }

    pub(crate) fn set_current_volume_copy(&mut self, volume: &str, node: &str) -> skep_model::Result<()> {
        let writes = edit::set_current_volume_copy(&self.store, (volume, None), &node.into(), self.now, &mut self.ids)?;
        self.apply_writes(writes).unwrap();
        Ok(())
    }

    pub(crate) fn abandon_volume(&mut self, volume: &str) -> skep_model::Result<()> {
        let writes = edit::abandon_volume(&self.store, (volume, None), self.now, &mut self.ids)?;
        self.apply_writes(writes).unwrap();
        Ok(())
    }

    pub(crate) fn simulate_node_outage(&mut self, node: &str) {
        self.set_node_state(node, NodeState::Down);
        self.run_with_volumes_until_idle();
        self.advance_clock(61);
    }

    /// Lists the copies of a volume with their nodes.
    pub(crate) fn volume_copies(&self, volume: &str) -> Vec<(String, VolumeCopyStatus)> {
        let copies = volumes::list_volume_copies(&self.store).into_iter().filter(|copy| copy.name == volume);
        copies.map(|copy| (copy.hostname, copy.status)).collect()
    }
}
