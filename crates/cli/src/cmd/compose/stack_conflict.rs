//! Detects a swarm stack with the same name as the project. Both would use the same volume names, so the project could
//! start a second database on the stack's data, or delete that data.

use crate::client::{build_query_string, encode_filters};
use crate::flags::compose::ComposeCommand;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde::de::IgnoredAny;
use skep_api_types::service::Service;
use skep_compose::NAMESPACE_LABEL;
use skep_model::task::SERVICE_ID_LABEL;

/// A deployed stack with the project's name, as seen from this node.
pub(super) enum DeployedStackWithProjectName {
    /// This node is a swarm manager, so it can list the stack's services. Holds those services.
    Services(Vec<Service>),
    /// This node is a worker, so it knows of the stack only from the task containers that it runs.
    Tasks,
}

impl DeployedStackWithProjectName {
    /// Looks for a deployed swarm stack named `name`.
    pub(super) async fn find(client: &Client, name: &str) -> CommandResult<Option<Self>> {
        let of_stack = format!("label={NAMESPACE_LABEL}={name}");
        let wanted = encode_filters(std::slice::from_ref(&of_stack))?;
        match client
            .get_decoded::<Vec<Service>>(&format!("/services{}", build_query_string(&[("filters", &wanted)])))
            .await
        {
            Ok(services) if !services.is_empty() => return Ok(Some(Self::Services(services))),
            // This node is not a manager, or hides services from this client. Tasks can also outlive a removed stack.
            Ok(_) | Err(CommandError::Api(_)) => {}
            Err(failure) => return Err(failure),
        }
        // Ended tasks count too: their service may be about to start the next one.
        let wanted = encode_filters(&[of_stack, format!("label={SERVICE_ID_LABEL}")])?;
        let tasks: Vec<IgnoredAny> = client
            .get_decoded(&format!("/containers/json{}", build_query_string(&[("all", "1"), ("filters", &wanted)])))
            .await?;
        Ok((!tasks.is_empty()).then_some(Self::Tasks))
    }

    /// Whether one of the stack's services might mount the volume named `volume`. Always `true` on a worker node, which
    /// cannot see the service specs.
    pub(super) fn may_use_volume(&self, volume: &str) -> bool {
        let Self::Services(services) = self else { return true };
        let containers = services.iter().filter_map(|service| service.spec.task_template.container_spec.as_ref());
        containers
            .flat_map(|container| &container.mounts)
            .any(|mount| mount_source_may_match_volume(&mount.source, volume))
    }
}

/// Whether the mount source `source` can refer to the volume named `volume`, allowing for templates such as
/// `data-{{.Task.Slot}}`.
fn mount_source_may_match_volume(source: &str, volume: &str) -> bool {
    source.split_once("{{").map_or(source == volume, |(fixed, _)| volume.starts_with(fixed))
}

/// Rejects a compose subcommand that creates or starts containers if a swarm stack with the same name as the project is
/// deployed.
pub(super) async fn check_no_stack_conflict(client: &Client, verb: &ComposeCommand, name: &str) -> CommandResult {
    let starts_containers = matches!(
        verb,
        ComposeCommand::Create(_)
            | ComposeCommand::Restart(_)
            | ComposeCommand::Run(_)
            | ComposeCommand::Scale(_)
            | ComposeCommand::Start(_)
            | ComposeCommand::Unpause(_)
            | ComposeCommand::Up(_)
            | ComposeCommand::Watch(_)
    );
    if !starts_containers {
        return Ok(());
    }
    if DeployedStackWithProjectName::find(client, name).await?.is_none() {
        return crate::cmd::volume::swarm_volumes::warn_of_volumes_on_other_nodes(client, name).await;
    }
    Err(anyhow!(
        "project {name} has the name of the running stack {name}, and its containers would write to that stack's \
         volumes. To run a command in the stack, use skep stack run {name} SERVICE -- COMMAND on a manager. To start a \
         separate project, give it another name with -p. To replace the stack, run skep stack rm {name} and wait \
         until its tasks are gone"
    )
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_manager_knows_the_stacks_volumes_and_a_worker_assumes_all() {
        let mounts = json!([{"Source": "shop_db"}, {"Source": "shop_slot{{.Task.Slot}}"}]);
        let stack = DeployedStackWithProjectName::Services(vec![decode_test_json(
            json!({"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}),
        )]);
        assert_eq!(
            ["shop_db", "shop_slot2", "shop_db2"].map(|volume| stack.may_use_volume(volume)),
            [true, true, false]
        );
        assert!(DeployedStackWithProjectName::Tasks.may_use_volume("shop_db2"));
    }
}
