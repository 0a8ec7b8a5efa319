//! The node's current assignments, and how assignment messages update them.

use crate::secret_config_cache::{SecretAndConfigVersions, SecretOrConfigKind};
use crate::secret_config_files::TaskSecretsAndConfigs;
use skep_model::https_routing::ProxyRoutingTable;
use skep_model::network_state::ClusterNetState;
use skep_model::secret::{Config, Secret};
use skep_model::task::Task;
use skep_proto::codec::{DecodeError, decode};
use skep_proto::dispatcher::assignment_change::{Action, Item};
use skep_proto::dispatcher::assignments_message::Kind;
use skep_proto::dispatcher::{AssignmentChange, AssignmentsMessage};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Why an assignments message from the leader was rejected. After a rejection, the agent reconnects so that the leader
/// sends all assignments again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AssignmentError {
    #[error("assignments apply to generation {applies_to}, but this node is at {generation}")]
    Gap { applies_to: u64, generation: u64 },
    #[error("assignments of generation {offered} are older than {generation}")]
    Older { offered: u64, generation: u64 },
    #[error("assignments: {0}")]
    Malformed(&'static str),
    #[error("assignments: {0}")]
    Network(skep_model::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// Everything that is assigned to this node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NodeAssignments {
    generation: u64,
    /// Whether a message with the node's complete assignments, rather than only changes, has arrived since startup.
    complete: bool,
    pub(crate) tasks: BTreeMap<String, Arc<Task>>,
    pub(crate) dependencies: TaskSecretsAndConfigs,
    /// Secrets and configs that are assigned by id and version only; their content is fetched separately.
    pub(crate) named: SecretAndConfigVersions,
    pub(crate) network: Option<ClusterNetState>,
    pub(crate) proxy: Arc<ProxyRoutingTable>,
}

impl NodeAssignments {
    /// Returns the generation (sequence number) of the last assignments message that was applied.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn has_received_all_assignments(&self) -> bool {
        self.complete
    }

    /// Applies an assignments message from the leader. On error, the assignments are unchanged.
    pub(crate) fn apply_message(&mut self, message: &AssignmentsMessage) -> Result<(), AssignmentError> {
        let kind = Kind::try_from(message.kind).map_err(|_| AssignmentError::Malformed("unknown kind"))?;
        if message.results_in < self.generation {
            return Err(AssignmentError::Older { offered: message.results_in, generation: self.generation });
        }
        let mut next = match kind {
            Kind::Complete => Self { complete: true, ..Self::default() },
            Kind::Incremental if !self.complete || message.applies_to != self.generation => {
                return Err(AssignmentError::Gap { applies_to: message.applies_to, generation: self.generation });
            }
            Kind::Incremental => self.clone(),
        };
        for change in &message.changes {
            next.apply_change(change)?;
        }
        next.generation = message.results_in;
        // A complete set without network state leaves the previous network state in place.
        if next.network.is_none() {
            next.network = self.network.take();
        }
        *self = next;
        Ok(())
    }

    fn apply_change(&mut self, change: &AssignmentChange) -> Result<(), AssignmentError> {
        let (Ok(action), Some(item)) = (Action::try_from(change.action), &change.item) else {
            tracing::debug!("skipping an assignment that a newer version has added");
            return Ok(());
        };
        let update = action == Action::Update;
        match item {
            Item::Task(bytes) => {
                let mut task: Task = decode(bytes)?;
                let auth = std::mem::take(&mut Arc::make_mut(&mut task.spec).container.pull_auth);
                self.dependencies.pull_auth.remove(&task.id);
                if update && !auth.is_empty() {
                    self.dependencies.pull_auth.insert(task.id.clone(), auth);
                }
                apply_change_to_map(&mut self.tasks, task.id.0.clone(), task, update);
            }
            Item::Secret(bytes) => {
                let secret: Secret = decode(bytes)?;
                self.named.remove(&(SecretOrConfigKind::Secret, secret.id.0.clone()));
                apply_change_to_map(&mut self.dependencies.secrets, secret.id.0.clone(), secret, update);
            }
            Item::Config(bytes) => {
                let config: Config = decode(bytes)?;
                self.named.remove(&(SecretOrConfigKind::Config, config.id.0.clone()));
                apply_change_to_map(&mut self.dependencies.configs, config.id.0.clone(), config, update);
            }
            Item::SecretContent(content) => {
                self.dependencies.secrets.remove(&content.id);
                self.named.insert((SecretOrConfigKind::Secret, content.id.clone()), content.version);
            }
            Item::ConfigContent(content) => {
                self.dependencies.configs.remove(&content.id);
                self.named.insert((SecretOrConfigKind::Config, content.id.clone()), content.version);
            }
            Item::ProxyTable(bytes) => self.proxy = Arc::new(decode(bytes)?),
            Item::NetworkState(bytes) => self.network = if update { Some(decode(bytes)?) } else { None },
            Item::NetworkChange(bytes) => {
                let network = self
                    .network
                    .as_mut()
                    .ok_or(AssignmentError::Malformed("a network change arrived before any network state"))?;
                network.apply_delta(&decode(bytes)?).map_err(AssignmentError::Network)?;
            }
        }
        Ok(())
    }
}

