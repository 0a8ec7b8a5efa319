//! Swarm checks from a manager's view: quorum, unreachable managers and nodes, clock skew and certificates. Does no
//! I/O.

use super::finding::{Finding, Severity};
use crate::table_cell::format_cell;
use chrono::{DateTime, Utc};
use serde_json::Value;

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
    pub(super) nodes: Value,
    /// The response of `GET /skep/nodes/health`.
    pub(super) health: Value,
    /// The response of `GET /swarm`.
    pub(super) swarm: Value,
    /// The response of `GET /services`.
    pub(super) services: Value,
    /// The response of `GET /skep/volumes?all=1`.
    pub(super) volumes: Value,
    /// The responses of `GET /skep/alerts` and `GET /skep/alerts/settings`.
    pub(super) alerts: Value,
    pub(super) alert_settings: Value,
}

/// Runs the swarm checks of `skep doctor`. `section` is the `Swarm` object of `/info`, and `facts` is available only on
/// a manager.
///
/// Returns nothing for a node outside a swarm, and only the membership state for a worker.
pub(super) fn run_swarm_checks(section: &Value, facts: Option<&SwarmFacts>, now: DateTime<Utc>) -> Vec<Finding> {
    let state = format_cell(&section["LocalNodeState"]);
    let error = format_cell(&section["Error"]);
    match (state.as_str(), facts) {
        ("" | "inactive", _) if error.is_empty() => Vec::new(),
        ("locked", _) => {
            let cost = "this manager neither votes nor serves swarm requests";
            vec![Finding::failed(Severity::Problem, "swarm", "locked", cost, "skep swarm unlock")]
        }
        // A lost quorum also sets `Error`, which does not name the unreachable managers.
        (_, Some(facts)) if !error.is_empty() && facts.health["Leader"] == false => check_managers(facts),
        (_, _) if !error.is_empty() => {
            let cost = "this node gets no tasks";
            vec![Finding::failed(Severity::Problem, "swarm", error, cost, "see the daemon's log")]
        }
        (_, Some(facts)) => {
            let mut found = check_managers(facts);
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

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn node_name(node: &Value) -> String {
    let host =
        format_cell(if node["Hostname"].is_null() { &node["Description"]["Hostname"] } else { &node["Hostname"] });
    if host.is_empty() { format_cell(&node["ID"]) } else { host }
}

/// Returns what selects a node in a command: its name, or its id if another node has that name too.
fn unique_name(facts: &SwarmFacts, node: &Value) -> String {
    let namesakes = array_items(&facts.nodes).filter(|other| node_name(other) == node_name(node));
    if namesakes.count() > 1 { format_cell(&node["ID"]) } else { node_name(node) }
}

/// If `node` is down, finds a ready node with its name.
fn find_replacement<'a>(facts: &'a SwarmFacts, node: &Value) -> Option<&'a Value> {
    let is_namesake = |new: &&Value| new["Status"]["State"] == "ready" && node_name(new) == node_name(node);
    array_items(&facts.nodes).find(is_namesake).filter(|_| node["Status"]["State"] == "down")
}

fn replaced_node_finding(subject: &str, old: &Value, new: &Value) -> Finding {
    let old_id = format_cell(&old["ID"]);
    let new_id = format_cell(&new["ID"]);
    let mut flags = String::new();
    for (key, value) in old["Spec"]["Labels"].as_object().into_iter().flatten() {
        if new["Spec"]["Labels"][key].is_null() {
            flags.push_str(&format!(" --label-add {key}={}", format_cell(value)));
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
    let managers =
        array_items(&facts.nodes).filter(|node| node["ManagerStatus"].is_object() || node["Spec"]["Role"] == "manager");
    let votes =
        |node: &&Value| matches!(node["ManagerStatus"]["Reachability"].as_str(), Some("reachable" | "unreachable"));
    let (voters, joining): (Vec<&Value>, Vec<&Value>) = managers.partition(votes);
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
    found
}

/// Checks that the voting `managers` have a Raft quorum, and how many more of them can fail before it is lost.
fn check_quorum(facts: &SwarmFacts, managers: &[&Value]) -> Vec<Finding> {
    let is_away = |node: &&&Value| node["ManagerStatus"]["Reachability"] != "reachable";
    let away: Vec<String> = managers
        .iter()
        .filter(is_away)
        .map(|node| format!("{} ({})", unique_name(facts, node), format_cell(&node["ManagerStatus"]["Addr"])))
        .collect();
    let all = managers.len();
    let reachable = managers.len() - away.len();
    let count = if all == 1 { "1 manager".to_owned() } else { format!("{all} managers") };
    let missing = if away.is_empty() { String::new() } else { format!("; {} cannot be reached", away.join(", ")) };
    if facts.health["Leader"] == false && reachable > all / 2 {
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
    if facts.health["Leader"] == false {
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
        let names: Vec<String> = managers.iter().filter(is_away).map(|node| unique_name(facts, node)).collect();
        let remedy = format!(
            "start skep there and open 2377/tcp; if the node is permanently lost: skep node rm --force {}",
            names.join(" ")
        );
        let found = format!("{} of {count} cannot be reached", away.join(", "));
        return vec![Finding::failed(Severity::Warning, "managers", found, &cost, remedy)];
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
    for node in array_items(&facts.nodes) {
        all += 1;
        let state = format_cell(&node["Status"]["State"]);
        let message = format_cell(&node["Status"]["Message"]);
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
        let reason = if message.is_empty() { message } else { format!(" ({message})") };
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
    let apart = array_items(&facts.health["Nodes"]).filter_map(|node| {
        let ahead = node["ClockAheadSeconds"].as_i64().filter(|ahead| ahead.abs() > CLOCK_SKEW_SECONDS_MAX)?;
        let way = if ahead > 0 { "ahead of" } else { "behind" };
        Some(Finding::failed(
            Severity::Warning,
            &format!("clock of {}", node_name(node)),
            format!("{} s {way} this manager's", ahead.abs()),
            "timestamps in logs and events are misleading; with an hour of skew, certificates are rejected",
            "set the wrong clock, and enable time synchronisation",
        ))
    });
    apart.collect()
}

fn check_certificates(facts: &SwarmFacts, now: DateTime<Utc>) -> Vec<Finding> {
    let life = facts.swarm["Spec"]["CAConfig"]["NodeCertExpiry"].as_f64().filter(|life| *life > 0.0);
    let life = life.map_or(CERT_LIFETIME_SECONDS, |nanoseconds| nanoseconds / 1e9);
    let ending = array_items(&facts.health["Nodes"]).filter_map(|node| {
        let until = DateTime::parse_from_rfc3339(node["CertificateExpiry"].as_str()?).ok()?.with_timezone(&Utc);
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
            &format!("certificate of {}", node_name(node)),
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
    use serde_json::json;

    fn facts() -> SwarmFacts {
        let node = |name: &str, reachable: &str| {
            json!({"ID": name, "Description": {"Hostname": name}, "Status": {"State": "ready"},
                "ManagerStatus": {"Reachability": reachable, "Addr": "10.0.0.1:2377"}})
        };
        let health = |name: &str| json!({"ID": name, "Hostname": name, "ClockAheadSeconds": 0, "CertificateExpiry": "2027-03-01T00:00:00Z"});
        SwarmFacts {
            nodes: json!([node("n1", "reachable"), node("n2", "reachable"), node("n3", "reachable")]),
            health: json!({"Leader": true, "Nodes": [health("n1"), health("n2"), health("n3")]}),
            swarm: json!({"Spec": {"CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000_u64}}}),
            ..SwarmFacts::default()
        }
    }

    /// Asserts the findings that are not ok, as `level subject: found`.
    fn check(change: impl FnOnce(&mut SwarmFacts), expect: &[&str]) {
        let mut facts = facts();
        change(&mut facts);
        let now = "2026-12-24T00:00:00Z".parse().unwrap();
        let found = run_swarm_checks(&json!({"LocalNodeState": "active"}), Some(&facts), now);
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
        assert_eq!(run_swarm_checks(&json!({"LocalNodeState": "inactive"}), None, Utc::now()), []);
    }

    #[test]
    fn managers_and_nodes_that_are_away_are_named() {
        let away = |facts: &mut SwarmFacts, at: usize| {
            facts.nodes[at]["ManagerStatus"]["Reachability"] = "unreachable".into();
        };
        check(|facts| away(facts, 2), &["warning managers: n3 (10.0.0.1:2377) of 3 managers cannot be reached"]);
        check(
            |facts| {
                away(facts, 1);
                away(facts, 2);
                facts.health["Leader"] = false.into();
            },
            &[
                "problem managers: no majority: 1 of 3 answers; n2 (10.0.0.1:2377), n3 (10.0.0.1:2377) cannot be reached",
            ],
        );
        check(
            |facts| facts.health["Leader"] = false.into(),
            &["problem managers: this manager has no contact with a leader, although 3 of 3 managers respond"],
        );
        check(
            |facts| facts.nodes[1]["Status"] = json!({"State": "down", "Message": "heartbeat failure"}),
            &["warning node n2: down (heartbeat failure)"],
        );
        check(|facts| facts.nodes = json!([facts.nodes[0], facts.nodes[1]]), &["warning managers: 2 managers"]);
    }

    #[test]
    fn a_replaced_node_is_named_by_its_id_and_its_labels_are_offered() {
        let mut facts = facts();
        facts.nodes[1]["Description"]["Hostname"] = "n3".into();
        facts.nodes[2]["ID"] = "old".into();
        facts.nodes[2]["Status"]["State"] = "down".into();
        facts.nodes[2]["Spec"] = json!({"Labels": {"disk": "ssd"}});
        facts.nodes[2]["ManagerStatus"]["Reachability"] = "unreachable".into();
        assert!(check_managers(&facts)[0].remedy.ends_with("node rm --force old"));
        let found = &check_nodes(&facts)[0];
        assert_eq!(found.found, "old is down, and seems to have been replaced by n2");
        assert!(found.remedy.ends_with("skep node update --label-add disk=ssd n2; skep node rm --force old"));
    }

    #[test]
    fn the_leaders_warning_about_a_ready_node_is_shown() {
        check(
            |facts| facts.nodes[1]["Status"]["Message"] = "it has a copy".into(),
            &["warning node n2: it has a copy"],
        );
    }

    #[test]
    fn only_voters_count_as_managers() {
        for status in [Value::Null, json!({"Reachability": "unknown"})] {
            check(
                |facts| {
                    facts.nodes[2]["Spec"] = json!({"Role": "manager"});
                    facts.nodes[2]["ManagerStatus"] = status;
                },
                &["warning managers: 2 managers", "warning managers: n3 is promoted, but does not vote yet"],
            );
        }
    }

    #[test]
    fn clocks_and_certificates_are_looked_at() {
        check(
            |facts| facts.health["Nodes"][1]["ClockAheadSeconds"] = json!(-93),
            &["warning clock of n2: 93 s behind this manager's"],
        );
        check(
            |facts| facts.health["Nodes"][0]["CertificateExpiry"] = "2026-12-30T00:00:00Z".into(),
            &["warning certificate of n1: ends 2026-12-30 00:00 UTC and is not renewed"],
        );
    }

    #[test]
    fn a_lost_quorum_names_the_unreachable_managers_despite_a_swarm_error() {
        let mut facts = facts();
        facts.health["Leader"] = json!(false);
        facts.nodes[2]["ManagerStatus"]["Reachability"] = json!("unreachable");
        let section = json!({"LocalNodeState": "active", "Error": "no leader"});
        let found = run_swarm_checks(&section, Some(&facts), Utc::now());
        assert!(found[0].found.contains("n3 (10.0.0.1:2377) cannot be reached"), "{found:?}");
    }
}
