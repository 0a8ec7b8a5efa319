//! `skep compose`: runs the containers, networks and volumes of compose files on one host. They are named and labelled
//! as docker compose does, so that either tool can take over the other's project.
//!
//! `up` loads the desired state with `skep_compose` and reads the actual state from the daemon. Pure functions compare
//! the two and plan the steps, which are then executed through the daemon's API.

mod attached_mode;
mod bake_file;
pub(crate) mod build;
mod build_and_push;
mod config_command;
mod config_hash;
mod container_plan;
mod create_request;
mod dependency_order;
mod down;
mod execute_plan;
mod file_watcher;
mod hooks;
mod images;
mod known_files;
mod labels;
mod lifecycle;
mod logs;
mod network_volume_plan;
mod networks_volumes;
mod observed_containers;
mod progress;
pub(crate) mod project_loader;
mod ps;
mod query_commands;
mod reconcile;
mod run;
mod shared_namespaces;
mod shutdown;
mod stack_conflict;
mod start_order;
mod stop_and_remove;
mod up;
mod wait_conditions;
mod watch;
mod watch_rules;

use crate::flags::compose::{ComposeCommand, ComposeFlags};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use observed_containers::ProjectContainer;
use project_loader::{ComposeEnvSettings, LoadOptions, LoadedProject, ProjectFiles, ProjectLoadScope};
use skep_compose::LocalService;

pub(crate) async fn dispatch(client: &Client, flags: ComposeFlags) -> CommandResult {
    let settings = project_loader::load_env_settings(&flags.files)?;
    let verb_name = subcommand_name(&flags.verb);
    let dry_run = flags.manner.dry_run;
    progress::init_reporter(&flags.manner, verb_name, &settings.0)?;
    if dry_run && !supports_dry_run(&flags.verb) {
        return Err(
            anyhow!("--dry-run: what {verb_name} does depends on what runs in the containers; leave it out").into()
        );
    }
    if flags.manner.all_resources {
        progress::print_message(
            "WARNING: --all-resources is not supported: networks and volumes that no service uses are passed over",
        );
    }
    let client = &if dry_run { client.dry_run_client() } else { client.clone() };
    let ended = run_compose_command(client, flags, settings).await;
    progress::end_live_display();
    ended
}

