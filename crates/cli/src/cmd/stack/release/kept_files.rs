//! Tells the user of the edits that a release could not bring, because a container has changed the same files.

use crate::cmd::stack::started_tasks::{container_of, fetch_tasks, last_started_tasks};
use crate::{Client, CommandResult};
use skep_compose::StackService;
use skep_model::project_paths::{KEPT_FILES_LABEL, PathKind, labelled_paths};

pub(super) async fn warn_of_kept_files(client: &Client, services: &[StackService]) {
    for service in services {
        let Some(container) = &service.spec.task_template.container_spec else { continue };
        if !labelled_paths(&container.labels).any(|(_, kind)| kind == PathKind::Merged) {
            continue;
        }
        let name = &service.name;
        match fetch_kept_files(client, name).await {
            Ok(None) => {}
            Ok(Some(files)) => eprintln!(
                "WARNING: service {name} does not get this release's version of {}, because the node's may be data. To use \
                 the project's, mount it with :ro, or overwrite it once with skep cp and run skep service update \
                 --force {name}. For later edits to deploy, a file that Git ignores also needs merged under x-skep.paths",
                files.replace('\n', ", ")
            ),
            Err(error) => eprintln!("WARNING: cannot check that service {name} has all files of this release: {error}"),
        }
    }
}

async fn fetch_kept_files(client: &Client, service: &str) -> CommandResult<Option<String>> {
    let tasks = last_started_tasks(fetch_tasks(client, service).await?);
    let Some(id) = tasks.values().find_map(container_of) else { return Ok(None) };
    match client.get(&format!("/containers/{id}/json")).await {
        Err(error) if error.is_not_found() => Ok(None),
        container => Ok(container?["Config"]["Labels"][KEPT_FILES_LABEL].as_str().map(str::to_owned)),
    }
}
