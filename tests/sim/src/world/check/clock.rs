//! No time of a schedule runs twice, and no task belongs to a run that was not recorded.

use super::{Check, Verdict};
use crate::world::World;
use skep_model::Timestamp;
use skep_model::id::ServiceId;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Clock {
    /// Numbers of the runs that began, by their time.
    begun: BTreeMap<(ServiceId, Timestamp), u64>,
}

impl Check for Clock {
    fn name(&self) -> &'static str {
        "each time runs once"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let store = &world.raft.truth;
        for service in store.services() {
            let (Some(schedule), name) = (&service.schedule, &service.spec.name) else { continue };
            for run in schedule.runs.iter().filter(|run| run.number > 0) {
                let first = *self.begun.entry((service.id.clone(), run.due)).or_insert(run.number);
                if first != run.number {
                    return Err(format!("{name}: runs {first} and {} are for {}", run.number, run.due.to_rfc3339()));
                }
            }
            let last = service.job_status.as_ref().map(|status| status.iteration);
            if let Some(task) = store.tasks_of_service(service.id.as_str()).find(|task| task.job_iteration > last) {
                return Err(format!("{name}: task {} belongs to a run that has not begun", task.id));
            }
        }
        Ok(())
    }
}
