//! The manager's handle for the API. Reads are served from the local store; writes return after their command is
//! committed and applied.
//!
//! `name` arguments take a full id, an exact name or a unique id prefix. Errors use Docker's wording (`service x not
//! found`, `rpc error: code = ... desc = ...`).

mod alert_queries;
mod demotion;
mod forks;
mod history_queries;
mod https_routes;
mod images_and_jobs;
mod internal_secrets;
mod job_records;
mod lease_renewals;
mod limited_access;
mod name_resolution;
mod object_changes;
mod ownership;
mod raft_status;
mod releases;
mod request_watches;
mod scaling;
mod service_operations;
mod service_updates;
pub mod stack_check;
mod stack_variables;
mod standby_records;
mod swarm_settings;
mod task_lookup;
mod volume_records;

use crate::autolock::AutolockStatus;
use crate::ca::external_ca::ExternalCaClient;
use crate::dispatcher::ImageAndVolumeService;
use crate::raft::{RaftMember, RaftNode, commit_as_leader, commit_with_conflict_retry};
use name_resolution::{resolve_exact_match, resolve_name_or_id};
use skep_cluster::edit;
use skep_cluster::id_source::IdSource;
use skep_cluster::store_command::Write;
use skep_cluster::{Store, plan};
use skep_model::access::Grant;
use skep_model::id::{ConfigId, NetworkId, NodeId, SecretId, ServiceId};
use skep_model::network::NetworkSpec;
use skep_model::node::{Node, NodeSpec, NodeState};
use skep_model::secret::{Config, ConfigSpec, Secret, SecretSpec};
use skep_model::service::{ClusterNetwork, Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::{Result, Timestamp};
use std::sync::Arc;
use tokio::sync::watch;

pub use history_queries::TimelineCursor;
pub use internal_secrets::{InternalSecretChange, SecretLookup};
pub use object_changes::{ChangedObjects, ObjectChangeReceiver};
pub use request_watches::NodeSamples;
pub use service_operations::{RebalanceReport, ServiceDiagnosis, TaskDiagnosis, TaskMove};
pub use skep_cluster::access::{is_image_id, missing_backup_labels};
pub use skep_cluster::backups::volume_plan::{CHECK_TOPIC, DESTINATION_TOPIC, FAILURE_TOPIC};
pub use skep_cluster::forks::{NewFork, SourceVolume};
pub use skep_cluster::job_records::{RecordChanges, secrets_of_0_4::is_record_secret};
pub use skep_cluster::labels::service::{
    VolumeBackupPlan, ineffective_label_warnings as labels_without_effect, parse_backup_plan as backup_plan,
    parse_tag_poll_interval,
};
pub use skep_cluster::operations;
pub use skep_cluster::pending_updates::{AdvanceDownload, AdvanceRequest, DownloadNode, is_undone_already};
pub use skep_cluster::plan::AutomaticFailover;
pub use skep_cluster::plan::most_recent_failures_of_a_replica;
pub use skep_cluster::releases::{NewRelease, older_managers::is_release};
pub use skep_cluster::request_watch::RequestWatcher;
pub use skep_cluster::store_command::ObjectKind;
pub use skep_cluster::variables::{PinnedVersions, VariableChange};
pub use skep_cluster::{alerts, autoscaling, routes::table::service_https_routes, standbys, volumes};
pub use standby_records::{StandbyOverview, StandbyWork};
pub use swarm_settings::{CredentialsToRotate, JoinTokens};

/// Handle to the manager on this node. Cheap to clone.
#[derive(Clone)]
pub struct ControlApi {
    replicator: RaftNode,
    node_id: NodeId,
    /// This manager's node id and address.
    own: RaftMember,
    locks: watch::Receiver<AutolockStatus>,
    inventories: ImageAndVolumeService,
    external: ExternalCaClient,
    /// Whether writes fail once this manager is not the leader, instead of being forwarded.
    writes_as_leader: bool,
    /// The identity that this handle is limited to; see [`ControlApi::limited_to`].
    limits: Option<Arc<Grant>>,
}

impl ControlApi {
    pub(crate) fn new(
        replicator: RaftNode,
        own: RaftMember,
        locks: watch::Receiver<AutolockStatus>,
        inventories: ImageAndVolumeService,
        external: ExternalCaClient,
    ) -> Self {
        Self {
            replicator,
            node_id: own.node_id.clone(),
            own,
            locks,
            inventories,
            external,
            writes_as_leader: false,
            limits: None,
        }
    }

    /// Returns a handle for the leader's background jobs, whose writes fail once this manager is not the leader. A
    /// leader that was paused sees its jobs time out before it learns that it is deposed, and must not record those
    /// failures against the work that its successor has resumed.
    #[must_use]
    pub fn writing_only_as_leader(&self) -> Self {
        Self { writes_as_leader: true, ..self.clone() }
    }

    /// Subscribes to the store version, which changes with every applied command.
    pub fn watch_store_version(&self) -> watch::Receiver<u64> {
        self.replicator.store().watch_applied_index()
    }

    /// Lists services, except removed ones whose tasks are still stopping.
    pub fn services(&self) -> Vec<Arc<Service>> {
        self.store_snapshot()
            .services()
            .filter(|service| !service.pending_delete && self.sees(&service.meta))
            .cloned()
            .collect()
    }

    pub fn service(&self, name: &str) -> Result<Arc<Service>> {
        self.seen_service(&self.store_snapshot(), name).cloned()
    }

    pub async fn create_service(&self, spec: ServiceSpec) -> Result<ServiceId> {
        self.commit_user_request(|store, now, ids| edit::create_service(store, spec.clone(), now, ids)).await
    }

    pub async fn remove_service(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            let id = self.seen_service(store, name)?.id.clone();
            Ok(((), edit::remove_service(store, &id, now)?))
        })
        .await
    }

    pub fn tasks(&self) -> Vec<Arc<Task>> {
        let store = self.store_snapshot();
        store.tasks().filter(|task| self.sees_task(&store, task)).cloned().collect()
    }

    /// Finds a task by id, id prefix or replica name. A replica name such as `web.1` selects that replica's running
    /// task, or else its newest task that is meant to run.
    pub fn task(&self, name: &str) -> Result<Arc<Task>> {
        let store = self.store_snapshot();
        self.seen_task(
            &store,
            task_lookup::find_task(&store, name, task_lookup::sort_key_preferring_active_tasks)?,
            name,
        )
    }

    /// Finds a task like [`ControlApi::task`]. For a replica name such as `web.1`, prefers a task that has been started
    /// over one that has not.
    pub fn find_task_preferring_started(&self, name: &str) -> Result<Arc<Task>> {
        let store = self.store_snapshot();
        self.seen_task(
            &store,
            task_lookup::find_task(&store, name, task_lookup::sort_key_preferring_started_tasks)?,
            name,
        )
    }

    /// Whether a task matches its service's current spec, including tasks that an update did not need to replace.
    pub fn is_task_up_to_date(&self, task: &Task) -> bool {
        let store = self.store_snapshot();
        let service = store.service(task.service_id.as_str());
        service.is_some_and(|service| plan::is_task_up_to_date(&store, &service.as_requested(), task))
    }

    pub fn nodes(&self) -> Vec<Arc<Node>> {
        let seen = self.live_raft_status();
        self.store_snapshot().nodes().map(|node| seen.update_manager_status(node)).collect()
    }

    /// Returns whether the leader has marked the node as down.
    pub fn is_node_down(&self, id: &NodeId) -> bool {
        self.store_snapshot().node(id.as_str()).is_some_and(|node| node.status.state == NodeState::Down)
    }

    /// Finds a node. The name `self` means this node.
    pub fn node(&self, name: &str) -> Result<Arc<Node>> {
        let store = self.store_snapshot();
        self.find_node(&store, name).map(|node| self.live_raft_status().update_manager_status(node))
    }

    /// Updates a node's spec. When demoting a manager, first waits for any promotions in progress, and returns only
    /// once the node is no longer a Raft voter.
    pub async fn update_node(&self, name: &str, version: u64, spec: NodeSpec) -> Result<()> {
        let demoted = self
            .find_node(&self.store_snapshot(), name)
            .ok()
            .filter(|node| demotion::is_demotion(node, &spec))
            .map(|node| node.id.clone());
        if let Some(id) = &demoted {
            Box::pin(self.wait_for_pending_promotions(id)).await;
            Box::pin(self.require_remaining_voters_respond(id)).await?;
        }
        self.commit_user_request(|store, _, _| {
            let node = self.find_node(store, name)?;
            if demotion::is_demotion(node, &spec) {
                demotion::require_no_pending_promotion(store, &node.id)?;
            }
            Ok(((), edit::update_node(store, &node.id, version, spec.clone())?))
        })
        .await?;
        match &demoted {
            Some(id) => self.wait_until_out_of_raft(id).await,
            None => Ok(()),
        }
    }

    pub async fn remove_node(&self, name: &str, force: bool) -> Result<()> {
        crate::raft::manager_status::refresh_manager_status(&self.replicator).await;
        self.commit_user_request(|store, now, _| {
            let id = self.find_node(store, name)?.id.clone();
            let mut writes = edit::remove_node(store, &id, force)?;
            writes.extend(edit::blocklist_removed_node(store, &id, now));
            Ok(((), writes))
        })
        .await
    }

    /// Lists networks, except removed ones whose tasks are still stopping.
    pub fn networks(&self) -> Vec<Arc<ClusterNetwork>> {
        visible_networks(&self.store_snapshot()).filter(|network| self.sees_network(network)).cloned().collect()
    }

    pub fn network(&self, name: &str) -> Result<Arc<ClusterNetwork>> {
        self.seen_network(&self.store_snapshot(), name).cloned()
    }

    pub async fn create_network(&self, spec: NetworkSpec) -> Result<NetworkId> {
        self.commit_user_request(|store, now, ids| edit::create_network(store, spec.clone(), now, ids)).await
    }

    pub async fn remove_network(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            let id = self.seen_network(store, name)?.id.clone();
            Ok(((), edit::remove_network(store, &id)?))
        })
        .await
    }

    /// Lists secrets without their data, which is only ever sent to tasks.
    pub fn secrets(&self) -> Vec<Arc<Secret>> {
        let store = self.store_snapshot();
        visible_secrets(&store)
            .filter(|secret| self.sees(&secret.meta))
            .map(|secret| Arc::new(redact_secret_data(secret)))
            .collect()
    }

    /// Finds a secret and returns it without its data.
    pub fn secret(&self, name: &str) -> Result<Arc<Secret>> {
        Ok(Arc::new(redact_secret_data(self.seen_secret(&self.store_snapshot(), name)?)))
    }

    pub async fn create_secret(&self, spec: SecretSpec) -> Result<SecretId> {
        self.commit_user_request(|store, _, ids| edit::create_secret(store, spec.clone(), ids)).await
    }

    pub async fn remove_secret(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            let id = self.seen_secret(store, name)?.id.clone();
            Ok(((), edit::remove_secret(store, &id)?))
        })
        .await
    }

    pub fn configs(&self) -> Vec<Arc<Config>> {
        visible_configs(&self.store_snapshot()).filter(|config| self.sees(&config.meta)).cloned().collect()
    }

    pub fn config(&self, name: &str) -> Result<Arc<Config>> {
        self.seen_config(&self.store_snapshot(), name).cloned()
    }

    pub async fn create_config(&self, spec: ConfigSpec) -> Result<ConfigId> {
        self.commit_user_request(|store, _, ids| edit::create_config(store, spec.clone(), ids)).await
    }

    pub async fn remove_config(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            let id = self.seen_config(store, name)?.id.clone();
            Ok(((), edit::remove_config(store, &id)?))
        })
        .await
    }

    /// This node's id.
    pub fn node_id(&self) -> &NodeId {
        &self.node_id
    }

    fn store_snapshot(&self) -> Arc<Store> {
        self.replicator.store().snapshot()
    }

    /// Calls `decide` to turn a user's request into writes, and commits them. A rejection could be due to this
    /// manager's store lagging behind the leader's. In that case the manager catches up by committing an empty command,
    /// and tries once more.
    async fn commit_user_request<T>(
        &self,
        mut decide: impl FnMut(&Store, Timestamp, &mut dyn IdSource) -> Result<(T, Vec<Write>)>,
    ) -> Result<T> {
        self.commit_authorized(|store, now, ids| {
            let (value, mut writes) = decide(store, now, ids)?;
            self.authorize(store, &mut writes).map(|()| (value, writes))
        })
        .await
    }

    /// Like [`Self::commit_user_request`], for writes that `decide` has authorised itself.
    async fn commit_authorized<T>(
        &self,
        mut decide: impl FnMut(&Store, Timestamp, &mut dyn IdSource) -> Result<(T, Vec<Write>)>,
    ) -> Result<T> {
        if self.writes_as_leader {
            return commit_as_leader(&self.replicator, decide).await;
        }
        let mut is_current = false;
        loop {
            let mut refused = false;
            let noting =
                |store: &Store, now, ids: &mut dyn IdSource| decide(store, now, ids).inspect_err(|_| refused = true);
            let refusal = match commit_with_conflict_retry(&self.replicator, noting).await {
                Err(refusal) if refused && !is_current => refusal,
                outcome => return outcome,
            };
            match self.replicator.propose(Vec::new(), false).await {
                Ok(_) => is_current = true,
                Err(_) if refusal.kind == skep_model::ErrorKind::InvalidArgument => return Err(refusal),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Finds a node by id, host name or id prefix.
    fn find_node<'a>(&self, store: &'a Store, name: &str) -> Result<&'a Arc<Node>> {
        let name = if name == "self" { self.node_id.as_str() } else { name };
        if let Some(node) = store.node(name) {
            return Ok(node);
        }
        let named = |node: &Arc<Node>, name: &str| node.description.hostname == name;
        resolve_name_or_id("node", name, store.nodes(), |node| node.id.as_str(), named)
    }
}

