//! Planted bugs. A checker that never failed proves nothing: each of these must be
//! found within a few seeds.

use crate::workload::Workload;
use skep_cluster::id_source::IdSource;
use skep_cluster::store::Store;
use skep_cluster::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::service::UpdateState;
use skep_model::task::{AssignedGenericResource, Task, TaskState};
use skep_model::volume::VolumeMove;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sabotage {
    /// The planner fills every slot twice.
    FillTwice,
    /// The scheduler takes the first node there is.
    AnyNode,
    /// Two tasks get the same address.
    ShareAddress,
    /// A task that was told to stop is treated as already stopped.
    TrustTheOrder,
    /// Restart delays are ignored.
    NoDelay,
    /// A rolling update takes all slots at once.
    UpdateAll,
    /// Tasks stay on drained nodes.
    IgnoreDrain,
    /// Nothing is ever reaped.
    NeverReap,
    /// The leader forgets when to wake up.
    ForgetWake,
    /// Users get a response before the commit.
    AnswerEarly,
    /// A follower now and then loses a write of a command.
    LoseWrite,
    /// Nodes accept outdated assignment sets.
    StaleSets,
    /// Nodes are sent all secrets.
    AllSecrets,
    /// Nodes report each status once.
    ReportOnce,
    /// The kernel's failures are not retried.
    KernelForgets,
    /// A job starts two tasks where one is due.
    JobsTwice,
    /// A job's completed tasks are reaped.
    ForgetResults,
    /// A task that is being moved stops as soon as its replacement is created.
    StopBeforeRelief,
    /// A service that is being removed is gone at once.
    HastyRemoval,
    /// All tasks are given the same named resource.
    ShareCard,
    /// A schedule's time is still due after its run has begun.
    RepeatTime,
    /// Failed tasks are reaped while an update still counts them.
    ForgetFailures,
    /// An update that should pause is marked as completed.
    NeverPause,
    /// Every service counts as one whose tasks may share its volumes.
    OverlapWriters,
    /// A volume's record goes with its service.
    ForgetVolumes,
    /// A volume is known only by its name and node.
    TrustTheName,
    /// A move takes one volume of a unit.
    SplitUnit,
    /// A move does not copy what changed while the tasks ran.
    NoLastPass,
    /// A move goes to the node with the least free space.
    IgnoreSpace,
    /// The tasks of a node that is down are stopped, whether or not others can replace them.
    StopWhenDown,
    /// A stranded task is neither kept nor replaced when its node returns.
    StayStranded,
    /// A mirror is deleted as soon as the store does not assign it to its node.
    DeleteUnmentioned,
    /// A restored swarm deletes the mirrors that its store does not assign to their nodes.
    DeleteAfterRestore,
    /// A restored swarm does not look for copies that are newer than its store.
    TrustTheBackup,
    /// The volumes of a machine that joins again are not recognised.
    NeverRelink,
    /// A restored swarm goes on with its backups.
    NoBackupPause,
    /// A rollback also undoes the backup settings.
    RollBackEverything,
    /// A deploy drops the mark of an unfinished restore.
    DropRestoreMark,
    /// The writes of a limited identity are not checked.
    SkipAuthorization,
}

impl Sabotage {
    pub const ALL: [Self; 39] = [
        Self::FillTwice,
        Self::AnyNode,
        Self::ShareAddress,
        Self::TrustTheOrder,
        Self::NoDelay,
        Self::UpdateAll,
        Self::IgnoreDrain,
        Self::NeverReap,
        Self::ForgetWake,
        Self::AnswerEarly,
        Self::LoseWrite,
        Self::StaleSets,
        Self::AllSecrets,
        Self::ReportOnce,
        Self::KernelForgets,
        Self::JobsTwice,
        Self::ForgetResults,
        Self::StopBeforeRelief,
        Self::HastyRemoval,
        Self::ShareCard,
        Self::RepeatTime,
        Self::ForgetFailures,
        Self::NeverPause,
        Self::OverlapWriters,
        Self::ForgetVolumes,
        Self::TrustTheName,
        Self::SplitUnit,
        Self::NoLastPass,
        Self::IgnoreSpace,
        Self::StopWhenDown,
        Self::StayStranded,
        Self::DeleteUnmentioned,
        Self::DeleteAfterRestore,
        Self::TrustTheBackup,
        Self::NeverRelink,
        Self::NoBackupPause,
        Self::RollBackEverything,
        Self::DropRestoreMark,
        Self::SkipAuthorization,
    ];

