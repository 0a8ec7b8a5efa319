//! Warns when redeploying a stack removes a service's `skep.*` labels. A deploy replaces the whole spec, so it drops
//! any backup schedule or HTTPS routes that were added with `service update`.

use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, DataDirectories};
use skep_model::service::{STOPPED_REPLICAS_LABEL, ServiceSpec, UNFINISHED_RESTORE_LABEL};
use skep_settings::STACK_LABEL;

const SETTING_PREFIX: &str = "skep.";
/// These labels are not a user's settings, so an update that removes one causes no warning.
const STATE_LABELS: [&str; 2] = [STOPPED_REPLICAS_LABEL, UNFINISHED_RESTORE_LABEL];

/// Returns a warning that lists the `skep.*` labels which a service's previous spec (`before`) has and its new `spec`
/// lacks.
pub(super) fn removed_skep_labels_warning(spec: &ServiceSpec, before: &ServiceSpec) -> Option<String> {
    if !spec.labels.contains_key(STACK_LABEL) {
        return None;
    }
    let has_directories = DataDirectories::of_mounts(&spec.task.container.mounts).all().next().is_some();
    let removed: Vec<&str> = before
        .labels
        .iter()
        .filter(|(label, value)| !value.is_empty() && !spec.labels.contains_key(*label))
        .filter(|(label, _)| !STATE_LABELS.contains(&label.as_str()))
        .filter(|(label, _)| *label != BIND_MOUNTS_LABEL || has_directories)
        .filter_map(|(label, _)| label.strip_prefix(SETTING_PREFIX))
        .collect();
    if removed.is_empty() {
        return None;
    }
    Some(format!(
        "service {}: this update removes the settings {}. To keep them, put them under x-skep in the compose file and \
         deploy again.",
        spec.name,
        removed.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(labels: &[&str]) -> ServiceSpec {
        let labels = labels.iter().map(|label| ((*label).to_owned(), "x".to_owned())).collect();
        ServiceSpec { name: "shop_db".into(), labels, ..ServiceSpec::default() }
    }

    #[test]
    fn only_settings_that_a_service_of_a_stack_loses_are_named() {
        let before =
            spec(&[STACK_LABEL, "skep.backup", "skep.backup-to", "skep.https", "skep.stopped-replicas", "team"]);
        let warning = removed_skep_labels_warning(&spec(&[STACK_LABEL, "skep.https"]), &before).unwrap();
        assert!(
            warning.starts_with("service shop_db: this update removes the settings backup, backup-to. "),
            "{warning}"
        );
        assert_eq!(removed_skep_labels_warning(&before, &before), None);
        assert_eq!(removed_skep_labels_warning(&spec(&[STACK_LABEL]), &spec(&[BIND_MOUNTS_LABEL])), None);
        assert_eq!(removed_skep_labels_warning(&spec(&[]), &spec(&["skep.backup"])), None);
    }
}
