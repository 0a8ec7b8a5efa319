//! What the rollback of a failed release does where that release has taken a service to other data.

use super::{Plan, room};
use crate::requests::{Update, find_service, update_service};
use crate::specs::data_protection::{data_directories, find_data_left_behind, keep_present_node, keep_present_volumes};
use crate::specs::overlap::share_written_directory;
use crate::{Result, Session};
use skep_api_types::service::ServiceSpec;
use skep_model::bind_mounts::names_a_node;
use skep_model::rollback::returns_to_earlier_node;

/// Whether the release has moved `old` to another node without a service with which it shares a directory. Each would
/// then have its own copy, so the moved one has to return.
pub(super) async fn has_left_a_partner(session: &dyn Session, plan: &Plan, old: &ServiceSpec) -> Result<bool> {
    let partners = plan.before.values().map(|other| &other.spec);
    for partner in partners.filter(|other| other.name != old.name && share_written_directory(old, other)) {
        let Some(change) = plan.change(&partner.name).filter(|change| !change.is_one_shot) else { continue };
        let earlier = partner.task_template.constraints();
        if change.spec.task_template.constraints() == earlier || !earlier.iter().any(|it| names_a_node(it)) {
            continue;
        }
        let Some(present) = find_service(session, &plan.stack, &partner.name).await? else { continue };
        let mut restored = partner.clone();
        keep_present_node(&mut restored, &present);
        if restored.task_template.constraints() == earlier {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists the other services that share a directory with `old` and that the release moves, each with its new constraints.
fn moving_partners<'a>(plan: &'a Plan, old: &ServiceSpec) -> Vec<(&'a ServiceSpec, &'a [String])> {
    let mut partners = Vec::new();
    for other in plan.before.values().map(|other| &other.spec) {
        if other.name != old.name && share_written_directory(old, other) {
            partners.extend(new_constraints(plan, other).map(|constraints| (other, constraints)));
        }
    }
    partners
}

/// Returns the constraints with which the release moves `old` to another node.
pub(super) fn new_constraints<'a>(plan: &'a Plan, old: &ServiceSpec) -> Option<&'a [String]> {
    let new = &plan.change(&old.name).filter(|change| !change.is_one_shot)?.spec;
    (constraint_for_node(new)? != constraint_for_node(old).map_or("", String::as_str))
        .then(|| new.task_template.constraints())
}

