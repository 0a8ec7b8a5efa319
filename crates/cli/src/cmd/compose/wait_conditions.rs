//! Waits for containers to meet `depends_on` and `--wait` conditions.

use super::ProjectContext;
use super::observed_containers::ProjectContainer;
use super::progress::{self, print_message};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::container::ContainerState;
use skep_compose::{Dependency, DependsOnCondition};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The container state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AwaitedContainerState {
    Healthy,
    Completed,
    /// The container must be healthy if it has a health check, and otherwise running.
    Ready,
}

#[derive(Debug, PartialEq, Eq)]
enum ContainerConditionStatus {
    Reached,
    Wait,
    Failed(String),
}

/// Waits until all of a service's dependencies meet their conditions.
///
/// # Errors
/// A required dependency can no longer meet its condition.
pub(super) async fn wait_for_dependencies(context: &ProjectContext<'_>, dependencies: &[Dependency]) -> CommandResult {
    for dependency in dependencies {
        let goal = match dependency.condition {
            // The dependency was started in an earlier wave, so there is nothing to wait for.
            DependsOnCondition::Started => continue,
            DependsOnCondition::Healthy => AwaitedContainerState::Healthy,
            DependsOnCondition::Completed => AwaitedContainerState::Completed,
        };
        let containers = context.selected_containers(std::slice::from_ref(&dependency.service)).await?;
        let all = containers.iter().map(|one| wait_for_container(context.client, one, goal, None));
        let reached = match futures_util::future::try_join_all(all).await {
            _ if containers.is_empty() => Err(anyhow!("service \"{}\" has no container", dependency.service).into()),
            other => other.map(drop),
        };
        match reached {
            Ok(()) => {}
            Err(failure) if !dependency.required => {
                print_message(&format!("WARNING: optional dependency failed to start: {failure}"));
            }
            Err(failure) => return Err(anyhow!("dependency failed to start: {failure}").into()),
        }
    }
    Ok(())
}

/// Waits until a container reaches `goal`.
///
/// # Errors
/// The container can no longer reach the goal, or the deadline has passed.
pub(super) async fn wait_for_container(
    client: &Client,
    one: &ProjectContainer,
    goal: AwaitedContainerState,
    until: Option<Instant>,
) -> CommandResult {
    progress::report_status("Container", &one.name, "Waiting");
    loop {
        let state = client.inspect_container(&one.id).await?.state;
        match evaluate_container_wait_condition(&state, &one.name, goal) {
            ContainerConditionStatus::Reached => break,
            ContainerConditionStatus::Failed(reason) => {
                progress::report_status("Container", &one.name, "Error");
                return Err(anyhow!("{reason}").into());
            }
            ContainerConditionStatus::Wait if until.is_some_and(|until| Instant::now() >= until) => {
                return Err(anyhow!("timeout waiting for container {}", one.name).into());
            }
            ContainerConditionStatus::Wait => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    let reached = match goal {
        AwaitedContainerState::Completed => "Exited",
        AwaitedContainerState::Healthy | AwaitedContainerState::Ready => "Healthy",
    };
    progress::report_status("Container", &one.name, reached);
    Ok(())
}

fn evaluate_container_wait_condition(
    state: &ContainerState,
    name: &str,
    goal: AwaitedContainerState,
) -> ContainerConditionStatus {
    let code = state.exit_code;
    let ended = matches!(state.status.as_str(), "exited" | "dead") && !state.restarting;
    let health = state.health.as_ref().map_or("", |health| &health.status);
    let has_health = !matches!(health, "" | "none");
    match goal {
        AwaitedContainerState::Completed if ended && code == 0 => ContainerConditionStatus::Reached,
        AwaitedContainerState::Completed if ended => {
            ContainerConditionStatus::Failed(format!("container {name} didn't complete successfully: exit {code}"))
        }
        AwaitedContainerState::Completed => ContainerConditionStatus::Wait,
        AwaitedContainerState::Healthy | AwaitedContainerState::Ready if ended => {
            ContainerConditionStatus::Failed(format!("container {name} exited ({code})"))
        }
        _ if health == "healthy" => ContainerConditionStatus::Reached,
        _ if health == "unhealthy" => ContainerConditionStatus::Failed(format!("container {name} is unhealthy")),
        _ if has_health => ContainerConditionStatus::Wait,
        AwaitedContainerState::Healthy if state.running => {
            ContainerConditionStatus::Failed(format!("container {name} has no healthcheck configured"))
        }
        AwaitedContainerState::Ready if state.running => ContainerConditionStatus::Reached,
        AwaitedContainerState::Healthy | AwaitedContainerState::Ready => ContainerConditionStatus::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    fn check(state: Value, goal: AwaitedContainerState, expect: &str) {
        let found = match evaluate_container_wait_condition(&decode_test_json(state), "c", goal) {
            ContainerConditionStatus::Reached => "reached".into(),
            ContainerConditionStatus::Wait => "wait".into(),
            ContainerConditionStatus::Failed(reason) => reason,
        };
        assert_eq!(found, expect, "{goal:?}");
    }

    #[test]
    fn health_decides_where_there_is_a_check() {
        let state = |health: &str| json!({"Status": "running", "Running": true, "Health": {"Status": health}});
        check(state("starting"), AwaitedContainerState::Healthy, "wait");
        check(state("healthy"), AwaitedContainerState::Healthy, "reached");
        check(state("unhealthy"), AwaitedContainerState::Healthy, "container c is unhealthy");
        check(state("starting"), AwaitedContainerState::Ready, "wait");
        let plain = json!({"Status": "running", "Running": true});
        check(plain.clone(), AwaitedContainerState::Ready, "reached");
        check(plain, AwaitedContainerState::Healthy, "container c has no healthcheck configured");
        check(json!({"Status": "created"}), AwaitedContainerState::Healthy, "wait");
    }

    #[test]
    fn an_end_is_what_completion_waits_for_and_health_cannot_bear() {
        let ended = |code: i64| json!({"Status": "exited", "ExitCode": code});
        check(ended(0), AwaitedContainerState::Completed, "reached");
        check(ended(3), AwaitedContainerState::Completed, "container c didn't complete successfully: exit 3");
        check(ended(0), AwaitedContainerState::Healthy, "container c exited (0)");
        check(json!({"Status": "running", "Running": true}), AwaitedContainerState::Completed, "wait");
        check(json!({"Status": "exited", "Restarting": true}), AwaitedContainerState::Completed, "wait");
    }
}
