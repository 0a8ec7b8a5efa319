//! `skep deploy --rehearse`: deploys to a temporary fork, and reports how its migrations went.

use super::fork::{flags_in_fork, request_from_flags, wait_until_prepared};
use super::swarm_checks::{self, Room};
use super::{paths, reading};
use crate::cmd::compose::project_loader::StackFiles;
use crate::cmd::forks;
use crate::cmd::operation::unless_interrupted;
use crate::cmd::stack::list_objects::fetch_services_by_name;
use crate::cmd::stack::release::report::{Report, Status};
use crate::cmd::stack::release::{apply_update_defaults, records, refuse_mistakes};
use crate::cmd::stack::started_tasks::{fetch_tasks, last_started_tasks};
use crate::cmd::stack::stored_variables::fetch_variables;
use crate::cmd::stack::volume_conflicts::reject_renamed_service_sharing_volume;
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use chrono::{DateTime, Utc};
use skep_api_types::fork::{ForkRequest, REHEARSAL};
use skep_api_types::mount::Mount;
use skep_api_types::service::ServiceSpec;
use skep_compose::{Reading, Refusals};
use skep_model::fork::temporary_fork_name;
use skep_rollout::fork::{fetch_source, may_be_migration, own_name, private_fork_name, require_no_anonymous_volume};

pub(super) async fn rehearse(
    client: &Client,
    mut files: StackFiles,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult {
    let source = flags.fork.from.clone().unwrap_or_else(|| files.name.clone());
    let request = ForkRequest { purpose: REHEARSAL.into(), ..request_from_flags(&source, flags) };
    if flags.project.project_name.is_none() || files.name == source {
        files.name = choose_name(client, &request).await;
    }
    let name = files.name.clone();
    check_against_source(client, &mut files, &source, flags).await?;
    files.name.clone_from(&name);
    files.options.name = Some(name.clone());
    let number = forks::submit_fork(client, &name, &request).await?;
    let deploy = async {
        let fork = wait_until_prepared(client, &name, number, report).await?;
        Box::pin(super::build_and_deploy(client, files, Some(&fork), &flags_in_fork(flags), report)).await
    };
    let result = unless_interrupted(Box::pin(deploy), "interrupted".into()).await;
    if let Err(error) = report_migrations(client, &name, report).await {
        eprintln!("WARNING: cannot find out how long the migrations ran: {error}");
    }
    if let Err(error) = remove(client, &name).await {
        eprintln!("WARNING: fork {name} is left for now: {error}");
    }
    match result {
        Ok(()) => {
            println!("The rehearsal has succeeded. Stack {source} is unchanged");
            Ok(())
        }
        // The rollout has printed the cause, and its advice is about services that are gone.
        Err(_) if matches!(report.status, Status::Failed | Status::Unfinished) => {
            Err(anyhow!("the rehearsal has not succeeded. Stack {source} is unchanged").into())
        }
        Err(error) => Err(error),
    }
}

/// A fork that an outside identity can see is scrubbed, which may hide why a migration fails. So it gets a private name if
/// the caller may use one.
async fn choose_name(client: &Client, request: &ForkRequest) -> String {
    let private = private_fork_name(&request.source, REHEARSAL, rand::random());
    match forks::submit_fork(client, &private, &ForkRequest { dry_run: true, ..request.clone() }).await {
        Ok(_) => private,
        // Unless it is the name that is refused, the real request reports the same error.
        Err(_) => temporary_fork_name(&request.source, REHEARSAL, rand::random()),
    }
}

/// Finds the refusals that a fork would miss, because it has one replica, no reservations, no ports and other routes.
async fn check_against_source(
    client: &Client,
    files: &mut StackFiles,
    source: &str,
    flags: &ProjectDeployFlags,
) -> CommandResult {
    let deployed = fetch_services_by_name(client, source).await?;
    // An identity may be allowed to fork a stack that it cannot see.
    if deployed.is_empty() {
        eprintln!(
            "WARNING: you see no service of stack {source}, so its deploy may still be refused for its ports, modes, \
             replicas or data directories"
        );
        return Ok(());
    }
    files.name = source.into();
    files.options.name = Some(source.into());
    files.options.stored = fetch_variables(client, source).await?;
    let history = records::fetch_releases(client, source).await?;
    let read_as = flags.read_as.or_else(|| records::present_reading(&history, &deployed)).unwrap_or_default();
    let (project, mut stack, mut refusals) = reading::read_files(files, read_as)?;
    stack.services.iter_mut().for_each(|service| apply_update_defaults(&mut service.spec));
    swarm_checks::check_files_in_settings(client, source, &stack, &deployed, &mut refusals).await?;
    swarm_checks::check_stack(client, &project, &stack, &deployed, Room::Required, &mut refusals).await?;
    refusals.into_result().map_err(anyhow::Error::from)?;
    if !flags.prune {
        reject_renamed_service_sharing_volume(client, source, &stack).await?;
        for name in deployed.keys().filter(|name| stack.services.iter().all(|service| service.name != **name)) {
            eprintln!(
                "WARNING: service {name} is not in the files, so it is not rehearsed, although a deploy keeps it"
            );
        }
    }
    if read_as == Reading::Compose {
        // The fork's release meets the same refusals.
        let mut refusals = Refusals::default();
        let directory = &files.request.directory;
        let plan =
            Box::pin(paths::plan_paths(client, &project, directory, &mut stack, &deployed, &mut refusals)).await?;
        if !flags.no_copy_data {
            let is_switch = records::present_reading(&history, &deployed) == Some(Reading::Stack);
            refuse_missing_data(client, source, &plan.find_data_to_copy(client, &stack, &deployed).await?, is_switch)
                .await?;
        }
    }
    let specs = Vec::from_iter(deployed.values().map(|service| &service.spec));
    for service in &stack.services {
        if let Some(warning) = warn_of_shared_move(&service.spec, &specs) {
            eprintln!("WARNING: {warning}");
        }
    }
    refuse_mistakes(source, &stack.services, &deployed, flags.prune)
}

/// A fork moves a volume while none of its users runs. In production, each must allow the new node before the move.
fn warn_of_shared_move(new: &ServiceSpec, deployed: &[&ServiceSpec]) -> Option<String> {
    let old = deployed.iter().find(|old| old.name == new.name)?;
    let constraints = new.task_template.constraints();
    if constraints.is_empty() || constraints == old.task_template.constraints() {
        return None;
    }
    let is_volume = |mount: &&Mount| mount.kind == "volume" && !mount.source.is_empty();
    new.task_template.mounts().iter().filter(is_volume).find_map(|Mount { source, .. }| {
        let other = deployed.iter().find(|other| {
            other.name != new.name
                && !other.task_template.constraints().is_empty()
                && other.task_template.mounts().iter().any(|mount| mount.source == *source)
        })?;
        Some(format!(
            "service {} gets other constraints, and shares volume {source} with {}. The rehearsal does not show whether \
             that volume can move: if the constraints of {1} exclude the new node, first deploy it without them",
            new.name, other.name
        ))
    })
}

/// A release would copy the data in `paths` to new volumes, and that of anonymous volumes if it `is_switch` of the reading.
async fn refuse_missing_data(client: &Client, source: &str, paths: &[String], is_switch: bool) -> CommandResult {
    let mut places = paths.to_vec();
    if is_switch && require_no_anonymous_volume(client, &fetch_source(client, source).await?).await.is_err() {
        places.push("the stack's anonymous volumes".into());
    }
    if places.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "the release would copy the data in {} to a new volume, which a rehearsal does not do: deploy that change \
         first, or rehearse without the data, with --no-copy-data",
        places.join(", ")
    )
    .into())
}

