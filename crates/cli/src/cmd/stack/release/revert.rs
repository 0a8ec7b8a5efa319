//! Undoes the changes of a failed release. The managers roll back only the service whose tasks failed, which would
//! leave the others on the new release.

use super::{Candidate, data_protection, join_names, names_of_one_shot_services};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::cmd::print_warnings;
use crate::cmd::stack::list_objects::{self, DeployedService};
use crate::cmd::stack::{deploy, remove, spec_comparison, wait_for_tasks};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::service::Service;
use skep_compose::StackService;
use std::collections::BTreeSet;

/// What a rollout has done to the services so far.
#[derive(Default)]
pub(super) struct Changes {
    /// The names of the services that were created or updated, in that order.
    pub(super) sent: Vec<String>,
    pub(super) removed: BTreeSet<String>,
}

impl Changes {
    /// Returns a line that names the migrations that were started, or nothing if there are none.
    pub(super) fn describe_migrations(&self, candidate: &Candidate<'_>) -> String {
        let mut started = names_of_one_shot_services(&candidate.stack.services);
        started.retain(|name| self.sent.contains(name));
        if started.is_empty() {
            return String::new();
        }
        format!("\nMigrations and other jobs are not undone: {}", join_names(&started))
    }
}

/// Brings the services back to their state before `changes`: first those that were removed, because the others may need
/// them, and then the changed ones, dependents first. Returns those to wait for.
///
/// # Errors
/// Some services could not be restored. The others have been.
pub(super) async fn revert_services(
    client: &Client,
    candidate: &Candidate<'_>,
    changes: &Changes,
) -> CommandResult<Vec<StackService>> {
    let one_shot = names_of_one_shot_services(&candidate.stack.services);
    let changed = || changes.sent.iter().rev().filter(|name| !one_shot.contains(*name));
    let present = list_objects::fetch_ids_by_name(client, "services", candidate.name).await?;
    let mut created = present.clone();
    created.retain(|name, _| !candidate.deployed.contains_key(name) && changed().any(|changed| changed == name));
    let mut failures = Vec::new();
    if remove::remove_objects_of_kind(client, "service", &created).await {
        failures.push("a service that the release added could not be removed".to_owned());
    }
    let mut restored = Vec::new();
    for name in changes.removed.iter().chain(changed()) {
        // Creating a job again would run it.
        let is_restorable = |old: &&DeployedService| old.job_status.is_none() || old.schedule().is_some();
        let Some(old) = candidate.deployed.get(name).filter(is_restorable) else { continue };
        let service = StackService { name: name.clone(), ..StackService::default() };
        let outcome = if present.contains_key(name) {
            println!("Rolling back service {name}");
            retry_on_conflict(|| restore_spec(client, old)).await
        } else {
            recreate_service(client, candidate, &service, old).await
        };
        match outcome {
            Ok(()) => restored.push(service),
            Err(error) => failures.push(format!("service {name}: {error}")),
        }
    }
    if failures.is_empty() { Ok(restored) } else { Err(anyhow!("{}", failures.join("; ")).into()) }
}

/// Creates a removed service again, and waits until it runs.
async fn recreate_service(
    client: &Client,
    candidate: &Candidate<'_>,
    service: &StackService,
    old: &DeployedService,
) -> CommandResult {
    deploy::deploy_service(client, service, None, old.editable_spec(), None).await?;
    let services = std::slice::from_ref(service);
    let flags = candidate.flags;
    let waited =
        wait_for_tasks::wait_for_stack(client, candidate.name, services, &[], flags.quiet, flags.timeout).await;
    if waited.is_err() {
        // It may need one of the others. The caller waits for all of them, and reports the cause.
        println!("Service {} does not run yet", service.name);
    }
    Ok(())
}

/// Gives a service the spec that it had in `old`, with its present backups and standby.
async fn restore_spec(client: &Client, old: &DeployedService) -> CommandResult {
    let path = format!("/services/{}", encode_path_segment(&old.id));
    let present = client.get_lossless::<Service>(&path).await?;
    let mut spec = old.editable_spec();
    let warning = data_protection::keep_present_protection(&mut spec, &present.spec);
    print_warnings(data_protection::keep_present_node(&mut spec, &present).as_slice());
    let is_restored = spec_comparison::specs_are_equal(present.spec_json(), &spec.to_json())
        && present.pinned_image_id() == old.pinned_image_id();
    // Only a rollback restores the image that a tag meant before. If the managers have already rolled back, sending the
    // same spec replaces no further task, and clears the status that reports the failed update.
    let has_previous = spec_comparison::specs_are_equal(&present.to_json()["PreviousSpec"], old.spec_json());
    let rollback = if !is_restored && has_previous { "previous" } else { "" };
    let query = build_query_string(&[("version", &present.meta.version.index.to_string()), ("rollback", rollback)]);
    client.post(&format!("{path}/update{query}"), spec).await?;
    print_warnings(warning.as_slice());
    Ok(())
}
