//! The async runtime for openraft: tokio, with longer RPC timeouts.

use super::{ELECTION_TIMEOUT_MIN, HEARTBEAT_INTERVAL};
use openraft::AsyncRuntime;
use openraft::impls::TokioRuntime;
use std::time::Duration;

/// The timeout that replaces openraft's RPC timeouts. It is longer than the timeouts of
/// [`super::rpc_client::MemberClient`], so that in practice only those apply.
const CALL_MAX: Duration = Duration::from_secs(15);

type TokioRuntimeMutex<T> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

/// An openraft runtime that is like the Tokio one, but extends the timeouts of RPCs to other Raft members.
///
/// By default, openraft cancels a heartbeat after one heartbeat interval and a vote request after the shortest election
/// timeout. Between distant managers, or on a busy host, every response takes longer than that, so no leader would ever
/// be elected.
#[derive(Debug)]
pub(crate) struct TokioRuntimeWithLongRpcTimeouts(TokioRuntime);

impl AsyncRuntime for TokioRuntimeWithLongRpcTimeouts {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = TokioRuntimeMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        TokioRuntime::spawn(futures_util::FutureExt::boxed(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        let is_call = [HEARTBEAT_INTERVAL, ELECTION_TIMEOUT_MIN].contains(&duration);
        TokioRuntime::timeout(if is_call { CALL_MAX } else { duration }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
