//! Attaches standalone containers to swarm networks.
//!
//! An *attachment* is the set of addresses that the managers allocate for one container on one network. It is requested
//! before the container is created, and kept while a container uses it. The node sends the managers its full list of
//! requests whenever the list changes.
//!
//! So restarts need no manager and no crash leaks an address, but a stopped container keeps its address. The container
//! is created only once the node has applied a network state with its attachment, which has a temporary DNS name for
//! that purpose. A state from before the grant then cannot take the network away, also with older managers.

use crate::executor::Executor;
use crate::network_reconciler::NetworkReconciler;
use ipnet::IpNet;
use skep_engine::events::Event;
use skep_model::id::{AttachmentId, NetworkId, format_swarm_object_id};
use skep_model::node::{AttachmentRequest, GrantedAttachments};
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, watch};

/// Timeout for the managers to allocate a standalone container's addresses on a swarm network.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for this node's network state to include a standalone container, once the managers have allocated
/// its addresses.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before asking the managers again for a container's network addresses that they could not allocate yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

type AttachmentRequests = BTreeMap<AttachmentId, AttachmentRequest>;

/// Handle for attaching this node's standalone containers to swarm networks. Cheap to clone.
#[derive(Clone)]
pub struct NetworkAttachments {
    executor: Arc<dyn Executor>,
    network: Arc<NetworkReconciler>,
    /// Requests for addresses on swarm networks, for containers that are still being created.
    pending: Arc<watch::Sender<AttachmentRequests>>,
    /// The managers' most recent response to this node's requests to attach standalone containers to swarm networks.
    attached: Arc<watch::Sender<GrantedAttachments>>,
}

/// Keeps the addresses that the managers allocated on a swarm network reserved while a standalone container is being
/// created. Dropping the guard releases the addresses, unless a container uses them by then.
pub struct NetworkAttachmentGuard {
    pub id: AttachmentId,
    pub network: NetworkId,
    pub addresses: Vec<IpNet>,
    pending: Arc<watch::Sender<AttachmentRequests>>,
}

impl Drop for NetworkAttachmentGuard {
    fn drop(&mut self) {
        self.pending.send_modify(|pending| {
            pending.remove(&self.id);
        });
    }
}

impl NetworkAttachments {
    pub(crate) fn new(executor: Arc<dyn Executor>, network: Arc<NetworkReconciler>) -> Self {
        Self { executor, network, pending: Arc::default(), attached: Arc::default() }
    }

    /// Asks the managers for addresses on a swarm network, for a standalone container that is about to be created.
    ///
    /// # Errors
    /// The network does not exist, is not attachable, or does not have the requested address. `Unavailable` if no
    /// manager responds.
    pub async fn request(&self, mut request: AttachmentRequest) -> Result<NetworkAttachmentGuard> {
        let id = AttachmentId(format_swarm_object_id(rand::random()));
        // Only an attachment with a name appears in this node's network state. The container's names replace this one.
        request.names.push(id.to_string());
        let mut attached = self.attached.subscribe();
        self.pending.send_modify(|pending| {
            pending.insert(id.clone(), request.clone());
        });
        let pending = self.pending.clone();
        let mut given =
            NetworkAttachmentGuard { id: id.clone(), network: NetworkId::default(), addresses: Vec::new(), pending };
        let is_final = |error: &Error| error.kind != ErrorKind::Unavailable;
        let decided = attached.wait_for(|attached| {
            attached.attachments.contains_key(&id) || attached.refused.get(&id).is_some_and(is_final)
        });
        // Use the latest response, whether or not the wait timed out.
        let _ = tokio::time::timeout(GRANT_TIMEOUT, decided).await;
        let last = self.attached.borrow().clone();
        let attachment = last.attachments.get(&id).cloned().ok_or_else(|| {
            let silence =
                || Error::unavailable(format!("no manager responded to the request for network {}", request.network));
            last.refused.get(&id).cloned().unwrap_or_else(silence)
        })?;
        given.network = attachment.network;
        given.addresses = attachment.addresses;
        self.network.wait_for_network(&given.network).await?;
        // The network may be left over from its previous container, with its removal already on the way to this node.
        // Only a state that includes this attachment guarantees that the network stays.
        let applied = tokio::time::timeout(APPLY_TIMEOUT, self.executor.wait_for_attachment_dns_entry(&id)).await;
        applied.map_err(|_elapsed| {
            Error::unavailable(format!("network {} has not reached this node yet: try again", request.network))
        })?;
        Ok(given)
    }

