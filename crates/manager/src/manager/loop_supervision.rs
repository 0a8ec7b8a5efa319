//! Watches the manager's background loops, and stops them all when one ends.

use super::Manager;
use futures_util::future::BoxFuture;
use skep_model::{Error, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Runs the future `work`, and drops it as soon as `stop` is cancelled. Waiting for `work` to finish could hang,
/// because it might be waiting for a Raft write that will never be committed.
pub(super) fn run_until_cancelled(
    stop: CancellationToken,
    work: impl Future<Output = Result<()>> + Send + 'static,
) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        tokio::select! {
            ended = work => ended,
            () = stop.cancelled() => Ok(()),
        }
    })
}

/// Waits for the first of the manager's background loops to exit. Unless `stop` was cancelled, this is reported as a
/// failure and the other loops are stopped.
pub(super) async fn supervise_loops(
    mut loops: JoinSet<Result<()>>,
    raft_failed: impl Future<Output = Error>,
    stop: CancellationToken,
    failed: watch::Sender<Option<Error>>,
) {
    let reason = tokio::select! {
        ended = loops.join_next() => match ended {
            Some(Ok(Ok(()))) | None => Error::internal("a loop of the manager ended"),
            Some(Ok(Err(error))) => error,
            Some(Err(panic)) => Error::internal(format!("a loop of the manager panicked: {panic}")),
        },
        error = raft_failed => error,
        () = stop.cancelled() => {
            while loops.join_next().await.is_some() {}
            return;
        }
    };
    if !stop.is_cancelled() {
        if !Manager::is_raft_rejoin_error(&reason) {
            tracing::error!(error = %reason, "the manager has failed");
        }
        failed.send_replace(Some(reason));
        stop.cancel();
    }
    while loops.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dead_loop_is_reported_and_ends_the_others() {
        type Loop = std::pin::Pin<Box<dyn Future<Output = Result<()>> + Send>>;
        let deaths: [(Loop, &str); 3] = [
            (Box::pin(async { panic!("a bug") }), "a loop of the manager panicked"),
            (Box::pin(async { Err(Error::internal("no disk")) }), "no disk"),
            (Box::pin(async { Ok(()) }), "a loop of the manager ended"),
        ];
        for (death, expect) in deaths {
            let (failed, failure) = watch::channel(None);
            let stop = CancellationToken::new();
            let mut loops = JoinSet::new();
            let other = stop.clone();
            loops.spawn(async move {
                other.cancelled().await;
                Ok(())
            });
            loops.spawn(death);
            supervise_loops(loops, std::future::pending(), stop, failed).await;
            let reason: Option<Error> = failure.borrow().clone();
            assert!(reason.unwrap().message.starts_with(expect), "{expect}");
        }
    }
}
