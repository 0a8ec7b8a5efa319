use super::*;
use crate::testing::{
    FakeExecutor, assignment_removing_task, assignment_updating_task, assignments_message, fake_task_loop_resources,
    new_assigned_task,
};
use TaskState::*;
use skep_model::service::PortConfig;
use std::time::Duration;

/// A worker on a fake executor, whose reports count as acknowledged.
struct SupervisorFixture {
    directory: tempfile::TempDir,
    executor: Arc<FakeExecutor>,
    shared: Arc<TaskLoopSharedResources>,
    worker: TaskSupervisor,
    generation: u64,
}

impl SupervisorFixture {
    fn new() -> Self {
        Self::on(tempfile::tempdir().unwrap(), Arc::new(FakeExecutor::default()))
    }

    fn on(directory: tempfile::TempDir, executor: Arc<FakeExecutor>) -> Self {
        let shared = fake_task_loop_resources(directory.path(), executor.clone());
        let worker = TaskSupervisor::resume_recorded_tasks(shared.clone()).unwrap();
        Self { directory, executor, shared, worker, generation: 0 }
    }

    /// Simulates a daemon restart while the containers keep running.
    async fn restart(self) -> Self {
        let Self { directory, executor, shared, mut worker, .. } = self;
        for (_, running) in std::mem::take(&mut worker.running) {
            running.handle.abort();
            let _ = running.handle.await;
        }
        drop((worker, shared));
        Self::on(directory, executor)
    }

    async fn complete(&mut self, tasks: &[Task]) {
        self.generation += 1;
        let changes = tasks.iter().map(assignment_updating_task).collect();
        self.worker.apply_assignments(&assignments_message(Kind::Complete, 0, self.generation, changes)).await.unwrap();
    }

    async fn change(&mut self, changes: Vec<skep_proto::dispatcher::AssignmentChange>) {
        let from = self.generation;
        self.generation += 1;
        self.worker
            .apply_assignments(&assignments_message(Kind::Incremental, from, self.generation, changes))
            .await
            .unwrap();
    }

    async fn reaches(&self, id: &str, state: TaskState) -> TaskStatus {
        let mut status = self.worker.running[id].status.clone();
        let reached = status.wait_for(|status| status.state == state);
        let reached = tokio::time::timeout(Duration::from_secs(10), reached).await;
        reached.unwrap_or_else(|_| panic!("{id} never reached {state:?}")).unwrap().clone()
    }

    async fn is_forgotten(&mut self, id: &str) {
        let running = self.worker.running.get_mut(id).unwrap();
        tokio::time::timeout(Duration::from_secs(10), &mut running.handle).await.unwrap().unwrap();
        assert!(self.shared.db.load_tasks().unwrap().iter().all(|task| task.id.as_str() != id));
    }
}

#[tokio::test]
async fn an_assigned_task_runs_and_its_end_is_reported() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    world.reaches("t1", Running).await;
    world.executor.exit_container("t1", 3);
    let status = world.reaches("t1", Failed).await;
    assert_eq!(status.err, "task: non-zero exit (3)");
    assert_eq!(world.executor.recorded_calls(), ["prepare t1", "start t1"]);
    assert_eq!(world.shared.reporter.next_batch().await.task_states(), [("t1".to_owned(), Failed)]);
}

#[tokio::test]
async fn a_task_waits_prepared_until_it_is_wanted() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Ready)]).await;
    world.reaches("t1", Ready).await;
    assert_eq!(world.executor.recorded_calls(), ["prepare t1"]);
    world.change(vec![assignment_updating_task(&new_assigned_task("t1", Running))]).await;
    world.reaches("t1", Running).await;
}

#[tokio::test]
async fn a_health_check_holds_a_task_in_starting() {
    let mut world = SupervisorFixture::new();
    world.executor.enable_health_check();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    let starting = world.reaches("t1", Starting).await;
    assert_eq!(starting.message, "starting");
    while world.executor.recorded_calls().len() < 2 {
        tokio::task::yield_now().await;
    }
    world.executor.mark_healthy("t1");
    world.reaches("t1", Running).await;
}

#[tokio::test]
async fn a_task_is_reported_as_starting_only_with_its_container() {
    let mut world = SupervisorFixture::new();
    world.executor.enable_health_check();
    // The start of this task waits for a network that never arrives.
    let mut waiting = new_assigned_task("t1", Running);
    waiting.status.state = Ready;
    let addresses = vec!["10.0.1.2/24".parse().unwrap()];
    waiting.attachments = vec![skep_model::task::TaskNetworkAttachment { addresses, ..Default::default() }];
    world.complete(&[waiting, new_assigned_task("t2", Running)]).await;
    world.reaches("t1", Starting).await;
    world.worker.running["t2"].status.clone().wait_for(|status| status.container.is_some()).await.unwrap();
    world.worker.resend_lost_statuses();
    let mut reported = world.shared.reporter.next_batch().await.task_states();
    reported.sort();
    assert_eq!(reported, [("t1".to_owned(), Ready), ("t2".to_owned(), Starting)]);
}

