//! Carries out the steps of a rollout.

use super::lost_migrations::require_migrations_intact;
use super::outside_changes::{require_release_intact, warn_of_overwritten_change};
use super::planner::Step;
use super::verdicts::{explain_failure, print_verdicts};
use super::{Change, Plan, cleanup, data_moves, room};
use crate::downloads::download_images;
use crate::fork::{await_rehearsed_migrations, require_rehearsed_servers};
use crate::requests::{self, Update, deploy_service, find_service, service_path};
use crate::specs::comparison::{replace_network_names_with_ids, specs_are_equal};
use crate::specs::data_protection::{
    keep_present_node, keep_present_paths, keep_present_protection, keep_present_volumes,
};
use crate::specs::images::has_fixed_image;
use crate::specs::renames::without_addresses;
use crate::wait::convergence::wait_for_services;
use crate::wait::dependencies::wait_for_dependency;
use crate::wait::failure_report::summarize;
use crate::wait::progress::{UP_TO_DATE, fetch_tasks, is_in_current_run};
use crate::wait::routes::require_routes_served;
use crate::{Error, Result, Session};
use skep_api_types::Lossless;
use skep_api_types::image::BuiltImage;
use skep_api_types::paths::{build_query_string, releases_path};
use skep_api_types::release::{Release, ReleaseEnd};
use skep_api_types::service::{Service, ServiceSpec};
use skep_api_types::task::Task;
use std::time::{Duration, Instant};

/// How long the leader may take to learn of an image on another manager.
const IMAGE_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn execute(session: &dyn Session, plan: &Plan, step: &Step, is_repeat: bool) -> Result {
    let stack = Some(plan.stack.as_str());
    let limit = plan.progress_timeout;
    match step {
        Step::DownloadImages => download_images(session, &plan.stack, &plan.wanted_services()).await,
        Step::CheckRoom => room::require_room(session, plan).await,
        Step::CreateNetworks => requests::create_networks(session, &plan.stack, &plan.networks).await,
        Step::AwaitDependency(dependency) => {
            explain_failure(session, plan, wait_for_dependency(session, dependency, limit).await).await
        }
        Step::StartWithoutAddresses(name) => {
            let change = change_of(plan, name)?;
            deploy(session, plan, change, without_addresses(&change.spec), is_repeat).await
        }
        Step::AddAddresses(name) => add_addresses(session, plan, change_of(plan, name)?).await,
        Step::Deploy(name) => {
            let change = change_of(plan, name)?;
            // A refusal says that nothing was sent, which is not known of a repeated step.
            if !is_repeat {
                room::require_room_now(session, plan, &change.spec).await?;
            }
            deploy(session, plan, change, change.spec.clone(), is_repeat).await
        }
        Step::Remove(name) => remove(session, plan, name).await,
        Step::AwaitServices(names) => wait_for_services(session, stack, names, &[], limit).await,
        Step::AwaitRelease => {
            let waited = wait_for_services(session, stack, &plan.awaited, &plan.bystanders, limit).await;
            explain_failure(session, plan, waited).await?;
            require_release_intact(session, plan).await?;
            require_migrations_intact(session, plan).await?;
            if plan.changes.iter().any(|change| change.spec.labels.contains_key(skep_settings::FORK_ORDER)) {
                await_rehearsed_migrations(session, &plan.stack, limit).await?;
                require_rehearsed_servers(session, &plan.stack).await?;
            }
            print_verdicts(session, plan).await
        }
        Step::CheckRoutes => require_routes_served(session, &plan.routed).await,
        Step::Report(cause) => {
            session.notify(cause.clone());
            Ok(())
        }
        Step::Recreate(name) => recreate(session, plan, &earlier_state_of(plan, name)?).await,
        Step::AwaitRestored(name) => {
            // The last wait of the rollback reports the cause.
            if wait_for_services(session, stack, std::slice::from_ref(name), &[], limit).await.is_err() {
                session.announce(format!("Service {name} does not run yet"));
            }
            Ok(())
        }
        Step::Restore(name) => {
            let old = earlier_state_of(plan, name)?;
            let destination = choose_destination(session, plan, &old.spec).await?;
            let restored = restore(session, &old, destination).await;
            restored.map_err(|error| error.context(format!("service {name}")))?;
            match destination {
                Destination::NewNode => data_moves::bring_partners(session, plan, &old.spec).await,
                _ => Ok(()),
            }
        }
        Step::WithdrawJob(name) => withdraw_job(session, plan, name).await,
        Step::RestoreFiles(name) => restore_files(session, &earlier_state_of(plan, name)?).await,
        Step::RevertVariables => requests::revert_variables(session, &plan.stack, &plan.variable_reverts).await,
        Step::Record { status, cause } => record(session, plan, status, cause).await,
    }
}

