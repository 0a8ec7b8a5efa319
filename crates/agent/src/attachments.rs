//! Attachments to the swarm's networks of containers that belong to no task.
//!
//! An attachment is asked for before its container is made, and is kept while there is a container
//! that has it. The managers are told what this node wants, all of it, whenever that changes.

use crate::executor::Executor;
use crate::network::NetworkKeeper;
use ipnet::IpNet;
use skep_engine::events::Event;
use skep_model::id::{AttachmentId, NetworkId, swarm_id};
use skep_model::node::{AttachmentWish, GrantedAttachments};
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, watch};

/// How long managers may take to give an attachment.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Between two questions about what cannot be given yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

type Wishes = BTreeMap<AttachmentId, AttachmentWish>;

/// The attachments of this node's containers; cheap to clone.
#[derive(Clone)]
pub struct Attachments {
    executor: Arc<dyn Executor>,
    network: Arc<NetworkKeeper>,
    /// Wishes for containers that are being created.
    pending: Arc<watch::Sender<Wishes>>,
    /// The managers' last answer.
    attached: Arc<watch::Sender<GrantedAttachments>>,
}

/// An attachment to a network that is on this node. When this is dropped it is given back, unless a
/// container has it by then.
pub struct Attachment {
    pub id: AttachmentId,
    pub network: NetworkId,
    pub addresses: Vec<IpNet>,
    pending: Arc<watch::Sender<Wishes>>,
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.pending.send_modify(|pending| drop(pending.remove(&self.id)));
    }
}

impl Attachments {
    pub(crate) fn new(executor: Arc<dyn Executor>, network: Arc<NetworkKeeper>) -> Self {
        Self { executor, network, pending: Arc::default(), attached: Arc::default() }
    }

    /// Gets one for a container that is about to be made.
    ///
    /// # Errors
    /// There is no such network, it is not open to containers, or it has no such address;
    /// `Unavailable` when no manager answers.
    pub async fn request(&self, wish: AttachmentWish) -> Result<Attachment> {
        let id = AttachmentId(swarm_id(rand::random()));
        let mut attached = self.attached.subscribe();
        self.pending.send_modify(|pending| drop(pending.insert(id.clone(), wish.clone())));
        let pending = self.pending.clone();
        let mut given = Attachment { id: id.clone(), network: NetworkId::default(), addresses: Vec::new(), pending };
        let is_final = |error: &Error| error.kind != ErrorKind::Unavailable;
        let answer = attached.wait_for(|attached| {
            attached.attachments.contains_key(&id) || attached.refused.get(&id).is_some_and(is_final)
        });
        // In time or not: what was said last counts.
        let _ = tokio::time::timeout(ANSWER_WAIT_MAX, answer).await;
        let last = self.attached.borrow().clone();
        let attachment = last.attachments.get(&id).cloned().ok_or_else(|| {
            let silence = || Error::unavailable(format!("no manager answers for network {}", wish.network));
            last.refused.get(&id).cloned().unwrap_or_else(silence)
        })?;
        (given.network, given.addresses) = (attachment.network, attachment.addresses);
        self.network.wait_for_network(&given.network).await?;
        Ok(given)
    }

    /// All that this node wants.
    pub(crate) fn wishes(&self) -> Wishes {
        // Those that are being made first: in between a container may have taken its attachment over.
        let mut wishes = self.pending.borrow().clone();
        wishes.extend(self.executor.attachments());
        wishes
    }

    /// Notes an answer of the managers.
    pub(crate) fn note(&self, attached: GrantedAttachments) {
        for (id, error) in &attached.refused {
            tracing::debug!(attachment = %id, %error, "a container is not attached to its network");
        }
        self.attached.send_replace(attached);
    }

    /// Tells when the wishes may have changed since this was called.
    pub(crate) fn changes(&self) -> Changes {
        Changes { pending: self.pending.subscribe(), events: self.executor.container_events() }
    }
}

/// See [`Attachments::changes`].
pub(crate) struct Changes {
    pending: watch::Receiver<Wishes>,
    events: Option<broadcast::Receiver<Event>>,
}

impl Changes {
    /// Returns after the next change, and soon if there is something to ask again.
    pub(crate) async fn next(&mut self, ask_again: bool) {
        let pause = if ask_again { RETRY_DELAY } else { Duration::MAX };
        tokio::select! {
            changed = self.pending.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = container_change(&mut self.events) => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// A container came, went, started, ended, got another name, or was connected or disconnected.
async fn container_change(events: &mut Option<broadcast::Receiver<Event>>) {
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
