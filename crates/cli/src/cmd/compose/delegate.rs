//! Hands work over to `skep build` and `skep push`.

use super::progress;
use crate::flags::Skep;
use crate::{Client, Outcome, cmd};
use anyhow::anyhow;
use skep_compose::LocalService;

/// Runs another verb as if it had been typed.
pub(super) async fn type_in(words: Vec<String>) -> Outcome {
    let parsed = Skep::read(words).map_err(|error| anyhow!("{error}"))?;
    Box::pin(cmd::dispatch(parsed)).await
}

pub(super) async fn push_one(client: &Client, service: &LocalService, quiet: bool) -> Outcome {
    progress::lead_in("Image", &service.image, "Pushing");
    let quiet = quiet || !crate::terminal::output_is_terminal();
    let words = ["skep", "--host", client.host(), "push", &service.image].into_iter().chain(quiet.then_some("--quiet"));
    type_in(words.map(str::to_owned).collect()).await?;
    progress::say("Image", &service.image, "Pushed");
    Ok(())
}
