//! `skep deploy --from`: creates the fork that a deploy goes to.

use super::fork_checks::{asks_for_scrub, warn_of_ineffective_variables};
use super::fork_password::Password;
use crate::cmd::compose::project_loader::StackFiles;
use crate::cmd::forks;
use crate::cmd::stack::list_objects::fetch_services_by_name;
use crate::cmd::stack::release::print_fork_summary;
use crate::cmd::stack::release::records::fetch_releases;
use crate::cmd::stack::release::report::{Report, Status};
use crate::flags::stack::{ForkFlags, ProjectDeployFlags};
use crate::{Client, CommandError, CommandResult};
use anyhow::{Context, anyhow};
use skep_api_types::RedactedString;
use skep_api_types::fork::{Fork, ForkRequest, fork_path};
use skep_api_types::release::SUCCEEDED;

pub(super) struct FoundFork {
    pub(super) fork: Fork,
    /// Whether this command has created it.
    is_new: bool,
}

/// Makes a fork that runs what its source runs.
pub(super) async fn fork_without_files(
    client: &Client,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult {
    let name = flags.project.project_name.as_ref().context("--from needs the name of the fork: give it with -p")?;
    report.stack.clone_from(name);
    let found = find_or_create(client, name, flags, None, report).await?.context("the fork was removed")?;
    report.status = Status::Succeeded;
    warn_of_ineffective_variables(client, name).await?;
    report.urls = print_fork_summary(client, &found.fork).await?;
    Ok(())
}

/// Returns `None` if the stack `name` is no fork, and is not to become one. Without `files`, the fork runs the
/// services of its source.
pub(super) async fn find_or_create(
    client: &Client,
    name: &str,
    flags: &ProjectDeployFlags,
    mut files: Option<&mut StackFiles>,
    report: &mut Report,
) -> CommandResult<Option<FoundFork>> {
    match Box::pin(find_or_create_once(client, name, flags, files.as_deref_mut(), report)).await {
        // Another CI job for the same branch has just created it.
        Err(CommandError::Api(error)) if error.message.contains(&format!("fork {name} exists already")) => {
            Box::pin(find_or_create_once(client, name, flags, files, report)).await
        }
        found => found,
    }
}

async fn find_or_create_once(
    client: &Client,
    name: &str,
    flags: &ProjectDeployFlags,
    mut files: Option<&mut StackFiles>,
    report: &mut Report,
) -> CommandResult<Option<FoundFork>> {
    let ForkFlags { from, from_backup, fresh, expires, idle, .. } = &flags.fork;
    let was_fork = forks::find_fork(client, name).await?.is_some();
    let present = if was_fork { forks::find_settled_fork(client, name).await? } else { None };
    let Some(source) = from.as_ref().or_else(|| present.as_ref().map(|fork| &fork.source)) else {
        // Without its fork, the deploy would run unsealed.
        if was_fork || *from_backup || *fresh || expires.is_some() || idle.is_some() {
            return Err(anyhow!("there is no fork {name}: create one with -p NAME --from STACK").into());
        }
        return Ok(None);
    };
    let requires_scrub = files.as_mut().is_some_and(|files| asks_for_scrub(files, flags));
    let mut request = ForkRequest { starts: files.is_none(), requires_scrub, ..request_from_flags(source, flags) };
    match &present {
        Some(fork) if fork.source != *source => {
            let other = &fork.source;
            return Err(anyhow!("{name} is a fork of {other}: choose another name, or run skep stack rm {name}").into());
        }
        Some(fork) if *fresh => {
            request.idle_seconds = idle.unwrap_or(fork.idle_seconds);
            forks::submit_fork(client, name, &ForkRequest { dry_run: true, ..request.clone() }).await?;
            forks::request_removal(client, name, true).await?;
            forks::wait_until_removed(client, name).await?;
        }
        Some(fork) if *from_backup && !fork.from_backup => {
            return Err(anyhow!("fork {name} has live data: add --fresh to replace it with that of the backups").into());
        }
        Some(_) if fetch_services_by_name(client, name).await?.is_empty() => {
            return Err(
                anyhow!("fork {name} has no services, as after Docker's stack rm: make it again with --fresh").into()
            );
        }
        Some(_) => {
            println!("Fork {name} keeps its data; --fresh copies that of {source} again");
            if !flags.rollout.diff && (expires.is_some() || idle.is_some()) {
                client.post(&format!("{}/update", fork_path(name)), &request).await?;
            }
            let fork = find_ready(client, name).await?;
            forks::warn_of_missed_scrub(&fork);
            if files.is_some() && !flags.rollout.diff {
                renew_unseen_password(client, &fork, flags, report).await?;
            }
            return Ok(Some(FoundFork { fork, is_new: false }));
        }
        None if flags.rollout.diff => return Err(anyhow!("there is no fork {name} for --diff to compare with").into()),
        None => {}
    }
    let fork = create_with_password(client, name, request, flags, report).await?;
    Ok(Some(FoundFork { fork, is_new: true }))
}

/// A CI job that has failed or was cancelled has passed the password on to nobody.
async fn renew_unseen_password(
    client: &Client,
    fork: &Fork,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult {
    let history = fetch_releases(client, &fork.name).await?;
    if fork.domain.is_empty() || history.iter().any(|release| release.status == SUCCEEDED) {
        return Ok(());
    }
    let password = Password::generate();
    password.replace_that_of(client, &fork.name).await?;
    password.show(&fork.name, flags, report);
    Ok(())
}

/// Returns `result`, which is that of deploying files to the fork. A new fork that has got no release is removed,
/// because it would serve the code of its source under the name of the new one.
pub(super) async fn conclude_deploy(
    client: &Client,
    FoundFork { fork, is_new }: &FoundFork,
    flags: &ProjectDeployFlags,
    result: CommandResult,
    report: &mut Report,
) -> CommandResult {
    if result.is_ok() && !flags.rollout.diff && !flags.rollout.detach {
        return warn_of_ineffective_variables(client, &fork.name).await;
    }
    if result.is_err() && *is_new && fetch_releases(client, &fork.name).await.is_ok_and(|history| history.is_empty()) {
        report.login = RedactedString::default();
        if let Err(error) = forks::request_removal(client, &fork.name, true).await {
            eprintln!("WARNING: fork {} is left until it expires: {error}", fork.name);
        }
    }
    result
}

async fn create_with_password(
    client: &Client,
    name: &str,
    mut request: ForkRequest,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult<Fork> {
    let password = Password::generate();
    request.users = RedactedString(password.to_htpasswd()?);
    let number = forks::submit_fork(client, name, &request).await?;
    // It is shown first, because the fork outlasts a client that is interrupted, and a release that fails.
    if forks::find_fork(client, name).await?.is_some_and(|fork| !fork.domain.is_empty()) {
        password.show(name, flags, report);
    }
    wait_until_prepared(client, name, number, report).await
}

pub(super) async fn wait_until_prepared(
    client: &Client,
    name: &str,
    number: u64,
    report: &mut Report,
) -> CommandResult<Fork> {
    match forks::follow_preparation(client, name, number).await? {
        Ok(()) => find_ready(client, name).await,
        Err(failure) => {
            report.login = RedactedString::default();
            report.cause = failure.lines().next().unwrap_or_default().into();
            Err(anyhow!("{failure}\nFork {name} is being removed. Its source is unchanged").into())
        }
    }
}

async fn find_ready(client: &Client, name: &str) -> CommandResult<Fork> {
    Ok(forks::find_settled_fork(client, name).await?.with_context(|| format!("fork {name} has just been removed"))?)
}

pub(super) fn request_from_flags(source: &str, flags: &ProjectDeployFlags) -> ForkRequest {
    ForkRequest {
        source: source.into(),
        from_backup: flags.fork.from_backup,
        lifetime_seconds: flags.fork.expires.unwrap_or(0),
        idle_seconds: flags.fork.idle.unwrap_or(0),
        progress_timeout_seconds: flags.rollout.timeout.progress_timeout.as_secs(),
        ..ForkRequest::default()
    }
}

/// A fork runs exactly the services of its files, and its data comes only from its source.
pub(super) fn flags_in_fork(flags: &ProjectDeployFlags) -> ProjectDeployFlags {
    ProjectDeployFlags { prune: true, copy_data: false, no_copy_data: true, ..flags.clone() }
}
