//! Delegates builds and pushes to `skep build` and `skep push`.

use super::progress;
use crate::flags::{Skep, Verb};
use crate::{Client, Outcome, cmd};
use anyhow::anyhow;
use skep_compose::LocalService;

/// Runs a `skep build` or `skep push` command line in-process, reusing compose's client and its TLS settings.
pub(super) async fn run_subcommand(client: &Client, words: Vec<String>) -> Outcome {
    match Skep::read(words).map_err(|error| anyhow!("{error}"))?.verb {
        Verb::Build(flags) => Box::pin(cmd::build::build(client, *flags)).await,
        Verb::Push(flags) => cmd::registry::push(client, &flags).await,
        _ => Err(anyhow!("compose hands over build and push only").into()),
    }
}

pub(super) async fn push_service_image(client: &Client, service: &LocalService, quiet: bool) -> Outcome {
    progress::report_before_output("Image", &service.image, "Pushing");
    let quiet = quiet || !crate::terminal::output_is_terminal();
    let words = ["skep", "push", &service.image].into_iter().chain(quiet.then_some("--quiet"));
    run_subcommand(client, words.map(str::to_owned).collect()).await?;
    progress::report_status("Image", &service.image, "Pushed");
    Ok(())
}
