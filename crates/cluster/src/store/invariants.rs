//! Invariant checks on every write, in release builds too, so that a planner bug is rejected instead of replicated.

use super::secondary_indices::{
    name_reserved_by_network, node_addresses, service_ingress_ports, service_vips, task_addresses,
};
use super::{AddressOwner, Store};
use crate::store_command::Object;
use skep_model::node::Node;
use skep_model::service::{ClusterNetwork, Service, UpdateState};
use skep_model::task::{Task, TaskState};
use std::net::IpAddr;

type InvariantCheckResult = Result<(), String>;

impl Store {
    pub(super) fn validate_put(&self, old: Option<&Object>, new: &Object) -> InvariantCheckResult {
        match new {
            Object::Cluster(cluster) => {
                let other = self.cluster().is_some_and(|present| present.id != cluster.id);
                report_violation_if(other, || "there is a cluster object already".into())
            }
            Object::Node(node) => {
                self.validate_certificate_issuer(old, node)?;
                node_addresses(node).try_for_each(|(holder, held)| self.reject_address_conflicts(&held, &holder))
            }
            Object::Service(service) => {
                let id = service.id.as_str();
                let old = if let Some(Object::Service(old)) = old { Some(&**old) } else { None };
                self.validate_service_references(old, service)?;
                let named = self.service_by_name(&service.spec.name).filter(|_| !service.pending_delete);
                report_violation_if(named.is_some_and(|named| named.id != service.id), || {
                    name_conflict_message("service", &service.spec.name)
                })?;
                for (protocol, port) in service_ingress_ports(service) {
                    let holder = self.service_publishing_port(protocol, port).filter(|holder| *holder != id);
                    report_violation_if(holder.is_some(), || format!("port {port}/{} is taken", protocol.as_str()))?;
                }
                self.reject_address_conflicts(&service_vips(service), &AddressOwner::Service(id.into()))
            }
            Object::Task(task) => {
                if let Some(Object::Task(old)) = old {
                    validate_task_change(old, task)?;
                }
                let changed = !matches!(old, Some(Object::Task(old)) if task_addresses(old) == task_addresses(task));
                if changed {
                    self.reject_address_conflicts(&task_addresses(task), &AddressOwner::Task(task.id.as_str().into()))?;
                }
                Ok(())
            }
            Object::Network(network) => {
                let kept = matches!(old, Some(Object::Network(old)) if !old.pending_delete);
                if kept && network.pending_delete {
                    self.require_network_unused(network)?;
                }
                self.reject_network_conflicts(network)
            }
            Object::Secret(secret) => {
                let named = self.secret_by_name(&secret.spec.name);
                report_violation_if(named.is_some_and(|named| named.id != secret.id), || {
                    name_conflict_message("secret", &secret.spec.name)
                })
            }
            Object::Config(config) => {
                let named = self.config_by_name(&config.spec.name);
                report_violation_if(named.is_some_and(|named| named.id != config.id), || {
                    name_conflict_message("config", &config.spec.name)
                })
            }
            Object::Volume(_)
            | Object::AlertSettings(_)
            | Object::AlertLedger(_)
            | Object::AlertStatus(_)
            | Object::CertificateOrder(_)
            | Object::CertificateLimits(_)
            | Object::SwarmBackupOutcome(_)
            | Object::Standby(_)
            | Object::Release(_)
            | Object::Operation(_)
            | Object::Journal(_)
            | Object::Grant(_)
            | Object::Claim(_)
            | Object::Audit(_)
            | Object::Stack(_)
            | Object::Unknown(_) => Ok(()),
        }
    }

    /// Rejects removing a task that may still be running, or an object that a service uses.
    pub(super) fn validate_removal(&self, old: &Object) -> InvariantCheckResult {
        match old {
            Object::Task(task) => self.require_task_stopped(task),
            Object::Network(network) if !network.pending_delete => self.require_network_unused(network),
            Object::Secret(secret) => {
                let uses =
                    |service: &Service| service.spec.task.container.secrets.iter().any(|s| s.secret_id == secret.id);
                report_violation_if(!self.service_names_where(uses).is_empty(), || {
                    format!("secret {} is in use", secret.spec.name)
                })
            }
            Object::Config(config) => {
                let uses =
                    |service: &Service| service.spec.task.container.configs.iter().any(|c| c.config_id == config.id);
                report_violation_if(!self.service_names_where(uses).is_empty(), || {
                    format!("config {} is in use", config.spec.name)
                })
            }
            Object::Network(_)
            | Object::Cluster(_)
            | Object::Node(_)
            | Object::Service(_)
            | Object::Volume(_)
            | Object::AlertSettings(_)
            | Object::AlertLedger(_)
            | Object::AlertStatus(_)
            | Object::CertificateOrder(_)
            | Object::CertificateLimits(_)
            | Object::SwarmBackupOutcome(_)
            | Object::Standby(_)
            | Object::Release(_)
            | Object::Operation(_)
            | Object::Journal(_)
            | Object::Grant(_)
            | Object::Claim(_)
            | Object::Audit(_)
            | Object::Stack(_)
            | Object::Unknown(_) => Ok(()),
        }
    }