#[tokio::test]
async fn shutdown_stops_and_removal_forgets() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    world.reaches("t1", Running).await;
    world.change(vec![assignment_updating_task(&new_assigned_task("t1", Shutdown))]).await;
    let status = world.reaches("t1", Shutdown).await;
    assert_eq!((status.message.as_str(), status.container.unwrap().exit_code), ("shutdown", 143));
    world.change(vec![assignment_removing_task(&new_assigned_task("t1", Shutdown))]).await;
    world.is_forgotten("t1").await;
    assert_eq!(world.executor.recorded_calls(), ["prepare t1", "start t1", "stop t1", "remove t1"]);
}

#[tokio::test]
async fn an_unhealthy_task_is_stopped_when_no_balancer_leads_to_it() {
    let mut world = SupervisorFixture::new();
    let mut served = new_assigned_task("t1", Running);
    served.endpoint.ports = vec![PortConfig { published_port: 80, ..PortConfig::default() }];
    world.complete(std::slice::from_ref(&served)).await;
    world.reaches("t1", Running).await;
    world.executor.mark_unhealthy("t1");
    let mut status = world.worker.running["t1"].status.clone();
    status.wait_for(|status| status.draining).await.unwrap();
    assert_eq!(world.executor.recorded_calls(), ["prepare t1", "start t1"]);
    // The managers know, and then all nodes.
    served.status.draining = true;
    world.change(vec![assignment_updating_task(&served)]).await;
    assert_eq!(world.shared.network.wait_for_unconfirmed_generation().await, world.generation);
    assert_eq!(world.executor.recorded_calls(), ["prepare t1", "start t1"]);
    world.shared.network.mark_generation_applied_by_all(world.generation);
    world.reaches("t1", Failed).await;
    assert_eq!(world.executor.recorded_calls()[2..], ["stop t1"]);
}

#[tokio::test]
async fn a_running_task_that_is_no_longer_assigned_is_stopped_first() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    world.reaches("t1", Running).await;
    world.complete(&[]).await;
    world.is_forgotten("t1").await;
    assert_eq!(world.executor.recorded_calls()[2..], ["stop t1", "remove t1"]);
}

#[tokio::test]
async fn a_pull_is_given_up_when_the_task_is_to_end() {
    let mut world = SupervisorFixture::new();
    world.executor.make_pulls_hang();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    world.reaches("t1", Preparing).await;
    world.change(vec![assignment_updating_task(&new_assigned_task("t1", Shutdown))]).await;
    world.reaches("t1", Shutdown).await;
}

#[tokio::test]
async fn a_missing_image_rejects_and_a_passing_error_does_not() {
    let mut world = SupervisorFixture::new();
    world.executor.set_prepare_error(Some(Error::not_found("No such image: x:latest")));
    world.complete(&[new_assigned_task("t1", Running)]).await;
    assert_eq!(world.reaches("t1", Rejected).await.err, "No such image: x:latest");
    world.executor.set_prepare_error(Some(Error::unavailable("netd is away")));
    world.change(vec![assignment_updating_task(&new_assigned_task("t2", Running))]).await;
    world.reaches("t2", Preparing).await;
    world.executor.set_prepare_error(None);
    assert_eq!(world.reaches("t2", Running).await.err, "");
}

#[tokio::test]
async fn a_restarted_agent_takes_up_its_tasks_and_starts_none_twice() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Running), new_assigned_task("t2", Ready)]).await;
    world.reaches("t1", Running).await;
    world.reaches("t2", Ready).await;
    let mut world = world.restart().await;
    // Without a manager, running tasks are watched and no new ones are started.
    world.executor.exit_container("t1", 1);
    world.reaches("t1", Failed).await;
    assert!(world.executor.recorded_calls().iter().all(|line| line != "start t2"));
    world.complete(&[new_assigned_task("t1", Running), new_assigned_task("t2", Running)]).await;
    world.reaches("t2", Running).await;
    let starts = world.executor.recorded_calls().iter().filter(|line| line.starts_with("start t1")).count();
    assert_eq!(starts, 1);
    // The manager still has the old states: it is told what it missed.
    let states = world.shared.reporter.next_batch().await.task_states();
    assert!(states.contains(&("t1".to_owned(), Failed)), "{states:?}");
}

#[tokio::test]
async fn strangers_are_removed_after_the_first_complete_set_and_not_before() {
    let world = SupervisorFixture::new();
    world.executor.add_container("stranger");
    let mut world = world.restart().await;
    assert!(world.executor.recorded_calls().is_empty());
    world.complete(&[]).await;
    assert_eq!(world.executor.recorded_calls(), ["remove stranger"]);
}

#[tokio::test]
async fn leaving_removes_every_container() {
    let mut world = SupervisorFixture::new();
    world.complete(&[new_assigned_task("t1", Running)]).await;
    world.reaches("t1", Running).await;
    world.worker.remove_all_tasks().await.unwrap();
    assert_eq!(world.executor.recorded_calls().last().unwrap(), "remove t1");
}
