//! Invariant checkers, one rule per file. Safety is checked on every tick and for every plan; [`converge`] reports what
//! is still missing for convergence.

mod acceptable;
mod acked;
mod addresses;
mod agreement;
mod clock;
pub mod converge;
mod forward;
mod generation;
mod healthy;
mod held;
mod jobs;
mod pace;
mod placement;
mod protection;
mod release;
mod relief;
mod secrets;
mod size;
mod slots;
mod update_outcome;
mod volumes;

use crate::world::World;
use skep_cluster::Write;
use skep_cluster::store::Store;
use skep_model::Timestamp;

type Verdict = Result<(), String>;

pub trait Check {
    fn name(&self) -> &'static str;

    /// Called after each tick.
    fn tick(&mut self, _world: &World) -> Verdict {
        Ok(())
    }

    /// Called before a leader proposes the writes that it planned from `snapshot`.
    fn planned(&mut self, _snapshot: &Store, _writes: &[Write], _now: Timestamp) -> Verdict {
        Ok(())
    }

    /// Called when `swarm restore` has replaced the store by an older one.
    fn restored(&mut self, _store: &Store) -> Verdict {
        Ok(())
    }

    /// Called once the swarm has converged.
    fn finish(&mut self, _world: &World) -> Verdict {
        Ok(())
    }
}

pub fn all() -> Vec<Box<dyn Check>> {
    vec![
        Box::new(volumes::Volumes),
        Box::new(healthy::Healthy),
        Box::new(protection::Protection::default()),
        Box::new(acceptable::Acceptable),
        Box::new(forward::Forward::default()),
        Box::new(slots::Slots::default()),
        Box::new(held::Held),
        Box::new(pace::Pace),
        Box::new(update_outcome::UpdateOutcome::default()),
        Box::new(placement::Placement),
        Box::new(jobs::Jobs::default()),
        Box::new(clock::Clock::default()),
        Box::new(relief::Relief),
        Box::new(release::Release),
        Box::new(addresses::Addresses),
        Box::new(secrets::Secrets),
        Box::new(generation::Generation::default()),
        Box::new(agreement::Agreement),
        Box::new(acked::Acked::default()),
        Box::new(size::Size),
    ]
}
