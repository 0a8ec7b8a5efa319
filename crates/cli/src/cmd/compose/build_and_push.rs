//! Delegates builds and pushes to `skep build` and `skep push`.

use super::progress;
use crate::flags::{SkepCli, TopLevelCommand};
use crate::{Client, CommandResult, cmd};
use anyhow::anyhow;
use skep_compose::LocalService;

/// Runs a `skep build` or `skep push` command line in-process, reusing compose's client and its TLS settings.
pub(super) async fn run_build_or_push(client: &Client, words: Vec<String>) -> CommandResult {
    match SkepCli::parse_command_line(words).map_err(|error| anyhow!("{error}"))?.verb {
        TopLevelCommand::Build(flags) => Box::pin(cmd::build::build_image(client, *flags)).await,
        TopLevelCommand::Push(flags) => cmd::pull_push::push(client, &flags).await,
        _ => Err(anyhow!("compose hands over build and push only").into()),
    }
}

pub(super) async fn push_service_image(client: &Client, service: &LocalService, quiet: bool) -> CommandResult {
    progress::end_live_display_and_report("Image", &service.image, "Pushing");
    let quiet = quiet || !crate::terminal::output_is_terminal();
    let words = ["skep", "push", &service.image].into_iter().chain(quiet.then_some("--quiet"));
    run_build_or_push(client, words.map(str::to_owned).collect()).await?;
    progress::report_status("Image", &service.image, "Pushed");
    Ok(())
}
