//! Finds out whether plain VXLAN passes between all nodes that use the link.

use crate::{Client, CommandResult};
use skep_api_types::network::NetworkVerifyResponse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why the link must stay.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    NoReport(String),
    NeedsLink([String; 2]),
}

/// Collects the reports of the `ready` nodes while they probe their plain paths.
pub(super) async fn find_obstacle(manager: &Client, ready: BTreeSet<String>) -> CommandResult<Option<Obstacle>> {
    let started = Instant::now();
    let mut evidence = Evidence { ready, ..Evidence::default() };
    loop {
        let is_last_try = started.elapsed() >= TIMEOUT;
        let all: NetworkVerifyResponse = manager.get_decoded("/skep/networks/verify?all=1").await?;
        all.nodes.iter().flatten().for_each(|report| evidence.add(report));
        let obstacle = evidence.obstacle();
        if obstacle.is_none() || is_last_try {
            return Ok(obstacle);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A busy node misses reports and probes, so only a probe that has passed clears a pair.
#[derive(Default)]
struct Evidence {
    ready: BTreeSet<String>,
    reported: BTreeSet<String>,
    linked: BTreeSet<[String; 2]>,
    plain: BTreeSet<[String; 2]>,
}

impl Evidence {
    fn add(&mut self, report: &NetworkVerifyResponse) {
        if report.error.is_some() {
            return;
        }
        self.reported.insert(report.hostname.clone());
        for peer in report.link.peers.iter().filter(|peer| self.ready.contains(&peer.hostname)) {
            let pair = [report.hostname.clone(), peer.hostname.clone()];
            if peer.plain_responds {
                self.plain.insert(pair);
            } else if peer.encrypted && !peer.failed {
                self.linked.insert(pair);
            }
        }
    }

    fn obstacle(&self) -> Option<Obstacle> {
        let pair = self.linked.difference(&self.plain).next().cloned().map(Obstacle::NeedsLink);
        pair.or_else(|| self.ready.difference(&self.reported).next().cloned().map(Obstacle::NoReport))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn obstacle_after(reports: &[Value]) -> Option<Obstacle> {
        let mut evidence = Evidence { ready: ["a".to_owned(), "b".to_owned()].into(), ..Evidence::default() };
        reports.iter().for_each(|report| evidence.add(&serde_json::from_value(report.clone()).unwrap()));
        evidence.obstacle()
    }

    fn report(from: &str, to: &str, state: &str) -> Value {
        json!({"Hostname": from, "Link": {"Peers": [{"Hostname": to, "Encrypted": true, state: true}]}})
    }

    #[test]
    fn a_missed_probe_or_report_does_not_clear_a_pair() {
        let passed = report("a", "b", "PlainResponds");
        let needs_link = Some(Obstacle::NeedsLink(["b".into(), "a".into()]));
        let silent = json!({"Hostname": "b", "Error": "timeout"});
        assert_eq!(obstacle_after(&[passed.clone(), silent]), Some(Obstacle::NoReport("b".into())));
        assert_eq!(obstacle_after(&[passed, report("b", "a", "Encrypted"), report("b", "a", "Failed")]), needs_link);
    }

    #[test]
    fn pairs_with_a_plain_path_or_without_a_link_and_nodes_that_are_down_are_no_obstacle() {
        let reports = [report("a", "b", "Encrypted"), report("a", "b", "PlainResponds"), report("b", "a", "Failed")];
        assert_eq!(obstacle_after(&[reports.as_slice(), &[report("a", "down", "Encrypted")]].concat()), None);
    }
}
