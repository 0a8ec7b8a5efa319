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
/// Keeps the URL short.
const SUBJECTS_PER_REQUEST_MAX: usize = 200;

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

    /// Returns the quarters of an hour of the last day, including the present one.
    pub fn last_day(now: u64) -> Self {
        let step_seconds = QUARTERS.step_seconds;
        let last = now / step_seconds;
        Self { step_seconds, first: last.saturating_sub(24 * 3600 / step_seconds - 1), last }
    }
}

/// By the number of the period. One without any record is left out.
pub type UsageByPeriod = BTreeMap<u64, Usage>;
/// The records of one node, by subject.
pub type NodeRecords = BTreeMap<String, Vec<(u64, Usage)>>;

#[derive(Debug, Default)]
pub struct UsageReport {
    pub groups: BTreeMap<String, UsageByPeriod>,
    /// An error for each node whose share is missing.
    pub failures: Vec<Error>,
}

/// Asks the `nodes` for their shares of the subjects, and adds up those of each group. `groups` has the group of each
/// subject.
pub async fn collect_usage(
    control: &ControlApi,
    nodes: &[NodeId],
    groups: &BTreeMap<String, String>,
    periods: Periods,
) -> UsageReport {
    let subjects = Vec::from_iter(groups.keys().map(String::as_str));
    let requests =
        Vec::from_iter(nodes.iter().map(|node| request_share(NodeClient::new(control, node), &subjects, periods)));
    let mut shares = futures_util::stream::iter(requests).buffer_unordered(CONCURRENT_NODES_MAX);
    let mut report = UsageReport::default();
    while let Some(share) = shares.next().await {
        let records = share.unwrap_or_else(|error| {
            report.failures.push(error);
            NodeRecords::new()
        });
        for (group, records) in records.iter().filter_map(|(subject, records)| Some((groups.get(subject)?, records))) {
            let sums = report.groups.entry(group.clone()).or_default();
            let asked = records.iter().filter(|(period, _)| (periods.first..=periods.last).contains(period));
            asked.for_each(|(period, usage)| sums.entry(*period).or_default().add_share(usage));
        }
    }
    report
}

async fn request_share(client: NodeClient<'_>, subjects: &[&str], periods: Periods) -> Result<NodeRecords> {
    if !client.has_level(FeatureLevel::HISTORY) {
        return Err(client.name_in_error(Error::unavailable("it keeps no history before skep 0.5")));
    }
    let [step, first, last] = [periods.step_seconds, periods.first, periods.last].map(|number| number.to_string());
    let mut records = NodeRecords::new();
    for some in subjects.chunks(SUBJECTS_PER_REQUEST_MAX) {
        let mut query = vec![("step", step.as_str()), ("first", &first), ("last", &last)];
        query.extend(some.iter().map(|subject| ("subject", *subject)));
        let response = tokio::time::timeout(NODE_TIMEOUT, client.get::<NodeRecords>(USAGE_PATH, &query)).await;
        let late = |_| Err(client.name_in_error(Error::unavailable("it did not respond in time")));
        records.extend(response.unwrap_or_else(late)?);
    }
    Ok(records)
}
