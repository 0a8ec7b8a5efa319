//! Inventories of the images and volumes on each node, and the messages for fetching an image from another node.

use crate::bind_mounts::BindMountUse;
use crate::id::{NodeId, TaskId};
use crate::image::ImageReference;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use crate::volume::VolumeCopy;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// TCP port on which a node listens while it sends an image or the changes of a volume.
pub const IMAGE_PORT: u16 = 7946;

/// A node's report of its images, layers and volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeImagesAndVolumes {
    pub images: Vec<ImageOnNode>,
    /// Named volumes whose content is on the node's own disk.
    pub volumes: BTreeSet<String>,
    /// Details of each volume in `volumes`. Nodes older than version 0.4 send none.
    pub copies: BTreeMap<String, VolumeCopy>,
    /// The replica that used each volume last, such as `db.1`, or an empty name. Nodes before version 0.5 send none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_users: BTreeMap<String, String>,
    /// Free space on the file system of the volumes.
    pub volume_space_bytes: Option<u64>,
    pub layers: BTreeSet<ChainIdPrefix>,
    /// See [`crate::node::Node::mirrors`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub mirrors: BTreeSet<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bind_mount_uses: Vec<BindMountUse>,
}

/// The first eight bytes of a layer's chain id, enough to find a node that has the layer. The receiver verifies the
/// full id.
pub type ChainIdPrefix = u64;

/// An image in a node's inventory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageOnNode {
    pub id: String,
    /// Digest of the image's layers and settings, which is the same for identical builds on different nodes; see
    /// [`PinnedImageRef::content`].
    pub content: String,
    /// The image's references, as `name:tag` or `name@digest` in Docker's short form.
    pub names: Vec<String>,
    /// Time of the image's last build, load, pull or tag. Unset for a copy received from another node.
    pub named_at: Timestamp,
    /// When each tag was applied, if that differs from `named_at`. Nodes older than version 0.4 send none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_at: BTreeMap<String, Timestamp>,
    pub size: u64,
    /// The paths of the image's `VOLUME` instructions. Nodes older than version 0.4 send `None`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<BTreeSet<String>>,
    /// The image's architecture, if that is the node's own. Empty for an image that the node may run in an emulator,
    /// and from nodes older than version 0.4.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub native_architecture: String,
}

/// The image inventory of each node.
pub type ImagesByNode = BTreeMap<NodeId, Vec<ImageOnNode>>;

/// Identifies the exact image that a service's tasks must run, when the service's image tag exists in no registry but
/// only on one of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct PinnedImageRef {
    pub id: String,
    /// Digest of the image's layers and settings. Identical builds on two nodes have different ids but the same content
    /// digest.
    pub content: String,
    /// When the image got the service's tag. Unset if a skep version before 0.4 chose this image for the service.
    #[stored(sparse)]
    pub named_at: Timestamp,
    /// The architecture that a node must have to get the service's tasks. Empty allows any; see
    /// [`ImageOnNode::native_architecture`].
    #[stored(sparse)]
    pub architecture: String,
    pub unknown: UnknownFields,
}

impl ImageOnNode {
    /// Whether this is the image that a task needs. If the task is pinned to an exact build (`pin`), only that build
    /// matches. Otherwise any image named `image` does.
    pub fn matches_task_image(&self, image: &str, pin: Option<&PinnedImageRef>) -> bool {
        match pin {
            Some(pin) => self.id == pin.id || self.content == pin.content,
            None => normalise_image_name(image).is_some_and(|name| self.names.contains(&name)),
        }
    }

    /// Whether this image was pulled from or pushed to the repository of `image`.
    pub fn has_digest_in_same_repository(&self, image: &str) -> bool {
        let prefix = ImageReference::parse(image).map(|reference| format!("{}@", reference.familiar_name()));
        prefix.is_ok_and(|prefix| self.names.iter().any(|name| name.starts_with(&prefix)))
    }

    /// Returns when this image was given the name `image`. Unset if it lacks that name or is only a copy from another
    /// node.
    pub fn tag_timestamp(&self, image: &str) -> Timestamp {
        let name = normalise_image_name(image).filter(|name| self.names.contains(name));
        name.map_or(Timestamp::NEVER, |name| self.tagged_at.get(&name).copied().unwrap_or(self.named_at))
    }

    pub fn to_pinned_image_ref(&self) -> PinnedImageRef {
        PinnedImageRef {
            id: self.id.clone(),
            content: self.content.clone(),
            architecture: self.native_architecture.clone(),
            ..PinnedImageRef::default()
        }
    }
}

/// Normalises a reference to the form in [`ImageOnNode::names`]: by digest if it has one, otherwise by tag.
pub fn normalise_image_name(image: &str) -> Option<String> {
    let reference = ImageReference::parse(image).ok()?.with_default_tag();
    let tag = reference.tag.clone().filter(|_| reference.digest.is_none());
    Some(ImageReference { tag, ..reference }.to_familiar_string())
}

/// Whether a reference names a registry explicitly, even the default one. Returns true for malformed references.
pub fn has_registry_host(image: &str) -> bool {
    let (Ok(reference), Ok(hostless)) = (ImageReference::parse(image), ImageReference::parse("name")) else {
        return true;
    };
    let first = image.split_once('/').map_or("", |(first, _)| first);
    reference.registry != hostless.registry || first.contains('.')
}