async fn run_compose_command(client: &Client, flags: ComposeFlags, settings: ComposeEnvSettings) -> CommandResult {
    match &flags.verb {
        ComposeCommand::Ls(ls) => return ps::list_projects(client, ls).await,
        ComposeCommand::Config(config) => {
            return config_command::print_config(client, &flags.files, &settings, config).await;
        }
        ComposeCommand::Version(version) => return query_commands::print_version(version),
        ComposeCommand::Publish(_) => {
            let why = "publishing compose files is not supported: keep them in a repository, and the images with 'skep compose push'";
            return Err(anyhow!("{why}").into());
        }
        ComposeCommand::Bridge(_) => {
            let why = "converting projects for other orchestrators is not supported: 'skep stack deploy' runs them on many machines as they are";
            return Err(anyhow!("{why}").into());
        }
        _ => {}
    }
    let (enabled, need) = subcommand_project_requirements(&flags.verb);
    let reading = LoadOptions { enabled: &enabled, ..LoadOptions::default() };
    let mut loaded = project_loader::load_project(&flags.files, &settings, &reading, need)?;
    stack_conflict::check_no_stack_conflict(client, &flags.verb, &loaded.name).await?;
    let has_underscores = flags.manner.compatibility || settings.is_enabled("COMPOSE_COMPATIBILITY");
    if has_underscores && let Some(files) = &mut loaded.files {
        files.local.services.iter_mut().for_each(|service| use_legacy_image_name(&loaded.name, service));
    }
    let context = &ProjectContext { client, loaded, is_dry: flags.manner.dry_run, has_underscores };
    match flags.verb {
        ComposeCommand::Attach(flags) => run::attach_to_service(context, flags).await,
        ComposeCommand::Build(flags) => build::build_service_images(context, &flags).await,
        // Handled above, because they need no project.
        ComposeCommand::Bridge(_)
        | ComposeCommand::Config(_)
        | ComposeCommand::Ls(_)
        | ComposeCommand::Publish(_)
        | ComposeCommand::Version(_) => Ok(()),
        ComposeCommand::Commit(flags) => query_commands::commit_container(context, flags).await,
        ComposeCommand::Cp(flags) => query_commands::copy_files(context, flags).await,
        ComposeCommand::Create(flags) => up::create_containers(context, flags).await,
        ComposeCommand::Down(flags) => down::tear_down_project(context, &flags).await,
        ComposeCommand::Events(flags) => query_commands::stream_events(context, flags).await,
        ComposeCommand::Exec(flags) => run::exec_in_service(context, flags).await,
        ComposeCommand::Export(flags) => query_commands::export_container(context, flags).await,
        ComposeCommand::Images(flags) => query_commands::list_images(context, &flags).await,
        ComposeCommand::Kill(flags) => lifecycle::kill_services(context, &flags).await,
        ComposeCommand::Logs(flags) => logs::show_logs(context, &flags).await,
        ComposeCommand::Pause(flags) => {
            lifecycle::post_action_to_running_containers(context, &flags.services, "pause", ["Pausing", "Paused"]).await
        }
        ComposeCommand::Port(flags) => query_commands::print_published_port(context, &flags).await,
        ComposeCommand::Ps(flags) => ps::list_containers(context, &flags).await,
        ComposeCommand::Pull(flags) => images::pull_service_images(context, &flags).await,
        ComposeCommand::Push(flags) => images::push_service_images(context, &flags).await,
        ComposeCommand::Restart(flags) => lifecycle::restart_services(context, &flags).await,
        ComposeCommand::Rm(flags) => lifecycle::remove_containers(context, &flags).await,
        ComposeCommand::Run(flags) => run::run_one_off_container(context, *flags).await,
        ComposeCommand::Scale(flags) => up::scale_services(context, flags).await,
        ComposeCommand::Start(flags) => up::start_containers(context, &flags).await,
        ComposeCommand::Stats(flags) => query_commands::show_stats(context, flags).await,
        ComposeCommand::Stop(flags) => lifecycle::stop_services(context, &flags).await,
        ComposeCommand::Top(flags) => query_commands::list_processes(context, &flags.services).await,
        ComposeCommand::Unpause(flags) => {
            lifecycle::post_action_to_running_containers(context, &flags.services, "unpause", ["Unpausing", "Unpaused"])
                .await
        }
        ComposeCommand::Up(flags) => up::bring_up_project(context, *flags).await,
        ComposeCommand::Volumes(flags) => query_commands::list_volumes(context, &flags).await,
        ComposeCommand::Wait(flags) => lifecycle::wait_for_first_exit(context, &flags).await,
        ComposeCommand::Watch(flags) => watch::watch_project(context, &flags).await,
    }
}

/// Renames a default image name from `project-service` to `project_service`, as in docker-compose 1.
fn use_legacy_image_name(project: &str, service: &mut LocalService) {
    if service.image != format!("{project}-{}", service.key) {
        return;
    }
    let name = format!("{project}_{}", service.key);
    for tag in service.build.iter_mut().flat_map(|build| &mut build.tags).filter(|tag| **tag == service.image) {
        tag.clone_from(&name);
    }
    service.body.config.image.clone_from(&name);
    service.image = name;
}

