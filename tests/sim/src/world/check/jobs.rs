//! Checks that a job never exceeds its concurrency or total completions, and never reruns a completed slot.

use super::{Check, Verdict};
use crate::world::World;
use skep_cluster::Write;
use skep_cluster::store::Store;
use skep_cluster::store_command::Object;
use skep_model::Timestamp;
use skep_model::id::TaskId;
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Service, iteration, slot or node.
type JobSlot = (String, u64, String);

#[derive(Default)]
pub(super) struct Jobs {
    done: BTreeSet<JobSlot>,
    /// The largest numbers that each iteration has had: a scheduled job may be changed during a run.
    limits: BTreeMap<(String, Option<u64>), (u64, u64)>,
    /// The tasks that were stranded while other slots used up their job's limit. Nothing replaces them, so they run on.
    overtaken: BTreeSet<TaskId>,
    seen: u64,
}

impl Check for Jobs {
    fn name(&self) -> &'static str {
        "jobs keep their numbers"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let store = &world.raft.truth;
        if store.applied_index() == self.seen {
            return Ok(());
        }
        self.seen = store.applied_index();
        let jobs = store.services().filter(|service| service.spec.mode.is_job() && !service.pending_delete);
        jobs.into_iter().try_for_each(|service| self.look(store, service))
    }

    fn planned(&mut self, snapshot: &Store, writes: &[Write], _now: Timestamp) -> Verdict {
        for write in writes {
            let Write::Put { object: Object::Task(task), expected: 0 } = write else { continue };
            let Some(job_slot) = job_slot(task) else { continue };
            let results = snapshot.tasks_of_service(task.service_id.as_str());
            let done = results
                .filter(|other| other.status.state == TaskState::Complete)
                .any(|o| self::job_slot(o).as_ref() == Some(&job_slot));
            if done {
                return Err(format!("{job_slot:?} is done and gets another task"));
            }
        }
        Ok(())
    }
}

impl Jobs {
    fn look(&mut self, store: &Store, service: &Service) -> Verdict {
        let iteration = service.job_status.as_ref().map(|status| status.iteration);
        let present = |task: &&Arc<Task>| task.job_iteration == iteration;
        let tasks: Vec<&Arc<Task>> = store.tasks_of_service(service.id.as_str()).filter(present).collect();
        let results: BTreeSet<JobSlot> = tasks
            .iter()
            .filter(|task| task.status.state == TaskState::Complete)
            .filter_map(|task| job_slot(task))
            .collect();
        if let ServiceMode::ReplicatedJob { max_concurrent, total_completions } = service.spec.mode {
            let limits = self.limits.entry((service.id.0.clone(), iteration)).or_default();
            *limits = (limits.0.max(max_concurrent), limits.1.max(total_completions));
            let (max_concurrent, total_completions) = *limits;
            // What is still held does not run yet.
            let let_go = |task: &&&Arc<Task>| task.is_active() && task.desired_state == TaskState::Complete;
            for task in tasks.iter().filter(|task| task.is_stranded()) {
                let is_other_slot =
                    |other: &&Arc<Task>| other.slot != task.slot && other.status.state >= TaskState::Assigned;
                if tasks.iter().filter(|other| other.is_active() && is_other_slot(other)).count() as u64
                    >= max_concurrent
                {
                    self.overtaken.insert(task.id.clone());
                }
            }
            let active = tasks.iter().filter(let_go).filter(|task| !self.overtaken.contains(&task.id)).count() as u64;
            let beyond = tasks.iter().any(|task| task.slot == 0 || task.slot > total_completions);
            if active > max_concurrent || beyond || results.len() as u64 > total_completions {
                let name = &service.spec.name;
                return Err(format!(
                    "{name}: {active} of {max_concurrent} at a time, {} results of {total_completions}",
                    results.len()
                ));
            }
            let mine = |job_slot: &&JobSlot| job_slot.0 == service.id.as_str() && Some(job_slot.1) == iteration;
            if let Some(lost) = self.done.iter().filter(mine).find(|job_slot| !results.contains(*job_slot)) {
                return Err(format!("the result of {lost:?} is forgotten"));
            }
        }
        self.done.extend(results);
        Ok(())
    }
}

fn job_slot(task: &Task) -> Option<JobSlot> {
    let slot = if task.slot == 0 { task.node_id.0.clone() } else { task.slot.to_string() };
    Some((task.service_id.0.clone(), task.job_iteration?, slot))
}
