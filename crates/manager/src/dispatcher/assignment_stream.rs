//! One agent's assignments stream: the complete set first, then deltas. Changes are merged while the agent is slow, so
//! at most one delta is pending.

use super::DispatcherInner;
use super::session_registry::AgentSession;
use super::session_stream::wait_for_session_end;
use skep_cluster::node_assignments::{Assignments, derive_assignments, networks_affecting_node};
use skep_cluster::node_link::{FULL_MESH_NODES_MAX, add_manager_endpoint};
use skep_cluster::volumes::disk_restore::generation;
use skep_model::id::NodeId;
use skep_model::network_state::ClusterNetState;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_model::node_link::LinkState;
use skep_model::secret::{Config, Secret};
use skep_model::task::{Task, TaskStatus};
use skep_proto::codec::encode;
use skep_proto::dispatcher::assignment_change::{Action, Item};
use skep_proto::dispatcher::assignments_message::Kind as MessageKind;
use skep_proto::dispatcher::{AssignmentChange, AssignmentsMessage, AssignmentsRequest, Content};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum size of a secret or config that is sent inline with its assignment.
const INLINE_BYTES_MAX: usize = 16 * 1024;
/// Maximum total size of the secrets and configs sent inline in one message. Without a limit, they would delay the
/// tasks of an agent on a slow connection, and could exceed the maximum message size.
const MESSAGE_CONTENT_BYTES_MAX: usize = 128 * 1024;
/// Deriving a link takes up to a microsecond for each node in it, and a manager's link has every node. With this pause,
/// a wave of joins costs the leader a tenth of a core for that stream, instead of one derivation per join.
const PAUSE_PER_LINKED_NODE: Duration = Duration::from_micros(10);

/// Sends assignments to an agent until it disconnects or the session ends.
pub(crate) async fn serve_assignment_stream(
    inner: &DispatcherInner,
    node: &NodeId,
    session: &AgentSession,
    request: &AssignmentsRequest,
    sender: mpsc::Sender<Result<AssignmentsMessage, Status>>,
) {
    send_assignments(inner, node, session, request, &sender).await;
    // The last wake-up may have been meant for a later stream of the same session, so pass it on.
    session.wakers.assignments.notify_one();
}

async fn send_assignments(
    inner: &DispatcherInner,
    node: &NodeId,
    session: &AgentSession,
    request: &AssignmentsRequest,
    sender: &mpsc::Sender<Result<AssignmentsMessage, Status>>,
) {
    // Register before the first snapshot, so that no later change is missed.
    inner.routes.register_session(node, session);
    let mut sent = SentAssignments { names: request.asks_for_contents, ..SentAssignments::default() };
    let mut complete = true;
    loop {
        // Reserve queue space first, so that the message is computed as late as possible.
        let permit = tokio::select! {
            permit = sender.reserve() => permit,
            () = wait_for_session_end(inner, session) => return,
        };
        let Ok(permit) = permit else { return };
        let store = inner.replicator.store().snapshot();
        let mut wanted = derive_assignments(&store, node);
        if let Some((link, seen_at)) = wanted.network.link.as_mut().zip(request.leader_ip.parse().ok()) {
            add_manager_endpoint(&store, Arc::make_mut(link), &inner.own_address, seen_at);
        }
        let interests = networks_affecting_node(&store, node);
        let is_late = inner.routes.set_watched_networks(node, session, interests, store.applied_index());
        let network_differs = complete || wanted.network != sent.set.network;
        if let Some(message) = sent.build_update_message(wanted, generation(&store), complete) {
            if network_differs {
                inner.routes.record_network_state_sent(node, session, store.applied_index());
            }
            tracing::debug!(
                complete,
                generation = message.results_in,
                changes = message.changes.len(),
                "sending assignments"
            );
            permit.send(Ok(message));
            complete = false;
        }
        inner.routes.advance_last_sent_store_index(node, session, store.applied_index());
        drop(store);
        if let Some(pause) = sent.set.network.link.as_deref().and_then(pause_after_deriving) {
            tokio::time::sleep(pause).await;
        }
        if is_late {
            continue;
        }
        tokio::select! {
            () = sender.closed() => return,
            () = wait_for_session_end(inner, session) => return,
            () = session.wakers.assignments.notified() => {}
        }
    }
}

