//! The subcommand implementations, one module per object type. Each builds a request and prints the response, and
//! contains no business logic.

mod build;
mod compose;
pub(crate) mod conflict_retry;
mod console;
pub(crate) mod container;
mod context;
mod image;
mod import;
mod inspect;
mod login;
mod manifest;
mod manual;
pub(crate) mod network;
mod node;
mod platform;
mod plugin;
pub(crate) mod registry;
mod secret;
mod secret_text;
pub(crate) mod service;
pub(crate) mod stack;
mod swarm;
pub(crate) mod system;
mod task;
mod top;
mod volume;

use crate::client::{encode_segment, query};
use crate::context::ConnectionSettings;
use crate::flags::container::Top;
use crate::flags::system::TopArgs;
use crate::flags::{RemoveFlags, Skep, Verb};
use crate::{Client, Failure, Outcome, docker_config};
use anyhow::anyhow;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

/// Runs the subcommand of a parsed command line.
pub(crate) async fn dispatch(parsed: Skep) -> Outcome {
    if let Some(directory) = parsed.config.clone() {
        docker_config::set_config_dir(directory);
    }
    let said = ConnectionSettings::here(&parsed);
    let program = console::self_with_connection_flags(&parsed);
    let verb = match parsed.verb {
        Verb::Context(verb) => return context::dispatch(&said, verb).await,
        Verb::Manifest(verb) => return manifest::dispatch(verb).await,
        Verb::Trust(_) => {
            return Err(anyhow!(
                "image signatures are not supported: refer to an image by its digest to pin its content"
            )
            .into());
        }
        Verb::Checkpoint(_) => {
            return Err(
                anyhow!("checkpoints are not supported: 'skep pause' stops a container and keeps its memory").into()
            );
        }
        Verb::Daemon(passed) => return exec_role("daemon", &passed.words),
        Verb::Raft(passed) => return exec_role("raft", &passed.words),
        verb => verb,
    };
    let (host, tls) = crate::context::endpoint(&said, &parsed.tls)?;
    let client = Client::new(host.as_deref(), tls)?;
    let client = &client;
    match verb {
        Verb::Run(flags) => container::process::run(client, *flags).await,
        Verb::Exec(flags) => container::process::exec(client, flags).await,
        Verb::Attach(flags) => container::process::attach(client, &flags).await,
        Verb::Start(flags) => container::process::start(client, &flags).await,
        Verb::Create(flags) => container::process::create(client, *flags).await,
        Verb::Commit(flags) => container::files::commit(client, &flags).await,
        Verb::Cp(flags) => container::copy::cp(client, &flags).await,
        Verb::Diff(flags) => container::files::diff(client, &flags).await,
        Verb::Export(flags) => container::files::export(client, &flags).await,
        Verb::Stats(flags) => container::resources::stats(client, &flags).await,
        Verb::Update(flags) => container::resources::update(client, &flags).await,
        Verb::Ps(flags) => container::list(client, &flags).await,
        Verb::Kill(flags) => container::kill(client, &flags).await,
        Verb::Logs(flags) => container::logs(client, &flags).await,
        Verb::Pause(names) => container::apply_to_each(client, &names.names, "pause").await,
        Verb::Unpause(names) => container::apply_to_each(client, &names.names, "unpause").await,
        Verb::Port(flags) => container::port(client, &flags).await,
        Verb::Rename(flags) => container::rename(client, &flags).await,
        Verb::Restart(flags) => container::stop(client, &flags, "restart").await,
        Verb::Stop(flags) => container::stop(client, &flags, "stop").await,
        Verb::Rm(flags) => container::remove(client, &flags).await,
        Verb::Top(TopArgs { container: Some(container), options }) => {
            container::top(client, &Top { container, options }).await
        }
        Verb::Top(_) => top::run(client, &program).await,
        Verb::Console(flags) => console::dispatch(client, program, flags).await,
        Verb::Wait(names) => container::wait(client, &names.names).await,
        Verb::Compose(flags) => compose::dispatch(client, *flags).await,
        Verb::Container(verb) => container::dispatch(client, verb).await,
        // Handled above, because they need no daemon.
        Verb::Context(_)
        | Verb::Manifest(_)
        | Verb::Trust(_)
        | Verb::Checkpoint(_)
        | Verb::Daemon(_)
        | Verb::Raft(_) => Ok(()),
        Verb::Build(flags) => build::build(client, *flags).await,
        Verb::Builder(verb) => build::dispatch(client, verb).await,
        Verb::Pull(flags) => registry::pull(client, &flags).await,
        Verb::Push(flags) => registry::push(client, &flags).await,
        Verb::Login(flags) => login::login(client, &flags).await,
        Verb::Logout(flags) => login::logout(&flags),
        Verb::Images(flags) => image::list(client, &flags).await,
        Verb::History(flags) => image::history(client, &flags).await,
        Verb::Import(flags) => image::import(client, flags).await,
        Verb::Load(flags) => image::load(client, &flags).await,
        Verb::Save(flags) => image::save(client, &flags).await,
        Verb::Search(flags) => registry::search(client, &flags).await,
        Verb::Rmi(flags) => image::remove(client, &flags).await,
        Verb::Tag(flags) => image::tag(client, &flags).await,
        Verb::Image(verb) => image::dispatch(client, verb).await,
        Verb::Network(verb) => network::dispatch(client, verb).await,
        Verb::Volume(verb) => volume::dispatch(client, verb).await,
        Verb::Plugin(verb) => plugin::dispatch(client, verb).await,
        Verb::Swarm(verb) => swarm::dispatch(client, verb).await,
        Verb::Node(verb) => node::dispatch(client, verb).await,
        Verb::Service(verb) => service::dispatch(client, verb).await,
        Verb::Stack(verb) => stack::dispatch(client, verb).await,
        Verb::Secret(verb) => secret::dispatch_secret(client, verb).await,
        Verb::Config(verb) => secret::dispatch_config(client, verb).await,
        Verb::System(verb) => system::dispatch(client, verb).await,
        Verb::ImportDocker(flags) => import::import_machine(client, &flags).await,
        Verb::Doctor(flags) => crate::doctor::run(client, &flags).await,
        Verb::Version(flags) => system::version(client, &flags.format).await,
        Verb::Info(flags) => system::info(client, &flags.format).await,
        Verb::Events(flags) => system::events(client, &flags).await,
        Verb::Inspect(flags) => inspect::inspect(client, &flags).await,
        Verb::Completion(flags) => {
            manual::print_completion(flags.shell)?;
            Ok(())
        }
        Verb::Man(flags) => manual::write_man_pages(&flags.folder),
    }
}