    /// Returns the seed at which the search for the bug begins.
    pub fn first_seed(self) -> u64 {
        // Only about one seed in a hundred shows it.
        if self == Self::TrustTheBackup { 112 } else { 1 }
    }

    /// Returns the workload in which the bug shows.
    pub fn workload(self) -> Workload {
        match self {
            Self::OverlapWriters
            | Self::ForgetVolumes
            | Self::TrustTheName
            | Self::SplitUnit
            | Self::NoLastPass
            | Self::IgnoreSpace
            | Self::DeleteUnmentioned => Workload::Databases,
            Self::DeleteAfterRestore
            | Self::TrustTheBackup
            | Self::NeverRelink
            | Self::NoBackupPause
            | Self::RollBackEverything
            | Self::DropRestoreMark
            | Self::SkipAuthorization => Workload::Recovery,
            _ => Workload::General,
        }
    }

    /// Whether a failure comes from the check that this bug is to prove, and not from a side effect.
    pub fn is_shown_by(self, failure: &str) -> bool {
        match self {
            Self::ForgetFailures | Self::NeverPause => {
                failure.starts_with("updates end as prescribed:") || failure.ends_with("is still being updated")
            }
            Self::StopWhenDown => failure.starts_with("healthy tasks run on:"),
            Self::DeleteUnmentioned | Self::DeleteAfterRestore => failure.starts_with("volumes: the last copy"),
            Self::StayStranded | Self::NeverRelink => failure.starts_with("no rest"),
            Self::NoBackupPause | Self::RollBackEverything | Self::DropRestoreMark => {
                failure.starts_with("data stays protected:")
            }
            Self::SkipAuthorization => failure.starts_with("limited access:"),
            _ => self.workload() == Workload::General || failure.starts_with("volumes:"),
        }
    }

