//! Detects a swarm stack with the same name as the project. Both would use the same volume names, so the project could
//! start a second database on the stack's data, or delete that data.

use crate::client::{encode_filters, query};
use crate::flags::compose::Verb;
use crate::{Client, Failure, Outcome};
use anyhow::anyhow;
use serde::de::IgnoredAny;
use skep_api_types::service::Service;
use skep_compose::NAMESPACE_LABEL;
use skep_model::task::SERVICE_ID_LABEL;

/// A deployed stack with the project's name, as seen from this node.
pub(super) enum SameNameStack {
    /// The stack's services, as seen by a manager.
    Services(Vec<Service>),
    /// This node is a worker, so it knows of the stack only from the task containers that it runs.
    Tasks,
}

impl SameNameStack {
    /// Looks for a deployed swarm stack named `name`.
    pub(super) async fn find(client: &Client, name: &str) -> Outcome<Option<Self>> {
        let of_stack = format!("label={NAMESPACE_LABEL}={name}");
        let wanted = encode_filters(std::slice::from_ref(&of_stack))?;
        match client.get_as::<Vec<Service>>(&format!("/services{}", query(&[("filters", &wanted)]))).await {
            Ok(services) if !services.is_empty() => return Ok(Some(Self::Services(services))),
            // This node is not a manager, or hides services from this client. Tasks can also outlive a removed stack.
            Ok(_) | Err(Failure::Api(_)) => {}
            Err(failure) => return Err(failure),
        }
        // Ended tasks count too: their service may be about to start the next one.
        let wanted = encode_filters(&[of_stack, format!("label={SERVICE_ID_LABEL}")])?;
        let tasks: Vec<IgnoredAny> =
            client.get_as(&format!("/containers/json{}", query(&[("all", "1"), ("filters", &wanted)]))).await?;
        Ok((!tasks.is_empty()).then_some(Self::Tasks))
    }

    /// Whether the stack may keep data in a volume.
    pub(super) fn may_use(&self, volume: &str) -> bool {
        let Self::Services(services) = self else { return true };
        let containers = services.iter().filter_map(|service| service.spec.task_template.container_spec.as_ref());
        containers.flat_map(|container| &container.mounts).any(|mount| may_expand_to(&mount.source, volume))
    }
}

/// Whether the mount source `source` can refer to the volume named `volume`, allowing for templates such as
/// `data-{{.Task.Slot}}`.
fn may_expand_to(source: &str, volume: &str) -> bool {
    source.split_once("{{").map_or(source == volume, |(fixed, _)| volume.starts_with(fixed))
}

/// Refuses a command that creates or starts containers while a stack has the project's name.
pub(super) async fn check(client: &Client, verb: &Verb, name: &str) -> Outcome {
    let starts_containers = matches!(
        verb,
        Verb::Create(_)
            | Verb::Restart(_)
            | Verb::Run(_)
            | Verb::Scale(_)
            | Verb::Start(_)
            | Verb::Unpause(_)
            | Verb::Up(_)
            | Verb::Watch(_)
    );
    if !starts_containers {
        return Ok(());
    }
    if SameNameStack::find(client, name).await?.is_none() {
        return crate::cmd::volume::copies::warn_of_data_elsewhere(client, name).await;
    }
    Err(anyhow!(
        "project {name} has the name of the running stack {name}, and its containers would write to that stack's \
         volumes. To run a command in the stack, use skep exec {name}_SERVICE.1 COMMAND on a manager. To start a \
         separate project, give it another name with -p. To replace the stack, run skep stack rm {name} and wait \
         until its tasks are gone"
    )
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::typed;
    use serde_json::json;

    #[test]
    fn a_manager_knows_the_stacks_volumes_and_a_worker_assumes_all() {
        let mounts = json!([{"Source": "shop_db"}, {"Source": "shop_slot{{.Task.Slot}}"}]);
        let stack = SameNameStack::Services(vec![typed(
            json!({"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}),
        )]);
        assert_eq!(["shop_db", "shop_slot2", "shop_db2"].map(|volume| stack.may_use(volume)), [true, true, false]);
        assert!(SameNameStack::Tasks.may_use("shop_db2"));
    }
}
