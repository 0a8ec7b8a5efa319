//! Validates the schedules in a service's labels, and decides whether swarm-cronjob's labels apply.

use crate::cron_schedule::CronSchedule;
use crate::labels;
use crate::labels::service::{BACKUP, BACKUP_CHECK, CRONJOB, SCHEDULE, ZONE};
use crate::store::Store;
use crate::version_compatibility;
use skep_model::job_schedule::SENT_AS_SERVICE;
use skep_model::service::{Service, ServiceMode, ServiceSpec};

/// The boolean spellings that Go, and thus swarm-cronjob, accepts.
const BOOLEANS: [&str; 12] = ["1", "t", "T", "true", "True", "TRUE", "0", "f", "F", "false", "False", "FALSE"];

/// Validates the cron patterns in `spec` that the previous spec, `before`, does not have. Existing patterns are not
/// checked, so that a stored service can always be updated.
///
/// # Errors
/// A pattern is malformed, or would run at other times than it appears to.
pub(super) fn validate_cron_patterns(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), String> {
    let zone = labels::service::non_empty_label(&spec.labels, ZONE).unwrap_or_default();
    let of_cronjob = format!("{CRONJOB}schedule");
    let counts = has_cronjob_labels(spec) || before.is_some_and(|before| before.left_out.contains(SENT_AS_SERVICE));
    let check = labels::service::non_empty_label(&spec.labels, BACKUP_CHECK).filter(|pattern| *pattern != "off");
    let keys =
        [SCHEDULE, BACKUP].into_iter().chain(check.map(|_| BACKUP_CHECK)).chain(counts.then_some(of_cronjob.as_str()));
    for key in keys {
        let Some(pattern) = labels::service::non_empty_label(&spec.labels, key) else { continue };
        let same = before.filter(|before| labels::service::non_empty_label(&before.labels, key) == Some(pattern));
        // A pattern that was disabled may never have been validated.
        let is_enabled_now = key == of_cronjob && has_cronjob_labels(spec) && !same.is_some_and(has_cronjob_labels);
        if same.is_none() || (is_enabled_now && CronSchedule::parse(pattern, zone).is_err()) {
            CronSchedule::validate_new_pattern(pattern, zone).map_err(|reason| format!("label {key}: {reason}"))?;
        }
    }
    Ok(())
}

/// Whether the service has labels for the third-party scheduler swarm-cronjob that enable it and give a cron pattern.
fn has_cronjob_labels(spec: &ServiceSpec) -> bool {
    !labels::service::parse_cronjob_labels(&spec.labels).0.pattern.is_empty()
}

/// Whether skep itself should run a service on the schedule in its `swarm.cronjob.*` labels, which are meant for the
/// third-party tool swarm-cronjob. `present` is the service being updated, if any.
///
/// This is decided once, when the service is created, because swarm-cronjob could be running in the swarm too.
/// swarm-cronjob goes on triggering the services that skep does not schedule, and its attempts to trigger the others
/// start no run.
pub(super) fn should_honour_cronjob_labels(store: &Store, spec: &ServiceSpec, present: Option<&Service>) -> bool {
    match present {
        Some(present) => present.spec.left_out.contains(SENT_AS_SERVICE),
        None => has_cronjob_labels(spec) && cronjob_unsupported_reason(store, spec).is_none(),
    }
}

/// Explains why skep cannot schedule a new service that has enabled labels for the swarm-cronjob tool, and how to fix
/// that. Returns `None` if it can.
fn cronjob_unsupported_reason(store: &Store, spec: &ServiceSpec) -> Option<String> {
    let (schedule, _) = labels::service::parse_cronjob_labels(&spec.labels);
    if let Err(reason) = CronSchedule::parse(&schedule.pattern, &schedule.zone) {
        return Some(format!("they cannot be read: {reason}"));
    }
    let needed = CronSchedule::min_version_for_pattern(&schedule.pattern);
    match spec.mode {
        ServiceMode::Global => {
            Some(format!("it is global: create it with the mode global-job and the label {SCHEDULE}"))
        }
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
            Some(format!("it is a job: give its schedule in the label {SCHEDULE}"))
        }
        ServiceMode::Replicated { replicas: 1.. } => {
            Some("it has replicas: remove it and create it with 0 replicas".into())
        }
        ServiceMode::Replicated { .. } => (version_compatibility::swarm_feature_level(store) < needed)
            .then(|| format!("its schedule needs skep {needed} on every node: upgrade them and create it again")),
    }
}

