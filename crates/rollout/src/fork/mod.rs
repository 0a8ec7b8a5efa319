//! Prepares a fork: copies its data, scrubs it, and gives it the services of its source. A [`Seal`] makes the specs of a
//! fork, here and for each later release.

mod anonymous_volumes;
mod migrations;
mod names;
mod planner;
mod routes;
mod seal;
mod servers;
mod source;
mod variables;

pub use anonymous_volumes::require_no_anonymous_volume;
pub(crate) use migrations::await_rehearsed_migrations;
pub use names::{own_name, private_fork_name};
pub use planner::{Options, make_plan, may_be_migration};
pub use seal::{Seal, is_left_out, replacements_of, wake_orders};
pub(crate) use servers::require_rehearsed_servers;
pub use source::fetch_source;

use crate::driver::{Procedure, Standing};
use crate::requests::{self, Update, find_service, service_path};
use crate::specs::comparison::{replace_network_names_with_ids, specs_are_equal};
use crate::wait::convergence::wait_for_services;
use crate::wait::dependencies::{Condition, DependencyWait, wait_for_dependency};
use crate::{Result, Session};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skep_api_types::Lossless;
use skep_api_types::fork::fork_path;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::service::ServiceSpec;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const REMINDER_INTERVAL: Duration = Duration::from_secs(20);

/// Does not implement `Debug`, because it holds passwords.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    stack: String,
    progress_timeout: Duration,
    steps: Vec<Step>,
}

#[derive(Serialize, Deserialize)]
enum Step {
    Copy(Copies),
    CreateNetworks(Vec<(String, Lossless<NetworkCreateRequest>)>),
    Notify(String),
    Deploy(Lossless<ServiceSpec>),
    AwaitDependency(DependencyWait),
    /// Waits for the end of a job that scrubs or checks the data.
    AwaitJob(String),
    Remove(String),
    AwaitServices(Vec<String>),
    RequireServers,
}

/// The body of `POST /skep/stacks/NAME/fork/copy`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Copies {
    pub volumes: Vec<VolumeCopy>,
    /// By their names in the fork.
    pub secrets: BTreeMap<String, FileCopy>,
    pub configs: BTreeMap<String, FileCopy>,
    /// The htpasswd file of the fork's routes, or empty.
    pub users: String,
}

/// One mount in the source and in the fork. The names of volumes may be templates.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeCopy {
    pub source_service: String,
    pub source_volume: String,
    /// The path in the container.
    pub target: String,
    pub service: String,
    pub volume: String,
    pub labels: BTreeMap<String, String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileCopy {
    pub source_id: String,
    pub labels: BTreeMap<String, String>,
}

/// A failure ends the preparation at once. The managers then remove the fork.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    next: usize,
    failure: Option<String>,
}

#[async_trait]
impl Procedure for Plan {
    type State = State;

    fn first_state(&self) -> State {
        State::default()
    }

    fn standing(&self, state: &State) -> Standing {
        match &state.failure {
            Some(failure) => Standing::Ended(Err(failure.clone())),
            None if state.next < self.steps.len() => Standing::Busy,
            None => Standing::Ended(Ok(())),
        }
    }

    async fn execute(&self, session: &dyn Session, state: &State, _is_repeat: bool) -> Result {
        let Self { stack, progress_timeout: limit, steps } = self;
        match &steps[state.next] {
            Step::Copy(copies) => copy(session, stack, copies).await,
            Step::CreateNetworks(networks) => requests::create_networks(session, stack, networks).await,
            Step::Notify(text) => {
                session.notify(text.clone());
                Ok(())
            }
            Step::Deploy(spec) => deploy(session, stack, spec.clone()).await,
            Step::AwaitDependency(dependency) => wait_for_dependency(session, dependency, *limit).await,
            Step::AwaitJob(name) => {
                let wait = DependencyWait {
                    needed: name.clone(),
                    condition: Condition::Completed,
                    is_required: true,
                    ..DependencyWait::default()
                };
                wait_for_dependency(session, &wait, *limit).await
            }
            Step::Remove(name) => match find_service(session, stack, name).await? {
                Some(present) => session.delete(&service_path(&present.id)).await,
                None => Ok(()),
            },
            Step::AwaitServices(names) => wait_for_services(session, Some(stack), names, &[], *limit).await,
            Step::RequireServers => servers::require_restored_servers(session, stack, *limit).await,
        }
    }

    fn advance(&self, state: &mut State, result: Result) {
        state.next += 1;
        state.failure =
            result.err().map(|error| without_log_commands(&error.report.replace(crate::DAEMON_ERROR_PREFIX, "")));
    }
}

/// Drops the advice to read the logs of a service, for the report on a fork that is removed.
pub fn without_log_commands(report: &str) -> String {
    Vec::from_iter(report.lines().filter_map(|line| line.split(" (skep service logs ").next())).join("\n")
}

async fn copy(session: &dyn Session, stack: &str, copies: &Copies) -> Result {
    session.announce(format!("Copying the data for fork {stack}"));
    let began = Instant::now();
    let path = format!("{}/copy", fork_path(stack));
    let mut request = std::pin::pin!(session.post(&path, copies));
    loop {
        match tokio::time::timeout(REMINDER_INTERVAL, &mut request).await {
            Ok(response) => return response.map(drop),
            Err(_) => session.show_progress(format!("Still copying after {} s", began.elapsed().as_secs())),
        }
    }
}

async fn deploy(session: &dyn Session, stack: &str, mut spec: Lossless<ServiceSpec>) -> Result {
    requests::resolve_file_ids(session, &mut spec, &[]).await?;
    let present = find_service(session, stack, &spec.name).await?;
    if let Some(present) = &present {
        let wanted = replace_network_names_with_ids(&spec, &requests::fetch_network_ids(session).await?);
        // An update would run a job again.
        if spec.mode.is_job() || specs_are_equal(present.spec_json(), &wanted) {
            return Ok(());
        }
    }
    let id = present.as_ref().map(|present| present.id.as_str());
    requests::deploy_service(session, id, Update { spec, ..Update::default() }).await
}

#[cfg(test)]
mod tests;