/// Re-executes this binary with `verb`, such as `daemon`, as its first argument, because the binary recognizes its
/// non-client subcommands only in that position.
fn exec_role(verb: &str, words: &[OsString]) -> Outcome {
    let program = std::env::current_exe()?;
    Err(std::process::Command::new(program).arg(verb).args(words).exec().into())
}

/// Runs `action` for each name and prints its output. Continues after errors, and fails at the end if any occurred.
pub(crate) async fn for_each<'a, F, Fut>(names: &'a [String], mut action: F) -> Outcome
where
    F: FnMut(&'a str) -> Fut,
    Fut: Future<Output = Outcome<Option<String>>>,
{
    let mut failed = false;
    for name in names {
        match action(name).await {
            Ok(Some(line)) => println!("{line}"),
            Ok(None) => {}
            Err(failure) => {
                eprintln!("{failure}");
                failed = true;
            }
        }
    }
    if failed { Err(Failure::Code(1)) } else { Ok(()) }
}

/// Removes each named object of one `kind`, such as `networks`, and prints its name.
async fn remove_each(client: &Client, flags: &RemoveFlags, kind: &str) -> Outcome {
    let options = query(&[("force", if flags.force { "1" } else { "" })]);
    let options = &options;
    for_each(&flags.names, |name| async move {
        client.delete(&format!("/{kind}/{}{options}", encode_segment(name))).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("{warning}");
    }
}

/// Asks the user to confirm a destructive action. `force` skips the prompt and returns `true`.
pub(crate) fn confirm(force: bool, warning: &str) -> bool {
    if force {
        return true;
    }
    print!("WARNING! {warning}\nAre you sure you want to continue? [y/N] ");
    let mut response = String::new();
    crate::output::flush().is_ok()
        && std::io::stdin().read_line(&mut response).is_ok()
        && response.trim().eq_ignore_ascii_case("y")
}
