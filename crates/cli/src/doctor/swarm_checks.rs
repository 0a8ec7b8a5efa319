//! Swarm checks from a manager's view: quorum, unreachable managers and nodes, clock skew and certificates. Does no
//! I/O.

use super::finding::{Finding, Severity};
use chrono::{DateTime, Utc};
use skep_api_types::alert::{Alert, AlertSettings};
use skep_api_types::node::{Node, SwarmHealth};
use skep_api_types::service::Service;
use skep_api_types::swarm::ClusterInfo;
use skep_api_types::system::SwarmInfo;
use skep_api_types::volume::VolumeCopy;

/// Maximum clock skew between nodes. More makes the timestamps in logs and events misleading.
const CLOCK_SKEW_SECONDS_MAX: i64 = 5;
/// `skep doctor` reports a node certificate that has less than this fraction of its lifetime left. Certificates are
/// renewed after 50% to 80% of their lifetime, so such a small remainder means that renewal has failed.
const CERT_LIFETIME_LEFT_MIN: f64 = 0.15;
/// The default lifetime of node certificates.
const CERT_LIFETIME_SECONDS: f64 = 90.0 * 24.0 * 3600.0;

/// The API responses that the swarm checks evaluate.
#[derive(Debug, Clone, Default)]
pub(super) struct SwarmFacts {
    /// The response of `GET /nodes`.
    pub(super) nodes: Vec<Node>,
    /// The response of `GET /skep/nodes/health`.
    pub(super) health: SwarmHealth,
    /// The response of `GET /swarm`.
    pub(super) swarm: ClusterInfo,
    /// The response of `GET /services`.
    pub(super) services: Vec<Service>,
    /// The response of `GET /skep/volumes?all=1`.
    pub(super) volumes: Vec<VolumeCopy>,
    /// The responses of `GET /skep/alerts` and `GET /skep/alerts/settings`.
    pub(super) alerts: Vec<Alert>,
    pub(super) alert_settings: AlertSettings,
    /// Describes the requests that have failed, whose responses above are empty.
    pub(super) failed_requests: Vec<String>,
}

/// Runs the swarm checks of `skep doctor`. `section` is the `Swarm` object of `/info`, and `facts` is available only on
/// a manager.
///
/// Returns nothing for a node outside a swarm, and only the membership state for a worker.
pub(super) fn run_swarm_checks(section: &SwarmInfo, facts: Option<&SwarmFacts>, now: DateTime<Utc>) -> Vec<Finding> {
    let state = &section.local_node_state;
    let error = &section.error;
    match (state.as_str(), facts) {
        ("" | "inactive", _) if error.is_empty() => Vec::new(),
        ("locked", _) => {
            let cost = "this manager neither votes nor serves swarm requests";
            vec![Finding::failed(Severity::Problem, "swarm", "locked", cost, "skep swarm unlock")]
        }
        // A lost quorum also sets `Error`, which does not name the unreachable managers.
        (_, Some(facts)) if !error.is_empty() && facts.health.leader == Some(false) => check_managers(facts),
        (_, None) if !error.is_empty() => vec![own_error_finding(error)],
        (_, Some(facts)) => {
            // A manager knows the swarm's problems even while its own agent reconnects.
            let mut found = Vec::from_iter((!error.is_empty()).then(|| own_error_finding(error)));
            found.extend(facts.failed_requests.iter().map(|failure| {
                let cost = "this report may lack problems of the swarm";
                Finding::failed(Severity::Warning, "swarm", failure, cost, "run skep doctor again")
            }));
            found.extend(check_managers(facts));
            found.extend(check_nodes(facts));
            found.extend(check_clock_skew(facts));
            found.extend(check_certificates(facts, now));
            found.extend(super::volume_checks::run_volume_checks(&facts.services, &facts.volumes));
            found.extend(super::alert_checks::run_alert_checks(&facts.alerts, &facts.alert_settings));
            found
        }
        (state, None) => {
            vec![Finding::ok("swarm", format!("{state}, a worker: run the doctor on a manager to check the swarm"))]
        }
    }
}