async fn remove(client: &Client, name: &str) -> CommandResult {
    forks::request_removal(client, name, true).await?;
    forks::wait_until_removed(client, name).await
}

/// The times are those of the containers, without the wait for a node and an image.
async fn report_migrations(client: &Client, fork: &str, report: &mut Report) -> CommandResult {
    if report.status == Status::Refused {
        return Ok(());
    }
    let times = report.migration_seconds.insert(Default::default());
    let mut services = fetch_services_by_name(client, fork).await?;
    if let Some(fork) = forks::find_fork(client, fork).await? {
        services.retain(|name, _| fork.servers.iter().all(|server| own_name(&fork, server) != *name));
    }
    for (name, job) in
        services.iter().filter(|(_, service)| service.spec.mode.is_job() || may_be_migration(&service.spec))
    {
        let Some((_, task)) = last_started_tasks(fetch_tasks(client, &job.id).await?).pop_last() else { continue };
        let container = match client.get(&format!("/containers/{}/json", task.id)).await {
            Err(error) if error.is_not_found() => {
                eprintln!("WARNING: the time of {name} is unknown, because its container is gone, as after a move");
                continue;
            }
            found => found?,
        };
        let time = |field: &str| container["State"][field].as_str()?.parse::<DateTime<Utc>>().ok();
        let Some((start, end)) = time("StartedAt").zip(time("FinishedAt")) else { continue };
        // It may still run, or never have started.
        let Some(duration) = (end - start).to_std().ok().filter(|_| start.timestamp() > 0) else { continue };
        let key = name.strip_prefix(&format!("{fork}_")).unwrap_or(name);
        let verb = if task.status.state == "complete" { "took" } else { "failed after" };
        println!("Migration {key} {verb} {:.1} s", duration.as_secs_f64());
        times.insert(key.to_owned(), duration.as_secs_f64());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn spec(name: &str, volume: &str, constraints: &[&str]) -> ServiceSpec {
        let container = json!({"Mounts": [{"Type": "volume", "Source": volume, "Target": "/data"}]});
        let task = json!({"ContainerSpec": container, "Placement": {"Constraints": constraints}});
        decode_test_json(json!({"Name": name, "TaskTemplate": task}))
    }

    #[test]
    fn a_move_that_another_service_may_prevent_gets_a_warning() {
        let db = spec("db", "data", &["node.id==a"]);
        let warns = |new: &[&str], other: ServiceSpec| warn_of_shared_move(&spec("db", "data", new), &[&db, &other]);
        assert!(warns(&["node.id==b"], spec("app", "data", &["node.id==a"])).unwrap().contains("volume data with app"));
        assert_eq!(warns(&["node.id==a"], spec("app", "data", &["node.id==a"])), None);
        assert_eq!(warns(&["node.id==b"], spec("app", "data", &[])), None);
        assert_eq!(warns(&["node.id==b"], spec("app", "other", &["node.id==a"])), None);
    }
}
