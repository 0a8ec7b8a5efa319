//! The leader's inventory of the images on each node. Decides which node sends an image, which pulls it, and which
//! copies must be kept. Does no IO; time is an argument.

use skep_cluster::Store;
use skep_cluster::node_link::link_address;
use skep_cluster::releases::release_headers;
use skep_cluster::standbys::standby_tasks;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::image::ImageReference;
use skep_model::node::{Node, NodeState, Role};
use skep_model::node_images_and_volumes::{
    ChainIdPrefix, FindImageSourceRequest, FindImageSourceResponse, ImageOnNode, ImagesByNode, PinnedImageRef,
    find_most_recently_tagged, normalise_image_name,
};
use skep_model::task::Task;
use skep_model::{Error, Result};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of images that one node sends at a time. More transfers would only divide its bandwidth. An image
/// still spreads quickly, because each node that has received it can send it on, which triples the number of senders
/// each round.
const SENDS_MAX: usize = 2;
/// After allowing a node to prune an image, the leader assumes for this long that the node no longer has it, even if
/// the node's reports still list it.
const RELEASED_FOR: Duration = Duration::from_secs(600);
/// The first skep version whose nodes do not prune the swarm's last copy of a tagged image by themselves.
const KEEPS_LAST_COPY: FeatureLevel = FeatureLevel(0, 4);

#[derive(Debug, Default)]
pub(super) struct ImageInventory {
    pub(super) images_by_node: ImagesByNode,
    released: BTreeMap<(NodeId, String), Instant>,
    /// Number of transfers in progress, by sender.
    sending: BTreeMap<NodeId, usize>,
    /// Number of pulls in progress, by image name.
    pulling: BTreeMap<String, usize>,
    pub(super) layers: BTreeMap<NodeId, BTreeSet<ChainIdPrefix>>,
    /// The layers that each pulling node is downloading.
    downloading: Vec<(NodeId, Vec<ChainIdPrefix>)>,
    /// Stand-ins for tasks that do not exist yet, whose images their nodes may fetch.
    pub(super) advance_downloads: Vec<Arc<Task>>,
}

/// The leader's current decision on an image request.
#[derive(Debug, PartialEq)]
pub(super) enum ImageSourceDecision {
    /// The node should fetch the image from this source. The transfer counts as in progress until
    /// [`ImageInventory::finish_image_fetch`] is called.
    Take(FindImageSourceResponse),
    AwaitSender,
    AwaitPull,
    Nowhere,
    /// The request is refused. It names the image only by a tag, and no manager has an image with that tag, so there is
    /// no trusted way to tell which image is meant.
    Undefined,
}

/// Checks that the image that a node requests belongs to one of its own tasks, or to one of the `downloads` that the
/// leader has asked of it. Returns the exact build that the image is pinned to, if any.
pub(super) fn authorise_image_request(
    store: &Store,
    downloads: &[Arc<Task>],
    node: &NodeId,
    image_request: &FindImageSourceRequest,
) -> Result<Option<PinnedImageRef>> {
    // A manager also fetches the base images of builds, which have no task.
    if image_request.task.is_empty() && image_request.layers.is_empty() && is_manager(store, node) {
        return Ok(None);
    }
    let own = store.task(image_request.task.as_str()).filter(|task| task.node_id == *node && task.is_active());
    let task = own.or_else(|| tasks_kept_ready(store, node).find(|task| task.id == image_request.task));
    let downloads = downloads.iter().filter(|task| task.id == image_request.task && task.node_id == *node);
    let asked = ImageReference::parse(&image_request.image)?.with_default_tag();
    let is_it = |image: &str| {
        let own = ImageReference::parse(image).map(ImageReference::with_default_tag);
        // For a bare tag the node names the digest itself, and could make up an image of any layers.
        own.is_ok_and(|own| match image_request.layers.is_empty() {
            true => own == asked || own == ImageReference { digest: None, ..asked.clone() },
            false => own == asked && own.digest.is_some(),
        })
    };
    let mut images = task.into_iter().chain(downloads).flat_map(|task| task.spec.container.images());
    let found = images.find(|(image, _)| is_it(image));
    found.map(|(_, pin)| pin.cloned()).ok_or_else(|| Error::forbidden("no task of this node uses that image"))
}

