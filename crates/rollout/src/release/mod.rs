//! Rolls out a release. A client makes the [`Plan`], [`planner`] decides on each step, and [`actions`] carries it out.

mod actions;
mod cleanup;
mod data_moves;
pub mod lost_migrations;
mod outside_changes;
mod planner;
#[cfg(test)]
mod planner_tests;
mod room;
mod verdicts;

use crate::downloads::Wanted;
use crate::driver::{Procedure, Standing};
use crate::wait::dependencies::DependencyWait;
use crate::{Result, Session};
use async_trait::async_trait;
use planner::State;
pub use room::require_room_for_renames;
use serde::{Deserialize, Serialize};
use skep_api_types::Lossless;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::release::Release;
use skep_api_types::service::{Service, ServiceSpec};
use skep_api_types::variable::VariableRevert;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The body of `POST /skep/stacks/NAME/rollout`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Submission {
    pub release: Release,
    pub plan: Plan,
    /// The names of the secrets that the client creates for the release.
    pub new_secrets: Vec<String>,
    pub new_configs: Vec<String>,
}

/// The way from what a stack runs to a release. Services are given by their full names. Does not implement `Debug`,
/// because it holds passwords.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Plan {
    pub stack: String,
    /// The release's number. The plan holds only while the number before it is the newest.
    pub number: u64,
    /// The release that the stack runs, if it runs exactly one.
    pub previous: Option<u64>,
    /// Whether a failure is rolled back. The services of a failed first release are not worth restoring.
    pub can_roll_back: bool,
    /// Whether the managers compare the requests of new and old tasks.
    pub watches_requests: bool,
    pub progress_timeout: Duration,
    pub networks: Vec<(String, Lossless<NetworkCreateRequest>)>,
    /// In dependency order.
    pub changes: Vec<Change>,
    pub removals: BTreeSet<String>,
    /// The services that are changed or removed, as they were.
    pub before: BTreeMap<String, Lossless<Service>>,
    /// The migrations that must have completed at the end, even if no changed service awaits them.
    pub completions: Vec<DependencyWait>,
    /// The services that must come up and stay up.
    pub awaited: Vec<String>,
    /// The unchanged services that ran before. The release is at fault if one stops, as when its database has changed.
    pub bystanders: Vec<String>,
    /// The services with HTTPS routes.
    pub routed: Vec<String>,
    /// Applied after a rollback, because a stored value that has failed would also fail the next deploy.
    pub variable_reverts: BTreeMap<String, VariableRevert>,
}

/// A service to create or update.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Change {
    pub spec: Lossless<ServiceSpec>,
    pub dependencies: Vec<DependencyWait>,
    /// Whether it runs as soon as it is deployed and then ends. Rolling it back would run it again.
    pub is_one_shot: bool,
    /// The value of `X-Registry-Auth`.
    pub registry_auth: Option<String>,
}

impl Plan {
    fn change(&self, name: &str) -> Option<&Change> {
        self.changes.iter().find(|change| change.spec.name == name)
    }

    fn wanted_services(&self) -> Vec<Wanted<'_>> {
        let wanted = self.changes.iter().map(|change| Wanted {
            spec: &change.spec,
            old: self.before.get(&change.spec.name).map(|old| &**old),
            registry_auth: change.registry_auth.as_deref(),
        });
        wanted.collect()
    }

    fn describe_previous(&self) -> String {
        self.previous.map_or_else(|| "what it ran before".to_owned(), |number| format!("release {number}"))
    }
}

#[async_trait]
impl Procedure for Plan {
    type State = State;

    fn first_state(&self) -> State {
        planner::first_state(self)
    }

    fn standing(&self, state: &State) -> Standing {
        state.standing()
    }

    async fn execute(&self, session: &dyn Session, state: &State, is_repeat: bool) -> Result {
        let Some(step) = state.next_step() else { return Ok(()) };
        actions::execute(session, self, step, is_repeat).await
    }

    fn advance(&self, state: &mut State, result: Result) {
        planner::advance(self, state, result);
    }
}
