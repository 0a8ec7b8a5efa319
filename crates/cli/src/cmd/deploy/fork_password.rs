//! The password of a fork's routes. The swarm gets only its hash.

use crate::cmd::stack::release::report::Report;
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skep_api_types::RedactedString;
use skep_api_types::secret::{SecretOrConfig, SecretOrConfigSpec};
use skep_model::fork::password_secret_name;

const USER: &str = "preview";
/// The password is random, so it needs no slow hash.
const BCRYPT_COST: u32 = 4;

pub(super) struct Password(String);

impl Password {
    pub(super) fn generate() -> Self {
        Self(hex::encode(rand::random::<[u8; 16]>()))
    }

    pub(super) fn to_htpasswd(&self) -> CommandResult<String> {
        let hash = bcrypt::hash(&self.0, BCRYPT_COST).context("hashing the fork's password")?;
        Ok(format!("{USER}:{hash}\n"))
    }

    /// Makes it the password of a fork that has one already.
    pub(super) async fn replace_that_of(&self, client: &Client, fork: &str) -> CommandResult {
        let secret: SecretOrConfig = client.get_decoded(&format!("/secrets/{}", password_secret_name(fork))).await?;
        let body = SecretOrConfigSpec {
            name: secret.spec.name,
            labels: secret.spec.labels,
            data: Some(STANDARD.encode(self.to_htpasswd()?)),
            ..SecretOrConfigSpec::default()
        };
        let path = format!("/secrets/{}/update?version={}", secret.id, secret.meta.version.index);
        client.post(&path, body).await.map(drop)
    }

    pub(super) fn show(&self, fork: &str, flags: &ProjectDeployFlags, report: &mut Report) {
        let Self(password) = self;
        report.login = RedactedString(format!("{USER}:{password}"));
        // With JSON, it stays out of the log of a CI job.
        if flags.format.is_none() {
            println!(
                "The routes of fork {fork} ask for the user {USER} and the password {password}, which is shown only now"
            );
        }
    }
}