fn find_service<'a>(store: &'a Store, name: &str) -> Result<&'a Arc<Service>> {
    let by_id = store.service(name).filter(|service| !service.pending_delete);
    if let Some(resolve_exact) = resolve_exact_match("service", name, by_id.or_else(|| store.service_by_name(name))) {
        return resolve_exact;
    }
    let named = |service: &Arc<Service>, name: &str| service.spec.name == name;
    let services = store.services().filter(|service| !service.pending_delete);
    resolve_name_or_id("service", name, services, |service| service.id.as_str(), named)
}

fn find_network<'a>(store: &'a Store, name: &str) -> Result<&'a Arc<ClusterNetwork>> {
    let by_id = store.network(name).filter(|network| !network.pending_delete);
    if let Some(resolve_exact) = resolve_exact_match("network", name, by_id.or_else(|| store.network_by_name(name))) {
        return resolve_exact;
    }
    let named = |network: &Arc<ClusterNetwork>, name: &str| network.spec.name == name;
    resolve_name_or_id("network", name, visible_networks(store), |network| network.id.as_str(), named)
}

fn visible_networks(store: &Store) -> impl Iterator<Item = &Arc<ClusterNetwork>> {
    store.networks().filter(|network| !network.pending_delete)
}

/// Iterates over the secrets, except previous versions kept for rollbacks.
fn visible_secrets(store: &Store) -> impl Iterator<Item = &Arc<Secret>> {
    store.secrets().filter(|secret| secret.former_of.is_none())
}