    /// Returns the requests for all swarm network addresses that this node's standalone containers currently need.
    pub(crate) fn requested_attachments(&self) -> AttachmentRequests {
        // Read the pending ones first: a container may take over its attachment between the two reads.
        let mut requests = self.pending.borrow().clone();
        requests.extend(self.executor.standalone_attachments());
        requests
    }

    /// Records the managers' response to this node's requests to attach standalone containers to swarm networks.
    pub(crate) fn record_granted_attachments(&self, attached: GrantedAttachments) {
        for (id, error) in &attached.refused {
            tracing::debug!(attachment = %id, %error, "a container is not attached to its network");
        }
        self.attached.send_replace(attached);
    }

    /// Subscribes to changes in which swarm networks this node's standalone containers need to be attached to.
    pub(crate) fn subscribe_to_changes(&self) -> AttachmentRequestWatcher {
        AttachmentRequestWatcher { pending: self.pending.subscribe(), events: self.executor.container_events() }
    }
}

/// Signals when this node's standalone containers may need different network attachments; see
/// [`NetworkAttachments::subscribe_to_changes`].
pub(crate) struct AttachmentRequestWatcher {
    pending: watch::Receiver<AttachmentRequests>,
    events: Option<broadcast::Receiver<Event>>,
}

impl AttachmentRequestWatcher {
    /// Waits until the attachments that this node needs may have changed. If `ask_again` is set because a request must
    /// be retried, waits no longer than the retry delay.
    pub(crate) async fn wait_for_change(&mut self, ask_again: bool) {
        let pause = if ask_again { RETRY_DELAY } else { Duration::MAX };
        tokio::select! {
            changed = self.pending.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = wait_for_container_change(&mut self.events) => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Waits for the next container event of one of these kinds: create, remove, start, exit, rename, network connect or
/// network disconnect.
async fn wait_for_container_change(events: &mut Option<broadcast::Receiver<Event>>) {
    use broadcast::error::RecvError;
    let Some(events) = events else { return std::future::pending().await };
    loop {
        match events.recv().await {
            Ok(event) => {
                let action = (event.kind, event.action.as_str());
                if matches!(
                    action,
                    ("container", "create" | "destroy" | "rename" | "start" | "die")
                        | ("network", "connect" | "disconnect")
                ) {
                    return;
                }
            }
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => return std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeExecutor, overlay_network};
    use futures_util::FutureExt;
    use skep_model::network_state::ClusterNetState;
    use skep_model::node::ContainerNetworkAttachment;
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn a_network_left_over_from_another_container_does_not_complete_a_request() {
        let executor = Arc::new(FakeExecutor::default());
        executor.lacks_dns_entries.send_replace(true);
        let network = Arc::new(NetworkReconciler::new());
        network.set_desired_state(ClusterNetState { networks: vec![overlay_network("ov")], ..Default::default() });
        let id = NetworkId::from("ov");
        tokio::select! {
            applied = network.wait_for_network(&id) => applied.unwrap(),
            () = network.run(executor.clone(), CancellationToken::new()) => panic!("the reconciler stopped"),
        }
        let attachments = NetworkAttachments::new(executor.clone(), network);
        let mut request =
            Box::pin(attachments.request(AttachmentRequest { network: "ov".into(), ..Default::default() }));
        assert!(request.as_mut().now_or_never().is_none());
        let (attachment, sent) = attachments.requested_attachments().pop_first().unwrap();
        assert!(!sent.names.is_empty(), "the managers make no DNS entry without a name");
        let granted = ContainerNetworkAttachment { network: id.clone(), ..Default::default() };
        attachments.record_granted_attachments(GrantedAttachments {
            attachments: [(attachment, granted)].into(),
            ..Default::default()
        });
        assert!(request.as_mut().now_or_never().is_none(), "the applied state is older than the grant");
        executor.lacks_dns_entries.send_replace(false);
        assert_eq!(request.await.unwrap().network, id);
    }
}