/// Returns warnings about swarm-cronjob labels that skep will ignore. `present` is the service being updated, if any.
pub fn cronjob_warnings(store: &Store, spec: &ServiceSpec, present: Option<&Service>) -> Vec<String> {
    let name = &spec.name;
    let value = |key: &str| labels::service::non_empty_label(&spec.labels, &format!("{CRONJOB}{key}"));
    let mut warnings = Vec::new();
    for key in ["enable", "skip-running"] {
        if let Some(text) = value(key).filter(|text| !BOOLEANS.contains(text)) {
            warnings.push(format!("service {name}: label {CRONJOB}{key} is {text:?}, which counts as false: write true or false, without quotes."));
        }
    }
    if let Some(text) = value("replicas").filter(|text| text.parse::<u64>().is_err()) {
        warnings
            .push(format!("service {name}: label {CRONJOB}replicas is {text:?}, which counts as 1: write a number."));
    }
    let is_on = value("enable").is_some_and(|text| BOOLEANS[..6].contains(&text));
    if !is_on || labels::service::non_empty_label(&spec.labels, SCHEDULE).is_some() {
        return warnings;
    }
    if !has_cronjob_labels(spec) {
        warnings.push(format!("service {name} will not run on a schedule: add the label {CRONJOB}schedule."));
    } else if !should_honour_cronjob_labels(store, spec, present) {
        let too_late = || "they count only when a service is created: remove it and create it again".to_owned();
        let reason = cronjob_unsupported_reason(store, spec).unwrap_or_else(too_late);
        warnings.push(format!("skep will not run service {name} by its swarm-cronjob labels, because {reason}."));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, replicated_spec};

    fn labelled(replicas: u64, labels: &[(&str, &str)]) -> ServiceSpec {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        ServiceSpec { labels, ..replicated_spec("job", replicas) }
    }

    fn cronjob(replicas: u64, pattern: &str) -> ServiceSpec {
        labelled(replicas, &[("swarm.cronjob.enable", "true"), ("swarm.cronjob.schedule", pattern)])
    }

    #[test]
    fn a_bad_pattern_is_refused_in_every_label_unless_it_is_stored() {
        for key in [SCHEDULE, BACKUP, "swarm.cronjob.schedule"] {
            let with = |pattern| labelled(0, &[("swarm.cronjob.enable", "true"), (key, pattern)]);
            for bad in ["*/90 * * * *", "at night"] {
                assert!(validate_cron_patterns(&with(bad), None).unwrap_err().contains(key));
                assert!(validate_cron_patterns(&with(bad), Some(&with("@daily"))).is_err());
                assert_eq!(validate_cron_patterns(&with(bad), Some(&with(bad))), Ok(()));
            }
        }
        let disabled = labelled(0, &[("swarm.cronjob.schedule", "at night")]);
        assert_eq!(validate_cron_patterns(&disabled, None), Ok(()));
        assert!(validate_cron_patterns(&cronjob(0, "at night"), Some(&disabled)).is_err());
        assert!(
            TestCluster::with_current_version_nodes(1)
                .try_create_service(cronjob(0, "at night"))
                .unwrap_err()
                .message
                .contains("0 3 * * *")
        );
    }

    #[test]
    fn labels_that_skep_does_not_act_on_get_a_warning_with_the_reason() {
        let world = TestCluster::with_current_version_nodes(1);
        let warned = |spec: &ServiceSpec, present| cronjob_warnings(&world.store, spec, present).concat();
        let good = cronjob(0, "0/30 * * * * *");
        let stored = Service::default();
        assert_eq!(warned(&good, None), "");
        assert!(warned(&good, Some(&stored)).contains("only when a service is created"));
        assert!(warned(&cronjob(1, "@daily"), None).contains("0 replicas"));
        assert!(warned(&ServiceSpec { mode: ServiceMode::Global, ..good.clone() }, None).contains("global-job"));
        assert!(warned(&labelled(0, &[("swarm.cronjob.enable", "true")]), None).contains("add the label"));
        assert!(warned(&labelled(0, &[("swarm.cronjob.enable", "\"true\"")]), None).contains("counts as false"));
        assert_eq!(warned(&labelled(1, &[("swarm.cronjob.enable", "false")]), None), "");
    }

    #[test]
    fn a_new_notation_waits_until_no_manager_can_misread_it() {
        let mut world = TestCluster::with_current_version_nodes(2);
        world.change_node_description("n2", |node| node.engine_version = "0.3.0".into());
        let sent = cronjob(0, "0/30 * * * * *");
        assert!(cronjob_warnings(&world.store, &sent, None).concat().contains("needs skep 0.4"));
        let mode = ServiceMode::GlobalJob;
        let job = ServiceSpec { mode, ..labelled(0, &[(SCHEDULE, "@every 1d")]) };
        assert!(world.try_create_service(job).unwrap_err().message.contains("needs skep 0.4"));
        world.change_node_description("n2", |node| node.engine_version = "0.4.0".into());
        let id = world.create_service(sent);
        assert!(world.store.service(id.as_str()).unwrap().schedule.as_ref().unwrap().next.is_set());
    }
}