/// Iterates over the configs, except previous versions kept for rollbacks.
fn visible_configs(store: &Store) -> impl Iterator<Item = &Arc<Config>> {
    store.configs().filter(|config| config.former_of.is_none())
}

fn find_secret<'a>(store: &'a Store, name: &str) -> Result<&'a Arc<Secret>> {
    let found = store.secret(name).or_else(|| store.secret_by_name(name));
    if let Some(resolve_exact) = resolve_exact_match("secret", name, found.filter(|secret| secret.former_of.is_none()))
    {
        return resolve_exact;
    }
    let named = |secret: &Arc<Secret>, name: &str| secret.spec.name == name;
    resolve_name_or_id("secret", name, visible_secrets(store), |secret| secret.id.as_str(), named)
}

fn find_config<'a>(store: &'a Store, name: &str) -> Result<&'a Arc<Config>> {
    let found = store.config(name).or_else(|| store.config_by_name(name));
    if let Some(resolve_exact) = resolve_exact_match("config", name, found.filter(|config| config.former_of.is_none()))
    {
        return resolve_exact;
    }
    let named = |config: &Arc<Config>, name: &str| config.spec.name == name;
    resolve_name_or_id("config", name, visible_configs(store), |config| config.id.as_str(), named)
}

fn redact_secret_data(secret: &Secret) -> Secret {
    let mut bare = secret.clone();
    bare.spec.data = Vec::new();
    bare
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::store_command::{Command, Object};

    #[test]
    fn content_kept_for_rollbacks_is_hidden_from_lookups() {
        let config = |id: &str, name: &str, former_of: Option<&str>| {
            let mut config = Config { id: id.into(), former_of: former_of.map(Into::into), ..Config::default() };
            config.spec.name = name.into();
            Write::put(Object::Config(config.into()))
        };
        let writes = vec![config("c1abc", "c", None), config("c1abc-7", "c@7", Some("c1abc"))];
        let mut store = Store::default();
        store.apply(1, &Command { id: "one".into(), writes, ..Command::default() }).unwrap();
        assert_eq!(find_config(&store, "c1").unwrap().spec.name, "c", "the start of an id means one config");
        assert!(find_config(&store, "c1abc-7").is_err() && find_config(&store, "c@7").is_err());
    }

    #[test]
    fn a_removed_network_leaves_its_name_to_the_next() {
        let mut store = Store::default();
        let network = |id: &str, pending_delete| {
            let mut network = ClusterNetwork { id: id.into(), pending_delete, ..ClusterNetwork::default() };
            network.spec.name = "app_default".into();
            Write::put(Object::Network(network.into()))
        };
        let writes = vec![network("old", true)];
        store.apply(1, &Command { id: "1".into(), writes, ..Command::default() }).unwrap();
        assert!(find_network(&store, "app_default").is_err() && find_network(&store, "old").is_err());
        store.apply(2, &Command { id: "2".into(), writes: vec![network("new", false)], ..Command::default() }).unwrap();
        assert_eq!(find_network(&store, "app_default").map(|network| network.id.as_str()), Ok("new"));
        assert_eq!(visible_networks(&store).count(), 1);
    }
}
