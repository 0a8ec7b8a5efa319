//! Limits how many tasks a node creates or starts at once. Hundreds of simultaneous starts would be no faster, but would
//! starve the running tasks and make calls to netd time out.

use skep_model::id::ServiceId;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Mutex as Queue, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

/// A start also waits for the kernel and the disk, so it takes several to use one CPU.
const STARTS_PER_CPU: usize = 8;
/// Even a starved node runs this many at once, so that one start that hangs holds up no other.
const STARTS_MIN: usize = 2;
/// A start that takes longer, for example on an unresponsive NFS server, no longer holds up others.
const TURN_MAX: Duration = Duration::from_secs(20);
/// The limit is divided by the scheduling delay in these units: it halves at twice this delay.
const DELAY_UNIT: Duration = Duration::from_millis(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The latest sample makes up one part in this many of the average delay.
const SAMPLES_AVERAGED: u32 = 16;

pub(crate) struct StartLimit {
    at_once: usize,
    /// Has `at_once` permits. A turn takes several while the node is short of CPU.
    permits: Arc<Semaphore>,
    delay: SchedulingDelay,
    /// Only the first in this queue asks for permits, so that their number follows the latest delay.
    node: Queue<()>,
    /// Only one task of each service queues for the node, so that a restarting database does not wait behind hundreds
    /// of new replicas.
    services: Mutex<BTreeMap<ServiceId, Weak<Queue<()>>>>,
}

/// The permission to create or start one container.
#[derive(Default)]
pub struct StartTurn {
    permits: Option<OwnedSemaphorePermit>,
    delay: SchedulingDelay,
}

/// The moving average of how late a timer fires during starts. Running tasks wait about as long for a CPU. Unlike the
/// load average, this also shows a cgroup's quota and a provider's throttling.
#[derive(Clone, Default)]
pub(crate) struct SchedulingDelay(Arc<Mutex<Duration>>);

impl StartLimit {
    /// Sizes the limit by the CPUs that this process may use, which takes its cgroup's quota into account.
    pub(crate) fn for_this_machine(delay: SchedulingDelay) -> Self {
        Self::new(std::thread::available_parallelism().map_or(1, NonZeroUsize::get) * STARTS_PER_CPU, delay)
    }

    fn new(at_once: usize, delay: SchedulingDelay) -> Self {
        let permits = Arc::new(Semaphore::new(at_once));
        Self { at_once, permits, delay, node: Queue::default(), services: Mutex::default() }
    }

    /// Cancel-safe.
    pub(crate) async fn wait_for_turn(&self, service: &ServiceId) -> StartTurn {
        let _first_of_service = self.queue_of_service(service).lock_owned().await;
        let _first_of_node = self.node.lock().await;
        let permits = Arc::clone(&self.permits).acquire_many_owned(self.permits_per_turn()).await;
        StartTurn { permits: Some(permits.expect("the semaphore is never closed")), delay: self.delay.clone() }
    }

    fn queue_of_service(&self, service: &ServiceId) -> Arc<Queue<()>> {
        let mut services = self.services.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = services.get(service).and_then(Weak::upgrade) {
            return queue;
        }
        services.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::default();
        services.insert(service.clone(), Arc::downgrade(&queue));
        queue
    }

    fn permits_per_turn(&self) -> u32 {
        let units = self.delay.average().as_millis() / DELAY_UNIT.as_millis();
        let permits = units.min((self.at_once / STARTS_MIN) as u128).max(1);
        u32::try_from(permits).expect("there are a few permits per CPU")
    }
}

impl StartTurn {
    /// Runs `work` to its end, and passes the turn on then or after [`TURN_MAX`].
    pub(crate) async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        tokio::select! {
            // The sample is taken first, because work that ends late would otherwise not count.
            biased;
            () = self.delay.keep_sampling() => {}
            result = &mut work => return result,
            () = sleep(TURN_MAX) => {}
        }
        drop(self.permits);
        work.await
    }
}

impl SchedulingDelay {
    fn average(&self) -> Duration {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn keep_sampling(&self) {
        loop {
            let due = Instant::now() + SAMPLE_INTERVAL;
            sleep_until(due).await;
            let mut average = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            *average = (*average * (SAMPLES_AVERAGED - 1) + due.elapsed()) / SAMPLES_AVERAGED;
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
        let limit = StartLimit::new(2, SchedulingDelay::default());
        let begin = Instant::now();
        let start = async |service: &str| {
            limit.wait_for_turn(&service.into()).await.run(sleep(Duration::from_secs(1))).await;
            begin.elapsed().as_secs()
        };
        let (web, db) = tokio::join!(biased; join_all((0..19).map(|_| start("web"))), start("db"));
        assert_eq!((web.into_iter().max(), db), (Some(10), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_falls_while_timers_are_late_and_not_for_a_start_that_only_waits() {
        let limit = StartLimit::new(16, SchedulingDelay::default());
        let web = "web".into();
        let free_turns = || std::iter::from_fn(|| limit.wait_for_turn(&web).now_or_never()).collect::<Vec<_>>();
        assert_eq!(free_turns().len(), 16);

        let throttled = async {
            for _ in 0..20 {
                tokio::time::advance(Duration::from_millis(500)).await;
            }
        };
        limit.wait_for_turn(&web).await.run(throttled).await;
        assert_eq!(free_turns().len(), STARTS_MIN);

        limit.wait_for_turn(&web).await.run(sleep(Duration::from_secs(10))).await;
        assert_eq!(free_turns().len(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_that_hangs_passes_its_turn_on() {
        let limit = StartLimit::new(1, SchedulingDelay::default());
        let db = "db".into();
        let hanging = tokio::spawn(limit.wait_for_turn(&"nfs".into()).await.run(std::future::pending::<()>()));
        assert!(limit.wait_for_turn(&db).now_or_never().is_none());
        assert!(tokio::time::timeout(TURN_MAX * 2, limit.wait_for_turn(&db)).await.is_ok());
        assert!(!hanging.is_finished());
    }
}