/// Returns how long changes are collected before `link` is derived again. A full mesh is small enough to need no pause.
fn pause_after_deriving(link: &LinkState) -> Option<Duration> {
    let nodes = link.peers.len() + link.plain_nodes.len();
    (nodes > FULL_MESH_NODES_MAX).then(|| PAUSE_PER_LINKED_NODE.saturating_mul(nodes.try_into().unwrap_or(u32::MAX)))
}

/// The assignments last sent to the agent.
#[derive(Default)]
struct SentAssignments {
    set: Assignments,
    generation: u64,
    /// Generation (sequence number) of the network state that was last sent to the agent.
    network: u64,
    /// Whether large secrets and configs are sent by id only, for the agent to fetch their content separately.
    names: bool,
}

/// The remaining budget for secrets and configs sent inline in one message.
struct InlineSecretBytesBudget {
    left: usize,
    whole_max: usize,
}

impl InlineSecretBytesBudget {
    fn new(names: bool) -> Self {
        let (left, whole_max) =
            if names { (MESSAGE_CONTENT_BYTES_MAX, INLINE_BYTES_MAX) } else { (usize::MAX, usize::MAX) };
        Self { left, whole_max }
    }

    fn try_reserve(&mut self, bytes: usize) -> bool {
        let takes = bytes <= self.whole_max && bytes <= self.left;
        if takes {
            self.left -= bytes;
        }
        takes
    }
}

impl SentAssignments {
    /// Builds the message that brings an agent's assignments to `wanted`, as of `generation`. With `complete`, it
    /// holds all assignments. Otherwise it holds only the changes, and is `None` if there are none.
    fn build_update_message(
        &mut self,
        wanted: Assignments,
        generation: u64,
        complete: bool,
    ) -> Option<AssignmentsMessage> {
        let sends_network = complete || wanted.network != self.set.network;
        let network = sends_network.then(|| match complete {
            true => Item::NetworkState(encode(&ClusterNetState { generation, ..wanted.network.clone() })),
            false => {
                let change = ClusterNetDelta::between(&self.set.network, &wanted.network);
                Item::NetworkChange(encode(&ClusterNetDelta {
                    applies_to: self.network,
                    results_in: generation,
                    ..change
                }))
            }
        });
        let nothing = Assignments::default();
        let changes = diff_assignments(
            if complete { &nothing } else { &self.set },
            &wanted,
            network,
            InlineSecretBytesBudget::new(self.names),
        );
        if sends_network {
            self.network = generation;
        }
        self.set = wanted;
        if changes.is_empty() && !complete {
            return None;
        }
        let kind = if complete { MessageKind::Complete } else { MessageKind::Incremental };
        let message = AssignmentsMessage {
            kind: kind.into(),
            applies_to: if complete { 0 } else { self.generation },
            results_in: generation,
            changes,
        };
        self.generation = generation;
        Some(message)
    }
}

/// Lists the changes between a node's old and new assignments. Secrets and configs are added before the tasks that need
/// them, and removed after those tasks.
fn diff_assignments(
    before: &Assignments,
    after: &Assignments,
    network: Option<Item>,
    mut room: InlineSecretBytesBudget,
) -> Vec<AssignmentChange> {
    let mut changes = Vec::new();
    let secret_item = |secret: &Secret| match room.try_reserve(secret.spec.data.len()) {
        true => Item::Secret(encode(secret)),
        false => Item::SecretContent(Content { id: secret.id.0.clone(), version: secret.meta.version }),
    };
    append_updates_to_delta(&before.secrets, &after.secrets, PartialEq::eq, secret_item, &mut changes);
    let config_item = |config: &Config| match room.try_reserve(config.spec.data.len()) {
        true => Item::Config(encode(config)),
        false => Item::ConfigContent(Content { id: config.id.0.clone(), version: config.meta.version }),
    };
    append_updates_to_delta(&before.configs, &after.configs, PartialEq::eq, config_item, &mut changes);
    changes.extend(network.map(|item| AssignmentChange { action: Action::Update.into(), item: Some(item) }));
    if before.proxy != after.proxy {
        changes.push(AssignmentChange {
            action: Action::Update.into(),
            item: Some(Item::ProxyTable(encode(&after.proxy))),
        });
    }
    append_updates_to_delta(
        &before.tasks,
        &after.tasks,
        is_same_assignment,
        |task| Item::Task(encode(task)),
        &mut changes,
    );
    append_removals_to_delta(&before.tasks, &after.tasks, |task| Item::Task(encode(task)), &mut changes);
    // The receiver needs only the id of a removed object, so a secret's data is not sent again.
    let secret_name = |secret: &Secret| {
        let mut bare = Secret { id: secret.id.clone(), ..Default::default() };
        bare.spec.name.clone_from(&secret.spec.name);
        Item::Secret(encode(&bare))
    };
    append_removals_to_delta(&before.secrets, &after.secrets, secret_name, &mut changes);
    let config_name = |config: &Config| {
        let mut bare = Config { id: config.id.clone(), ..Default::default() };
        bare.spec.name.clone_from(&config.spec.name);
        Item::Config(encode(&bare))
    };
    append_removals_to_delta(&before.configs, &after.configs, config_name, &mut changes);
    changes
}

