//! Finds the image that a service's tag means, where no registry knows it.

use skep_engine::Engine;
use skep_engine::image::RegistryAuth;
use skep_manager::Control;
use skep_model::id::NodeId;
use skep_model::inventory::{ImagePin, newest_named};
use skep_model::level::Level;
use skep_model::node::Role;
use skep_model::service::{PullAuth, TaskContainer};
use std::time::Duration;

/// A registry that takes longer counts as not knowing the image.
const REGISTRY_ANSWER_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pinned {
    To(ImagePin),
    /// A registry has it, or it is named by a digest.
    Needless,
    /// No node that is up has an image of that name.
    Nowhere,
}

/// Looks for the image of `container` among the nodes' own builds.
pub async fn pin_image(engine: &Engine, control: &Control, container: &TaskContainer) -> Pinned {
    let image = container.image.as_str();
    // An older node would run whatever it has under the name.
    if image.contains('@') || image.is_empty() || control.level() < Level::INVENTORIES {
        return Pinned::Needless;
    }
    let mut holdings = Box::pin(control.holdings(image)).await.unwrap_or_default();
    // The report of a build that has just ended here may be on its way.
    holdings.insert(control.node_id().clone(), engine.images().inventory_of(image));
    let is_manager = |node: &NodeId| control.node(node.as_str()).is_ok_and(|node| node.role == Role::Manager);
    let Some((node, held)) = newest_named(&holdings, image, is_manager) else { return Pinned::Nowhere };
    if held.is_in_registry_of(image) {
        return Pinned::Needless;
    }
    // An image of this node is the one that the user sees. A tag on another must not outweigh the registry.
    let own = holdings.get(control.node_id()).into_iter().flatten();
    let is_own = node == control.node_id()
        || own.into_iter().any(|own| own.content == held.content && own.is_meant(image, None));
    if !is_own {
        let asked = engine.images().remote_digest(image, registry_auth(&container.pull_auth));
        if matches!(tokio::time::timeout(REGISTRY_ANSWER_MAX, asked).await, Ok(Ok(_))) {
            return Pinned::Needless;
        }
    }
    Pinned::To(held.pin())
}

impl Pinned {
    /// Returns the pin of a service that had `before` for the same name. An equal build changes nothing.
    pub fn after(self, before: Option<&ImagePin>) -> Option<ImagePin> {
        match self {
            Self::To(pin) if before.is_none_or(|before| before.content != pin.content) => Some(pin),
            Self::To(_) | Self::Nowhere => before.cloned(),
            Self::Needless => None,
        }
    }
}

pub fn registry_auth(auth: &PullAuth) -> Option<RegistryAuth> {
    let PullAuth { username, password, identity_token, .. } = auth.clone();
    (!auth.is_empty()).then_some(RegistryAuth { username, password, identity_token })
}
