//! Tests that failing services are handled as their settings prescribe, and alike under every task history limit.

use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::cluster::Cluster;
use skep_model::id::ServiceId;
use skep_model::service::{FailureAction, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

const UNLIMITED: i64 = -1;
const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
/// Longer than the default monitoring period, and shorter than [`UPDATE_DELAY`].
const CRASH_AFTER: Duration = Duration::from_secs(8);
/// Long enough for more restarts than the default history holds.
const UPDATE_DELAY: Duration = Duration::from_secs(30);

/// A swarm of three nodes with one service, whose image names how its tasks fail.
struct Scenario {
    world: TestCluster,
    service: ServiceId,
    limit: i64,
    /// The update state and the active tasks after each second.
    trace: Vec<String>,
    failures: usize,
}

/// Runs `test` under each history limit, and checks that the planners decide as they do with the full history.
fn under_every_limit(spec: &ServiceSpec, test: impl Fn(&mut Scenario)) {
    let trace = |limit| {
        let mut world = TestCluster::with_current_version_nodes(3);
        let mut cluster = Cluster::clone(world.store.cluster().unwrap());
        cluster.spec.task_history_retention_limit = limit;
        world.apply_writes(vec![Write::put(Object::Cluster(cluster.into()))]).unwrap();
        let service = world.create_service(spec.clone());
        let mut scenario = Scenario { world, service, limit, trace: Vec::new(), failures: 0 };
        scenario.run(3);
        test(&mut scenario);
        scenario.trace
    };
    let expected = trace(UNLIMITED);
    for limit in [0, 1, 5] {
        for (second, (found, expected)) in trace(limit).iter().zip(&expected).enumerate() {
            assert_eq!(found, expected, "limit {limit}, second {second}, {:?}", spec.update);
        }
    }
}

impl Scenario {
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.advance_clock(1);
            let mut steps = self.world.next_task_states();
            let crashes = |task: &Arc<Task>| {
                task.spec.container.image == "crashes" && self.world.now.duration_since(task.running_at) >= CRASH_AFTER
            };
            steps.extend(self.running().into_iter().filter(crashes).map(|task| (task, TaskState::Failed)));
            for (task, state) in steps {
                let state = match (task.spec.container.image.as_str(), state) {
                    ("missing", TaskState::Ready) => TaskState::Rejected,
                    ("only-on-n3", TaskState::Ready) if task.node_id.as_str() != "n3" => TaskState::Rejected,
                    ("unhealthy", TaskState::Running) => TaskState::Failed,
                    _ => state,
                };
                self.failures += usize::from(matches!(state, TaskState::Failed | TaskState::Rejected));
                self.world.report_task_state(&task, state);
            }
            self.world.plan_until_idle();
            let tasks = self.world.service_tasks(&self.service);
            assert!(self.limit == UNLIMITED || tasks.len() <= 3 * 5, "{} tasks are stored", tasks.len());
            let active = tasks.iter().filter(|task| task.is_active());
            let active: Vec<_> = active.map(|task| (&task.id, &task.node_id, task.desired_state)).collect();
            self.trace.push(format!("{:?} {active:?}", self.state()));
        }
    }

    fn update_to(&mut self, image: &str) {
        self.world.update_service(&self.service, |spec| spec.task.container.image = image.into());
    }

    fn state(&self) -> Option<UpdateState> {
        self.world.store.service(self.service.as_str())?.update_status.as_ref().map(|status| status.state)
    }

    fn running(&self) -> Vec<Arc<Task>> {
        self.world.running_tasks(&self.service)
    }
}

fn web(order: UpdateOrder, failure_action: FailureAction, max_failure_ratio: f32) -> ServiceSpec {
    let update = UpdateConfig { order, failure_action, max_failure_ratio, delay: UPDATE_DELAY, ..Default::default() };
    ServiceSpec { update: Some(update), ..replicated_spec("web", 3) }
}

fn with_image(mut spec: ServiceSpec, image: &str) -> ServiceSpec {
    spec.task.container.image = image.into();
    spec
}

