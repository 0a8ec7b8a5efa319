//! Merges the logs of several tasks in time order.
//!
//! Each log is already in order, so the merge holds only the next line of each. It must wait for that line, though. A
//! log therefore leaves the merge when it stalls or reaches the present, and the rest of its lines follow in the order
//! of their arrival once the merge has ended.

use bytes::Bytes;
use skep_model::Timestamp;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Maximum number of lines that one log reads ahead of the merge.
const READ_AHEAD_LINES_MAX: usize = 64;

type TimedLine = (Timestamp, Bytes);

/// Collects the logs to merge, and then merges them.
pub(crate) struct LogMerge {
    inputs: Vec<mpsc::Receiver<TimedLine>>,
    output: mpsc::Sender<Bytes>,
    /// Dropped when the merge ends.
    running: watch::Sender<()>,
    /// For logs that are followed, the time from which their lines are not merged.
    live_from: Option<Timestamp>,
}

/// Takes the lines of one log.
pub(crate) struct LogMergeInput {
    /// `None` once the log has left the merge.
    merged: Option<mpsc::Sender<TimedLine>>,
    output: mpsc::Sender<Bytes>,
    merge_running: watch::Receiver<()>,
    live_from: Option<Timestamp>,
}

impl LogMerge {
    pub(crate) fn new(output: mpsc::Sender<Bytes>, live_from: Option<Timestamp>) -> Self {
        Self { inputs: Vec::new(), output, running: watch::Sender::new(()), live_from }
    }

    /// Adds a log to the merge.
    pub(crate) fn add_input(&mut self) -> LogMergeInput {
        let (sender, receiver) = mpsc::channel(READ_AHEAD_LINES_MAX);
        self.inputs.push(receiver);
        LogMergeInput { merged: Some(sender), ..self.unmerged_input() }
    }

    /// Returns an input whose lines follow the merged ones.
    pub(crate) fn unmerged_input(&self) -> LogMergeInput {
        let merge_running = self.running.subscribe();
        LogMergeInput { merged: None, output: self.output.clone(), merge_running, live_from: self.live_from }
    }

    /// Sends the lines in time order, until every log has ended or left the merge, or the output is closed.
    pub(crate) async fn run(mut self) {
        let mut next_lines = BinaryHeap::new();
        for (index, input) in self.inputs.iter_mut().enumerate() {
            next_lines.extend(input.recv().await.map(|(at, line)| Reverse((at, index, line))));
        }
        while let Some(Reverse((_, index, line))) = next_lines.pop() {
            if self.output.send(line).await.is_err() {
                return;
            }
            next_lines.extend(self.inputs[index].recv().await.map(|(at, line)| Reverse((at, index, line))));
        }
    }
}

impl LogMergeInput {
    /// Sends a line that was written `at`. Returns `false` if the output is closed.
    pub(crate) async fn send(&mut self, at: Timestamp, line: Bytes) -> bool {
        if self.live_from.is_some_and(|from| at >= from) {
            self.leave_merge();
        }
        if let Some(merged) = &self.merged {
            return merged.send((at, line)).await.is_ok();
        }
        // Nothing is ever sent on this channel, so it returns when the merge has ended.
        let _ended = self.merge_running.changed().await;
        self.output.send(line).await.is_ok()
    }

    /// Awaits `work`, and leaves the merge if that takes longer than `timeout`, so that the other logs can go on.
    pub(crate) async fn wait_for<T>(&mut self, timeout: Duration, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        if self.merged.is_some() {
            match tokio::time::timeout(timeout, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.leave_merge(),
            }
        }
        work.await
    }

    /// Stops the merge from waiting for this log.
    pub(crate) fn leave_merge(&mut self) {
        self.merged = None;
    }

    /// Returns another input whose lines follow the merged ones.
    pub(crate) fn unmerged_input(&self) -> Self {
        Self { merged: None, output: self.output.clone(), merge_running: self.merge_running.clone(), ..*self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Merges logs whose lines are their own times, and returns the first `count` lines. The first log never ends.
    async fn merged(logs: Vec<Vec<i64>>, live_from: Option<i64>, count: usize) -> Vec<i64> {
        let (output, mut lines) = mpsc::channel(1);
        let mut merge = LogMerge::new(output, live_from.map(Timestamp));
        for (index, log) in logs.into_iter().enumerate() {
            let mut input = merge.add_input();
            tokio::spawn(async move {
                for at in log {
                    input.send(Timestamp(at), at.to_string().into()).await;
                }
                if index == 0 {
                    input.wait_for(Duration::from_millis(1), std::future::pending::<()>()).await;
                }
            });
        }
        tokio::spawn(merge.run());
        let mut times = Vec::new();
        while times.len() < count {
            times.push(std::str::from_utf8(&lines.recv().await.unwrap()).unwrap().parse().unwrap());
        }
        times
    }

    #[tokio::test]
    async fn long_logs_are_merged_and_a_stalled_one_holds_up_nothing() {
        let logs = vec![vec![0], (1..500).step_by(2).collect(), (2..500).step_by(2).collect(), vec![]];
        assert_eq!(merged(logs, None, 500).await, (0..500).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn live_lines_follow_all_earlier_ones() {
        assert_eq!(merged(vec![vec![1, 10, 11], vec![2, 3]], Some(10), 5).await, [1, 2, 3, 10, 11]);
    }
}
