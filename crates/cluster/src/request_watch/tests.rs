//! Tests of watched updates, with the planners.

use super::{RequestWatcher, add_watch};
use crate::edit;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::node::NodeState;
use skep_model::request_watch::{RequestOutcome, RequestSample};
use skep_model::service::{FailureAction, Service, ServiceSpec, UpdateConfig, UpdateOrder, UpdateState};
use skep_settings::{HTTPS, REQUEST_WATCH};
use std::sync::Arc;

struct Update {
    world: TestCluster,
    id: ServiceId,
    watcher: RequestWatcher,
    failing_image: &'static str,
}

impl Update {
    /// Begins a watched update from `busybox` to `image`. Tasks with the image `bad` fail every request.
    fn begin(replicas: u64, image: &str, change: impl FnOnce(&mut ServiceSpec, &mut UpdateConfig)) -> Self {
        let mut world = TestCluster::with_current_version_nodes(2);
        let mut spec = replicated_spec("web", replicas);
        spec.labels.insert(HTTPS.into(), "a.test:80".into());
        let id = world.create_service(spec.clone());
        world.run_until_idle();
        world.advance_clock(100);
        let order = UpdateOrder::StartFirst;
        let mut config = UpdateConfig { order, failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
        change(&mut spec, &mut config);
        spec.update = Some(config);
        spec.task.container.image = image.into();
        let version = world.store.service(id.as_str()).unwrap().meta.version;
        let mut writes = edit::update_service(&world.store, &id, version, spec, false, world.now).unwrap();
        add_watch(&world.store, &mut writes);
        world.apply_writes(writes).unwrap();
        world.plan_until_idle();
        Self { world, id, watcher: RequestWatcher::default(), failing_image: "bad" }
    }

    fn service(&self) -> Arc<Service> {
        self.world.store.service(self.id.as_str()).unwrap().clone()
    }

    /// Each second, every running task answers `rate` requests. With `None`, the nodes do not answer the leader.
    fn run(&mut self, seconds: u64, rate: Option<u32>) {
        for _ in 0..seconds {
            let service = self.service();
            let TestCluster { store, now, .. } = &self.world;
            for node in self.watcher.next_queries(store, &service).keys() {
                let Some(rate) = rate else { continue };
                let mut samples = Vec::new();
                let tasks = store.tasks_of_node(node.as_str());
                for task in tasks.filter(|task| task.running_at.is_set() && !task.status.state.is_terminal()) {
                    let failed_path =
                        (task.spec.container.image == self.failing_image).then(|| "/pay?card=1".to_owned());
                    let sample = RequestSample { task: task.id.clone(), failed_path, ..RequestSample::default() };
                    samples.extend(
                        (0..rate).map(|number| RequestSample { age_ms: number * 1000 / rate, ..sample.clone() }),
                    );
                }
                self.watcher.record(store, &service, node, &samples, *now);
            }
            if let Some(watch) = self.watcher.decide(store, &service, *now) {
                let writes = edit::update_service_status(store, &self.id, |it| it.request_watch = Some(watch.into()));
                self.world.apply_writes(writes).unwrap();
            }
            self.world.run_until_idle();
            self.world.advance_clock(1);
        }
    }

    /// Counts the running tasks of the old and of the new version.
    fn running(&self) -> (usize, usize) {
        let tasks = self.world.running_tasks(&self.id);
        let old = tasks.iter().filter(|task| task.spec.container.image == "busybox").count();
        (old, tasks.len() - old)
    }

    fn result(&self) -> (UpdateState, RequestOutcome) {
        let service = self.service();
        assert!(!service.is_waiting_for_requests());
        (service.update_status.as_ref().unwrap().state, service.last_request_watch().unwrap().verdict.outcome)
    }
}

#[test]
fn an_update_with_little_traffic_is_not_held() {
    for rate in [0, 1] {
        let mut update = Update::begin(3, "good", |_, _| {});
        update.run(1, Some(rate));
        assert_eq!(update.running(), (0, 3));
        update.run(6, Some(rate));
        assert_eq!(update.result(), (UpdateState::Completed, RequestOutcome::TooFew));
        assert!(update.world.store.cluster().unwrap().level_in_use.1 < 5, "a downgrade stays possible");
    }
}

#[test]
fn under_traffic_three_quarters_of_the_old_tasks_stay_until_the_verdict() {
    for (replicas, parallelism, held) in [(1, 1, (1, 1)), (3, 1, (3, 1)), (8, 1, (6, 3)), (4, 0, (3, 4))] {
        let mut update = Update::begin(replicas, "good", |_, config| config.parallelism = parallelism);
        update.run(4, Some(20));
        assert_eq!(update.running(), held);
        assert!(update.service().is_waiting_for_requests());
        update.run(9, Some(20));
        assert_eq!(update.result(), (UpdateState::Completed, RequestOutcome::NotWorse));
        assert_eq!(update.running(), (0, replicas as usize));
    }
}

#[test]
fn worse_tasks_get_the_failure_action_and_the_next_update_clears_the_verdict() {
    for (action, result, running) in [
        (FailureAction::Rollback, (UpdateState::RollbackCompleted, RequestOutcome::Worse), (3, 0)),
        (FailureAction::Pause, (UpdateState::Paused, RequestOutcome::Worse), (3, 0)),
        (FailureAction::Continue, (UpdateState::Completed, RequestOutcome::WorseButKept), (0, 3)),
    ] {
        let mut update = Update::begin(3, "bad", |_, config| config.failure_action = action);
        update.run(12, Some(20));
        assert_eq!((update.result(), update.running()), (result, running));
        assert_eq!(update.world.service_tasks(&update.id).len(), 3 + running.1.max(1), "no other task was started");
        assert_eq!(update.service().last_request_watch().unwrap().verdict.failing_paths, ["/pay"]);
        update.world.update_service(&update.id, |spec| spec.task.container.image = "bad".into());
        update.run(1, Some(20));
        assert_eq!((&update.service().request_watch, update.running()), (&None, (0, 3)));
    }
}

#[test]
fn a_stop_first_update_gets_only_a_warning() {
    let mut update = Update::begin(1, "bad", |_, config| config.order = UpdateOrder::StopFirst);
    update.run(7, Some(20));
    assert_eq!(update.result(), (UpdateState::Completed, RequestOutcome::WorseButKept));
}

#[test]
fn a_new_leader_keeps_the_hold_until_the_nodes_answer() {
    let mut update = Update::begin(1, "bad", |_, _| {});
    update.run(2, Some(20));
    update.watcher = RequestWatcher::default();
    update.run(15, None);
    assert_eq!(update.running(), (1, 1));
    update.run(6, Some(20));
    assert_eq!(update.running(), (1, 0));
}

#[test]
fn tasks_that_have_only_failed_are_held_through_an_outage_of_the_database() {
    for (rate, outage_s, running) in [(20, 40, (1, 0)), (2, 40, (1, 0)), (20, 60, (0, 1))] {
        let mut update = Update::begin(1, "bad", |_, _| {});
        update.run(1, Some(20));
        update.run(1, Some(rate));
        update.run(outage_s, Some(0));
        update.run(6, Some(20));
        assert_eq!(update.running(), running);
    }
}

#[test]
fn an_update_is_held_while_the_tasks_of_a_lost_node_fail_over() {
    let rolled_back = ((UpdateState::RollbackCompleted, RequestOutcome::Worse), (1, 0));
    let completed = ((UpdateState::Completed, RequestOutcome::NotWorse), (0, 1));
    for (image, result) in [("bad", rolled_back), ("good", completed)] {
        let mut update = Update::begin(1, image, |_, _| {});
        update.run(1, Some(20));
        let tasks = update.world.running_tasks(&update.id);
        let new = tasks.iter().find(|task| task.spec.container.image == image).unwrap();
        update.world.set_node_state(new.node_id.as_str(), NodeState::Down);
        // All requests hang, as they do while a database fails over.
        update.run(30, Some(0));
        assert_eq!(update.running().0, 1, "{image}");
        update.run(15, Some(20));
        assert_eq!((update.result(), update.running()), result);
    }
}

#[test]
fn a_hold_ends_even_if_nobody_decides() {
    let mut update = Update::begin(1, "good", |_, _| {});
    assert!(!update.service().is_waiting_for_requests(), "a task that never starts must run into the deploy's timeout");
    update.world.run_until_idle();
    update.world.now = update.world.plan_until_idle().wake_at.unwrap();
    update.world.run_until_idle();
    assert_eq!(update.result(), (UpdateState::Completed, RequestOutcome::NotCounted));
}

#[test]
fn tasks_on_a_node_of_0_4_are_not_watched() {
    let mut update = Update::begin(2, "bad", |_, _| {});
    update.world.change_node_description("n2", |node| node.engine_version = "0.4.0".into());
    update.run(1, Some(20));
    assert_eq!((update.running(), update.result().1), ((0, 2), RequestOutcome::NotCounted));
    // Once all tasks are on newer nodes, their requests can still give a warning.
    update.run(6, Some(20));
    assert_eq!(update.result().0, UpdateState::Completed);
}

#[test]
fn a_verdict_that_a_manager_of_0_4_has_carried_over_fails_no_later_update() {
    let mut update = Update::begin(1, "bad", |_, _| {});
    update.run(12, Some(20));
    let writes = edit::update_service_status(&update.world.store, &update.id, |service| {
        service.spec.task.container.image = "good".into();
        service.update_status = None;
    });
    update.world.apply_writes(writes).unwrap();
    update.run(1, Some(20));
    assert_eq!((update.service().last_request_watch(), update.running()), (None, (0, 1)));
}

#[test]
fn the_setting_lengthens_the_watch_or_turns_it_off() {
    let begin =
        |value: &str| Update::begin(1, "good", |spec, _| spec.labels.extend([(REQUEST_WATCH.into(), value.into())]));
    assert_eq!(begin("off").service().request_watch, None);
    let mut update = begin("90s");
    update.run(1, Some(20));
    update.run(85, Some(1));
    assert_eq!(update.running(), (1, 1));
    update.run(6, Some(1));
    assert_eq!(update.result(), (UpdateState::Completed, RequestOutcome::NotWorse));
}

#[test]
fn old_tasks_that_are_clearly_worse_are_not_kept_for_the_watch() {
    let mut update = Update::begin(3, "good", |spec, _| spec.labels.extend([(REQUEST_WATCH.into(), "90s".into())]));
    update.failing_image = "busybox";
    update.run(5, Some(20));
    assert_eq!(update.running(), (0, 3));
}

#[test]
fn tasks_that_look_worse_are_watched_through_a_lull() {
    let mut update = Update::begin(1, "bad", |_, _| {});
    update.run(1, Some(20));
    update.run(1, Some(3));
    for _ in 0..6 {
        update.run(1, Some(0));
        update.run(1, Some(1));
    }
    update.run(12, Some(20));
    assert_eq!(update.result(), (UpdateState::RollbackCompleted, RequestOutcome::Worse));
}
