//! The subcommand implementations, one module per object type. Each builds a request and prints the response, and
//! contains no business logic.

mod access;
mod alert;
mod build;
mod certificate;
mod compose;
pub(crate) mod conflict_retry;
mod console;
mod console_commands;
pub(crate) mod container;
mod context;
mod deploy;
mod forks;
mod forward;
mod image;
mod image_platform;
mod import;
mod inspect;
mod local_files;
mod login;
mod man_and_completion;
mod manifest;
pub(crate) mod name_completion;
pub(crate) mod network;
mod node;
mod operation;
mod passphrase_file;
mod plugin;
mod port_reports;
pub(crate) mod pull_push;
mod secret;
pub(crate) mod service;
pub(crate) mod stack;
mod swarm;
pub(crate) mod system;
mod task_table;
mod top;
mod volume;

use crate::client::access_key::AccessKey;
use crate::client::{build_query_string, encode_path_segment};
use crate::context::ConnectionSettings;
use crate::flags::container::TopFlags;
use crate::flags::system::TopCommandFlags;
use crate::flags::{RemoveFlags, SkepCli, TopLevelCommand};
use crate::{Client, CommandError, CommandResult, Edition, docker_config};
use anyhow::anyhow;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

/// Runs the subcommand of a parsed command line.
pub(crate) async fn dispatch(parsed: SkepCli, edition: Edition) -> CommandResult {
    if let Some(directory) = parsed.config.clone() {
        docker_config::set_config_dir(directory);
    }
    let connection = ConnectionSettings::from_flags_and_env(&parsed);
    let program = top::own_command::current_exe_command(&parsed);
    let verb = match parsed.verb {
        TopLevelCommand::Context(verb) => return context::dispatch(&connection, verb).await,
        TopLevelCommand::Manifest(verb) => return manifest::dispatch(verb).await,
        TopLevelCommand::Trust(_) => {
            return Err(anyhow!(
                "image signatures are not supported: refer to an image by its digest to pin its content"
            )
            .into());
        }
        TopLevelCommand::Checkpoint(_) => {
            return Err(
                anyhow!("checkpoints are not supported: 'skep pause' stops a container and keeps its memory").into()
            );
        }
        TopLevelCommand::Daemon(_) | TopLevelCommand::Raft(_) if edition == Edition::ClientOnly => {
            return Err(anyhow!("this program is only the client: run the command with the skep of a server").into());
        }
        TopLevelCommand::Daemon(passed) => return reexec_with_subcommand("daemon", &passed.words),
        TopLevelCommand::Raft(passed) => return reexec_with_subcommand("raft", &passed.words),
        verb => verb,
    };
    let key = if connection.context.is_empty() { AccessKey::from_environment()? } else { None };
    let client = match key {
        Some(key) => key.client(&connection.host)?,
        None => crate::context::create_client(&connection, &parsed.tls)?,
    };
    let client = &client.acting_as(parsed.actor.as_deref(), parsed.from.as_deref());
    match verb {
        TopLevelCommand::Run(flags) => container::run_and_attach::run_container(client, *flags).await,
        TopLevelCommand::Exec(flags) => container::run_and_attach::exec_in_container(client, flags).await,
        TopLevelCommand::Attach(flags) => container::run_and_attach::attach_to_container(client, &flags).await,
        TopLevelCommand::Start(flags) => container::run_and_attach::start_containers(client, &flags).await,
        TopLevelCommand::Create(flags) => container::run_and_attach::create_and_print_id(client, *flags).await,
        TopLevelCommand::Commit(flags) => container::filesystem_commands::commit_container(client, &flags).await,
        TopLevelCommand::Cp(flags) => container::copy::copy_files(client, &flags).await,
        TopLevelCommand::Diff(flags) => container::filesystem_commands::print_filesystem_changes(client, &flags).await,
        TopLevelCommand::Export(flags) => container::filesystem_commands::export_filesystem(client, &flags).await,
        TopLevelCommand::Stats(flags) => container::stats_and_update::show_stats(client, &flags).await,
        TopLevelCommand::Update(flags) => container::stats_and_update::update_containers(client, &flags).await,
        TopLevelCommand::Ps(flags) => container::list(client, &flags).await,
        TopLevelCommand::Kill(flags) => container::kill(client, &flags).await,
        TopLevelCommand::Logs(flags) => container::show_logs(client, &flags).await,
        TopLevelCommand::Pause(names) => container::post_action_to_containers(client, &names.names, "pause").await,
        TopLevelCommand::Unpause(names) => container::post_action_to_containers(client, &names.names, "unpause").await,
        TopLevelCommand::Port(flags) => container::print_port_mappings(client, &flags).await,
        TopLevelCommand::Rename(flags) => container::rename(client, &flags).await,
        TopLevelCommand::Restart(flags) => container::stop_or_restart(client, &flags, "restart").await,
        TopLevelCommand::Stop(flags) => container::stop_or_restart(client, &flags, "stop").await,
        TopLevelCommand::Rm(flags) => container::remove(client, &flags).await,
        TopLevelCommand::Top(TopCommandFlags { container: Some(container), options }) => {
            container::list_processes(client, &TopFlags { container, options }).await
        }
        TopLevelCommand::Top(_) => top::run_dashboard(client, &program).await,
        TopLevelCommand::Console(flags) => console::dispatch(client, flags).await,
        TopLevelCommand::Wait(names) => container::wait(client, &names.names).await,
        TopLevelCommand::Compose(flags) => compose::dispatch(client, *flags).await,
        TopLevelCommand::Container(verb) => container::dispatch(client, verb).await,
        // Handled above, because they need no daemon.
        TopLevelCommand::Context(_)
        | TopLevelCommand::Manifest(_)
        | TopLevelCommand::Trust(_)
        | TopLevelCommand::Checkpoint(_)
        | TopLevelCommand::Daemon(_)
        | TopLevelCommand::Raft(_) => Ok(()),
        TopLevelCommand::Build(flags) => build::build_image(client, *flags).await,
        TopLevelCommand::Builder(verb) => build::dispatch(client, verb).await,
        TopLevelCommand::Deploy(flags) => Box::pin(deploy::deploy_project(client, &flags)).await,
        TopLevelCommand::Pull(flags) => pull_push::pull(client, &flags).await,
        TopLevelCommand::Push(flags) => pull_push::push(client, &flags).await,
        TopLevelCommand::Login(flags) => login::login(client, &flags).await,
        TopLevelCommand::Logout(flags) => login::logout(&flags),
        TopLevelCommand::Images(flags) => image::list(client, &flags).await,
        TopLevelCommand::History(flags) => image::show_history(client, &flags).await,
        TopLevelCommand::Import(flags) => image::import(client, flags).await,
        TopLevelCommand::Load(flags) => image::load(client, &flags).await,
        TopLevelCommand::Save(flags) => image::save(client, &flags).await,
        TopLevelCommand::Search(flags) => pull_push::search(client, &flags).await,
        TopLevelCommand::Rmi(flags) => image::remove(client, &flags).await,
        TopLevelCommand::Tag(flags) => image::tag(client, &flags).await,
        TopLevelCommand::Image(verb) => image::dispatch(client, verb).await,
        TopLevelCommand::Network(verb) => network::dispatch(client, verb).await,
        TopLevelCommand::Volume(verb) => volume::dispatch(client, verb).await,
        TopLevelCommand::Plugin(verb) => plugin::dispatch(client, verb).await,
        TopLevelCommand::Swarm(verb) => swarm::dispatch(client, verb).await,
        TopLevelCommand::Node(verb) => node::dispatch(client, &connection, verb, edition).await,
        TopLevelCommand::Service(verb) => service::dispatch(client, verb).await,
        TopLevelCommand::Stack(verb) => stack::dispatch(client, verb).await,
        TopLevelCommand::Env(verb) => Box::pin(stack::env::dispatch(client, verb)).await,
        TopLevelCommand::Forward(flags) => Box::pin(forward::forward_port(client, &flags)).await,
        TopLevelCommand::Secret(verb) => secret::dispatch_secret(client, verb).await,
        TopLevelCommand::Access(verb) => access::dispatch(client, verb).await,
        TopLevelCommand::Alert(verb) => alert::dispatch(client, verb).await,
        TopLevelCommand::Certificate(verb) => certificate::dispatch(client, verb).await,
        TopLevelCommand::Config(verb) => secret::dispatch_config(client, verb).await,
        TopLevelCommand::System(verb) => system::dispatch(client, verb).await,
        TopLevelCommand::ImportDocker(flags) => import::import_machine(client, &flags).await,
        TopLevelCommand::Doctor(flags) => crate::doctor::run_doctor(client, &flags).await,
        TopLevelCommand::Version(flags) => system::show_version(client, &flags.format).await,
        TopLevelCommand::Info(flags) => system::show_info(client, &flags.format).await,
        TopLevelCommand::Events(flags) => system::stream_events(client, &flags).await,
        TopLevelCommand::Inspect(flags) => inspect::inspect_any_object(client, &flags).await,
        TopLevelCommand::Completion(flags) => {
            man_and_completion::print_completion(flags.shell)?;
            Ok(())
        }
        TopLevelCommand::Man(flags) => man_and_completion::write_man_pages(&flags.directory),
    }
}

