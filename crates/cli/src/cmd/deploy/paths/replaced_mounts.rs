//! Finds the edits that put something else in the place of a named volume or a server's directory with data.

use super::{Deployed, fetch_volumes};
use crate::cmd::stack::list_objects::predecessors_of;
use crate::cmd::stack::server_directories::has_data_moved;
use crate::{Client, CommandResult};
use skep_api_types::mount::Mount;
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_model::bind_mounts::{are_nested, may_hold_data};
use skep_model::project_paths::{ANONYMOUS, PathKind, path_label, volume_of_replica};
use skep_rollout::specs::data_protection::{driver_options_of, has_same_data, host_path_of, path_of_volume};
use std::collections::BTreeSet;
use std::path::Path;

/// Describes a service that would write to another place than before, as after a key was renamed. `copied`
/// has the volumes that get local data.
pub(super) async fn find_replaced_mount(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
    copied: &BTreeSet<String>,
) -> CommandResult<Option<String>> {
    let mut replaced = Vec::new();
    for service in &stack.services {
        for before in predecessors_of(&service.name, stack, deployed) {
            let mounts = before.spec.task_template.mounts();
            for (old, new) in find_replacements(mounts, service.spec.task_template.mounts()) {
                // Another program may well expect the same data at another target.
                if (before.spec.name == service.name || are_nested(&old.target, &new.target))
                    && !copied.contains(&new.source)
                    && !is_merged(&before.spec, old)
                    && !is_job_catching_up(&service.spec, new, deployed)
                    && !has_data_moved(client, before, old, new).await?
                {
                    replaced.push((service, old, new));
                }
            }
        }
    }
    if replaced.is_empty() {
        return Ok(None);
    }
    let volumes = match fetch_volumes(client).await {
        // Docker has no such route.
        Err(error) if error.is_not_found() => return Ok(None),
        volumes => volumes?,
    };
    let exists = |mount: &Mount| volumes.iter().any(|copy| copy.name == volume_of_replica(&mount.source, 1));
    let found = replaced.into_iter().find(|(_, old, _)| old.kind == "bind" || exists(old));
    Ok(found.map(|(service, old, new)| describe_replacement(&service.name, old, new, exists(new))))
}

/// Pairs each mount with data that is not kept with the new one at its target, or else with one above or below it, or
/// with itself at another target.
fn find_replacements<'a>(before: &'a [Mount], after: &'a [Mount]) -> Vec<(&'a Mount, &'a Mount)> {
    let is_same =
        |old: &Mount, new: &Mount| Path::new(&old.target) == Path::new(&new.target) && has_same_data(old, new);
    let mut pairs = Vec::new();
    for old in before.iter().filter(|old| !old.source.is_empty() && !old.read_only) {
        let target = Path::new(&old.target);
        let mut nearby = Vec::from_iter(after.iter().filter(|new| {
            !new.read_only
                && (are_nested(&old.target, &new.target) || has_same_data(old, new))
                && before.iter().all(|other| !is_same(other, new))
                && is_left_behind(old, new)
        }));
        nearby.sort_by_key(|new| Path::new(&new.target) != target);
        if after.iter().all(|new| !is_same(old, new)) {
            pairs.extend(nearby.first().map(|new| (old, *new)));
        }
    }
    pairs
}

/// Whether `service` is a job, and gets the data that a running service has already. That happens after a rollback,
/// which leaves jobs as they are.
pub(super) fn is_job_catching_up(service: &ServiceSpec, new: &Mount, deployed: &Deployed) -> bool {
    let running = deployed.values().filter(|other| !other.spec.mode.is_job());
    deployed.get(&service.name).is_some_and(|old| old.spec.mode.is_job())
        && running.flat_map(|other| other.spec.task_template.mounts()).any(|mount| has_same_data(mount, new))
}

fn is_left_behind(old: &Mount, new: &Mount) -> bool {
    match old.kind.as_str() {
        "volume" => match path_of_volume(old) {
            None => true,
            Some(ANONYMOUS) => false,
            // Another path in the place of this one has its own questions.
            Some(_) => new.source.is_empty() || has_same_data(old, new),
        },
        // The data of a server's directory is carried over to the volume of a path.
        "bind" => path_of_volume(new).is_none() && may_hold_data(Path::new(&old.source)),
        _ => false,
    }
}

