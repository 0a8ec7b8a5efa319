//! Runs a rollout in this client, for managers of 0.4.

use super::records::fetch_releases;
use crate::cmd::operation::unless_interrupted;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::paths::releases_path;
use skep_api_types::release::{Release, UNFINISHED};
use skep_rollout::driver::{Host, Outcome, drive};
use skep_rollout::release::{Plan, Submission};

/// Stores the release as unfinished. These managers do not check against which release it was planned.
pub(super) async fn store_release(client: &Client, Submission { release, plan, .. }: &Submission) -> CommandResult {
    let stack = &plan.stack;
    let path = releases_path(stack);
    if fetch_releases(client, stack).await?.last().map_or(0, |newest| newest.number) + 1 == plan.number {
        let created: Release = client.post_decoded(&path, release).await?;
        if created.number == plan.number {
            return Ok(());
        }
        client.post(&format!("{path}/finish?number={}&status=rolled+back", created.number), Value::Null).await?;
    }
    Err(anyhow!(
        "stack {stack} has changed since this release was planned: see skep stack history {stack}, and try again"
    )
    .into())
}

pub(super) async fn roll_out(client: &Client, plan: &Plan) -> CommandResult<Outcome> {
    let stack = &plan.stack;
    let message = format!(
        "interrupted: stack {stack} may run parts of two releases. Deploy again to finish, or go back with skep stack \
         rollback {stack}"
    );
    let rollout = async { Ok(drive(plan, client, &ThisClient { client, plan }, "").await?) };
    unless_interrupted(Box::pin(rollout), message).await
}

struct ThisClient<'a> {
    client: &'a Client,
    plan: &'a Plan,
}

#[async_trait::async_trait]
impl Host for ThisClient<'_> {
    /// Stops once another client has begun a later release. What runs then is that one's, and must not be undone.
    async fn checkpoint(&self, _: String) -> skep_rollout::Result {
        let Plan { stack, number, .. } = self.plan;
        // The next step reports a manager that cannot be reached.
        let history = fetch_releases(self.client, stack).await.unwrap_or_default();
        let is_unfinished = history.iter().any(|release| release.number == *number && release.status == UNFINISHED);
        match history.last().filter(|latest| is_unfinished && latest.number > *number) {
            None => Ok(()),
            Some(Release { author, number: latest, .. }) => Err(skep_rollout::Error::new(format!(
                "release {number} of stack {stack} stays unfinished, because {author} has begun release {latest} \
                 meanwhile; see skep stack history {stack}"
            ))),
        }
    }
}
