//! Adds up the nodes' records of a subject.

use super::{MINUTES, QUARTERS, Usage};
use futures_util::StreamExt;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::history::USAGE_PATH;
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time that nodes get to store a period after its end.
const SETTLING_SECONDS: u64 = 5;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_NODES_MAX: usize = 16;

/// The periods with the numbers from `first` to `last`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Periods {
    pub step_seconds: u64,
    pub first: u64,
    pub last: u64,
}

impl Periods {
    /// Returns the finished periods between two Unix times, in the finest tier that reaches back far enough.
    pub fn covering(since: u64, until: u64, now: u64) -> Self {
        let is_recent = now.saturating_sub(since) < MINUTES.step_seconds * (MINUTES.periods - 1);
        let tier = if is_recent { MINUTES } else { QUARTERS };
        let step_seconds = tier.step_seconds;
        let unfinished = now.saturating_sub(SETTLING_SECONDS) / step_seconds;
        let first = (since / step_seconds).max(unfinished.saturating_sub(tier.periods));
        Self { step_seconds, first, last: until.div_ceil(step_seconds).min(unfinished).saturating_sub(1) }
    }
}

#[derive(Debug, Default)]
pub struct UsageReport {
    /// By the number of the period. One without any record is left out.
    pub usage: BTreeMap<u64, Usage>,
    /// An error for each node whose share is missing.
    pub failures: Vec<Error>,
}

/// Asks the `nodes` that keep a history for their share of `subject`.
pub async fn collect_usage(control: &ControlApi, nodes: &[NodeId], subject: &str, periods: Periods) -> UsageReport {
    let clients = nodes.iter().map(|node| NodeClient::new(control, node));
    let recording = clients.filter(|client| client.has_level(FeatureLevel::HISTORY));
    let requests = Vec::from_iter(recording.map(|client| request_share(client, subject, periods)));
    let mut shares = futures_util::stream::iter(requests).buffer_unordered(CONCURRENT_NODES_MAX);
    let mut report = UsageReport::default();
    while let Some(share) = shares.next().await {
        match share {
            Ok(records) => {
                let asked = records.iter().filter(|(period, _)| (periods.first..=periods.last).contains(period));
                asked.for_each(|(period, usage)| report.usage.entry(*period).or_default().add_share(usage));
            }
            Err(error) => report.failures.push(error),
        }
    }
    report
}

async fn request_share(client: NodeClient<'_>, subject: &str, periods: Periods) -> Result<Vec<(u64, Usage)>> {
    let [step, first, last] = [periods.step_seconds, periods.first, periods.last].map(|number| number.to_string());
    let query = [("subject", subject), ("step", &step), ("first", &first), ("last", &last)];
    let response = tokio::time::timeout(NODE_TIMEOUT, client.get(USAGE_PATH, &query)).await;
    response.unwrap_or_else(|_| Err(client.name_in_error(Error::unavailable("it did not respond in time"))))
}