    /// Rejects a node certificate signed by the old root CA once a CA rotation has made a new root the signer. A
    /// manager with a lagging store could issue such a certificate, and this check stops it from being handed out.
    fn validate_certificate_issuer(&self, old: Option<&Object>, new: &Node) -> InvariantCheckResult {
        let before = if let Some(Object::Node(old)) = old { old.certificate.issuer.as_str() } else { "" };
        let issuer = new.certificate.issuer.as_str();
        let signing = self.cluster().map_or("", |cluster| cluster.root_ca.signing_cert_digest());
        let stale = !issuer.is_empty() && issuer != before && !signing.is_empty() && issuer != signing;
        report_violation_if(stale, || "the certificate is of a root that does not sign any more".into())
    }

    /// Checks that the networks, secrets and configs that a service refers to exist. The user's request was already
    /// validated, but one of them may have been removed since. A rollback is not checked; its tasks instead wait and
    /// report the missing object.
    fn validate_service_references(&self, old: Option<&Service>, new: &Service) -> InvariantCheckResult {
        let status = new.update_status.as_ref().map(|status| status.state);
        let same = old.is_some_and(|old| old.spec.task == new.spec.task);
        if same || new.pending_delete || status == Some(UpdateState::RollbackStarted) {
            return Ok(());
        }
        let task = &new.spec.task;
        let network = |id: &str| self.network(id).is_some_and(|network| !network.pending_delete);
        if let Some(gone) = task.networks.iter().find(|config| !network(&config.target)) {
            return Err(format!("network {} not found", gone.target));
        }
        let secret = task.container.secrets.iter().find(|secret| self.secret(secret.secret_id.as_str()).is_none());
        report_violation_if(secret.is_some(), || {
            format!("secret not found: {}", secret.map_or("", |s| &s.secret_name))
        })?;
        let config = task.container.configs.iter().find(|config| self.config(config.config_id.as_str()).is_none());
        report_violation_if(config.is_some(), || format!("config not found: {}", config.map_or("", |c| &c.config_name)))
    }

    fn require_network_unused(&self, network: &ClusterNetwork) -> InvariantCheckResult {
        let id = network.id.as_str();
        let users =
            self.service_names_where(|service| service.spec.task.networks.iter().any(|config| config.target == id));
        report_violation_if(!users.is_empty(), || format!("network {id} is in use by service {}", users.join(", ")))?;
        let container = self.describe_container_on_network(id);
        report_violation_if(container.is_some(), || {
            format!("network {id} is in use by {}", container.unwrap_or_default())
        })
    }

    fn require_task_stopped(&self, task: &Task) -> InvariantCheckResult {
        let state = task.status.state;
        let may_run = state >= TaskState::Assigned && !state.is_terminal();
        let reachable = self.node(task.node_id.as_str()).is_some();
        report_violation_if(may_run && reachable, || format!("task {} may still run on its node", task.id))
    }

    fn reject_network_conflicts(&self, network: &ClusterNetwork) -> InvariantCheckResult {
        let id = network.id.as_str();
        if let Some(name) = name_reserved_by_network(network) {
            let named = self.network_by_name(name);
            report_violation_if(named.is_some_and(|named| named.id != network.id), || {
                name_conflict_message("network", name)
            })?;
        }
        let holder = self.network_id_by_vni(network.vni).filter(|holder| *holder != id);
        report_violation_if(holder.is_some(), || format!("VNI {} is taken", network.vni))
    }

    fn reject_address_conflicts(&self, wanted: &[(String, IpAddr)], holder: &AddressOwner) -> InvariantCheckResult {
        for (network, address) in wanted {
            let present = self.allocated_addresses(network).and_then(|used| used.get(address));
            if let Some(present) = present.filter(|present| *present != holder) {
                return Err(format!("address {address} is held by {present}"));
            }
        }
        Ok(())
    }
}

/// Checks that a task's node, spec and addresses never change, and that its states only advance.
fn validate_task_change(old: &Task, new: &Task) -> InvariantCheckResult {
    let id = &old.id;
    let moved = !old.node_id.is_empty() && old.node_id != new.node_id;
    report_violation_if(moved, || format!("task {id} must not change its node"))?;
    let other = old.service_id != new.service_id || old.slot != new.slot || old.spec_version != new.spec_version;
    report_violation_if(other || old.spec != new.spec, || format!("task {id} must not change its spec"))?;
    report_violation_if(new.status.state < old.status.state, || format!("task {id} must not go back in state"))?;
    report_violation_if(new.desired_state < old.desired_state, || {
        format!("task {id} must not go back in desired state")
    })?;
    let readdressed = !old.attachments.is_empty() && old.attachments != new.attachments;
    report_violation_if(readdressed, || format!("task {id} must not change its addresses"))
}

fn report_violation_if(broken: bool, text: impl FnOnce() -> String) -> InvariantCheckResult {
    if broken { Err(text()) } else { Ok(()) }
}

fn name_conflict_message(kind: &str, name: &str) -> String {
    format!(
        "rpc error: code = AlreadyExists desc = name conflicts with an existing object: {kind} {name} already exists"
    )
}
