use super::*;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::autoscaling::{RequestLoad, SAMPLE_INTERVAL};
use skep_model::container::{Mount, MountKind};
use skep_model::service::UpdateStatus;

pub(super) fn spec_with(settings: &str) -> ServiceSpec {
    let mut spec = replicated_spec("web", 1);
    let pairs = settings.split_whitespace().filter_map(|pair| pair.split_once('='));
    spec.labels.extend(pairs.map(|(key, value)| (format!("skep.autoscale-{key}"), value.to_owned())));
    spec.labels.insert("skep.https".into(), "web.test:80".into());
    spec
}

/// A swarm with one autoscaled service, whose nodes report the load that a test chooses.
pub(super) struct ScaledSwarm {
    pub(super) world: TestCluster,
    id: ServiceId,
    scaler: Autoscaler,
    reports: BTreeMap<NodeId, NodeLoad>,
    silent: Option<NodeId>,
    pub(super) decisions: Vec<ScalingDecision>,
}

impl ScaledSwarm {
    pub(super) fn new(spec: ServiceSpec) -> Self {
        let mut world = TestCluster::with_current_version_nodes(2);
        let id = world.create_service(spec);
        world.run_until_idle();
        let reports = world.store.nodes().map(|node| (node.id.clone(), NodeLoad::default())).collect();
        Self { world, id, scaler: Autoscaler::default(), reports, silent: None, decisions: Vec::new() }
    }

    fn service(&self) -> Arc<Service> {
        self.world.store.service(self.id.as_str()).unwrap().clone()
    }

    pub(super) fn replicas(&self) -> u64 {
        replica_count(&self.service().spec)
    }

    /// Lets one sample interval pass, in which the service has work for `cpus` CPUs and `requests` concurrent requests.
    /// Tasks start in the interval after their creation, and use no more than their limit.
    pub(super) fn step(&mut self, cpus: f64, requests: f64) {
        let seconds = SAMPLE_INTERVAL.as_secs_f64();
        self.world.advance_clock(SAMPLE_INTERVAL.as_secs());
        let now = self.world.now;
        let tasks = self.world.running_tasks(&self.id);
        let limit_ns = Some(self.service().spec.task.resources.limit_nano_cpus).filter(|limit| *limit > 0);
        let used_ns = (cpus * 1e9 / tasks.len() as f64).min(limit_ns.map_or(f64::MAX, |limit| limit as f64)) * seconds;
        let nodes = self.reports.len() as f64;
        for (node, report) in self.reports.iter_mut().filter(|(node, _)| self.silent.as_ref() != Some(node)) {
            report.at = now;
            let own = tasks.iter().filter(|task| task.node_id == *node);
            let total = |id| report.cpu_ns.get(id).unwrap_or(&0) + used_ns as u64;
            report.cpu_ns = own.map(|task| (task.id.clone(), total(&task.id))).collect();
            let RequestLoad { started, busy_us, .. } = report.requests.entry("web".into()).or_default();
            *started += u64::from(requests > 0.0);
            *busy_us += (requests / nodes * seconds * 1e6) as u64;
            self.scaler.record_load(node.clone(), report.clone(), now);
        }
        if tasks.len() as u64 != self.replicas() {
            self.world.run_until_idle();
        }
        self.decide();
    }

    fn decide(&mut self) {
        for (id, decision) in self.scaler.decide(&self.world.store, self.world.now) {
            self.world.apply_writes(apply_decision(&self.world.store, &id, &decision)).unwrap();
            self.decisions.push(decision);
        }
    }

    pub(super) fn run(&mut self, seconds: u64, cpus: f64, requests: f64) {
        (0..seconds / SAMPLE_INTERVAL.as_secs()).for_each(|_| self.step(cpus, requests));
    }

    fn set_update_state(&mut self, state: UpdateState) {
        let status = Some(UpdateStatus { state, ..UpdateStatus::default() });
        let writes = crate::edit::update_service_status(&self.world.store, &self.id, |it| it.update_status = status);
        self.world.apply_writes(writes).unwrap();
    }
}

#[test]
fn settings_that_cannot_work_are_refused_with_the_next_step() {
    let refusal = |spec| TestCluster::with_current_version_nodes(1).try_create_service(spec).unwrap_err().message;
    for (settings, advice) in [
        ("cpu=70%", "autoscale-max is missing"),
        ("max=5", "needs a target"),
        ("min=6 max=5 cpu=70", "is more than"),
        ("max=5 cpu=0.7", "a percentage"),
        ("max=-1 cpu=70", "a whole number"),
        ("min=0 delay=1s", "from 5s"),
    ] {
        assert!(refusal(spec_with(settings)).contains(advice), "{settings}");
    }
    let changed = |settings, change: fn(&mut ServiceSpec)| {
        let mut spec = spec_with(settings);
        change(&mut spec);
        refusal(spec)
    };
    assert!(changed("min=0", |spec| drop(spec.labels.remove("skep.https"))).contains("give it a route"));
    assert!(changed("max=2 requests=5", |spec| drop(spec.labels.remove("skep.https"))).contains("add a route"));
    assert!(changed("max=2 cpu=70", |spec| spec.mode = ServiceMode::Global).contains("only the mode replicated"));
    let mount = |spec: &mut ServiceSpec| {
        let data = Mount { kind: MountKind::Volume, source: "data".into(), target: "/d".into(), ..Mount::default() };
        spec.task.container.mounts.push(data);
    };
    assert!(changed("min=0", mount).contains("single writer of volume data"));
}

