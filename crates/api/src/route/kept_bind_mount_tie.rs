//! Keeps a service with its bind mounts when a client leaves out the label for that. `skep deploy` sets the label
//! itself, so it is not in the compose file, and `stack deploy` and clients before 0.5 send a spec without it.

use skep_model::bind_mounts::{ANYWHERE, BIND_MOUNTS_LABEL, DataDirectories, STAY, names_a_node};
use skep_model::rollback::returns_to_earlier_node;
use skep_model::service::{Service, ServiceSpec};

/// Gives `spec` the label if the service has it `before`, or if the managers know on which node it has used its
/// directories, as after `stack rm`. Returns the warning for the user.
pub(super) fn keep_bind_mount_tie(
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    has_home: bool,
) -> Option<String> {
    let tie = before.and_then(|before| before.labels.get(BIND_MOUNTS_LABEL));
    let was_tied = has_home || tie.is_some_and(|value| value.trim() == STAY);
    let volumes = spec.labels.get(skep_settings::VOLUMES);
    let is_decided = spec.labels.contains_key(BIND_MOUNTS_LABEL)
        || spec.mode.is_one_task_per_node()
        || volumes.is_some_and(|value| value.to_ascii_lowercase().contains(ANYWHERE));
    if !was_tied || is_decided {
        return None;
    }
    let directories = DataDirectories::of_mounts(&spec.task.container.mounts);
    let directory = directories.all().next()?;
    spec.labels.insert(BIND_MOUNTS_LABEL.into(), STAY.into());
    Some(format!(
        "service {} keeps the label {BIND_MOUNTS_LABEL}={STAY}, which holds it on the node of {directory}. To let it run \
         on any node, set that label to {ANYWHERE}.",
        spec.name
    ))
}

/// Warns if the managers have added a constraint to the `requested` ones, which they do to undo a failed move.
pub(super) fn describe_return_to_data(
    before: Option<&ServiceSpec>,
    requested: &[String],
    stored: &ServiceSpec,
) -> Option<String> {
    let is_added = |it: &&String| {
        !requested.contains(it) && before.is_none_or(|before| !before.task.placement.constraints.contains(it))
    };
    let added = stored.task.placement.constraints.iter().filter(is_added).find(|it| names_a_node(it))?;
    Some(format!(
        "service {} gets the constraint {added} and returns to its bind mounts there, because its move has not \
         succeeded. Anything that it has written on the other node stays on that node.",
        stored.name
    ))
}

/// Warns if a rollback would exchange a directory to which the service writes for an earlier one, or for that of an
/// earlier node.
pub(super) fn describe_directory_left_behind(service: &Service) -> Option<String> {
    let previous = service.previous_spec.as_ref()?;
    let constraints = &previous.task.placement.constraints;
    if returns_to_earlier_node(constraints, &service.spec.labels, &service.spec.task.placement.constraints) {
        return Some(format!(
            "service {} returns to its bind mounts with {}, because its move has not succeeded. Anything that it has \
             written on the other node stays on that node.",
            service.spec.name,
            constraints.join(", ")
        ));
    }
    let present = DataDirectories::of_mounts(&service.spec.task.container.mounts);
    let earlier = DataDirectories::of_mounts(&previous.task.container.mounts);
    let left = present.written.iter().find(|directory| !earlier.overlaps(directory))?;
    let resumed = earlier.written.iter().find(|directory| !present.overlaps(directory))?;
    Some(format!(
        "service {} goes back to {resumed}, and no longer sees what it has written to {left}. To undo that, roll it back \
         again.",
        service.spec.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::{Mount, MountKind};
    use skep_model::service::ServiceMode;

    fn spec(source: &str, labels: &[(&str, &str)]) -> ServiceSpec {
        let mut spec = ServiceSpec { mode: ServiceMode::Replicated { replicas: 1 }, ..ServiceSpec::default() };
        spec.labels.extend(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        spec.task.container.mounts.push(Mount { kind: MountKind::Bind, source: source.into(), ..Mount::default() });
        spec
    }

    fn label_after(mut spec: ServiceSpec, before: Option<&ServiceSpec>, has_home: bool) -> Option<String> {
        keep_bind_mount_tie(&mut spec, before, has_home);
        spec.labels.remove(BIND_MOUNTS_LABEL)
    }

    #[test]
    fn only_a_service_that_was_tied_gets_the_label() {
        let untied = spec("/srv/db", &[]);
        let tied = spec("/srv/db", &[(BIND_MOUNTS_LABEL, STAY)]);
        assert_eq!(label_after(untied.clone(), Some(&tied), false).as_deref(), Some(STAY));
        assert_eq!(label_after(untied.clone(), None, true).as_deref(), Some(STAY));
        assert_eq!(label_after(untied.clone(), Some(&untied), false), None);
        assert_eq!(label_after(untied, None, false), None);
    }

    #[test]
    fn only_a_rollback_to_another_directory_gets_a_warning() {
        let warning = |earlier: &str| {
            let previous_spec = Some(Box::new(spec(earlier, &[])));
            describe_directory_left_behind(&Service {
                spec: spec("/srv/new", &[]),
                previous_spec,
                ..Service::default()
            })
        };
        assert!(warning("/srv/old").unwrap().contains("goes back to /srv/old"));
        assert_eq!(warning("/srv/new"), None);
    }

    #[test]
    fn a_spec_that_frees_the_service_is_left_as_it_is() {
        let tied = spec("/srv/db", &[(BIND_MOUNTS_LABEL, STAY)]);
        for mut freed in [
            spec("/srv/db", &[(BIND_MOUNTS_LABEL, ANYWHERE)]),
            spec("/srv/db", &[(skep_settings::VOLUMES, ANYWHERE)]),
            spec("/etc/localtime", &[]),
            ServiceSpec { mode: ServiceMode::Global, ..spec("/srv/db", &[]) },
        ] {
            let sent = freed.clone();
            assert_eq!(keep_bind_mount_tie(&mut freed, Some(&tied), true), None);
            assert_eq!(freed, sent);
        }
    }
}