fn apply_change_to_map<T>(map: &mut BTreeMap<String, Arc<T>>, id: String, value: T, update: bool) {
    if update {
        map.insert(id, Arc::new(value));
    } else {
        map.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{assignment_removing_task, assignment_updating_task, assignments_message};
    use skep_model::service::PullCredentials;

    fn task(id: &str, slot: u64) -> Task {
        Task { id: id.into(), slot, ..Task::default() }
    }

    #[test]
    fn differences_build_on_a_complete_set() {
        let mut set = NodeAssignments::default();
        set.apply_message(&assignments_message(
            Kind::Complete,
            0,
            5,
            vec![assignment_updating_task(&task("a", 1)), assignment_updating_task(&task("b", 2))],
        ))
        .unwrap();
        set.apply_message(&assignments_message(
            Kind::Incremental,
            5,
            9,
            vec![assignment_removing_task(&task("a", 1)), assignment_updating_task(&task("b", 3))],
        ))
        .unwrap();
        assert_eq!(set.tasks.len(), 1);
        assert_eq!(set.tasks["b"].slot, 3);
    }

    #[test]
    fn a_complete_set_replaces_everything() {
        let mut set = NodeAssignments::default();
        set.apply_message(&assignments_message(Kind::Complete, 0, 5, vec![assignment_updating_task(&task("a", 1))]))
            .unwrap();
        set.apply_message(&assignments_message(Kind::Complete, 0, 6, Vec::new())).unwrap();
        assert!(set.tasks.is_empty() && set.has_received_all_assignments());
    }

    #[test]
    fn gaps_and_older_sets_are_refused_and_change_nothing() {
        let mut set = NodeAssignments::default();
        let early = assignments_message(Kind::Incremental, 0, 1, Vec::new());
        assert!(matches!(set.apply_message(&early), Err(AssignmentError::Gap { .. })), "nothing to build on");
        set.apply_message(&assignments_message(Kind::Complete, 0, 5, vec![assignment_updating_task(&task("a", 1))]))
            .unwrap();
        let before = set.clone();
        let gap = assignments_message(Kind::Incremental, 6, 7, vec![assignment_removing_task(&task("a", 1))]);
        assert!(matches!(set.apply_message(&gap), Err(AssignmentError::Gap { applies_to: 6, generation: 5 })));
        let older = assignments_message(Kind::Complete, 0, 4, Vec::new());
        assert!(matches!(set.apply_message(&older), Err(AssignmentError::Older { offered: 4, generation: 5 })));
        assert_eq!(set, before);
    }

    #[test]
    fn credentials_stand_apart_from_tasks_and_go_with_them() {
        let mut with_auth = task("a", 1);
        Arc::make_mut(&mut with_auth.spec).container.pull_auth =
            PullCredentials { username: "u".into(), password: "p".into(), ..PullCredentials::default() };
        let mut set = NodeAssignments::default();
        set.apply_message(&assignments_message(Kind::Complete, 0, 5, vec![assignment_updating_task(&with_auth)]))
            .unwrap();
        assert!(set.tasks["a"].spec.container.pull_auth.is_empty());
        assert_eq!(set.dependencies.pull_auth["a"].password, "p");
        set.apply_message(&assignments_message(Kind::Incremental, 5, 6, vec![assignment_removing_task(&with_auth)]))
            .unwrap();
        assert!(set.dependencies.pull_auth.is_empty());
    }

    #[test]
    fn additions_of_a_newer_manager_cost_no_other_task() {
        let mut bytes = skep_proto::codec::encode(&task("new", 2));
        let at = bytes.windows(4).position(|window| window == b"\xa3any").unwrap();
        bytes[at + 1..at + 4].copy_from_slice(b"odd");
        let newer = [None, Some(Item::Task(bytes))].map(|item| AssignmentChange { action: 0, item });
        let mut set = NodeAssignments::default();
        set.apply_message(&assignments_message(
            Kind::Complete,
            0,
            5,
            [newer.to_vec(), vec![assignment_updating_task(&task("a", 1))]].concat(),
        ))
        .unwrap();
        let container = |id: &str| {
            crate::container_spec::build_container_spec(&set.tasks[id], &Default::default(), None, Vec::new())
        };
        assert!(container("a").is_ok());
        assert!(
            container("new").unwrap_err().message.ends_with("does not know the task's condition: upgrade this node")
        );
    }

    #[test]
    fn foreign_bytes_change_nothing() {
        let mut set = NodeAssignments::default();
        set.apply_message(&assignments_message(Kind::Complete, 0, 5, vec![assignment_updating_task(&task("a", 1))]))
            .unwrap();
        let before = set.clone();
        let mut bad = assignments_message(Kind::Incremental, 5, 6, vec![assignment_removing_task(&task("a", 1))]);
        bad.changes.push(AssignmentChange { action: 0, item: Some(Item::Secret(b"\xff\x00".to_vec())) });
        assert!(set.apply_message(&bad).is_err());
        bad.changes.pop();
        bad.kind = 77;
        assert!(set.apply_message(&bad).is_err());
        assert_eq!(set, before);
    }
}
