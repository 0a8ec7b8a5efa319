//! The checks of `skep doctor` for the volumes of swarm services, based on a manager's API responses. Does no I/O.

use super::finding::{Finding, Severity};
use skep_api_types::service::Service;
use skep_api_types::volume::VolumeCopy;

pub(super) fn run_volume_checks(services: &[Service], volumes: &[VolumeCopy]) -> Vec<Finding> {
    let risks = services.iter().filter_map(check_concurrent_writers);
    let copies = volumes.iter();
    risks
        .chain(copies.filter_map(|copy| {
            check_volume_copy(copy).or_else(|| check_standby(copy)).or_else(|| check_old_copy(copy))
        }))
        .collect()
}

fn check_standby(copy: &VolumeCopy) -> Option<Finding> {
    let service = copy.services.first()?;
    let standby = copy.standby.as_ref()?;
    Some(Finding::failed(
        Severity::Warning,
        &format!("standby of volume {}", copy.name),
        standby.problems.first().or_else(|| standby.risks.first())?,
        "the loss of one node would cost more data or time than planned",
        format!("skep service why {service}"),
    ))
}

fn check_old_copy(copy: &VolumeCopy) -> Option<Finding> {
    if !copy.is_old_copy {
        return None;
    }
    let name = &copy.name;
    let node = &copy.node;
    let size = copy.size.map_or_else(|| "space".to_owned(), skep_units::size::format_decimal);
    Some(Finding::failed(
        Severity::Warning,
        &format!("old copy {name}"),
        format!("takes {size} on node {node}"),
        "skep never deletes it, because it may hold writes that the current volume lacks",
        format!("if you need nothing of it, on node {node}: skep volume rm {name}"),
    ))
}

fn check_concurrent_writers(service: &Service) -> Option<Finding> {
    service.extensions.as_ref()?.volume_risk.as_ref()?;
    let name = &service.spec.name;
    Some(Finding::failed(
        Severity::Warning,
        &format!("service {name}"),
        "is updated start-first, so two tasks write to its volume at once",
        "an update can corrupt a database",
        format!("skep service update --volumes exclusive {name}; if several writers are fine, --volumes shared"),
    ))
}

fn check_volume_copy(copy: &VolumeCopy) -> Option<Finding> {
    let service = copy.services.first()?;
    let subject = format!("volume {}", copy.name);
    let node = &copy.node;
    let remedy = format!("skep service why {service}");
    let waits = format!("service {service} has no access to its data");
    if copy.state == "missing" {
        return Some(Finding::failed(
            Severity::Problem,
            &subject,
            format!("missing, last seen on node {node}"),
            &waits,
            &remedy,
        ));
    }
    if copy.state == "unknown" {
        let found = format!("on node {node} may be stale since the swarm was recovered");
        let effect = format!("service {service} waits, or runs on old data");
        return Some(Finding::failed(Severity::Problem, &subject, found, &effect, &remedy));
    }
    if copy.node_state.as_deref() == Some("down") {
        return Some(Finding::failed(
            Severity::Warning,
            &subject,
            format!("on node {node}, which is down"),
            &waits,
            &remedy,
        ));
    }
    let found = format!("stays on drained node {node}: {}", copy.drain_obstacle.as_ref()?);
    let remedy = format!("let another node take it, or skep service stop {service} before the node goes down");
    Some(Finding::failed(Severity::Warning, &subject, found, "its tasks keep running there", &remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn only_volumes_that_a_service_needs_are_reported() {
        let services: Vec<Service> = decode_test_json(
            json!([{"Spec": {"Name": "old"}, "Skep": {"VolumeRisk": "text"}}, {"Spec": {"Name": "new"}}]),
        );
        let volumes: Vec<VolumeCopy> = decode_test_json(json!([
            {"Name": "lost", "Node": "two", "Copy": "missing", "Services": ["db"]},
            {"Name": "doubted", "Node": "two", "Copy": "unknown", "Services": ["db"]},
            {"Name": "forgotten", "Node": "two", "Copy": "missing", "Services": []},
            {"Name": "fine", "Node": "one", "Copy": "current", "NodeState": "ready", "Services": ["web"]},
            {"Name": "alone", "Copy": "current", "Services": ["db"], "Standby": {"Problems": ["the disk is full"]}},
            {"Name": "risky", "Copy": "current", "Services": ["db"], "Standby": {"Problems": [], "Risks": ["slow"]}},
            {"Name": "left", "Node": "two", "Copy": "stale", "Services": [], "IsOldCopy": true, "Size": 5000},
        ]));
        let subjects: Vec<String> =
            run_volume_checks(&services, &volumes).into_iter().map(|finding| finding.subject).collect();
        assert_eq!(
            subjects,
            [
                "service old",
                "volume lost",
                "volume doubted",
                "standby of volume alone",
                "standby of volume risky",
                "old copy left"
            ]
        );
    }
}