fn own_error_finding(error: &str) -> Finding {
    Finding::failed(Severity::Problem, "swarm", error, "this node gets no tasks", "see the daemon's log")
}

fn node_name(node: &Node) -> &str {
    hostname_or_id(&node.description.hostname, &node.id)
}

fn hostname_or_id<'a>(hostname: &'a str, id: &'a str) -> &'a str {
    if hostname.is_empty() { id } else { hostname }
}

/// Returns whether other managers reach `node`, or an empty string if it is no member of Raft.
fn reachability(node: &Node) -> &str {
    node.manager_status.as_ref().map_or("", |status| &status.reachability)
}

fn manager_address(node: &Node) -> &str {
    node.manager_status.as_ref().map_or("", |status| &status.addr)
}

/// Returns what selects a node in a command: its name, or its id if another node has that name too.
fn unique_name<'a>(facts: &SwarmFacts, node: &'a Node) -> &'a str {
    let namesakes = facts.nodes.iter().filter(|other| node_name(other) == node_name(node));
    if namesakes.count() > 1 { &node.id } else { node_name(node) }
}

/// If `node` is down, finds a ready node with its name.
fn find_replacement<'a>(facts: &'a SwarmFacts, node: &Node) -> Option<&'a Node> {
    let is_namesake = |new: &&Node| new.status.state == "ready" && node_name(new) == node_name(node);
    facts.nodes.iter().find(is_namesake).filter(|_| node.status.state == "down")
}

fn replaced_node_finding(subject: &str, old: &Node, new: &Node) -> Finding {
    let old_id = &old.id;
    let new_id = &new.id;
    let mut flags = String::new();
    for (key, value) in &old.spec.labels {
        if !new.spec.labels.contains_key(key) {
            flags.push_str(&format!(" --label-add {key}={value}"));
        }
    }
    let labels = if flags.is_empty() { flags } else { format!("skep node update{flags} {new_id}; ") };
    Finding::failed(
        Severity::Warning,
        subject,
        format!("{old_id} is down, and seems to have been replaced by {new_id}"),
        "the new node has neither its labels nor its volumes; if it was a manager, it still counts for the quorum",
        format!("if it is permanently lost: {labels}skep node rm --force {old_id}"),
    )
}

fn check_managers(facts: &SwarmFacts) -> Vec<Finding> {
    let managers = facts.nodes.iter().filter(|node| node.manager_status.is_some() || node.spec.role == "manager");
    let votes = |node: &&Node| matches!(reachability(node), "reachable" | "unreachable");
    let (voters, joining): (Vec<&Node>, Vec<&Node>) = managers.partition(votes);
    let mut found = check_quorum(facts, &voters);
    found.extend(joining.into_iter().map(|node| {
        Finding::failed(
            Severity::Warning,
            "managers",
            format!("{} is promoted, but does not vote yet", node_name(node)),
            "it does not count for the quorum",
            "wait until it has received the swarm's state; if this lasts, open 2377/tcp there and see its log",
        )
    }));
    found.extend(facts.health.ip_family_mismatches.first().map(|[node, manager]| {
        Finding::failed(
            Severity::Warning,
            "managers",
            format!("{node} and manager {manager} share no IP family"),
            &format!("{node} counts as down whenever {manager} leads"),
            format!("give {manager} an IPv4 and an IPv6 address, or run: skep node demote {manager}"),
        )
    }));
    found
}