/// Lists the tasks that a failover would start on a node.
fn tasks_kept_ready<'a>(store: &'a Store, node: &'a NodeId) -> impl Iterator<Item = &'a Arc<Task>> {
    let standbys = store.standbys().filter(move |standby| {
        standby.node == *node || standby.previous.as_ref().is_some_and(|previous| previous.node == *node)
    });
    standbys.flat_map(|standby| standby_tasks(store, standby))
}

/// Whether a node's version supports sending images to other nodes. An older node must not be asked, because it would
/// answer with its HTTP API instead of the image.
fn can_send_images(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.feature_level() >= Some(FeatureLevel::INVENTORIES)
}

fn is_manager(store: &Store, node: &NodeId) -> bool {
    store.node(node.as_str()).is_some_and(|node| node.role == Role::Manager)
}

/// Whether the image is identified only by a tag, so that its receiver cannot verify it.
fn is_identified_only_by_tag(image: &str, pin: Option<&PinnedImageRef>) -> bool {
    pin.is_none() && !image.contains('@')
}

impl ImageInventory {
    pub(super) fn record_node_images(&mut self, store: &Store, node: &NodeId, images: Vec<ImageOnNode>, now: Instant) {
        self.released.retain(|(of, id), at| {
            now < *at + RELEASED_FOR && (of != node || images.iter().any(|held| held.id == *id))
        });
        self.images_by_node.insert(node.clone(), images);
        self.images_by_node.retain(|node, _| store.node(node.as_str()).is_some());
        self.layers.retain(|node, _| store.node(node.as_str()).is_some());
    }

    /// Whether a node that could have images to send is not up, or has not reported them to this leader.
    pub(super) fn lacks_a_report(&self, store: &Store) -> bool {
        let mut nodes = store.nodes().filter(|node| node.feature_level() >= Some(FeatureLevel::INVENTORIES));
        nodes.any(|node| !can_send_images(node) || !self.images_by_node.contains_key(&node.id))
    }