/// Returns the subcommand's name, for the progress heading.
fn subcommand_name(verb: &ComposeCommand) -> &'static str {
    match verb {
        ComposeCommand::Attach(_) => "attach",
        ComposeCommand::Bridge(_) => "bridge",
        ComposeCommand::Build(_) => "build",
        ComposeCommand::Commit(_) => "commit",
        ComposeCommand::Config(_) => "config",
        ComposeCommand::Cp(_) => "cp",
        ComposeCommand::Create(_) => "create",
        ComposeCommand::Down(_) => "down",
        ComposeCommand::Events(_) => "events",
        ComposeCommand::Exec(_) => "exec",
        ComposeCommand::Export(_) => "export",
        ComposeCommand::Images(_) => "images",
        ComposeCommand::Kill(_) => "kill",
        ComposeCommand::Logs(_) => "logs",
        ComposeCommand::Ls(_) => "ls",
        ComposeCommand::Pause(_) => "pause",
        ComposeCommand::Port(_) => "port",
        ComposeCommand::Ps(_) => "ps",
        ComposeCommand::Publish(_) => "publish",
        ComposeCommand::Pull(_) => "pull",
        ComposeCommand::Push(_) => "push",
        ComposeCommand::Restart(_) => "restart",
        ComposeCommand::Rm(_) => "rm",
        ComposeCommand::Run(_) => "run",
        ComposeCommand::Scale(_) => "scale",
        ComposeCommand::Start(_) => "start",
        ComposeCommand::Stats(_) => "stats",
        ComposeCommand::Stop(_) => "stop",
        ComposeCommand::Top(_) => "top",
        ComposeCommand::Unpause(_) => "unpause",
        ComposeCommand::Up(_) => "up",
        ComposeCommand::Version(_) => "version",
        ComposeCommand::Volumes(_) => "volumes",
        ComposeCommand::Wait(_) => "wait",
        ComposeCommand::Watch(_) => "watch",
    }
}

/// Whether a subcommand supports `--dry-run`.
fn supports_dry_run(verb: &ComposeCommand) -> bool {
    !matches!(
        verb,
        ComposeCommand::Attach(_)
            | ComposeCommand::Commit(_)
            | ComposeCommand::Cp(_)
            | ComposeCommand::Exec(_)
            | ComposeCommand::Run(_)
            | ComposeCommand::Wait(_)
            | ComposeCommand::Watch(_)
    )
}

