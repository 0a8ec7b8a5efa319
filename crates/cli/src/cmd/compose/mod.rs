//! `skep compose`: runs the containers, networks and volumes of compose files on one host. They are named and labelled
//! as docker compose does, so that either tool can take over the other's project.
//!
//! `up` loads the desired state with `skep_compose` and reads the actual state from the daemon. Pure functions compare
//! the two and plan the steps, which are then executed through the daemon's API.

mod attached;
mod bake;
mod body;
mod build;
mod changes;
mod converge;
mod down;
mod execute;
mod files;
mod hashes;
mod hooks;
mod images;
mod labels;
mod lifecycle;
mod logs;
mod networks_volumes;
mod objects;
mod observed_state;
mod order;
mod plan;
mod progress;
mod project;
mod ps;
mod query_commands;
mod requests;
mod run;
mod sharing;
mod shutdown;
mod stack_conflict;
mod start_order;
mod subcommands;
mod up;
mod wait_conditions;
mod watch;

use crate::flags::compose::{Compose, Verb};
use crate::{Client, Outcome};
use anyhow::anyhow;
use observed_state::ProjectContainer;
use project::{LoadOptions, LoadedProject, ProjectFiles, Requirement, Settings};
use skep_compose::LocalService;

pub(crate) async fn dispatch(client: &Client, flags: Compose) -> Outcome {
    let settings = project::settings(&flags.files)?;
    let verb_name = verb_name(&flags.verb);
    let dry_run = flags.manner.dry_run;
    progress::init(&flags.manner, verb_name, &settings.0)?;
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
    let ended = run_verb(client, flags, settings).await;
    progress::pause();
    ended
}

async fn run_verb(client: &Client, flags: Compose, settings: Settings) -> Outcome {
    match &flags.verb {
        Verb::Ls(ls) => return ps::list_projects(client, ls).await,
        Verb::Config(config) => return files::config(client, &flags.files, &settings, config).await,
        Verb::Version(version) => return query_commands::version(version),
        Verb::Publish(_) => {
            let why = "publishing compose files is not supported: keep them in a repository, and the images with 'skep compose push'";
            return Err(anyhow!("{why}").into());
        }
        Verb::Bridge(_) => {
            let why = "converting projects for other orchestrators is not supported: 'skep stack deploy' runs them on many machines as they are";
            return Err(anyhow!("{why}").into());
        }
        _ => {}
    }
    let (enabled, need) = load_requirements(&flags.verb);
    let reading = LoadOptions { enabled: &enabled, ..LoadOptions::default() };
    let mut loaded = project::load(&flags.files, &settings, &reading, need)?;
    stack_conflict::check(client, &flags.verb, &loaded.name).await?;
    let has_underscores = flags.manner.compatibility || settings.is_on("COMPOSE_COMPATIBILITY");
    if has_underscores && let Some(files) = &mut loaded.files {
        files.local.services.iter_mut().for_each(|service| rename_image(&loaded.name, service));
    }
    let context = &Context { client, loaded, is_dry: flags.manner.dry_run, has_underscores };
    match flags.verb {
        Verb::Attach(flags) => run::attach(context, flags).await,
        Verb::Build(flags) => build::build(context, &flags).await,
        // Handled above, because they need no project.
        Verb::Bridge(_) | Verb::Config(_) | Verb::Ls(_) | Verb::Publish(_) | Verb::Version(_) => Ok(()),
        Verb::Commit(flags) => query_commands::commit(context, flags).await,
        Verb::Cp(flags) => query_commands::copy(context, flags).await,
        Verb::Create(flags) => up::create(context, flags).await,
        Verb::Down(flags) => down::down(context, &flags).await,
        Verb::Events(flags) => query_commands::events(context, flags).await,
        Verb::Exec(flags) => run::exec(context, flags).await,
        Verb::Export(flags) => query_commands::export(context, flags).await,
        Verb::Images(flags) => query_commands::images(context, &flags).await,
        Verb::Kill(flags) => lifecycle::kill(context, &flags).await,
        Verb::Logs(flags) => logs::logs(context, &flags).await,
        Verb::Pause(flags) => {
            lifecycle::apply_to_running(context, &flags.services, "pause", ["Pausing", "Paused"]).await
        }
        Verb::Port(flags) => query_commands::port(context, &flags).await,
        Verb::Ps(flags) => ps::ps(context, &flags).await,
        Verb::Pull(flags) => images::pull(context, &flags).await,
        Verb::Push(flags) => images::push(context, &flags).await,
        Verb::Restart(flags) => lifecycle::restart(context, &flags).await,
        Verb::Rm(flags) => lifecycle::remove(context, &flags).await,
        Verb::Run(flags) => run::run(context, *flags).await,
        Verb::Scale(flags) => up::scale(context, flags).await,
        Verb::Start(flags) => up::start(context, &flags).await,
        Verb::Stats(flags) => query_commands::stats(context, flags).await,
        Verb::Stop(flags) => lifecycle::stop(context, &flags).await,
        Verb::Top(flags) => query_commands::top(context, &flags.services).await,
        Verb::Unpause(flags) => {
            lifecycle::apply_to_running(context, &flags.services, "unpause", ["Unpausing", "Unpaused"]).await
        }
        Verb::Up(flags) => up::up(context, *flags).await,
        Verb::Volumes(flags) => query_commands::volumes(context, &flags).await,
        Verb::Wait(flags) => lifecycle::wait(context, &flags).await,
        Verb::Watch(flags) => watch::watch(context, &flags).await,
    }
}