fn change_of<'a>(plan: &'a Plan, name: &str) -> Result<&'a Change> {
    plan.change(name).ok_or_else(|| Error::new(format!("the plan has no spec of service {name}")))
}

/// Returns the service as it ran before the release, and so without an update that was waiting for its image or for room.
fn earlier_state_of(plan: &Plan, name: &str) -> Result<Lossless<Service>> {
    let old = plan.before.get(name);
    let old = old.ok_or_else(|| Error::new(format!("the plan has no earlier spec of service {name}")))?;
    let lacks_room = old.update_message().contains("keeps running, because") && old.previous_spec.is_some();
    if !old.is_update_waiting() && !lacks_room {
        return Ok(old.clone());
    }
    let mut running = old.to_json();
    running["Spec"] = running["PreviousSpec"].take();
    Ok(serde_json::from_value(running)?)
}

async fn deploy(
    session: &dyn Session,
    plan: &Plan,
    change: &Change,
    mut spec: Lossless<ServiceSpec>,
    is_repeat: bool,
) -> Result {
    requests::resolve_file_ids(session, &mut spec, &[]).await?;
    let old = plan.before.get(&spec.name);
    let mut id = old.map(|old| old.id.clone());
    if is_repeat && let Some(present) = find_service(session, &plan.stack, &spec.name).await? {
        let wanted = replace_network_names_with_ids(&spec, &requests::fetch_network_ids(session).await?);
        if has_taken_effect(old, &present, &wanted) {
            return Ok(());
        }
        id = Some(present.id.clone());
    } else if let Some(old) = old
        && let Some(present) = session.find(&service_path(&old.id)).await?
    {
        warn_of_overwritten_change(session, old, &present);
    }
    wait_until_image_is_known(session, &spec).await?;
    let parameter = plan.watches_requests.then_some(("watchRequests", "1"));
    let update = Update { spec, registry_auth: change.registry_auth.as_deref(), parameter };
    deploy_service(session, id.as_deref(), update).await
}

/// Whether an earlier attempt has deployed `wanted`. Sending it again would run a migration twice, and would make the
/// new spec the one to which the managers roll back.
fn has_taken_effect(old: Option<&Lossless<Service>>, present: &Lossless<Service>, wanted: &serde_json::Value) -> bool {
    let has_changed = old.is_none_or(|old| {
        !specs_are_equal(old.spec_json(), present.spec_json()) || old.pinned_image_id() != present.pinned_image_id()
    });
    // In doubt two specs count as different, which is not harmless for a job.
    let has_run = present.job_status.is_some()
        && present.schedule().is_none()
        && old.is_none_or(|old| old.job_status != present.job_status);
    has_changed && (has_run || specs_are_equal(present.spec_json(), wanted))
}