    /// Alters planned writes to what a planner with this bug would produce.
    pub fn spoil(self, writes: Vec<Write>, store: &Store, ids: &mut dyn IdSource) -> Vec<Write> {
        match self {
            Self::FillTwice => fill_twice(writes, ids),
            Self::AnyNode => each_task(writes, |task, _| {
                let first = store.nodes().next().map(|node| node.id.clone());
                if task.status.state == TaskState::Assigned && task.slot > 0 {
                    task.node_id = first.unwrap_or_default();
                }
            }),
            Self::ShareAddress => share_address(writes),
            Self::TrustTheOrder => each_task(writes, |task, expected| {
                if expected > 0 && task.desired_state > TaskState::Complete && !task.status.state.is_terminal() {
                    task.status.state = TaskState::Shutdown;
                }
            }),
            Self::NoDelay => each_task(writes, |task, _| {
                if task.desired_state == TaskState::Ready && task.replaces.is_none() {
                    task.desired_state = TaskState::Running;
                }
            }),
            Self::IgnoreDrain => writes.into_iter().filter(|write| !leaves_drained(write, store)).collect(),
            Self::NeverReap => writes.into_iter().filter(|write| matches!(write, Write::Put { .. })).collect(),
            Self::JobsTwice => jobs_twice(writes, ids),
            Self::ForgetResults => {
                let result =
                    |task: &&Arc<Task>| task.job_iteration.is_some() && task.status.state == TaskState::Complete;
                let removed = store
                    .tasks()
                    .filter(result)
                    .map(|task| remove(ObjectKind::Task, task.id.as_str(), task.meta.version));
                beside_others(writes, removed.collect())
            }
            Self::StopBeforeRelief => beside_others(writes, stopped_early(store)),
            Self::HastyRemoval => {
                let leaving = store.services().filter(|service| service.pending_delete);
                let removed = leaving.map(|s| remove(ObjectKind::Service, s.id.as_str(), s.meta.version));
                beside_others(writes, removed.collect())
            }
            Self::ShareCard => each_task(writes, |task, _| {
                for given in task.resources.values_mut() {
                    if let AssignedGenericResource::Named(names) = given {
                        *names = ["red".to_owned()].into();
                    }
                }
            }),
            Self::StopWhenDown => each_task(writes, |task, _| {
                if task.is_stranded() {
                    task.desired_state = TaskState::Shutdown;
                }
            }),
            Self::StayStranded => writes.into_iter().filter(|write| !keeps_stranded_task(write, store)).collect(),
            Self::NeverRelink => never_relink(writes, store),
            Self::RepeatTime => repeat_time(writes, store),
            Self::ForgetFailures => beside_others(writes, remove_restarted_failures(store)),
            Self::NeverPause => never_pause(writes),
            Self::ForgetVolumes => {
                let orphans = store
                    .volumes()
                    .filter(|record| record.users.keys().all(|name| store.service_by_name(name).is_none()));
                let removed = orphans.map(|record| remove(ObjectKind::Volume, record.id.as_str(), record.meta.version));
                beside_others(writes, removed.collect())
            }
            Self::SplitUnit => each_new_move(writes, store, |moving| moving.volumes.retain(|name| name != "wal")),
            Self::IgnoreSpace => each_new_move(writes, store, |moving| {
                let fullest = store.nodes().min_by_key(|node| node.volume_space_bytes.unwrap_or(u64::MAX));
                moving.to = fullest.map(|node| node.id.clone()).unwrap_or_default();
            }),
            Self::OverlapWriters
            | Self::TrustTheName
            | Self::NoLastPass
            | Self::DeleteUnmentioned
            | Self::DeleteAfterRestore
            | Self::TrustTheBackup
            | Self::NoBackupPause
            | Self::RollBackEverything
            | Self::DropRestoreMark
            | Self::SkipAuthorization
            | Self::UpdateAll
            | Self::ForgetWake
            | Self::AnswerEarly
            | Self::LoseWrite
            | Self::StaleSets
            | Self::AllSecrets
            | Self::ReportOnce
            | Self::KernelForgets => writes,
        }
    }
}

fn each_task(mut writes: Vec<Write>, mut change: impl FnMut(&mut Task, u64)) -> Vec<Write> {
    for write in &mut writes {
        if let Write::Put { object: Object::Task(task), expected } = write {
            change(Arc::make_mut(task), *expected);
        }
    }
    writes
}

fn each_new_move(mut writes: Vec<Write>, store: &Store, change: impl Fn(&mut VolumeMove)) -> Vec<Write> {
    for write in &mut writes {
        if let Write::Put { object: Object::Node(node), .. } = write
            && let Some(before) = store.node(node.id.as_str())
        {
            let moves = Arc::make_mut(node).moves.iter_mut();
            moves.filter(|moving| before.moves.iter().all(|known| known.id != moving.id)).for_each(&change);
        }
    }
    writes
}

fn never_relink(writes: Vec<Write>, store: &Store) -> Vec<Write> {
    let relinks = |write: &Write| {
        let Write::Put { object: Object::Volume(record), .. } = write else { return false };
        let before = store.volume(record.id.as_str());
        before.is_some_and(|before| before.copy.is_set() && before.copy == record.copy && before.node != record.node)
    };
    // The rest of such a plan builds on the new link.
    if writes.iter().any(relinks) { Vec::new() } else { writes }
}

fn repeat_time(mut writes: Vec<Write>, store: &Store) -> Vec<Write> {
    for write in &mut writes {
        if let Write::Put { object: Object::Service(service), .. } = write
            && let Some(before) = store.service(service.id.as_str()).and_then(|before| before.schedule.as_ref())
            && let Some(schedule) = &mut Arc::make_mut(service).schedule
        {
            schedule.next = before.next;
        }
    }
    writes
}