/// Checks that the voting `managers` have a Raft quorum, and how many more of them can fail before it is lost.
fn check_quorum(facts: &SwarmFacts, managers: &[&Node]) -> Vec<Finding> {
    let is_away = |node: &&&Node| reachability(node) != "reachable";
    let away: Vec<String> = managers
        .iter()
        .filter(is_away)
        .map(|node| format!("{} ({})", unique_name(facts, node), manager_address(node)))
        .collect();
    let all = managers.len();
    let reachable = managers.len() - away.len();
    let count = if all == 1 { "1 manager".to_owned() } else { format!("{all} managers") };
    let missing = if away.is_empty() { String::new() } else { format!("; {} cannot be reached", away.join(", ")) };
    if facts.health.leader == Some(false) && reachable > all / 2 {
        return vec![Finding::failed(
            Severity::Problem,
            "managers",
            format!(
                "this manager has no contact with a leader, although {reachable} of {all} managers respond{missing}"
            ),
            "the swarm cannot be changed from here",
            "if this lasts, check that the other managers can reach this one at its advertised address on 2377/tcp",
        )];
    }
    if facts.health.leader == Some(false) {
        return vec![Finding::failed(
            Severity::Problem,
            "managers",
            format!("no majority: {reachable} of {all} answers{missing}"),
            "the swarm cannot be changed and failed tasks are not replaced; running tasks continue",
            "start the other managers; if they are permanently lost: skep swarm init --force-new-cluster here",
        )];
    }
    // A quorum needs more than half of the managers.
    let spare = reachable.saturating_sub(all / 2 + 1);
    let cost = match spare {
        0 => "if one more manager fails, the swarm loses its quorum".to_owned(),
        spare => format!("{spare} more may fail without losing the quorum"),
    };
    if !away.is_empty() {
        let names: Vec<&str> = managers.iter().filter(is_away).map(|node| unique_name(facts, node)).collect();
        let remedy = format!(
            "start skep there and open 2377/tcp; if the node is permanently lost: skep node rm --force {}",
            names.join(" ")
        );
        let found = format!("{} of {count} cannot be reached", away.join(", "));
        return vec![Finding::failed(Severity::Warning, "managers", found, &cost, remedy)];
    }
    let is_explained = |pair: &&[String; 2]| facts.health.ip_family_mismatches.contains(pair);
    if let Some([one, other]) = facts.health.separated_managers.iter().find(|pair| !is_explained(pair)) {
        return vec![Finding::failed(
            Severity::Warning,
            "managers",
            format!("{one} cannot reach {other}"),
            "if the leader fails, the others may not elect a new one",
            format!("let {one} connect to port 2377/tcp at the address that {other} advertises, or demote one of them"),
        )];
    }
    if all == 2 {
        return vec![Finding::failed(
            Severity::Warning,
            "managers",
            count,
            &cost,
            "add a third manager: skep node promote NAME",
        )];
    }
    vec![Finding::ok("managers", if all == 1 { count } else { format!("{count}, all answer") })]
}

fn check_nodes(facts: &SwarmFacts) -> Vec<Finding> {
    let mut all = 0;
    let mut found = Vec::new();
    for node in facts.nodes.iter() {
        all += 1;
        let state = &node.status.state;
        let message = &node.status.message;
        let subject = format!("node {}", node_name(node));
        let name = unique_name(facts, node);
        if state == "ready" {
            if !message.is_empty() {
                let cost = "the swarm cannot use the machine that this names, or not for every service";
                found.push(Finding::failed(
                    Severity::Warning,
                    &subject,
                    message,
                    cost,
                    format!("skep node inspect {name}"),
                ));
            }
            continue;
        }
        if let Some(new) = find_replacement(facts, node) {
            found.push(replaced_node_finding(&subject, node, new));
            continue;
        }
        let reason = if message.is_empty() { String::new() } else { format!(" ({message})") };
        found.push(Finding::failed(
            Severity::Warning,
            &subject,
            format!("{state}{reason}"),
            "its tasks are rescheduled to other nodes that have capacity",
            format!("start skep there; if the node is permanently lost: skep node rm {name}"),
        ));
    }
    if found.is_empty() {
        found.push(Finding::ok("nodes", format!("{all}, all ready")));
    }
    found
}

/// Reports nodes whose clock differs too much from this manager's. The check cannot tell which of the two clocks is
/// wrong.
fn check_clock_skew(facts: &SwarmFacts) -> Vec<Finding> {
    let apart = facts.health.nodes.iter().filter_map(|node| {
        let ahead = node.clock_ahead_seconds.filter(|ahead| ahead.abs() > CLOCK_SKEW_SECONDS_MAX)?;
        let way = if ahead > 0 { "ahead of" } else { "behind" };
        Some(Finding::failed(
            Severity::Warning,
            &format!("clock of {}", hostname_or_id(&node.hostname, &node.id)),
            format!("{} s {way} this manager's", ahead.abs()),
            "timestamps in logs and events are misleading; with an hour of skew, certificates are rejected",
            "set the wrong clock, and enable time synchronisation",
        ))
    });
    apart.collect()
}