/// The service is pinned to its build only if the manager that gets the request knows that build.
async fn wait_until_image_is_known(session: &dyn Session, spec: &ServiceSpec) -> Result {
    if !has_fixed_image(spec) {
        return Ok(());
    }
    let path = format!("/skep/images/pin{}", build_query_string(&[("image", spec.task_template.image())]));
    let began = Instant::now();
    // After the timeout, the tasks report a missing image.
    while session.get::<BuiltImage>(&path).await?.image_id.is_none() && began.elapsed() < IMAGE_REPORT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn add_addresses(session: &dyn Session, plan: &Plan, change: &Change) -> Result {
    let mut spec = change.spec.clone();
    let Some(present) = find_service(session, &plan.stack, &spec.name).await? else {
        return Err(Error::new(format!("service {} was removed during the deployment", spec.name)));
    };
    requests::resolve_file_ids(session, &mut spec, &[]).await?;
    // Only a new task is checked for listening on the port of a route.
    if plan.routed.contains(&spec.name) {
        spec.task_template.force_update += 1;
        session.notify(format!(
            "WARNING: requests cannot judge service {}, which never serves beside its predecessor",
            spec.name
        ));
    }
    let update = Update { spec, registry_auth: change.registry_auth.as_deref(), parameter: None };
    deploy_service(session, Some(&present.id), update).await
}

async fn remove(session: &dyn Session, plan: &Plan, name: &str) -> Result {
    let Some(present) = find_with_status(session, plan, name).await? else { return Ok(()) };
    match plan.removals.contains(name) {
        true => room::require_room_to_rename(session, plan, &present).await?,
        false => room::require_room_to_rename_back(session, plan, &present).await?,
    }
    session.announce(format!("Removing service {name}"));
    match session.delete(&service_path(&present.id)).await {
        Err(error) if error.is_not_found() => Ok(()),
        removed => removed.map_err(|error| error.context(format!("failed to remove service {name}"))),
    }
}

/// Removes a job of the failed release that has not begun. It would run against the restored services once it has a node.
async fn withdraw_job(session: &dyn Session, plan: &Plan, name: &str) -> Result {
    let Some(job) = find_service(session, &plan.stack, name).await? else { return Ok(()) };
    let mut tasks = fetch_tasks(session, serde_json::json!({"service": [job.id], UP_TO_DATE: ["true"]})).await?;
    tasks.retain(|task| is_in_current_run(&job, task));
    let waits =
        |task: &Task| ["new", "pending", "assigned", "accepted", "preparing"].contains(&task.status.state.as_str());
    if tasks.is_empty() || !tasks.iter().all(waits) {
        return Ok(());
    }
    session.announce(format!("Removing {name}, which has not begun to run"));
    session.delete(&service_path(&job.id)).await.map_err(|error| error.context(format!("failed to remove {name}")))
}

/// Only a list has the number of a service's running tasks.
async fn find_with_status(session: &dyn Session, plan: &Plan, name: &str) -> Result<Option<Lossless<Service>>> {
    let Some(service) = find_service(session, &plan.stack, name).await? else { return Ok(None) };
    let filters = serde_json::json!({"id": [service.id]}).to_string();
    let query = build_query_string(&[("status", "true"), ("filters", &filters)]);
    Ok(session.get::<Vec<_>>(&format!("/services{query}")).await?.pop())
}

async fn recreate(session: &dyn Session, plan: &Plan, old: &Lossless<Service>) -> Result {
    if find_service(session, &plan.stack, &old.spec.name).await?.is_some() {
        return Ok(());
    }
    let added =
        plan.changes.iter().filter(|change| !change.is_one_shot && !plan.before.contains_key(&change.spec.name));
    for change in added.filter(|change| room::is_renamed_to(&old.spec, &change.spec)) {
        if find_service(session, &plan.stack, &change.spec.name).await?.is_some() {
            return Err(Error::new(format!("service {} is not created beside {}", old.spec.name, change.spec.name)));
        }
    }
    deploy_service(
        session,
        None,
        Update { spec: room::spec_to_recreate(session, plan, old).await, ..Update::default() },
    )
    .await
}

/// Where a rollback takes a service that the release has moved with its bind mounts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination<'a> {
    /// The new node if the move has succeeded, and otherwise the earlier one.
    ByOutcome,
    EarlierNode,
    NewNode,
    /// The new node, with these constraints, because another service that uses its directory stays there.
    PartnersNode(&'a [String]),
}

/// Fails if the service runs, and no node could take its earlier spec `old`.
async fn choose_destination<'a>(session: &dyn Session, plan: &'a Plan, old: &ServiceSpec) -> Result<Destination<'a>> {
    if let Some(present) = find_with_status(session, plan, &old.name).await? {
        if room::must_keep_constraints(session, plan, &present.spec, old).await {
            return Ok(Destination::NewNode);
        }
        if let Some(constraints) = data_moves::new_constraints(plan, old)
            && data_moves::must_a_partner_stay(session, plan, old).await?
        {
            return Ok(Destination::PartnersNode(constraints));
        }
        room::require_room_to_restore(session, plan, &present, old).await?;
    }
    let must_return = data_moves::has_left_a_partner(session, plan, old).await?;
    Ok(if must_return { Destination::EarlierNode } else { Destination::ByOutcome })
}

