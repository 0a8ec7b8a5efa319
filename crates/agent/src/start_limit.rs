//! Limits how many tasks a node creates or starts at once. Hundreds of simultaneous starts would be no faster, but would
//! starve the running tasks and make calls to netd time out.

use skep_model::id::ServiceId;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A start also waits for the kernel and the disk, so it takes several to use one CPU.
const STARTS_PER_CPU: usize = 8;
/// A start that takes longer, for example on an unresponsive NFS server, no longer holds up others.
const TURN_MAX: Duration = Duration::from_secs(20);

pub(crate) struct StartLimit {
    at_once: usize,
    node: Arc<Semaphore>,
    /// Only `at_once` tasks of each service queue for the node, so that a restarting database does not wait behind
    /// hundreds of new replicas.
    services: Mutex<BTreeMap<ServiceId, Weak<Semaphore>>>,
}

/// The permission to create or start one container.
#[derive(Default)]
pub struct StartTurn(Vec<OwnedSemaphorePermit>);

impl StartLimit {
    /// Sizes the limit by the CPUs that this process may use, which takes its cgroup's quota into account.
    pub(crate) fn for_this_machine() -> Self {
        Self::new(std::thread::available_parallelism().map_or(1, NonZeroUsize::get) * STARTS_PER_CPU)
    }

    fn new(at_once: usize) -> Self {
        Self { at_once, node: Arc::new(Semaphore::new(at_once)), services: Mutex::default() }
    }

    /// Cancel-safe.
    pub(crate) async fn wait_for_turn(&self, service: &ServiceId) -> StartTurn {
        let mut permits = Vec::new();
        for queue in [self.queue_of_service(service), Arc::clone(&self.node)] {
            permits.push(queue.acquire_owned().await.expect("the semaphore is never closed"));
        }
        StartTurn(permits)
    }

    fn queue_of_service(&self, service: &ServiceId) -> Arc<Semaphore> {
        let mut services = self.services.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = services.get(service).and_then(Weak::upgrade) {
            return queue;
        }
        services.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(self.at_once));
        services.insert(service.clone(), Arc::downgrade(&queue));
        queue
    }
}

impl StartTurn {
    /// Runs `work` to its end, and passes the turn on then or after [`TURN_MAX`].
    pub(crate) async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        let in_time = tokio::time::timeout(TURN_MAX, &mut work).await;
        drop(self.0);
        match in_time {
            Ok(result) => result,
            Err(_elapsed) => work.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    #[tokio::test(start_paused = true)]
    async fn starts_are_limited_and_a_large_service_does_not_hold_up_a_small_one() {
        let limit = StartLimit::new(2);
        let begin = tokio::time::Instant::now();
        let start = async |service: &str| {
            limit.wait_for_turn(&service.into()).await.run(tokio::time::sleep(Duration::from_secs(1))).await;
            begin.elapsed().as_secs()
        };
        let (web, db) = tokio::join!(biased; join_all((0..19).map(|_| start("web"))), start("db"));
        assert_eq!((web.into_iter().max(), db), (Some(10), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_that_hangs_passes_its_turn_on() {
        let limit = StartLimit::new(1);
        let db = "db".into();
        let hanging = tokio::spawn(limit.wait_for_turn(&"nfs".into()).await.run(std::future::pending::<()>()));
        assert!(limit.wait_for_turn(&db).now_or_never().is_none());
        assert!(tokio::time::timeout(TURN_MAX * 2, limit.wait_for_turn(&db)).await.is_ok());
        assert!(!hanging.is_finished());
    }
}