fn remove_restarted_failures(store: &Store) -> Vec<Write> {
    let is_restarted = |task: &&Arc<Task>| {
        matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
            && store.tasks_of_service(task.service_id.as_str()).any(|next| next.slot == task.slot && next.is_active())
    };
    store
        .tasks()
        .filter(is_restarted)
        .map(|task| remove(ObjectKind::Task, task.id.as_str(), task.meta.version))
        .collect()
}

fn never_pause(mut writes: Vec<Write>) -> Vec<Write> {
    for write in &mut writes {
        if let Write::Put { object: Object::Service(service), .. } = write
            && let Some(status) = &mut Arc::make_mut(service).update_status
            && status.state == UpdateState::Paused
        {
            status.state = UpdateState::Completed;
        }
    }
    writes
}

fn jobs_twice(writes: Vec<Write>, ids: &mut dyn IdSource) -> Vec<Write> {
    let mut doubled = Vec::new();
    for write in writes {
        if let Write::Put { object: Object::Task(task), expected: 0 } = &write
            && task.job_iteration.is_some()
            && task.slot > 0
        {
            let mut twin = Task::clone(task);
            twin.id = ids.next_object_id().into();
            twin.slot += 1;
            twin.attachments.clear();
            doubled.push(Write::Put { object: Object::Task(twin.into()), expected: 0 });
        }
        doubled.push(write);
    }
    doubled
}

fn remove(kind: ObjectKind, id: &str, expected: u64) -> Write {
    Write::Remove { key: ObjectKey::new(kind, id), expected }
}

/// Adds writes of objects that the plan does not touch.
fn beside_others(mut writes: Vec<Write>, more: Vec<Write>) -> Vec<Write> {
    let untouched = more.into_iter().filter(|new| !writes.iter().any(|write| write.key() == new.key()));
    let untouched: Vec<Write> = untouched.collect();
    writes.extend(untouched);
    writes
}

fn stopped_early(store: &Store) -> Vec<Write> {
    let replacements = store.tasks().filter(|task| task.is_active());
    let relieved = replacements.filter_map(|replacement| store.task(replacement.beside.as_ref()?.as_str()));
    let stop = |old: &Arc<Task>| {
        let mut old = (**old).clone();
        old.desired_state = TaskState::Shutdown;
        Write::put(Object::Task(Arc::new(old)))
    };
    relieved.filter(|old| old.is_active()).map(stop).collect()
}

fn fill_twice(writes: Vec<Write>, ids: &mut dyn IdSource) -> Vec<Write> {
    let mut doubled = Vec::new();
    for write in writes {
        if let Write::Put { object: Object::Task(task), expected: 0 } = &write {
            let mut twin = Task::clone(task);
            twin.id = ids.next_object_id().into();
            twin.attachments.clear();
            doubled.push(Write::Put { object: Object::Task(twin.into()), expected: 0 });
        }
        doubled.push(write);
    }
    doubled
}

fn share_address(writes: Vec<Write>) -> Vec<Write> {
    let mut first = BTreeMap::new();
    each_task(writes, |task, expected| {
        for attachment in task.attachments.iter_mut().filter(|_| expected == 0) {
            let addresses = first.entry(attachment.network.clone()).or_insert_with(|| attachment.addresses.clone());
            attachment.addresses = addresses.clone();
        }
    })
}

fn keeps_stranded_task(write: &Write, store: &Store) -> bool {
    let Write::Put { object: Object::Task(task), .. } = write else { return false };
    task.is_active() && store.task(task.id.as_str()).is_some_and(|before| before.is_stranded())
}

fn leaves_drained(write: &Write, store: &Store) -> bool {
    let Write::Put { object: Object::Task(task), .. } = write else { return false };
    let drained =
        |node: &std::sync::Arc<skep_model::node::Node>| node.spec.availability == skep_model::node::Availability::Drain;
    task.desired_state == TaskState::Shutdown && store.node(task.node_id.as_str()).is_some_and(drained)
}