type ObjectsById<T> = BTreeMap<String, Arc<T>>;

fn append_updates_to_delta<T>(
    before: &ObjectsById<T>,
    after: &ObjectsById<T>,
    same: fn(&T, &T) -> bool,
    mut item: impl FnMut(&T) -> Item,
    changes: &mut Vec<AssignmentChange>,
) {
    for (id, wanted) in after {
        let unchanged = before.get(id).is_some_and(|known| Arc::ptr_eq(known, wanted) || same(known, wanted));
        if !unchanged {
            changes.push(AssignmentChange { action: Action::Update.into(), item: Some(item(wanted)) });
        }
    }
}

fn append_removals_to_delta<T>(
    before: &ObjectsById<T>,
    after: &ObjectsById<T>,
    item: impl Fn(&T) -> Item,
    changes: &mut Vec<AssignmentChange>,
) {
    for (_, gone) in before.iter().filter(|(id, _)| !after.contains_key(*id)) {
        changes.push(AssignmentChange { action: Action::Remove.into(), item: Some(item(gone)) });
    }
}

/// Whether two versions of a task are the same as far as its agent is concerned.
///
/// The status is ignored, because it came from the agent. The exception is the status's `draining` flag: when the agent
/// receives that flag back, it knows that the network state in the same message routes no new connections to the task.
fn is_same_assignment(known: &Task, wanted: &Task) -> bool {
    let status = |task: &Task| TaskStatus { draining: task.status.draining, ..TaskStatus::default() };
    let blank = |task: &Task| Task { meta: Default::default(), status: status(task), ..task.clone() };
    known.desired_state == wanted.desired_state && blank(known) == blank(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::network_state::RemoteEndpoint;
    use skep_model::task::TaskState;

    fn task(id: &str, desired_state: TaskState) -> (String, Arc<Task>) {
        (id.to_owned(), Arc::new(Task { id: id.into(), desired_state, ..Task::default() }))
    }

    fn set(tasks: &[(String, Arc<Task>)], secrets: &[&str]) -> Assignments {
        let secret = |id: &&str| ((*id).to_owned(), Arc::new(Secret { id: (*id).into(), ..Secret::default() }));
        Assignments {
            tasks: tasks.iter().cloned().collect(),
            secrets: secrets.iter().map(secret).collect(),
            ..Assignments::default()
        }
    }

    /// Each change as `+task a`, in order.
    fn words(message: &AssignmentsMessage) -> Vec<String> {
        let word = |change: &AssignmentChange| {
            let sign = if change.action == i32::from(Action::Update) { '+' } else { '-' };
            match change.item.as_ref().unwrap() {
                Item::Task(bytes) => format!("{sign}task {}", skep_proto::codec::decode::<Task>(bytes).unwrap().id),
                Item::Secret(bytes) => {
                    format!("{sign}secret {}", skep_proto::codec::decode::<Secret>(bytes).unwrap().id)
                }
                Item::Config(_) => format!("{sign}config"),
                Item::SecretContent(content) => format!("{sign}name of secret {}", content.id),
                Item::ConfigContent(content) => format!("{sign}name of config {}", content.id),
                Item::NetworkState(_) => format!("{sign}network"),
                Item::ProxyTable(_) => format!("{sign}proxy"),
                Item::NetworkChange(_) => format!("{sign}change of network"),
            }
        };
        message.changes.iter().map(word).collect()
    }

    #[test]
    fn the_first_message_is_complete_and_the_next_ones_join_up() {
        let mut sent = SentAssignments::default();
        let first = sent.build_update_message(set(&[task("a", TaskState::Running)], &["s"]), 5, true).unwrap();
        assert_eq!(words(&first), ["+secret s", "+network", "+task a"]);
        assert_eq!((first.kind, first.applies_to, first.results_in), (MessageKind::Complete.into(), 0, 5));

        let wanted = set(&[task("a", TaskState::Running), task("b", TaskState::Running)], &["s"]);
        let second = sent.build_update_message(wanted.clone(), 8, false).unwrap();
        assert_eq!(words(&second), ["+task b"]);
        assert_eq!((second.kind, second.applies_to, second.results_in), (MessageKind::Incremental.into(), 5, 8));

        assert!(sent.build_update_message(wanted, 9, false).is_none());
        let third = sent.build_update_message(set(&[task("b", TaskState::Shutdown)], &[]), 12, false).unwrap();
        assert_eq!(words(&third), ["+task b", "-task a", "-secret s"]);
        assert_eq!((third.applies_to, third.results_in), (8, 12));
    }

    #[test]
    fn a_message_is_small_whatever_the_contents_are() {
        let config = |id: String, bytes: usize| {
            let mut config = Config { id: id.as_str().into(), ..Config::default() };
            config.spec.data = vec![b'x'; bytes];
            (id, Arc::new(config))
        };
        let large = (0..140).map(|number| config(format!("large{number}"), 1_000_000));
        let small = (0..1000).map(|number| config(format!("small{number}"), 2000));
        let wanted = Assignments { configs: large.chain(small).collect(), ..set(&[], &["s"]) };
        let sent = SentAssignments { names: true, ..SentAssignments::default() }
            .build_update_message(wanted, 1, true)
            .unwrap();
        let bytes = |message: &AssignmentsMessage| prost::Message::encoded_len(message);
        assert!(bytes(&sent) < 512 * 1024);
        let words = words(&sent);
        assert!(words.contains(&"+name of config large7".to_owned()) && words.contains(&"+secret s".to_owned()));
        assert!(words.contains(&"+config".to_owned()), "small ones need no question");
        assert_eq!(words.len(), 1142);
        let one = Assignments { configs: [config("large".into(), 1_000_000)].into(), ..set(&[], &[]) };
        assert!(
            bytes(&SentAssignments::default().build_update_message(one, 1, true).unwrap()) > 1_000_000,
            "an agent of an older version cannot ask"
        );
    }

    #[test]
    fn an_empty_complete_set_is_sent_too() {
        let message = SentAssignments::default().build_update_message(Assignments::default(), 3, true).unwrap();
        assert_eq!(words(&message), ["+network"]);
    }

    #[test]
    fn only_the_change_of_a_network_is_sent() {
        let remote = |last: u8| {
            let addresses = vec![[10, 0, 1, last].into()];
            RemoteEndpoint {
                addresses,
                mac: [2, 0, 0, 0, 0, last],
                tunnel: [192, 168, 0, last].into(),
                responds_to_probes: false,
            }
        };
        let with = |lasts: std::ops::Range<u8>| {
            let remotes = [("net".into(), lasts.map(remote).collect())].into();
            Assignments { network: ClusterNetState { remotes, ..Default::default() }, ..Default::default() }
        };
        let mut sent = SentAssignments::default();
        sent.build_update_message(with(1..200), 7, true);
        let mut known = ClusterNetState { generation: 7, ..with(1..200).network };
        // A message that says nothing of the network is between them.
        let task_alone = Assignments { tasks: [task("a", TaskState::Running)].into(), ..with(1..200) };
        assert_eq!(words(&sent.build_update_message(task_alone, 8, false).unwrap()), ["+task a"]);
        let message = sent.build_update_message(with(1..201), 9, false).unwrap();
        assert_eq!(words(&message), ["+change of network", "-task a"]);
        let Some(Item::NetworkChange(bytes)) = &message.changes[0].item else { panic!("{message:?}") };
        assert!(bytes.len() < 300, "{} bytes", bytes.len());
        known.apply_delta(&skep_proto::codec::decode(bytes).unwrap()).unwrap();
        assert_eq!(known, ClusterNetState { generation: 9, ..with(1..201).network });
    }

    #[test]
    fn what_the_agent_reported_itself_is_not_sent_back() {
        let (id, known) = task("a", TaskState::Running);
        let mut reported = Task::clone(&known);
        reported.status.state = TaskState::Running;
        reported.meta.version = 77;
        let mut sent = SentAssignments::default();
        sent.build_update_message(set(&[(id.clone(), known)], &[]), 1, true);
        assert!(sent.build_update_message(set(&[(id.clone(), Arc::new(reported.clone()))], &[]), 2, false).is_none());
        reported.status.draining = true;
        let echo = sent.build_update_message(set(&[(id, Arc::new(reported))], &[]), 3, false).unwrap();
        assert_eq!(words(&echo), ["+task a"], "it waits for that");
    }
}