/// Gives a service the spec that it had in `old`, with its present backups and standby.
async fn restore(session: &dyn Session, old: &Lossless<Service>, destination: Destination<'_>) -> Result {
    session.announce(format!("Rolling back service {}", old.spec.name));
    let mut warnings = [None, None, None, None];
    let updated = requests::update_service(session, &old.id, |present| {
        let mut spec = old.editable_spec();
        // Most services got their volumes before the release. Updating one that runs once would have run it.
        let may_lack_volumes = spec.mode.is_job() || !spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL);
        let volumes = if may_lack_volumes { keep_present_volumes(&mut spec, &present.spec) } else { None };
        let mut node = keep_present_node(&mut spec, present);
        let earlier = old.spec.task_template.constraints();
        let returns = destination == Destination::EarlierNode && spec.task_template.constraints() != earlier;
        if returns {
            spec.placement_mut().constraints = earlier.to_vec();
            node = Some(format!(
                "WARNING: service {} returns to its earlier node, where another service uses its directory. What it \
                 has written meanwhile stays on the other node",
                spec.name
            ));
        }
        if destination == Destination::NewNode {
            spec.placement_mut().constraints = present.spec.task_template.constraints().to_vec();
            node = Some(format!(
                "WARNING: service {} stays on its new node, because it could not start with its earlier constraints",
                spec.name
            ));
        }
        let mut follows_partner = returns;
        if let Destination::PartnersNode(constraints) = destination {
            spec.placement_mut().constraints = constraints.to_vec();
            node = Some(format!(
                "WARNING: service {} stays on the new node, where another service uses its directory",
                spec.name
            ));
            follows_partner = true;
        }
        let constraints = spec.task_template.constraints();
        let stays = constraints != earlier && constraints == present.spec.task_template.constraints();
        let paths = if stays { keep_present_paths(&mut spec, &present.spec) } else { None };
        warnings = [volumes, keep_present_protection(&mut spec, &present.spec), node, paths];
        let is_restored =
            specs_are_equal(present.spec_json(), &spec.to_json()) && present.pinned_image_id() == old.pinned_image_id();
        // Only a rollback restores the image that a tag meant before. If the managers have already rolled back, sending
        // the same spec replaces no further task, and clears the status that reports the failed update.
        let has_previous =
            specs_are_equal(&present.to_json()["PreviousSpec"], old.spec_json()) && warnings[0].is_none();
        // A rollback would pause when the task of a service that runs once exits. Its updates continue.
        let runs_once = spec.task_template.restart_policy.as_ref().is_some_and(|policy| policy.condition == "none");
        // The managers' own rollback would choose the node without regard to the other services.
        let parameter =
            (!is_restored && has_previous && !runs_once && !follows_partner).then_some(("rollback", "previous"));
        Ok(Some(Update { spec, parameter, registry_auth: None }))
    });
    updated.await?;
    session.notify_all(warnings.into_iter().flatten());
    Ok(())
}

async fn restore_files(session: &dyn Session, old: &Lossless<Service>) -> Result {
    session.announce(format!("Restarting service {} with its earlier files", old.spec.name));
    let updated = requests::update_service(session, &old.id, |present| {
        let mut spec = present.editable_spec();
        // Counting from the earlier spec makes a repeat harmless.
        spec.task_template.force_update = old.spec.task_template.force_update + 1;
        Ok(Some(Update { spec, ..Update::default() }))
    });
    updated.await
}

async fn record(session: &dyn Session, plan: &Plan, status: &str, cause: &str) -> Result {
    let Plan { stack, number, .. } = plan;
    let not_recorded =
        |error: Error| error.context(format!("cannot record release {number} of stack {stack} as {status}"));
    let path = releases_path(stack);
    let before: Vec<Release> = session.get(&path).await.map_err(not_recorded)?;
    let query = build_query_string(&[("number", &number.to_string()), ("status", status)]);
    session
        .post(&format!("{path}/finish{query}"), ReleaseEnd { cause: summarize(cause) })
        .await
        .map_err(not_recorded)?;
    cleanup::remove_what_only_expired_releases_used(session, stack, &before).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::{Value, json};

    fn spec(image: &str) -> Value {
        json!({"TaskTemplate": {"ContainerSpec": {"Image": image}}})
    }

    #[test]
    fn an_update_is_repeated_unless_the_service_has_its_spec() {
        let service = |image: &str| decode_test_json(json!({"Spec": spec(image)}));
        let is_done = |present: &str| has_taken_effect(Some(&service("old")), &service(present), &spec("new"));
        assert_eq!(["old", "new", "other"].map(is_done), [false, true, false]);
    }

    #[test]
    fn a_migration_that_has_begun_is_not_sent_again() {
        let job = |image: &str, run: u64| {
            decode_test_json(json!({"Spec": spec(image), "JobStatus": {"JobIteration": {"Index": run}}}))
        };
        assert!(has_taken_effect(None, &job("new", 0), &spec("new")));
        assert!(has_taken_effect(Some(&job("old", 1)), &job("new:latest", 2), &spec("new")));
        assert!(!has_taken_effect(Some(&job("old", 1)), &job("old", 2), &spec("new")));
    }
}