/// Renames a default image name from `project-service` to `project_service`, as in docker-compose 1.
fn rename_image(project: &str, service: &mut LocalService) {
    if service.image != format!("{project}-{}", service.key) {
        return;
    }
    let name = format!("{project}_{}", service.key);
    for tag in service.build.iter_mut().flat_map(|build| &mut build.tags).filter(|tag| **tag == service.image) {
        tag.clone_from(&name);
    }
    if !service.body.is_null() {
        service.body["Image"] = name.clone().into();
    }
    service.image = name;
}

/// Returns the subcommand's name, for the progress heading.
fn verb_name(verb: &Verb) -> &'static str {
    match verb {
        Verb::Attach(_) => "attach",
        Verb::Bridge(_) => "bridge",
        Verb::Build(_) => "build",
        Verb::Commit(_) => "commit",
        Verb::Config(_) => "config",
        Verb::Cp(_) => "cp",
        Verb::Create(_) => "create",
        Verb::Down(_) => "down",
        Verb::Events(_) => "events",
        Verb::Exec(_) => "exec",
        Verb::Export(_) => "export",
        Verb::Images(_) => "images",
        Verb::Kill(_) => "kill",
        Verb::Logs(_) => "logs",
        Verb::Ls(_) => "ls",
        Verb::Pause(_) => "pause",
        Verb::Port(_) => "port",
        Verb::Ps(_) => "ps",
        Verb::Publish(_) => "publish",
        Verb::Pull(_) => "pull",
        Verb::Push(_) => "push",
        Verb::Restart(_) => "restart",
        Verb::Rm(_) => "rm",
        Verb::Run(_) => "run",
        Verb::Scale(_) => "scale",
        Verb::Start(_) => "start",
        Verb::Stats(_) => "stats",
        Verb::Stop(_) => "stop",
        Verb::Top(_) => "top",
        Verb::Unpause(_) => "unpause",
        Verb::Up(_) => "up",
        Verb::Version(_) => "version",
        Verb::Volumes(_) => "volumes",
        Verb::Wait(_) => "wait",
        Verb::Watch(_) => "watch",
    }
}

/// Whether a subcommand supports `--dry-run`.
fn supports_dry_run(verb: &Verb) -> bool {
    !matches!(
        verb,
        Verb::Attach(_) | Verb::Commit(_) | Verb::Cp(_) | Verb::Exec(_) | Verb::Run(_) | Verb::Wait(_) | Verb::Watch(_)
    )
}