/// Re-executes this binary with `verb`, such as `daemon`, as its first argument, because the binary recognizes its
/// non-client subcommands only in that position.
fn reexec_with_subcommand(verb: &str, words: &[OsString]) -> CommandResult {
    let program = std::env::current_exe()?;
    Err(std::process::Command::new(program).arg(verb).args(words).exec().into())
}

/// Runs `action` for each name and prints its output. Continues after errors, and fails at the end if any occurred.
pub(crate) async fn run_for_each_name<'a, F, Fut>(names: &'a [String], mut action: F) -> CommandResult
where
    F: FnMut(&'a str) -> Fut,
    Fut: Future<Output = CommandResult<Option<String>>>,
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
    if failed { Err(CommandError::Code(1)) } else { Ok(()) }
}

/// Removes each named object of one `kind`, such as `networks`, and prints its name.
async fn remove_named_objects(client: &Client, flags: &RemoveFlags, kind: &str) -> CommandResult {
    let options = build_query_string(&[("force", if flags.force { "1" } else { "" })]);
    let options = &options;
    run_for_each_name(&flags.names, |name| async move {
        match client.delete(&format!("/{kind}/{}{options}", encode_path_segment(name))).await {
            Err(error) if flags.force && error.is_not_found() => Ok(None),
            outcome => outcome.map(|_| Some(name.to_owned())),
        }
    })
    .await
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("{warning}");
    }
}

/// Asks the user to confirm a destructive action. `force` skips the prompt and returns `true`.
pub(crate) fn ask_confirmation(force: bool, warning: &str) -> bool {
    if force {
        return true;
    }
    print!("WARNING! {warning}\nAre you sure you want to continue? [y/N] ");
    let mut response = String::new();
    crate::output::flush_stdout().is_ok()
        && std::io::stdin().read_line(&mut response).is_ok()
        && response.trim().eq_ignore_ascii_case("y")
}
