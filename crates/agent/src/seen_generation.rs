//! The last generation that this node has seen. It is reported with each new session, even after a reboot, so that a
//! leader notices when its store is an older one.

use crate::task_db::TaskDb;
use skep_model::Result;
use skep_recurring::LogLimiter;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Minimum time between two writes, which would otherwise slow a deploy down.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct SeenGeneration(watch::Sender<u64>);

impl SeenGeneration {
    pub(crate) fn load(db: &TaskDb) -> Result<Self> {
        Ok(Self(watch::Sender::new(db.load_generation()?)))
    }

    pub(crate) fn get(&self) -> u64 {
        *self.0.borrow()
    }

    pub(crate) fn advance_to(&self, generation: u64) {
        self.0.send_if_modified(|seen| std::mem::replace(seen, generation.max(*seen)) < generation);
    }

    /// Takes the generation of complete assignments even if it is lower, as from a leader that ignores the reports.
    pub(crate) fn reset_to(&self, generation: u64) {
        self.0.send_if_modified(|seen| std::mem::replace(seen, generation) != generation);
    }

    /// Returns the work that writes each new generation to `db`, until `stop` is cancelled.
    pub(crate) fn keep_saved(&self, db: TaskDb, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        let mut seen = self.0.subscribe();
        let troubles = LogLimiter::default();
        async move {
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = seen.changed() => {}
                    () = stop.cancelled() => return,
                }
                let generation = *seen.borrow_and_update();
                if let Err(error) = db.put_generation(generation).await
                    && troubles.record_failure(&error, Instant::now()).is_some()
                {
                    tracing::warn!(%error, "cannot record the generation of this node's assignments");
                }
                stop.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_latest_generation_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let db = TaskDb::open(directory.path()).unwrap();
        let seen = SeenGeneration::load(&db).unwrap();
        let stop = CancellationToken::new();
        let saving = seen.keep_saved(db.clone(), stop.clone());
        seen.advance_to(69);
        seen.advance_to(42);
        stop.cancel();
        saving.await;
        assert_eq!(SeenGeneration::load(&db).unwrap().get(), 69);
    }
}
