//! Releases: the numbered states of a stack that `skep deploy` creates and `stack rollback` returns to.
//!
//! A release consists of service specs that refer only to things that never change: images by digest or ID, and
//! versions of secrets and configs. Deploying one, new or old, is therefore the same work, which [`rollout`] hands
//! to the leader.

mod data_protection;
mod defaults;
mod earlier_nodes;
pub(crate) mod early_edits;
mod file_versions;
mod hidden_data;
pub(super) mod history;
mod images;
mod kept_files;
mod mistakes;
mod older_clients;
mod older_managers;
mod plan;
pub(crate) mod readable_specs;
pub(crate) mod records;
pub(crate) mod renamed_directories;
pub(crate) mod report;
pub(super) mod rollback;
mod rollback_variables;
mod rollout;
mod summary;
pub(super) mod variable_change;
mod variable_release;
pub(super) mod watch;

use super::list_objects::{self, DeployedService};
use super::{run_once, stored_variables};
use crate::cmd::print_warnings;
use crate::flags::stack::{ProjectDeployFlags, RolloutFlags};
use crate::{Client, CommandResult};
use anyhow::anyhow;
pub(crate) use defaults::apply_update_defaults;
use file_versions::NewFile;
pub(crate) use hidden_data::{hidden_data_warnings, require_same_volume_directories};
use report::Report;
use skep_api_types::RedactedString;
use skep_api_types::release::{BuildOrigin, Release, ReleasedService};
use skep_api_types::variable::{Variable, VariableRevert, VariableSources, Variables};
use skep_compose::{Reading, Stack, StackService};
use skep_rollout::specs::overlap::single_writer_volumes;
use std::collections::{BTreeMap, BTreeSet};
pub(crate) use summary::print_fork_summary;

/// A stack as `skep deploy` has read and built it.
pub(crate) struct BuiltProject {
    pub(crate) name: String,
    pub(crate) stack: Stack,
    /// The image of each service with a `build` section, by service key.
    pub(crate) images: BTreeMap<String, ServiceImage>,
    /// The Git commit of the project's directory, or empty if it has none.
    pub(crate) commit: String,
    pub(crate) variables: VariableSources,
    /// See [`Release::compose_files`].
    pub(crate) compose_files: BTreeMap<String, RedactedString>,
    /// The stored variables with which the files were read.
    pub(crate) stored: Variables,
    /// The names of the services of other profiles that pruning must leave alone, as Compose does.
    pub(crate) inactive: BTreeSet<String>,
}

/// The image of a service with a `build` section.
pub(crate) enum ServiceImage {
    /// The connected manager has just built it.
    Built { id: String, origin: BuildOrigin },
    /// It is that of the service in an earlier release.
    Released(ReleasedService),
}

impl ServiceImage {
    fn into_origin(self) -> BuildOrigin {
        match self {
            Self::Built { origin, .. } => origin,
            Self::Released(service) => service.built,
        }
    }
}

/// A release that is ready to be rolled out, together with the state that it replaces.
struct Candidate<'a> {
    name: &'a str,
    /// The networks and services. Its secrets and configs have been moved to `new_files`.
    stack: Stack,
    new_files: Vec<NewFile>,
    /// By service key.
    build_origins: BTreeMap<String, BuildOrigin>,
    commit: String,
    compose_files: BTreeMap<String, RedactedString>,
    /// For a rollback, the number of the release that first deployed these services.
    rollback_to: Option<u64>,
    /// For a rollback, the services to record instead of those in `stack`.
    recorded_services: Option<Vec<ReleasedService>>,
    variables: Option<VariableSources>,
    /// The names of deployed services in `stack` that are not updated, even if they differ from it.
    left_alone: BTreeSet<String>,
    /// The changes of stored variables that are undone if the release is rolled back.
    variable_reverts: BTreeMap<String, VariableRevert>,
    /// The names of the deployed services that are to be removed.
    to_remove: BTreeSet<String>,
    /// The stack's services before the rollout, by name.
    deployed: BTreeMap<String, DeployedService>,
    /// The stack's releases before the rollout, oldest first.
    history: Vec<Release>,
    flags: &'a RolloutFlags,
}

impl Candidate<'_> {
    /// Whether the record of `running` lacks something about variables that later commands need.
    fn has_other_variable_sources(&self, running: &Release) -> bool {
        let (Some(new), Some(old)) = (&self.variables, &running.variables) else { return false };
        let has_pins = self.stack.services.iter().any(|service| !stored_variables::pins_of(&service.spec).is_empty());
        new.env_files != old.env_files || (has_pins && new != old)
    }
}