    /// Lists the nodes that are up and have `image`, each with its inventory entry for the image. The node given as
    /// `but` is left out.
    fn nodes_with_image<'a>(
        &'a self,
        store: &'a Store,
        but: &NodeId,
        image: &str,
        pin: Option<&PinnedImageRef>,
    ) -> Vec<(&'a Node, &'a ImageOnNode)> {
        let name = normalise_image_name(image).unwrap_or_default();
        let matches_task_image = |held: &&ImageOnNode| {
            if pin.is_some() { held.matches_task_image(image, pin) } else { held.names.contains(&name) }
        };
        let others = self.images_by_node.iter().filter(|(node, _)| *node != but);
        let copies = others.filter_map(|(node, images)| {
            Some((&**store.node(node.as_str())?, images.iter().find(matches_task_image)?))
        });
        copies.filter(|(node, _)| can_send_images(node)).collect()
    }

    /// Returns the id of the image that most recently got the tag `image` on any manager node, through a build, load or
    /// pull.
    fn resolve_tag_on_managers(&self, store: &Store, image: &str) -> Option<&str> {
        let (node, held) = find_most_recently_tagged(&self.images_by_node, image, |node| is_manager(store, node))?;
        is_manager(store, node).then_some(held.id.as_str())
    }

    /// Decides from where `node` should get an image. The node is told to wait for another node's pull of that image
    /// only if `may_wait` is set.
    pub(super) fn begin_image_fetch(
        &mut self,
        store: &Store,
        node: &NodeId,
        (image_request, pin): (&FindImageSourceRequest, Option<&PinnedImageRef>),
        may_wait: bool,
    ) -> ImageSourceDecision {
        if !image_request.layers.is_empty() {
            return self.choose_layer_source(store, node, image_request, may_wait);
        }
        let mut holders = self.nodes_with_image(store, node, &image_request.image, pin);
        holders.retain(|(holder, _)| !image_request.failed.contains(&holder.id));
        // Managers define what a bare tag means. A worker may relay that image, since the receiver checks its id.
        let is_bare = is_identified_only_by_tag(&image_request.image, pin);
        if is_bare {
            let meant = self.resolve_tag_on_managers(store, &image_request.image);
            if meant.is_none() && !image_request.may_pull {
                return ImageSourceDecision::Undefined;
            }
            holders.retain(|(_, held)| Some(held.id.as_str()) == meant);
        }
        // The receiver can verify only an id or a digest. An image with merely equal content is accepted only from a
        // manager.
        let rank = |(holder, held): &(&Node, &ImageOnNode)| {
            let is_exact = pin.is_none_or(|pin| pin.id == held.id);
            (is_exact, !is_exact && holder.role == Role::Manager)
        };
        let best = holders.iter().map(rank).max();
        holders.retain(|holder| Some(rank(holder)) == best && best != Some((false, false)));
        let sends = |node: &Node| self.sending.get(&node.id).copied().unwrap_or(0);
        match holders.into_iter().min_by_key(|(holder, _)| sends(holder)) {
            Some((holder, _)) if sends(holder) >= SENDS_MAX => ImageSourceDecision::AwaitSender,
            Some((holder, held)) => {
                let address = holder.status.address.clone();
                let is_manager = is_bare || holder.role == Role::Manager;
                let source = FindImageSourceResponse {
                    node: holder.id.clone(),
                    address,
                    link_address: link_address(store, holder),
                    image_id: held.id.clone(),
                    is_manager,
                    layer: 0,
                };
                *self.sending.entry(source.node.clone()).or_default() += 1;
                ImageSourceDecision::Take(source)
            }
            None if !image_request.may_pull => ImageSourceDecision::Nowhere,
            None => {
                match self.pulling.entry(normalise_image_name(&image_request.image).unwrap_or_default()).or_default() {
                    1.. if may_wait => ImageSourceDecision::AwaitPull,
                    pulls => {
                        *pulls += 1;
                        ImageSourceDecision::Take(FindImageSourceResponse::default())
                    }
                }
            }
        }
    }

    /// For a `node` that is pulling an image, decides from where it should get the bottom-most layers that it lacks.
    /// The node that has the most of those layers is preferred as the source. If `may_wait` is set, `node` can be told
    /// to wait for another node's download. That cannot deadlock, because a downloading node never waits.
    fn choose_layer_source(
        &mut self,
        store: &Store,
        node: &NodeId,
        image_request: &FindImageSourceRequest,
        may_wait: bool,
    ) -> ImageSourceDecision {
        let others = self.layers.iter().filter(|(other, _)| *other != node && !image_request.failed.contains(*other));
        let holders = others.filter_map(|(other, own)| {
            let top = image_request.layers.iter().take_while(|layer| own.contains(layer)).count().checked_sub(1)?;
            let sends = self.sending.get(other).copied().unwrap_or(0);
            Some((store.node(other.as_str()).filter(|other| can_send_images(other))?, top, sends))
        });
        let is_coming = |(other, layers): &(NodeId, Vec<ChainIdPrefix>)| {
            other != node && !image_request.failed.contains(other) && layers.contains(&image_request.layers[0])
        };
        match holders.max_by_key(|&(_, top, sends)| (sends < SENDS_MAX, top, Reverse(sends))) {
            Some((_, _, SENDS_MAX..)) => ImageSourceDecision::AwaitSender,
            Some((holder, top, _)) => {
                *self.sending.entry(holder.id.clone()).or_default() += 1;
                let node = holder.id.clone();
                let address = holder.status.address.clone();
                ImageSourceDecision::Take(FindImageSourceResponse {
                    node,
                    address,
                    link_address: link_address(store, holder),
                    layer: image_request.layers[top],
                    ..FindImageSourceResponse::default()
                })
            }
            None if may_wait && self.downloading.iter().any(is_coming) => ImageSourceDecision::AwaitPull,
            None => {
                self.downloading.push((node.clone(), image_request.layers.clone()));
                ImageSourceDecision::Take(FindImageSourceResponse::default())
            }
        }
    }

    pub(super) fn finish_image_fetch(
        &mut self,
        node: &NodeId,
        image_request: &FindImageSourceRequest,
        source: &FindImageSourceResponse,
    ) {
        if source.node.is_empty() && !image_request.layers.is_empty() {
            let own = self.downloading.iter().position(|(of, layers)| of == node && *layers == image_request.layers);
            if let Some(index) = own {
                self.downloading.swap_remove(index);
            }
            return;
        }
        let count = match source.node.is_empty() {
            true => normalise_image_name(&image_request.image).and_then(|name| self.pulling.get_mut(&name)),
            false => self.sending.get_mut(&source.node),
        };
        count.into_iter().for_each(|count| *count -= 1);
        self.pulling.retain(|_, count| *count > 0);
        self.sending.retain(|_, count| *count > 0);
    }

    /// Given the `ids` of the images that `node` wants to prune, returns those that it must keep: the images of its
    /// tasks, and the swarm's last copy of an image used by a service, its previous spec or a release. The other
    /// images are treated as already pruned, so that two nodes cannot prune the last two copies at once.
    pub(super) fn decide_images_node_must_keep(
        &mut self,
        store: &Store,
        node: &NodeId,
        ids: &BTreeSet<String>,
        now: Instant,
    ) -> BTreeSet<String> {
        let specs = store.services().flat_map(|service| service.specs());
        let releases: Vec<_> = release_headers(store).collect();
        let of_releases = releases.iter().flat_map(|release| &release.images).map(|image| (image.as_str(), None));
        let named: Vec<_> = specs.flat_map(|spec| spec.task.container.images()).chain(of_releases).collect();
        let tasks =
            store.tasks_of_node(node.as_str()).filter(|task| task.is_active()).chain(tasks_kept_ready(store, node));
        let used: Vec<_> = tasks.flat_map(|task| task.spec.container.images()).collect();
        let is_last = |held: &ImageOnNode, image: &str, pin: Option<&PinnedImageRef>| {
            let holders = self.nodes_with_image(store, node, image, pin);
            // Copies cannot replace the manager's image that defines a bare tag.
            let defines = |node: &NodeId, held: &ImageOnNode| {
                is_identified_only_by_tag(image, pin) && is_manager(store, node) && held.named_at.is_set()
            };
            !holders.iter().any(|(other, copy)| {
                copy.id == held.id
                    && (defines(&other.id, copy) || !defines(node, held))
                    && !self.released.contains_key(&(other.id.clone(), copy.id.clone()))
            })
        };
        let is_needed = |held: &&ImageOnNode| {
            used.iter().any(|(image, pin)| held.matches_task_image(image, *pin))
                || named.iter().any(|(image, pin)| held.matches_task_image(image, *pin) && is_last(held, image, *pin))
        };
        let own = self.images_by_node.get(node).into_iter().flatten().filter(|held| ids.contains(&held.id));
        let (needed, free): (Vec<_>, Vec<_>) = own.partition(is_needed);
        let needed = needed.into_iter().map(|held| held.id.clone()).collect();
        let free: Vec<_> = free.into_iter().map(|held| ((node.clone(), held.id.clone()), now)).collect();
        self.released.extend(free);
        needed
    }

    /// Returns whether `node` is allowed to prune the image `id`, which requires that another node that is up has the
    /// image with all the same tags. If so, the image is treated as already pruned from `node`, so that two nodes
    /// cannot prune the last two copies at once.
    pub(super) fn try_release_duplicate_image_copy(
        &mut self,
        store: &Store,
        node: &NodeId,
        id: &str,
        now: Instant,
    ) -> bool {
        let copy_on = |node: &NodeId| self.images_by_node.get(node)?.iter().find(|held| held.id == id);
        let Some(own) = copy_on(node) else { return false };
        // A new service finds a tag only where it was built, loaded or set, and prefers managers.
        let standing = |node: &NodeId, held: &ImageOnNode| {
            let is_original = held.named_at.is_set();
            (is_original, is_original && is_manager(store, node))
        };
        let replaces = |other: &Node, copy: &ImageOnNode| {
            can_send_images(other)
                && other.feature_level() >= Some(KEEPS_LAST_COPY)
                && own.names.iter().all(|name| copy.names.contains(name))
                && standing(&other.id, copy) >= standing(node, own)
                && !self.released.contains_key(&(other.id.clone(), id.to_owned()))
        };
        let mut others = store.nodes().filter(|other| other.id != *node);
        let is_kept = others.any(|other| copy_on(&other.id).is_some_and(|copy| replaces(other, copy)));
        if is_kept {
            self.released.insert((node.clone(), id.to_owned()), now);
        }
        is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::{Command, Object, Write};
    use skep_model::service::Service;
    use skep_model::task::{Task, TaskState};
    use std::sync::Arc;

    fn image() -> ImageOnNode {
        ImageOnNode {
            id: "id".into(),
            content: "content".into(),
            names: vec!["web:latest".into()],
            ..ImageOnNode::default()
        }
    }

    fn built(id: &str, named_at: i64) -> ImageOnNode {
        ImageOnNode { id: id.into(), named_at: skep_model::Timestamp(named_at), ..image() }
    }

    /// Nodes `n1` to `n6`, of which `n1` is the manager and `n6` is old, and a service of `web` with the task `t` on
    /// `n5`.
    fn swarm() -> Store {
        let node = |number| {
            let mut node = Node { id: format!("n{number}").into(), ..Node::default() };
            node.status.state = NodeState::Ready;
            node.role = if number == 1 { Role::Manager } else { Role::Worker };
            node.description.engine_version = match number {
                6 => "0.2.0",
                5 => "0.3.0",
                _ => "0.4.0",
            }
            .into();
            Object::Node(node.into())
        };
        let mut service = Service { id: "s".into(), ..Service::default() };
        service.spec.task.container.image = "web".into();
        let spec = Arc::new(service.spec.task.clone());
        let task =
            Task { id: "t".into(), node_id: "n5".into(), desired_state: TaskState::Running, spec, ..Task::default() };
        let objects = (1..=6).map(node).chain([Object::Service(service.into()), Object::Task(task.into())]);
        let mut store = Store::default();
        store.apply(1, &Command { writes: objects.map(Write::put).collect(), ..Command::default() }).unwrap();
        store
    }

    fn image_request(image: &str) -> FindImageSourceRequest {
        FindImageSourceRequest {
            task: "t".into(),
            image: image.into(),
            may_pull: true,
            ..FindImageSourceRequest::default()
        }
    }

    #[test]
    fn a_node_gets_only_the_images_of_its_own_tasks() {
        let store = swarm();
        let may =
            |node: &str, image: &str| authorise_image_request(&store, &[], &node.into(), &image_request(image)).is_ok();
        let digest = format!("sha256:{}", "a".repeat(64));
        assert!(may("n5", "web:latest") && may("n5", &format!("web:latest@{digest}")));
        assert!(!may("n4", "web") && !may("n5", "web:2") && !may("n5", &format!("other@{digest}")));
    }

    #[test]
    fn one_node_pulls_and_then_each_holder_sends_to_two() {
        let store = swarm();
        let mut known = ImageInventory::default();
        let image_request = image_request("web");
        let begin =
            |known: &mut ImageInventory| known.begin_image_fetch(&store, &"n5".into(), (&image_request, None), true);
        known.record_node_images(&store, &"n6".into(), vec![image()], Instant::now());
        assert_eq!(
            (begin(&mut known), begin(&mut known)),
            (ImageSourceDecision::Take(FindImageSourceResponse::default()), ImageSourceDecision::AwaitPull)
        );
        known.record_node_images(&store, &"n1".into(), vec![built("id", 1)], Instant::now());
        known.finish_image_fetch(&"n5".into(), &image_request, &FindImageSourceResponse::default());
        let ImageSourceDecision::Take(source) = begin(&mut known) else { panic!("n1 is free") };
        assert_eq!(
            (begin(&mut known), begin(&mut known)),
            (ImageSourceDecision::Take(source.clone()), ImageSourceDecision::AwaitSender)
        );
        known.finish_image_fetch(&"n5".into(), &image_request, &source);
        known.record_node_images(&store, &"n2".into(), vec![image()], Instant::now());
        assert!(matches!(begin(&mut known), ImageSourceDecision::Take(source) if source.node.as_str() == "n2"));
        let hopeless = FindImageSourceRequest {
            failed: ["n1".into(), "n2".into()].into(),
            may_pull: false,
            ..image_request.clone()
        };
        assert_eq!(
            known.begin_image_fetch(&store, &"n5".into(), (&hopeless, None), true),
            ImageSourceDecision::Nowhere
        );
    }

    #[test]
    fn a_layer_that_two_images_share_is_downloaded_once() {
        let store = swarm();
        let mut known = ImageInventory::default();
        let of = |layers: &[ChainIdPrefix]| FindImageSourceRequest { layers: layers.to_vec(), ..image_request("web") };
        let begin = |known: &mut ImageInventory, node: &str, layers| {
            known.begin_image_fetch(&store, &node.into(), (&of(layers), None), true)
        };
        let download = || ImageSourceDecision::Take(FindImageSourceResponse::default());
        known.layers.insert("n6".into(), [1, 2, 3].into());
        assert_eq!(begin(&mut known, "n1", &[1, 2, 3]), download());
        assert_eq!(begin(&mut known, "n2", &[1, 2, 4]), ImageSourceDecision::AwaitPull);
        assert_eq!(begin(&mut known, "n3", &[9]), download());
        known.layers.extend([("n1".into(), [1, 2].into()), ("n3".into(), [1].into())]);
        let ImageSourceDecision::Take(source) = begin(&mut known, "n2", &[1, 2, 4]) else {
            panic!("n1 has two of them")
        };
        assert_eq!((source.node.as_str(), source.layer), ("n1", 2));
        assert_eq!(
            (begin(&mut known, "n2", &[4]), begin(&mut known, "n4", &[3])),
            (download(), ImageSourceDecision::AwaitPull)
        );
        known.finish_image_fetch(&"n1".into(), &of(&[1, 2, 3]), &FindImageSourceResponse::default());
        assert_eq!(begin(&mut known, "n4", &[3]), download());
        let made_up = FindImageSourceRequest { image: format!("web:latest@sha256:{}", "a".repeat(64)), ..of(&[1]) };
        assert!(
            [made_up, of(&[1])].iter().all(|image_request| authorise_image_request(
                &store,
                &[],
                &"n5".into(),
                image_request
            )
            .is_err())
        );
    }

    #[test]
    fn of_two_nodes_that_prune_at_once_the_second_keeps_the_last_copy() {
        let store = swarm();
        let mut known = ImageInventory::default();
        let now = Instant::now();
        let unused = ImageOnNode { id: "unused".into(), ..ImageOnNode::default() };
        let ids = BTreeSet::from(["id".to_owned(), "unused".to_owned()]);
        for node in ["n1", "n2"] {
            known.record_node_images(&store, &node.into(), vec![image(), unused.clone()], now);
        }
        assert_eq!(known.decide_images_node_must_keep(&store, &"n1".into(), &ids, now), BTreeSet::new());
        known.record_node_images(&store, &"n1".into(), vec![image()], now);
        assert_eq!(known.decide_images_node_must_keep(&store, &"n2".into(), &ids, now), ["id".to_owned()].into());
    }

    #[test]
    fn a_bare_tag_means_a_managers_image_and_never_a_workers_build() {
        let store = swarm();
        let mut known = ImageInventory::default();
        let now = Instant::now();
        let image_request = FindImageSourceRequest { may_pull: false, ..image_request("web") };
        let sent = |known: &mut ImageInventory, pin: Option<&PinnedImageRef>| match known.begin_image_fetch(
            &store,
            &"n5".into(),
            (&image_request, pin),
            true,
        ) {
            ImageSourceDecision::Take(source) => Some(source.image_id),
            _ => None,
        };
        known.record_node_images(&store, &"n2".into(), vec![built("workers", 9)], now);
        assert_eq!(sent(&mut known, None), None);
        assert_eq!(sent(&mut known, Some(&built("workers", 9).to_pinned_image_ref())).as_deref(), Some("workers"));
        known.record_node_images(&store, &"n1".into(), vec![built("workers", 0)], now);
        assert_eq!(sent(&mut known, None), None, "a copy on a manager is still the worker's build");
        known.record_node_images(&store, &"n1".into(), vec![built("managers", 1)], now);
        assert_eq!(sent(&mut known, None).as_deref(), Some("managers"));
        known.record_node_images(&store, &"n3".into(), vec![built("managers", 0)], now);
        let ids = BTreeSet::from(["managers".to_owned()]);
        assert_eq!(known.decide_images_node_must_keep(&store, &"n1".into(), &ids, now), ids);
    }

    #[test]
    fn the_last_copy_of_a_tagged_image_is_not_released() {
        let store = swarm();
        let now = Instant::now();
        let released = |copies: &[(&str, ImageOnNode)]| -> Vec<bool> {
            let mut known = ImageInventory::default();
            for (node, held) in copies {
                known.record_node_images(&store, &(*node).into(), vec![held.clone()], now);
            }
            copies
                .iter()
                .map(|(node, _)| known.try_release_duplicate_image_copy(&store, &(*node).into(), "id", now))
                .collect()
        };
        assert_eq!(released(&[("n2", image())]), [false]);
        assert_eq!(released(&[("n2", image()), ("n3", image())]), [true, false], "both ask at once");
        assert_eq!(released(&[("n2", built("id", 1)), ("n3", image())]), [false, true], "the build stays");
        assert_eq!(released(&[("n1", built("id", 1)), ("n2", built("id", 1))]), [false, true], "the manager's stays");
        assert!(!released(&[("n2", image()), ("n3", ImageOnNode { names: Vec::new(), ..image() })])[0]);
        assert!(!released(&[("n2", image()), ("n5", image())])[0], "a node of 0.3 may prune its copy");
    }
}