/// Returns the services named on a subcommand's command line, and whether the subcommand needs the compose files or
/// only the project name. The service names are needed for loading the project, because a service named on the command
/// line is enabled regardless of its profiles.
fn subcommand_project_requirements(verb: &ComposeCommand) -> (Vec<String>, ProjectLoadScope) {
    let scaled = |numbers: &[String]| numbers.iter().filter_map(|n| Some(n.split_once('=')?.0.to_owned())).collect();
    let first = |words: &[String]| words.first().cloned().into_iter().collect();
    match verb {
        ComposeCommand::Build(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Create(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Pull(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Push(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Run(flags) => (first(&flags.words), ProjectLoadScope::Files),
        ComposeCommand::Scale(flags) => (scaled(&flags.numbers), ProjectLoadScope::Files),
        ComposeCommand::Up(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Watch(flags) => (flags.services.clone(), ProjectLoadScope::Files),
        ComposeCommand::Start(flags) => (flags.services.clone(), ProjectLoadScope::Name),
        ComposeCommand::Stop(flags) => (flags.services.clone(), ProjectLoadScope::Name),
        ComposeCommand::Restart(flags) => (flags.services.clone(), ProjectLoadScope::Name),
        ComposeCommand::Rm(flags) => (flags.services.clone(), ProjectLoadScope::Name),
        ComposeCommand::Down(flags) => (flags.services.clone(), ProjectLoadScope::Name),
        _ => (Vec::new(), ProjectLoadScope::Name),
    }
}

/// The loaded project and the daemon client, shared by all compose subcommands.
struct ProjectContext<'a> {
    client: &'a Client,
    loaded: LoadedProject,
    is_dry: bool,
    has_underscores: bool,
}

impl ProjectContext<'_> {
    fn project_name(&self) -> &str {
        &self.loaded.name
    }

    /// Whether this is a dry run.
    fn is_dry_run(&self) -> bool {
        self.is_dry
    }

    /// Returns the separator between the parts of a container's name.
    fn name_separator(&self) -> char {
        if self.has_underscores { '_' } else { '-' }
    }

    /// Whether the service's image has the generated default name.
    fn has_default_image_name(&self, service: &LocalService) -> bool {
        service.image == format!("{}{}{}", self.project_name(), self.name_separator(), service.key)
    }

    fn compose_files(&self) -> anyhow::Result<&ProjectFiles> {
        self.loaded.files.as_ref().ok_or_else(|| anyhow!("this needs the project's files: -f FILE"))
    }

    /// Returns the services in start order. The list is empty if the project was selected by name without loading its
    /// compose files.
    fn services(&self) -> &[LocalService] {
        self.loaded.files.as_ref().map(|files| files.local.services.as_slice()).unwrap_or_default()
    }

    fn service(&self, key: &str) -> Option<&LocalService> {
        self.services().iter().find(|service| service.key == key)
    }

    async fn list_containers(&self) -> CommandResult<Vec<ProjectContainer>> {
        observed_containers::list_project_containers(self.client, self.project_name()).await
    }

    /// Lists the containers of the named services, or of all enabled services if none is named. One-off containers are
    /// excluded.
    async fn selected_containers(&self, named: &[String]) -> CommandResult<Vec<ProjectContainer>> {
        let seen = self.list_containers().await?;
        let known = self.service_keys_including_disabled();
        for name in named {
            if !known.contains(name) && !seen.iter().any(|one| one.service == *name) {
                return Err(anyhow!("no such service: {name}").into());
            }
        }
        // Orphan containers are handled by other subcommands.
        let ours = |one: &ProjectContainer| match named {
            [] => self.loaded.files.is_none() || self.service(&one.service).is_some(),
            named => named.contains(&one.service),
        };
        Ok(seen.into_iter().filter(|one| !one.one_off && ours(one)).collect())
    }

    /// Returns the keys of all services in the files, including those disabled by profiles.
    fn service_keys_including_disabled(&self) -> Vec<String> {
        let Some(files) = &self.loaded.files else { return Vec::new() };
        let present = files.local.services.iter().map(|service| service.key.clone());
        present.chain(files.project.services_disabled_by_profile().map(str::to_owned)).collect()
    }

    /// Returns the container of `service` whose replica number is `index`. An `index` of 0 selects the first running
    /// container, or the first container if none is running.
    async fn find_service_container(&self, service: &str, index: u64) -> CommandResult<ProjectContainer> {
        let all = self.selected_containers(&[service.to_owned()]).await?;
        let found = match index {
            0 => all.iter().find(|one| one.is_running()).or_else(|| all.first()),
            index => all.iter().find(|one| one.number == index),
        };
        match found {
            Some(one) => Ok(one.clone()),
            None if index > 0 => Err(anyhow!("service \"{service}\" has no container #{index}").into()),
            None => Err(anyhow!("service \"{service}\" is not running").into()),
        }
    }
}

/// Returns the query string for a stop timeout, such as `?t=10`. Empty if none is given.
fn stop_timeout_query(timeout: Option<i64>) -> String {
    crate::client::build_query_string(&[("t", &timeout.map(|t| t.to_string()).unwrap_or_default())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;
    use skep_compose::BuildSpec;

    #[test]
    fn only_images_without_a_name_of_their_own_are_renamed() {
        let renamed = |image: &str| {
            let build = Some(BuildSpec { tags: vec![image.to_owned(), "more".into()], ..BuildSpec::default() });
            let body = decode_test_json(json!({ "Image": image }));
            let mut service =
                LocalService { key: "web".into(), image: image.into(), build, body, ..LocalService::default() };
            use_legacy_image_name("shop", &mut service);
            (service.build.map(|build| build.tags.join(" ")).unwrap_or_default(), service.body.config.image)
        };
        assert_eq!(renamed("shop-web"), ("shop_web more".into(), "shop_web".into()));
        assert_eq!(renamed("own"), ("own more".into(), "own".into()));
    }
}