#[test]
fn a_deploy_and_a_rollback_keep_the_count() {
    let mut swarm = ScaledSwarm::new(spec_with("min=2 max=10 requests=10"));
    assert_eq!(swarm.replicas(), 2);
    swarm.run(6, 0.0, 45.0);
    assert_eq!(swarm.replicas(), 5);
    let id = swarm.id.clone();
    swarm.world.update_service(&id, |spec| spec.mode = ServiceMode::default());
    assert_eq!(swarm.replicas(), 5);
    swarm.run(6, 0.0, 75.0);
    assert_eq!(replica_count(swarm.service().previous_spec.as_ref().unwrap()), 8);
    swarm.world.update_service(&id, |spec| drop(spec.labels.insert("skep.autoscale-max".into(), "3".into())));
    assert_eq!(swarm.replicas(), 3);
    let asked = ServiceSpec { mode: ServiceMode::Replicated { replicas: 9 }, ..swarm.service().spec.clone() };
    assert!(ignored_count_warning(&asked, &swarm.service()).unwrap().contains("the count of 9 has no effect"));
}

#[test]
fn a_failing_update_is_not_scaled() {
    for state in [UpdateState::Paused, UpdateState::RollbackPaused] {
        let mut swarm = ScaledSwarm::new(spec_with("max=10 requests=10 delay=10s"));
        swarm.run(6, 0.0, 25.0);
        swarm.set_update_state(state);
        swarm.run(30, 0.0, 90.0);
        swarm.run(30, 0.0, 0.0);
        assert_eq!(swarm.replicas(), 3);
        let lines = explain_scaling(&swarm.world.store, &swarm.service(), swarm.world.now).join("\n");
        assert!(lines.contains("from 1 to 3") && lines.contains("update is failing"), "{lines}");
    }
}

#[test]
fn an_idle_service_stops_and_a_held_request_starts_one_task() {
    let mut swarm = ScaledSwarm::new(spec_with("min=0 max=5 requests=10 delay=20s"));
    swarm.run(60, 0.0, 0.001);
    swarm.run(18, 0.0, 0.0);
    assert_eq!(swarm.replicas(), 1);
    swarm.run(4, 0.0, 0.0);
    assert_eq!(swarm.replicas(), 0);
    let held = NodeLoad { awaited: ["web".into()].into(), ..swarm.reports[&NodeId::from("n2")].clone() };
    swarm.scaler.record_load("n2".into(), held, swarm.world.now);
    swarm.decide();
    swarm.run(18, 0.0, 0.0);
    assert_eq!((swarm.replicas(), swarm.decisions.len()), (1, 2));
}

#[test]
fn a_new_version_of_an_idle_service_runs_and_a_stopped_service_stays_stopped() {
    let mut swarm = ScaledSwarm::new(spec_with("min=0 delay=10s"));
    let id = swarm.id.clone();
    swarm.run(30, 0.0, 0.0);
    swarm.world.update_service(&id, |spec| spec.mode = ServiceMode::default());
    assert_eq!(swarm.replicas(), 0);
    swarm.world.update_service(&id, |spec| spec.task.container.image = "other".into());
    swarm.run(8, 0.0, 0.0);
    assert_eq!(swarm.replicas(), 1);
    swarm.world.update_service(&id, |spec| {
        spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), "1".into());
        spec.mode = ServiceMode::Replicated { replicas: 0 };
    });
    swarm.run(10, 0.0, 5.0);
    assert_eq!(swarm.replicas(), 0);
    let summary = crate::plan::diagnose_service(&swarm.world.store, &swarm.service(), swarm.world.now).summary;
    assert!(summary.contains("it is stopped: start it with 'skep service start web'"), "{summary}");
}

#[test]
fn a_service_is_not_idle_before_its_task_listens() {
    let mut swarm = ScaledSwarm::new(spec_with("min=0 delay=10s"));
    let task = swarm.world.running_tasks(&swarm.id).remove(0);
    assert!(task.must_listen);
    swarm.run(4, 0.0, 0.0);
    swarm.world.report_task_state(&task, TaskState::Failed);
    for _ in 0..30 {
        swarm.world.advance_clock(SAMPLE_INTERVAL.as_secs());
        let now = swarm.world.now;
        for node in swarm.reports.keys() {
            swarm.scaler.record_load(node.clone(), NodeLoad { at: now, ..NodeLoad::default() }, now);
        }
        swarm.decide();
    }
    assert_eq!(swarm.replicas(), 1);
}

#[test]
fn nothing_is_removed_while_the_load_of_a_node_is_unknown() {
    let mut swarm = ScaledSwarm::new(spec_with("min=0 max=5 requests=10 delay=20s"));
    swarm.run(10, 0.0, 35.0);
    swarm.silent = Some("n2".into());
    swarm.run(120, 0.0, 0.0);
    assert_eq!(swarm.replicas(), 4);
    swarm.silent = None;
    swarm.run(30, 0.0, 0.0);
    assert_eq!(swarm.replicas(), 0);
}