#[test]
fn an_update_ends_as_its_failure_action_and_ratio_prescribe() {
    for (action, ratio, end, slots_tried) in [
        (FailureAction::Rollback, 0.0, UpdateState::RollbackCompleted, 1),
        (FailureAction::Rollback, 0.4, UpdateState::RollbackCompleted, 2),
        (FailureAction::Pause, 0.3, UpdateState::Paused, 1),
        (FailureAction::Pause, 0.9, UpdateState::Paused, 3),
        (FailureAction::Pause, 1.0, UpdateState::Completed, 3),
        (FailureAction::Continue, 0.0, UpdateState::Completed, 3),
    ] {
        for order in ORDERS {
            for image in ["missing", "unhealthy", "crashes"] {
                under_every_limit(&web(order, action, ratio), |scenario| {
                    let case = format!("{action:?} {ratio} {order:?} {image}, limit {}", scenario.limit);
                    let before = scenario.running();
                    scenario.update_to(image);
                    scenario.run(110);
                    assert_eq!(scenario.state(), Some(end), "{case}");
                    let untouched =
                        scenario.running().iter().filter(|task| before.iter().any(|old| old.id == task.id)).count();
                    let keeps_all = order == UpdateOrder::StartFirst && image != "crashes";
                    assert_eq!(untouched, if keeps_all { 3 } else { 3 - slots_tried }, "{case}");
                    assert!(end != UpdateState::RollbackCompleted || scenario.running().len() == 3, "{case}");
                });
            }
        }
    }
}

#[test]
fn a_failing_rollback_pauses_at_its_own_ratio() {
    for order in ORDERS {
        let rollback = web(order, FailureAction::Pause, 0.4).update;
        let spec = ServiceSpec { rollback, mode: ServiceMode::Global, ..replicated_spec("agent", 0) };
        under_every_limit(&with_image(spec, "missing"), |scenario| {
            scenario.update_to("good");
            scenario.run(20);
            assert_eq!(scenario.state(), Some(UpdateState::Completed));
            let Scenario { world, service, .. } = scenario;
            let version = world.store.service(service.as_str()).unwrap().meta.version;
            let writes =
                crate::edit::update_service(&world.store, service, version, ServiceSpec::default(), true, world.now);
            world.apply_writes(writes.unwrap()).unwrap();
            scenario.run(25);
            assert_eq!(scenario.state(), Some(UpdateState::RollbackStarted));
            scenario.run(15);
            assert_eq!(scenario.state(), Some(UpdateState::RollbackPaused));
        });
    }
}

#[test]
fn the_history_shrinks_to_its_limit_after_an_update() {
    under_every_limit(&web(UpdateOrder::StopFirst, FailureAction::Rollback, 0.4), |scenario| {
        scenario.update_to("missing");
        scenario.run(60);
        let stored = scenario.world.service_tasks(&scenario.service).len();
        assert_eq!(stored == 3, matches!(scenario.limit, 0 | 1), "{stored} tasks under limit {}", scenario.limit);
    });
}

#[test]
fn failed_start_first_replacements_follow_the_restart_policy() {
    let mut spec = web(UpdateOrder::StartFirst, FailureAction::Continue, 0.0);
    spec.task.restart.max_attempts = 2;
    under_every_limit(&spec, |scenario| {
        scenario.update_to("unhealthy");
        scenario.run(120);
        assert_eq!((scenario.state(), scenario.failures), (Some(UpdateState::Completed), 3 * 3));
    });
}

#[test]
fn restarts_are_counted_without_the_history() {
    let job = ServiceMode::ReplicatedJob { max_concurrent: 2, total_completions: 3 };
    for mode in [ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global, job, ServiceMode::GlobalJob] {
        for window in [Duration::ZERO, Duration::from_secs(30)] {
            let mut spec = with_image(ServiceSpec { mode, ..replicated_spec("web", 0) }, "unhealthy");
            spec.task.restart.max_attempts = 2;
            spec.task.restart.window = window;
            under_every_limit(&spec, |scenario| {
                scenario.run(70);
                assert_eq!(scenario.failures == 3 * 3, window.is_zero(), "{mode:?}: {}", scenario.failures);
            });
        }
    }
}

#[test]
fn a_replica_leaves_the_nodes_on_which_it_keeps_failing() {
    under_every_limit(&with_image(replicated_spec("web", 1), "only-on-n3"), |scenario| {
        scenario.run(70);
        assert_eq!((scenario.running().len(), scenario.failures), (1, 2 * 5));
    });
}

#[test]
fn a_crash_loop_is_diagnosed_and_its_record_is_bounded() {
    under_every_limit(&with_image(replicated_spec("web", 1), "unhealthy"), |scenario| {
        scenario.run(20);
        let store = &scenario.world.store;
        let why =
            crate::plan::diagnose_service(store, store.service(scenario.service.as_str()).unwrap(), scenario.world.now);
        assert!(why.causes[0].contains(&format!("web.1 ended {} times", scenario.failures)), "{why:?}");
        scenario.run(200);
        let tasks = scenario.world.service_tasks(&scenario.service);
        assert_eq!(tasks.last().unwrap().earlier_failures.len(), 20);
    });
}