/// Whether the mount brings files of the project, which the user may put anywhere.
fn is_merged(spec: &ServiceSpec, mount: &Mount) -> bool {
    let container = spec.task_template.container_spec.as_ref();
    container
        .and_then(|it| it.labels.get(&path_label(&mount.target)))
        .is_some_and(|kind| kind == PathKind::Merged.name())
}

fn describe_replacement(service: &str, old: &Mount, new: &Mount, exists: bool) -> String {
    let volume = volume_of_replica(&new.source, 1);
    let change = match host_path_of(new) {
        _ if has_same_data(old, new) => {
            return format!(
                "{} of service {service} would no longer show its data, because {} would be mounted at {}. To go on \
                 with that data, restore the earlier target.",
                old.target, old.source, new.target
            );
        }
        _ if old.source == new.source => {
            return format!(
                "{} of service {service} would be another part of volume {}. To go on with its data, restore the \
                 earlier subpath.",
                new.target, new.source
            );
        }
        Some(path) => format!("would be the server's {path}"),
        None if new.source.is_empty() => "would start empty in every task".to_owned(),
        None if exists => format!("would be the existing volume {volume}"),
        None if driver_options_of(new).is_some() => format!("would be the new volume {volume}"),
        None => format!("would start empty in volume {volume}"),
    };
    let source = &old.source;
    let target = &new.target;
    let advice = match old.kind.as_str() {
        "bind" if host_path_of(new).is_none() && !new.source.is_empty() && !exists => format!(
            "stop the service, and on its node run tar -C {source} -cf data.tar . and skep volume restore {volume} \
             data.tar"
        ),
        "bind" => "restore the earlier path, or go on once you have copied or moved it on its node".to_owned(),
        _ if path_of_volume(old).is_some() => "restore the earlier mount".to_owned(),
        _ => format!("restore the earlier name, or mount a named volume with {{name: {source}}}"),
    };
    format!(
        "{target} of service {service} {change}, while its data stays in {source}. To go on with that data, {advice}."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts(texts: &[&str]) -> Vec<Mount> {
        let mount = |text: &&str| {
            let (source, target) = text.split_once(':').unwrap();
            let kind = match source.chars().next() {
                None => "tmpfs",
                Some('/') => "bind",
                Some(_) => "volume",
            };
            Mount { kind: kind.into(), source: source.into(), target: target.into(), ..Mount::default() }
        };
        texts.iter().map(mount).collect()
    }

    fn is_replaced(before: &[&str], after: &[&str]) -> bool {
        !find_replacements(&mounts(before), &mounts(after)).is_empty()
    }

    #[test]
    fn another_mount_at_above_or_below_a_target_replaces_its_data() {
        for new in
            ["new:/pg/data", "new:/pg", "new:/pg/data/17", "db:/pg", "db:/other", ":/pg/data", "/srv/db:/pg/data/"]
        {
            assert!(is_replaced(&["db:/pg/data"], &[new]), "{new}");
        }
        assert!(is_replaced(&["/srv/db:/data"], &["/mnt/db:/data"]));
        assert!(is_replaced(&["a:/a", "b:/b"], &["b:/a", "a:/b"]));
    }

    #[test]
    fn another_subpath_replaces_the_data() {
        let whole = mounts(&["db:/data"]);
        let mut part = whole.clone();
        part[0].volume_options.get_or_insert_default().subpath = "17".into();
        assert_eq!(find_replacements(&whole, &part).len(), 1);
        part[0].volume_options.get_or_insert_default().subpath.clear();
        assert_eq!(find_replacements(&whole, &part).len(), 0);
    }

    #[test]
    fn kept_data_and_settings_are_not_replaced() {
        assert!(!is_replaced(&["db:/data"], &["db:/data/", ":/data/tmp", "logs:/logs"]));
        assert!(!is_replaced(&["/srv/db:/data"], &["/srv/db/:/data"]));
        assert!(!is_replaced(&["app:/app", "cache:/app/cache"], &["app:/app"]));
        assert!(!is_replaced(&["/etc/a.conf:/app.conf"], &["/etc/b.conf:/app.conf"]));
    }
}