/// Deploys `project` as the next release of its stack.
///
/// # Errors
/// The release was refused or has failed. The error says what the stack runs now.
pub(crate) async fn deploy_release(
    client: &Client,
    project: BuiltProject,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult {
    let BuiltProject { name, mut stack, images, commit, compose_files, variables, stored, inactive } = project;
    let history = if flags.rollout.diff {
        records::fetch_releases(client, &name).await?
    } else {
        watch::wait_until_deployable(client, &name, &stack.services).await?
    };
    if !have_same_values(&stored_variables::fetch_variables(client, &name).await?, &stored) {
        return Err(
            anyhow!("stack {name} is not deployed, because its variables have just changed: deploy again").into()
        );
    }
    let deployed = list_objects::fetch_services_by_name(client, &name).await?;
    let reading = stack.services.first().map(|service| Reading::of(&service.spec));
    if flags.read_as.is_none() && records::present_reading(&history, &deployed).is_some_and(|now| Some(now) != reading)
    {
        return Err(anyhow!(
            "stack {name} is not deployed, because another release has just changed how it is read: deploy again"
        )
        .into());
    }
    defaults::make_migrations_run_once(&mut stack.services, &deployed);
    print_warnings(&run_once::apply_restart_no(&mut stack.services, &deployed));
    print_warnings(&mistakes::find_callers_of_idle_services(&stack.services));
    let may_end = defaults::restart_only_after_failures(&mut stack.services);
    for service in &mut stack.services {
        apply_update_defaults(&mut service.spec);
        if images.contains_key(&service.key) {
            defaults::check_health_early(service);
        }
    }
    for line in data_protection::tie_services_to_bind_mounts(&mut stack.services, &deployed) {
        eprintln!("{line}");
    }
    images::fix_images(client, &mut stack.services, &images, &deployed, flags.pull).await?;
    let new_files = file_versions::choose_versions(client, &name, &mut stack).await?;
    let is_left_out = |name: &&String| stack.services.iter().all(|service| service.name != **name);
    let mut to_remove: BTreeSet<String> = deployed.keys().filter(is_left_out).cloned().collect();
    to_remove.retain(|name| !inactive.contains(name));
    if !flags.prune {
        for service in std::mem::take(&mut to_remove) {
            println!("Service {service} is not in the files; --prune would remove it");
        }
    }
    refuse_mistakes(&name, &stack.services, &deployed, flags.prune)?;
    let changes_mode =
        |new: &StackService| mistakes::find_change_of_job_mode(&deployed.get(&new.name)?.spec, &new.spec);
    if let Some(mistake) = stack.services.iter().find_map(changes_mode) {
        return Err(anyhow!("stack {name} is not deployed: {mistake}").into());
    }
    for (_, left_out) in deployed.iter().filter(|(name, _)| is_left_out(name) && !to_remove.contains(*name)) {
        if let Some(mistake) =
            stack.services.iter().find_map(|new| mistakes::find_outdated_files(&left_out.spec, &new.spec))
        {
            return Err(anyhow!("stack {name} is not deployed: {mistake}").into());
        }
    }
    let flags = &flags.rollout;
    let build_origins = images.into_iter().map(|(key, image)| (key, image.into_origin())).collect();
    let candidate = Candidate {
        name: &name,
        stack,
        new_files,
        build_origins,
        commit,
        compose_files,
        rollback_to: None,
        recorded_services: None,
        variables: Some(variables),
        left_alone: BTreeSet::new(),
        variable_reverts: BTreeMap::new(),
        to_remove,
        deployed,
        history,
        flags,
    };
    rollout::roll_out(client, &candidate, report).await?;
    if !flags.diff && !flags.detach {
        run_once::print_ended_services(client, &may_end).await;
    }
    Ok(())
}

/// Ignores the times, which change when an overlapping CI job sets a fork's variables to the values that they have.
fn have_same_values(one: &Variables, other: &Variables) -> bool {
    let value = |(name, variable): (&String, &Variable)| (name.clone(), variable.version, variable.overrides);
    one.iter().map(value).eq(other.iter().map(value))
}

/// Returns the images that the deployed services with a single-writer volume run, such as databases, by service key.
pub(crate) async fn fetch_images_of_single_writers(
    client: &Client,
    name: &str,
    stack: &Stack,
) -> CommandResult<BTreeMap<String, String>> {
    let deployed = list_objects::fetch_services_by_name(client, name).await?;
    let image = |service: &StackService| {
        let old = &deployed.get(&service.name)?.spec;
        single_writer_volumes(old).next()?;
        Some((service.key.clone(), old.task_template.image().to_owned()))
    };
    Ok(stack.services.iter().filter_map(image).collect())
}

pub(crate) fn refuse_dropped_variables(
    services: &[StackService],
    deployed: &BTreeMap<String, DeployedService>,
    stored: &Variables,
) -> CommandResult {
    for service in services {
        let Some(old) = deployed.get(&service.name) else { continue };
        let dropped = mistakes::find_dropped_variables(&old.spec, &service.spec, stored);
        if !dropped.is_empty() {
            return Err(anyhow!(
                "nothing is deployed, because service {} would lose {}. To give it the stored values, write each name \
                 alone, without =, in its env_file or environment. If it no longer needs them, add --yes",
                service.name,
                join_names(&dropped)
            )
            .into());
        }
    }
    Ok(())
}

pub(crate) fn refuse_mistakes(
    stack: &str,
    services: &[StackService],
    deployed: &BTreeMap<String, DeployedService>,
    prunes: bool,
) -> CommandResult {
    for service in services {
        let is_kept = |name: &str| !prunes && services.iter().all(|service| service.name != name);
        let find_mistake = |(name, old): (&String, &DeployedService)| {
            if *name == service.name {
                mistakes::find_mistake_in_update(&old.spec, &service.spec)
            } else {
                mistakes::find_conflict_with_left_out(&old.spec, &service.spec).filter(|_| is_kept(name))
            }
        };
        if let Some(mistake) = deployed.iter().find_map(find_mistake) {
            return Err(anyhow!("stack {stack} is not deployed: {mistake}").into());
        }
    }
    Ok(())
}

/// Returns the names of the services that run as soon as they are deployed and then end: migrations, and other jobs
/// without a schedule. Going back to an earlier state must not touch them, because any update runs them.
fn names_of_one_shot_services(services: &[StackService]) -> BTreeSet<String> {
    let awaited = run_once::awaited_service_keys(services);
    let is_one_shot = |service: &&StackService| {
        awaited.contains(&service.key)
            || (service.spec.mode.is_job() && !service.spec.labels.contains_key(skep_settings::SCHEDULE))
    };
    services.iter().filter(is_one_shot).map(|service| service.name.clone()).collect()
}

/// Joins names for a message.
fn join_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