/// Returns the services named on a subcommand's command line, and whether the subcommand needs the compose files or
/// only the project name. The loader needs the services because naming a service enables it regardless of its profiles.
fn load_requirements(verb: &Verb) -> (Vec<String>, Requirement) {
    let scaled = |numbers: &[String]| numbers.iter().filter_map(|n| Some(n.split_once('=')?.0.to_owned())).collect();
    let first = |words: &[String]| words.first().cloned().into_iter().collect();
    match verb {
        Verb::Build(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Create(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Pull(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Push(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Run(flags) => (first(&flags.words), Requirement::Files),
        Verb::Scale(flags) => (scaled(&flags.numbers), Requirement::Files),
        Verb::Up(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Watch(flags) => (flags.services.clone(), Requirement::Files),
        Verb::Start(flags) => (flags.services.clone(), Requirement::Name),
        Verb::Stop(flags) => (flags.services.clone(), Requirement::Name),
        Verb::Restart(flags) => (flags.services.clone(), Requirement::Name),
        Verb::Rm(flags) => (flags.services.clone(), Requirement::Name),
        Verb::Down(flags) => (flags.services.clone(), Requirement::Name),
        _ => (Vec::new(), Requirement::Name),
    }
}

/// The loaded project and the daemon client, shared by all compose subcommands.
struct Context<'a> {
    client: &'a Client,
    loaded: LoadedProject,
    is_dry: bool,
    has_underscores: bool,
}

impl Context<'_> {
    fn name(&self) -> &str {
        &self.loaded.name
    }

    /// Whether this is a dry run.
    fn is_dry_run(&self) -> bool {
        self.is_dry
    }

    /// Returns the separator between the parts of a container's name.
    fn separator(&self) -> char {
        if self.has_underscores { '_' } else { '-' }
    }

    /// Whether the service's image has the generated default name.
    fn has_default_image_name(&self, service: &LocalService) -> bool {
        service.image == format!("{}{}{}", self.name(), self.separator(), service.key)
    }

    fn files(&self) -> anyhow::Result<&ProjectFiles> {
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

    async fn seen(&self) -> Outcome<Vec<ProjectContainer>> {
        observed_state::containers(self.client, self.name()).await
    }

    /// Lists the containers of the named services, or of all enabled services if none is named. One-off containers are
    /// excluded.
    async fn selected_containers(&self, named: &[String]) -> Outcome<Vec<ProjectContainer>> {
        let seen = self.seen().await?;
        let known = self.all_service_keys();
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
    fn all_service_keys(&self) -> Vec<String> {
        let Some(files) = &self.loaded.files else { return Vec::new() };
        let present = files.local.services.iter().map(|service| service.key.clone());
        present.chain(files.project.left_out().map(str::to_owned)).collect()
    }

    /// Returns the container of `service` whose replica number is `index`. An `index` of 0 selects the first running
    /// container, or the first container if none is running.
    async fn one(&self, service: &str, index: u64) -> Outcome<ProjectContainer> {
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
fn stop_query(timeout: Option<i64>) -> String {
    crate::client::query(&[("t", &timeout.map(|t| t.to_string()).unwrap_or_default())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_compose::Build;

    #[test]
    fn only_images_without_a_name_of_their_own_are_renamed() {
        let renamed = |image: &str| {
            let build = Some(Build { tags: vec![image.to_owned(), "more".into()], ..Build::default() });
            let body = serde_json::json!({ "Image": image });
            let mut service =
                LocalService { key: "web".into(), image: image.into(), build, body, ..LocalService::default() };
            rename_image("shop", &mut service);
            (service.build.map(|build| build.tags.join(" ")).unwrap_or_default(), service.body["Image"].to_string())
        };
        assert_eq!(renamed("shop-web"), ("shop_web more".into(), "\"shop_web\"".into()));
        assert_eq!(renamed("own"), ("own more".into(), "\"own\"".into()));
    }
}