/// Finds the image that was most recently given the tag `image` on any node. The closure `rank` gives each node a
/// priority: an image on a node with a higher rank wins over a more recent one. Ignores images that a node merely
/// received from another node.
pub fn find_most_recently_tagged<'a, R: Ord>(
    images_by_node: &'a ImagesByNode,
    image: &str,
    rank: impl Fn(&NodeId) -> R,
) -> Option<(&'a NodeId, &'a ImageOnNode)> {
    let name = normalise_image_name(image)?;
    let all = images_by_node.iter().flat_map(|(node, images)| images.iter().map(move |held| (node, held)));
    let named = all.filter(|(_, held)| held.names.contains(&name) && held.tag_timestamp(image).is_set());
    named.max_by_key(|(node, held)| (rank(node), held.tag_timestamp(image)))
}

/// A node's request for the image of one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FindImageSourceRequest {
    pub task: TaskId,
    /// The task's image reference, possibly with the digest that the registry resolved the tag to.
    pub image: String,
    /// Nodes from which a transfer has already failed.
    pub failed: BTreeSet<NodeId>,
    /// Whether the node will pull the image if no other node has it.
    pub may_pull: bool,
    /// If not empty, the node is pulling the image and only asks for these missing layers, bottom first.
    pub layers: Vec<ChainIdPrefix>,
}

/// The leader's response to a [`FindImageSourceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FindImageSourceResponse {
    /// The node to fetch from. Empty means the image should be pulled from its registry.
    pub node: NodeId,
    pub address: String,
    /// The node's address inside the link between the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_address: Option<IpAddr>,
    pub image_id: String,
    /// Whether a manager node has this image under the requested name, which makes the image trusted. This is required
    /// if the request named only a tag, because the receiver then has no digest to verify.
    pub is_manager: bool,
    /// For a request for layers, the topmost of the requested layers that the source node has.
    pub layer: ChainIdPrefix,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(id: &str, names: &[&str], named_at: i64) -> ImageOnNode {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        ImageOnNode {
            id: id.into(),
            content: format!("of {id}"),
            names,
            named_at: Timestamp(named_at),
            ..ImageOnNode::default()
        }
    }

    #[test]
    fn a_tag_means_the_last_build_of_a_manager_else_of_a_worker_and_never_a_copy() {
        let mut images_by_node = ImagesByNode::from([
            ("m1".into(), vec![held("old", &["web:latest"], 1)]),
            ("m2".into(), vec![held("new", &["web:latest"], 2)]),
            ("m3".into(), vec![held("copy", &["web:latest"], 0)]),
            ("w1".into(), vec![held("newest", &["web:latest"], 3), held("other", &["web:2"], 4)]),
        ]);
        let meant = |images_by_node: &ImagesByNode| {
            find_most_recently_tagged(images_by_node, "web", |node| node.as_str().starts_with('m'))
                .map(|(_, held)| held.id.clone())
        };
        assert_eq!(meant(&images_by_node).as_deref(), Some("new"));
        images_by_node.retain(|node, _| !matches!(node.as_str(), "m1" | "m2"));
        assert_eq!(meant(&images_by_node).as_deref(), Some("newest"));
        images_by_node.remove("w1");
        assert_eq!(meant(&images_by_node), None);
    }

    #[test]
    fn a_digest_outweighs_the_tag_and_a_pin_both() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let image = held("1", &["web:1", &format!("team/web@{digest}")], 1);
        assert!(
            image.matches_task_image(&format!("team/web:9@{digest}"), None)
                && image.matches_task_image("library/web:1", None)
        );
        assert!(!image.matches_task_image(&format!("web:1@{digest}"), None));
        assert!(!image.matches_task_image("web:1", Some(&held("2", &[], 0).to_pinned_image_ref())));
        assert!(
            image.matches_task_image("gone", Some(&PinnedImageRef { id: "3".into(), ..image.to_pinned_image_ref() }))
        );
        assert!(image.has_digest_in_same_repository("team/web:2") && !image.has_digest_in_same_repository("web:1"));
    }

    #[test]
    fn a_registry_host_is_recognised_in_every_spelling() {
        for image in ["r.example/a", "host:5000/a:1", "localhost/a", "Host/a", "docker.io/a", "index.docker.io/a/b"] {
            assert!(has_registry_host(image), "{image}");
        }
        assert!(!["web", "web:1.2", "team/web.site:1", "a.b:1"].into_iter().any(has_registry_host));
    }

    #[test]
    fn a_second_tag_does_not_make_an_old_build_the_newest() {
        let mut old = held("old", &["web:latest", "web:backup"], 3);
        old.tagged_at.insert("web:latest".into(), Timestamp(1));
        let images_by_node =
            ImagesByNode::from([("m1".into(), vec![old]), ("m2".into(), vec![held("new", &["web:latest"], 2)])]);
        assert_eq!(find_most_recently_tagged(&images_by_node, "web", |_| ()).unwrap().1.id, "new");
    }
}
