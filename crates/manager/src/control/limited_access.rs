//! Identities, the audit log, and the handle through which a limited identity reads and writes.

use super::{ControlApi, find_config, find_network, find_secret, find_service};
use skep_cluster::store_command::Write;
use skep_cluster::{Store, access};
use skep_model::access::{AuditEntry, Grant};
use skep_model::cluster::ObjectMeta;
use skep_model::network::NetworkSpec;
use skep_model::secret::{Config, Secret};
use skep_model::service::{ClusterNetwork, Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

impl ControlApi {
    /// Returns a handle that finds only the services, tasks, networks, secrets and configs that `grant` may see, and
    /// refuses the writes that it may not make.
    #[must_use]
    pub fn limited_to(&self, grant: Arc<Grant>) -> Self {
        Self { limits: Some(grant), ..self.clone() }
    }

    pub(super) fn sees(&self, meta: &ObjectMeta) -> bool {
        self.limits.as_ref().is_none_or(|grant| grant.sees(&meta.owner))
    }

    pub(super) fn with_all_rights(&self) -> Self {
        Self { limits: None, ..self.clone() }
    }

    pub(super) fn sees_network(&self, network: &ClusterNetwork) -> bool {
        self.sees(&network.meta) || self.limits.as_ref().is_some_and(|grant| grant.has_any_stack(&network.shared_with))
    }

    pub(super) fn sees_task(&self, store: &Store, task: &Task) -> bool {
        let owner = || store.service(task.service_id.as_str()).map_or("", |service| &service.meta.owner);
        self.limits.as_ref().is_none_or(|grant| grant.sees(owner()))
    }

    /// Reports a hidden object like one that does not exist.
    fn require_seen(&self, meta: &ObjectMeta, kind: &str, name: &str) -> Result<()> {
        if self.sees(meta) { Ok(()) } else { Err(Error::not_found(format!("{kind} {name} not found"))) }
    }

    pub(super) fn seen_service<'a>(&self, store: &'a Store, name: &str) -> Result<&'a Arc<Service>> {
        let service = find_service(store, name)?;
        self.require_seen(&service.meta, "service", name).map(|()| service)
    }

    pub(super) fn seen_network<'a>(&self, store: &'a Store, name: &str) -> Result<&'a Arc<ClusterNetwork>> {
        let network = find_network(store, name)?;
        if self.sees_network(network) {
            Ok(network)
        } else {
            Err(Error::not_found(format!("network {name} not found")))
        }
    }

    pub(super) fn seen_secret<'a>(&self, store: &'a Store, name: &str) -> Result<&'a Arc<Secret>> {
        let secret = find_secret(store, name)?;
        self.require_seen(&secret.meta, "secret", name).map(|()| secret)
    }

    pub(super) fn seen_config<'a>(&self, store: &'a Store, name: &str) -> Result<&'a Arc<Config>> {
        let config = find_config(store, name)?;
        self.require_seen(&config.meta, "config", name).map(|()| config)
    }

    pub(super) fn seen_task(&self, store: &Store, task: &Arc<Task>, name: &str) -> Result<Arc<Task>> {
        self.sees_task(store, task)
            .then(|| task.clone())
            .ok_or_else(|| Error::not_found(format!("task {name} not found")))
    }

    pub(super) fn authorize(&self, store: &Store, writes: &mut Vec<Write>) -> Result<()> {
        access::authorize(store, self.limits.as_deref(), writes)
    }

    pub fn grants(&self) -> Vec<Arc<Grant>> {
        self.store_snapshot().grants().cloned().collect()
    }

    pub fn find_grant(&self, is_wanted: impl Fn(&Grant) -> bool) -> Option<Arc<Grant>> {
        self.store_snapshot().grants().find(|grant| is_wanted(grant)).cloned()
    }

    /// Stores an identity, and returns it with warnings of services that it cannot change and of shared host names.
    pub async fn create_grant(&self, grant: Grant) -> Result<(Grant, Vec<String>)> {
        let grant = self.commit_user_request(|store, _, ids| access::create_grant(store, grant.clone(), ids)).await?;
        let store = self.store_snapshot();
        let mut warnings = access::services_out_of_reach(&store, &grant);
        warnings.extend(access::shared_host_warnings(&store, &grant));
        Ok((grant, warnings))
    }

    pub async fn remove_grant(&self, name: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), access::remove_grant(store, name)?))).await
    }

    pub fn is_audit_log_kept(&self) -> bool {
        access::is_audit_log_kept(&self.store_snapshot())
    }

    /// Lists the audit log, oldest first.
    pub fn audit_entries(&self) -> Vec<Arc<AuditEntry>> {
        self.store_snapshot().audit_entries().cloned().collect()
    }

    pub async fn record_audit_entry(&self, entry: &AuditEntry) -> Result<()> {
        self.commit_user_request(|store, _, ids| Ok(((), access::record_audit_entry(store, entry.clone(), ids)))).await
    }

    /// Checks that `grant` may create a service with `spec`, or update the service `present` to it.
    pub fn require_allowed_service(&self, grant: &Grant, spec: &ServiceSpec, present: Option<&Service>) -> Result<()> {
        access::require_allowed_service(&self.store_snapshot(), grant, spec, present)
    }

    /// See [`access::require_own_references`].
    pub fn require_own_references(&self, stacks: &BTreeSet<String>, spec: &ServiceSpec) -> Result<()> {
        access::require_own_references(&self.store_snapshot(), stacks, spec)
    }

    pub fn require_allowed_network(&self, grant: &Grant, spec: &NetworkSpec) -> Result<()> {
        access::require_allowed_network(&self.store_snapshot(), grant, spec).map(drop)
    }

    /// Checks that `grant` may run commands in the container of `task`.
    pub fn require_allowed_task(&self, grant: &Grant, task: &Task) -> Result<()> {
        let service = self.service(task.service_id.as_str())?;
        access::require_allowed_task(&self.store_snapshot(), grant, &service, &task.spec)
    }

    pub fn require_usable_image(&self, grant: &Grant, image: &str) -> Result<()> {
        let checked = access::require_usable_image(&self.store_snapshot(), grant, image);
        checked.map_err(|reason| Error::forbidden(format!("{} may not use this image: {reason}", grant.id)))
    }

    /// Returns the stack that owns the repository of `image`, or an empty text.
    pub fn image_owner(&self, image: &str) -> String {
        access::image_owner(&self.store_snapshot(), image).to_owned()
    }

    /// Returns the stack that owns a volume name, or an empty text.
    pub fn volume_owner(&self, name: &str) -> String {
        access::volume_owner(&self.store_snapshot(), name).to_owned()
    }

    /// Checks that `grant` may give an image the name `image`, and records its owner; see [`access::claim_image_name`].
    pub async fn claim_image_name(&self, grant: &Grant, image: &str, exists: bool, stack: &str) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| Ok(((), access::claim_image_name(store, grant, image, exists, stack)?)))
            .await
    }
}