fn check_certificates(facts: &SwarmFacts, now: DateTime<Utc>) -> Vec<Finding> {
    let life_ns = facts.swarm.spec.ca_config.node_cert_expiry;
    let life = if life_ns > 0 { life_ns as f64 / 1e9 } else { CERT_LIFETIME_SECONDS };
    let ending = facts.health.nodes.iter().filter_map(|node| {
        let until = DateTime::parse_from_rfc3339(node.certificate_expiry.as_ref()?).ok()?.with_timezone(&Utc);
        let left = (until - now).num_seconds();
        if left as f64 > life * CERT_LIFETIME_LEFT_MIN {
            return None;
        }
        let found = match left {
            ..=0 => format!("ended {}", until.format("%Y-%m-%d %H:%M UTC")),
            _ => format!("ends {} and is not renewed", until.format("%Y-%m-%d %H:%M UTC")),
        };
        Some(Finding::failed(
            Severity::Warning,
            &format!("certificate of {}", hostname_or_id(&node.hostname, &node.id)),
            found,
            "a node with an expired certificate cannot connect to the swarm",
            "check that the node reaches a manager and restart its daemon; after expiry, run skep swarm leave there and rejoin",
        ))
    });
    ending.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn facts() -> SwarmFacts {
        let node = |name: &str, reachable: &str| {
            json!({"ID": name, "Description": {"Hostname": name}, "Status": {"State": "ready"},
                "ManagerStatus": {"Reachability": reachable, "Addr": "10.0.0.1:2377"}})
        };
        let health = |name: &str| json!({"ID": name, "Hostname": name, "ClockAheadSeconds": 0, "CertificateExpiry": "2027-03-01T00:00:00Z"});
        SwarmFacts {
            nodes: decode_test_json(json!([node("n1", "reachable"), node("n2", "reachable"), node("n3", "reachable")])),
            health: decode_test_json(json!({"Leader": true, "Nodes": [health("n1"), health("n2"), health("n3")]})),
            swarm: decode_test_json(json!({"Spec": {"CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000_u64}}})),
            ..SwarmFacts::default()
        }
    }

    /// Asserts the findings that are not ok, as `level subject: found`.
    fn check(change: impl FnOnce(&mut SwarmFacts), expect: &[&str]) {
        let mut facts = facts();
        change(&mut facts);
        let now = "2026-12-24T00:00:00Z".parse().unwrap();
        let found = run_swarm_checks(&decode_test_json(json!({"LocalNodeState": "active"})), Some(&facts), now);
        let bad: Vec<String> = found
            .iter()
            .filter(|finding| finding.level != Severity::Ok)
            .map(|finding| format!("{} {}: {}", finding.level.as_str(), finding.subject, finding.found))
            .collect();
        assert_eq!(bad, expect);
        assert!(found.iter().all(|finding| finding.level == Severity::Ok || !finding.remedy.is_empty()), "{found:?}");
    }

    #[test]
    fn a_whole_swarm_has_nothing_to_say() {
        check(|_| {}, &[]);
        assert_eq!(run_swarm_checks(&decode_test_json(json!({"LocalNodeState": "inactive"})), None, Utc::now()), []);
    }

    #[test]
    fn managers_and_nodes_that_are_away_are_named() {
        let away = |facts: &mut SwarmFacts, at: usize| {
            facts.nodes[at].manager_status.as_mut().unwrap().reachability = "unreachable".into();
        };
        check(|facts| away(facts, 2), &["warning managers: n3 (10.0.0.1:2377) of 3 managers cannot be reached"]);
        check(
            |facts| {
                away(facts, 1);
                away(facts, 2);
                facts.health.leader = Some(false);
            },
            &[
                "problem managers: no majority: 1 of 3 answers; n2 (10.0.0.1:2377), n3 (10.0.0.1:2377) cannot be reached",
            ],
        );
        check(
            |facts| facts.health.leader = Some(false),
            &["problem managers: this manager has no contact with a leader, although 3 of 3 managers respond"],
        );
        check(
            |facts| facts.nodes[1].status = decode_test_json(json!({"State": "down", "Message": "heartbeat failure"})),
            &["warning node n2: down (heartbeat failure)"],
        );
        check(|facts| facts.nodes.truncate(2), &["warning managers: 2 managers"]);
    }

    #[test]
    fn a_replaced_node_is_named_by_its_id_and_its_labels_are_offered() {
        let mut facts = facts();
        facts.nodes[1].description.hostname = "n3".into();
        facts.nodes[2].id = "old".into();
        facts.nodes[2].status.state = "down".into();
        facts.nodes[2].spec = decode_test_json(json!({"Labels": {"disk": "ssd"}}));
        facts.nodes[2].manager_status.as_mut().unwrap().reachability = "unreachable".into();
        assert!(check_managers(&facts)[0].remedy.ends_with("node rm --force old"));
        let found = &check_nodes(&facts)[0];
        assert_eq!(found.found, "old is down, and seems to have been replaced by n2");
        assert!(found.remedy.ends_with("skep node update --label-add disk=ssd n2; skep node rm --force old"));
    }

    #[test]
    fn the_leaders_warning_about_a_ready_node_is_shown() {
        check(|facts| facts.nodes[1].status.message = "it has a copy".into(), &["warning node n2: it has a copy"]);
    }

    #[test]
    fn only_voters_count_as_managers() {
        for status in [None, decode_test_json(json!({"Reachability": "unknown"}))] {
            check(
                |facts| {
                    facts.nodes[2].spec = decode_test_json(json!({"Role": "manager"}));
                    facts.nodes[2].manager_status = status;
                },
                &["warning managers: 2 managers", "warning managers: n3 is promoted, but does not vote yet"],
            );
        }
    }

    #[test]
    fn clocks_and_certificates_are_looked_at() {
        check(
            |facts| facts.health.nodes[1].clock_ahead_seconds = Some(-93),
            &["warning clock of n2: 93 s behind this manager's"],
        );
        check(
            |facts| facts.health.nodes[0].certificate_expiry = Some("2026-12-30T00:00:00Z".into()),
            &["warning certificate of n1: ends 2026-12-30 00:00 UTC and is not renewed"],
        );
    }

    #[test]
    fn a_lost_quorum_names_the_unreachable_managers_despite_a_swarm_error() {
        let mut facts = facts();
        facts.health.leader = Some(false);
        facts.nodes[2].manager_status.as_mut().unwrap().reachability = "unreachable".into();
        let section = decode_test_json(json!({"LocalNodeState": "active", "Error": "no leader"}));
        let found = run_swarm_checks(&section, Some(&facts), Utc::now());
        assert!(found[0].found.contains("n3 (10.0.0.1:2377) cannot be reached"), "{found:?}");
    }

    #[test]
    fn an_error_of_the_managers_own_agent_hides_no_problem_of_the_swarm() {
        let alerts = decode_test_json(json!([{"Kind": "stale-directory", "Subject": "service db"}]));
        let section = decode_test_json(json!({"LocalNodeState": "active", "Error": "the manager closed the session"}));
        let mut found = run_swarm_checks(&section, Some(&SwarmFacts { alerts, ..facts() }), DateTime::UNIX_EPOCH);
        found.retain(|finding| finding.level == Severity::Problem);
        assert_eq!(found.into_iter().map(|finding| finding.subject).collect::<Vec<_>>(), ["swarm", "service db"]);
    }

    #[test]
    fn a_failed_request_is_not_taken_for_a_healthy_swarm() {
        check(|facts| facts.failed_requests.push("cannot read /nodes".into()), &["warning swarm: cannot read /nodes"]);
    }
}