/// Whether a service with which `old` shares a directory cannot return from its new node.
pub(super) async fn must_a_partner_stay(session: &dyn Session, plan: &Plan, old: &ServiceSpec) -> Result<bool> {
    for (partner, _) in moving_partners(plan, old) {
        if let Some(present) = find_service(session, &plan.stack, &partner.name).await?
            && room::must_keep_constraints(session, plan, &present.spec, partner).await
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes the partners of `old` to the node on which it stays, also those that the release has not reached.
pub(super) async fn bring_partners(session: &dyn Session, plan: &Plan, old: &ServiceSpec) -> Result {
    for (partner, constraints) in moving_partners(plan, old) {
        let Some(present) = find_service(session, &plan.stack, &partner.name).await? else { continue };
        if present.spec.task_template.constraints() == constraints {
            continue;
        }
        let updated = update_service(session, &present.id, |present| {
            let mut spec = present.editable_spec();
            spec.placement_mut().constraints = constraints.to_vec();
            Ok(Some(Update { spec, ..Update::default() }))
        });
        updated.await?;
        session.notify(format!(
            "WARNING: service {} moves to the new node all the same, because it shares a directory with {}",
            partner.name, old.name
        ));
    }
    Ok(())
}

/// Says what the user would not expect of the rollback, in words that also hold if that has failed. `sent` has the
/// services that the release has created or updated, and `removed` those that it has removed.
pub(super) fn describe_aftermath(plan: &Plan, sent: &[String], removed: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    for change in sent.iter().filter_map(|name| plan.change(name)).filter(|change| !change.is_one_shot) {
        let name = &change.spec.name;
        let own = plan.before.get(name);
        let renamed = removed.iter().filter(|_| own.is_none()).filter_map(|name| plan.before.get(name));
        for old in own.into_iter().chain(renamed) {
            let mut restored = old.spec.clone();
            keep_present_volumes(&mut restored, &change.spec);
            lines.extend(find_data_left_behind(&change.spec, &restored).map(|mount| {
                format!(
                    "WARNING: the earlier version of service {} uses other data. Anything written to {} during this \
                     release is only in {}",
                    restored.name, mount.target, mount.source
                )
            }));
            let earlier = restored.task_template.constraints();
            if own.is_none()
                && share_written_directory(&restored, &change.spec)
                && returns_to_earlier_node(earlier, &change.spec.labels, change.spec.task_template.constraints())
            {
                lines.push(format!(
                    "WARNING: service {} belongs on its earlier node, which lacks what {name} has written",
                    restored.name
                ));
            }
        }
        lines.extend(own.and_then(|old| describe_first_move(&old.spec, &change.spec)));
        lines.extend(own.and_then(|old| describe_writes_on_new_node(&old.spec, &change.spec)));
        if own.is_some_and(|old| is_stopped(&old.spec)) && !is_stopped(&change.spec) {
            lines.push(format!(
                "Service {name} was stopped before, so a rollback stops it. To start it: skep service start {name}"
            ));
        }
    }
    lines
}

/// If only `new` names the node of their directories, going back to `old` gives no reason to leave that node.
fn describe_first_move(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let named = constraint_for_node(new)?;
    let name = &new.name;
    (constraint_for_node(old).is_none() && share_written_directory(old, new)).then(|| {
        format!(
            "WARNING: service {name} may stay on the node that this release has named, with the directories there: see \
             skep service ps {name}. If it ran elsewhere before, that node lacks what it has written since. To return \
             there anyway: skep service update --constraint-rm '{named}' --constraint-add node.hostname==NODE {name}"
        )
    })
}

fn constraint_for_node(spec: &ServiceSpec) -> Option<&String> {
    spec.task_template.constraints().iter().find(|constraint| names_a_node(constraint))
}

fn describe_writes_on_new_node(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let constraints = new.task_template.constraints();
    let named = constraint_for_node(new)?;
    let directory = data_directories(new).written.pop_first()?;
    returns_to_earlier_node(old.task_template.constraints(), &new.labels, constraints).then(|| {
        format!(
            "WARNING: anything that service {} has written to {directory} during this release is only on its new node \
             ({named})",
            new.name
        )
    })
}

fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas == Some(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_failed_move_without_an_earlier_constraint_says_how_to_return() {
        let service = |constraints: &[&str]| {
            let container = json!({"Mounts": [{"Type": "bind", "Source": "/srv/db", "Target": "/data"}]});
            let task = json!({"ContainerSpec": container, "Placement": {"Constraints": constraints}});
            json!({"Spec": {"Name": "db", "TaskTemplate": task}})
        };
        let lines = |before: &[&str]| {
            let plan = json!({"Changes": [service(&["node.hostname==new"])], "Before": {"db": service(before)}});
            describe_aftermath(&decode_test_json(plan), &["db".to_owned()], &[]).join("\n")
        };
        assert!(lines(&[]).ends_with("--constraint-rm 'node.hostname==new' --constraint-add node.hostname==NODE db"));
        assert_eq!(lines(&["node.hostname==old"]), "");
    }

    #[test]
    fn a_failed_release_names_the_volume_that_it_leaves_and_the_service_that_it_stops() {
        let service = |name: &str, volume: &str, replicas: u64| {
            let mounts = json!([{"Type": "volume", "Source": volume, "Target": "/data"}]);
            let mode = json!({"Replicated": {"Replicas": replicas}});
            json!({"Spec": {"Name": name, "Mode": mode, "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}})
        };
        let lines = |name: &str, volume: &str, replicas_before: u64| {
            let before = json!({"db": service("db", "old", replicas_before)});
            let plan = decode_test_json(json!({"Changes": [service(name, volume, 1)], "Before": before}));
            describe_aftermath(&plan, &[name.to_owned()], &["db".to_owned()]).join("\n")
        };
        assert_eq!(lines("db", "old", 1), "");
        assert_eq!(lines("postgres", "old", 1), "");
        assert!(lines("db", "new", 1).ends_with("only in new"));
        assert!(lines("postgres", "new", 1).ends_with("only in new"));
        assert!(lines("db", "old", 0).ends_with("skep service start db"));
    }
}
