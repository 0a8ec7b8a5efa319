//! Hours of seeded load against the autoscaler and the planners.

use super::tests::{ScaledSwarm, spec_with};
use skep_model::autoscaling::{SAMPLE_INTERVAL, ScalingDecision};
use std::f64::consts::TAU;
use std::hash::{DefaultHasher, Hash, Hasher};

const SEEDS: u64 = 4;
const HOUR_S: u64 = 3600;
/// How far each sample deviates from the load at most.
const NOISE: f64 = 0.04;

/// A service with a limit of one CPU per task, which is scaled by CPU with even seeds and by requests with odd ones.
struct Simulation {
    swarm: ScaledSwarm,
    seed: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut spec = spec_with(if seed.is_multiple_of(2) { "max=40 cpu=70%" } else { "max=40 requests=10" });
        spec.task.resources.limit_nano_cpus = 1_000_000_000;
        Self { swarm: ScaledSwarm::new(spec), seed }
    }

    /// Runs for `seconds`. `demand` gives the replicas that the load needs at each second.
    fn run(&mut self, seconds: u64, demand: impl Fn(u64) -> f64) {
        self.swarm.decisions.clear();
        for second in (0..seconds).step_by(SAMPLE_INTERVAL.as_secs() as usize) {
            let mut hasher = DefaultHasher::new();
            (self.seed, second).hash(&mut hasher);
            let noise = 1.0 + NOISE * (hasher.finish() as f64 / u64::MAX as f64 * 2.0 - 1.0);
            let replicas = demand(second) * noise;
            self.swarm.step(replicas * 0.7, replicas * 10.0);
        }
    }

    fn changes_of_direction(&self) -> usize {
        let is_up = |decision: &ScalingDecision| decision.to > decision.from;
        self.swarm.decisions.windows(2).filter(|pair| is_up(&pair[0]) != is_up(&pair[1])).count()
    }
}

#[test]
fn a_tenfold_step_is_met_within_20_seconds() {
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        simulation.run(60, |_| 0.9);
        assert_eq!(simulation.swarm.replicas(), 1);
        simulation.run(20, |_| 9.0);
        assert!(simulation.swarm.replicas() >= 9, "seed {seed}: {:?}", simulation.swarm.decisions);
    }
}

#[test]
fn steady_load_changes_nothing_even_at_a_boundary() {
    for (seed, demand) in (0..SEEDS).flat_map(|seed| [1.0, 1.1, 3.0, 3.3, 4.5].map(|demand| (seed, demand))) {
        let mut simulation = Simulation::new(seed);
        simulation.run(HOUR_S / 4, |_| demand);
        simulation.run(HOUR_S / 2, |_| demand);
        assert_eq!(simulation.swarm.decisions, [], "seed {seed}, demand {demand}");
        assert!((simulation.swarm.replicas() as f64 - demand).abs() <= 1.0, "seed {seed}, demand {demand}");
    }
}

#[test]
fn bursts_within_the_delay_keep_their_replicas() {
    for seed in 0..SEEDS {
        let bursts = |second| if second % 240 < 30 { 7.5 } else { 0.5 };
        let mut simulation = Simulation::new(seed);
        simulation.run(HOUR_S / 5, bursts);
        simulation.run(HOUR_S, bursts);
        assert_eq!((simulation.swarm.replicas(), &simulation.swarm.decisions), (8, &vec![]), "seed {seed}");
    }
}

#[test]
fn daily_load_changes_the_direction_once() {
    for seed in 0..2 {
        let mut simulation = Simulation::new(seed);
        simulation.run(24 * HOUR_S, |second| 4.0 - 3.5 * (TAU * second as f64 / (24 * HOUR_S) as f64).cos());
        let most = simulation.swarm.decisions.iter().map(|decision| decision.to).max();
        let outcome = (simulation.changes_of_direction(), most, simulation.swarm.replicas());
        assert!(matches!(outcome, (1, Some(7 | 8), 1)), "seed {seed}: {:?}", simulation.swarm.decisions);
    }
}
