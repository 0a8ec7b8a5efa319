//! Deduplicates upstream DNS queries. A client's retry shares the response to the first query, even if it arrives
//! shortly after that response.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// An upstream response that takes longer than this is cached briefly, because the client has probably timed out and
/// will repeat its query.
const LATE_RESPONSE: Duration = Duration::from_secs(2);
/// How long a late response is cached: enough for a retry, and short compared to record TTLs.
const LATE_RESPONSE_TTL: Duration = Duration::from_secs(10);

/// The shared result of a query: the response, or `None` if it failed.
type SharedResponse = OnceCell<Option<Vec<u8>>>;

/// Queries in flight, and cached late responses.
#[derive(Debug)]
pub(super) struct InFlightQueries<K: Ord>(Mutex<BTreeMap<K, Weak<SharedResponse>>>);

/// A waiter for a shared response. The last one to be dropped removes the query from the table.
struct QueryWaiter<K: Ord + 'static> {
    questions: &'static InFlightQueries<K>,
    key: K,
    answer: Arc<SharedResponse>,
}

impl<K: Ord + Clone + Send + 'static> InFlightQueries<K> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Runs the upstream DNS query `ask`, or shares the response of an identical query that is in flight. If the caller
    /// that is running the shared query is cancelled, one of the waiting callers takes over by running its own `ask`.
    pub(super) async fn run_deduplicated(
        &'static self,
        key: K,
        ask: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let asker = self.register_waiter(key);
        let begin = Instant::now();
        let mut is_first = false;
        let answer = asker.answer.clone();
        let found = answer
            .get_or_init(|| {
                is_first = true;
                ask
            })
            .await
            .clone();
        if is_first && found.is_some() && begin.elapsed() >= LATE_RESPONSE {
            tokio::spawn(async move {
                tokio::time::sleep(LATE_RESPONSE_TTL).await;
                drop(asker);
            });
        }
        found
    }

    fn register_waiter(&'static self, key: K) -> QueryWaiter<K> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = all.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key.clone(), Arc::downgrade(&answer));
        QueryWaiter { questions: self, key, answer }
    }
}

impl<K: Ord> Drop for QueryWaiter<K> {
    fn drop(&mut self) {
        let mut all = self.questions.0.lock().unwrap_or_else(PoisonError::into_inner);
        // New waiters are only added under the lock, so this count is reliable.
        if Arc::strong_count(&self.answer) == 1 {
            all.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    async fn after(seconds: u64, answer: u8) -> Option<Vec<u8>> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        Some(vec![answer])
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_serves_all_waiting_clients_and_prompt_retries() {
        static QUESTIONS: InFlightQueries<u8> = InFlightQueries::new();
        let first = tokio::spawn(QUESTIONS.run_deduplicated(1, after(6, 1)));
        tokio::time::sleep(Duration::from_secs(5)).await;
        let begin = Instant::now();
        assert_eq!(QUESTIONS.run_deduplicated(1, after(60, 2)).await, Some(vec![1]));
        assert_eq!(begin.elapsed().as_secs(), 1);
        assert_eq!(first.await.unwrap(), Some(vec![1]));
        assert_eq!(QUESTIONS.run_deduplicated(1, after(60, 2)).await, Some(vec![1]));
        assert_eq!(QUESTIONS.run_deduplicated(2, after(0, 2)).await, Some(vec![2]));

        tokio::time::sleep(LATE_RESPONSE_TTL + LATE_RESPONSE).await;
        assert!(QUESTIONS.0.lock().unwrap().is_empty());
        assert_eq!(QUESTIONS.run_deduplicated(1, after(0, 3)).await, Some(vec![3]));
        assert!(QUESTIONS.0.lock().unwrap().is_empty(), "an early answer is not kept");
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_is_answered_after_an_identical_one_was_cancelled() {
        static QUESTIONS: InFlightQueries<u8> = InFlightQueries::new();
        let first = tokio::spawn(QUESTIONS.run_deduplicated(1, pending()));
        tokio::task::yield_now().await;
        let second = tokio::spawn(QUESTIONS.run_deduplicated(1, after(1, 2)));
        tokio::task::yield_now().await;
        first.abort();
        assert_eq!(second.await.unwrap(), Some(vec![2]));
        assert_eq!(QUESTIONS.run_deduplicated(1, async { None }).await, None);
        assert!(QUESTIONS.0.lock().unwrap().is_empty());
    }
}
