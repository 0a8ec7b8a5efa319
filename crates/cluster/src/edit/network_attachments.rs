//! Network attachments of standalone containers.

use crate::node_assignments::is_network_encrypted;
use crate::node_link::link_address;
use crate::overlay_network::{IpFamily, is_overlay, network_ip_families};
use crate::plan::{
    is_network_allocated, next_free_address, record_last_allocated_address, supports_encryption,
    validate_static_address,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::id::{NetworkId, NodeId};
use skep_model::node::{AttachmentRequest, ContainerNetworkAttachment, GrantedAttachments, Node};
use skep_model::service::ClusterNetwork;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of connections between one node's standalone containers and swarm networks. It is higher than the
/// number of containers that a host can run.
const ATTACHMENTS_MAX: usize = 4096;
/// Maximum number of DNS names that a standalone container may have on one swarm network.
const NAMES_MAX: usize = 64;

type AttachmentRequests = BTreeMap<skep_model::id::AttachmentId, AttachmentRequest>;

/// Replaces a node's container attachments with its full list of requests. Attachments no longer listed are released;
/// existing ones keep their addresses.
///
/// # Errors
/// The node is not in the swarm, or requests too much. A request that cannot be granted is reported in the result
/// instead.
pub fn replace_node_attachments(
    store: &Store,
    id: &NodeId,
    requests: &AttachmentRequests,
) -> Result<(GrantedAttachments, Vec<Write>)> {
    let Some(present) = store.node(id.as_str()) else { return Err(super::not_found_error("node", id.as_str())) };
    if requests.len() > ATTACHMENTS_MAX || requests.values().any(|request| request.names.len() > NAMES_MAX) {
        return Err(super::invalid_argument_error("too many containers or names"));
    }
    let mut draft = AttachmentAllocator { store: store.clone(), node: (**present).clone(), networks: BTreeSet::new() };
    draft.node.container_attachments.retain(|id, _| requests.contains_key(id));
    draft.store.put_in_working_copy(Object::Node(Arc::new(draft.node.clone())));
    let mut refused = BTreeMap::new();
    for (id, request) in requests {
        match draft.grant_attachment(draft.node.container_attachments.get(id), request) {
            Ok(attachment) => draft.insert_attachment(id.clone(), attachment),
            Err(error) => {
                refused.insert(id.clone(), error);
            }
        }
    }
    let attached = GrantedAttachments { attachments: draft.node.container_attachments.clone(), refused };
    Ok((attached, draft.into_writes(present)))
}

/// Allocates swarm network addresses for one node's standalone containers. It works on a copy of the store, so that
/// each allocation sees the earlier ones.
struct AttachmentAllocator {
    store: Store,
    node: Node,
    /// The networks on which this allocator has allocated an address.
    networks: BTreeSet<NetworkId>,
}

impl AttachmentAllocator {
    fn grant_attachment(
        &self,
        present: Option<&ContainerNetworkAttachment>,
        request: &AttachmentRequest,
    ) -> Result<ContainerNetworkAttachment> {
        let named = self.store.network(&request.network).or_else(|| self.store.network_by_name(&request.network));
        let Some(network) = named.filter(|network| !network.pending_delete) else {
            return Err(super::not_found_error("network", &request.network));
        };
        let fits = |present: &&ContainerNetworkAttachment| {
            let held: Vec<_> = present.addresses.iter().map(ipnet::IpNet::addr).collect();
            present.network == network.id && request.addresses.iter().all(|address| held.contains(address))
        };
        let addresses = match present.filter(fits) {
            Some(present) => present.addresses.clone(),
            None => {
                self.validate_network_attachable(network)?;
                network_ip_families(network)
                    .iter()
                    .map(|family| self.allocate_address(network, *family, request))
                    .collect::<Result<_>>()?
            }
        };
        Ok(ContainerNetworkAttachment {
            network: network.id.clone(),
            addresses,
            names: request.names.clone(),
            unknown: UnknownFields::NONE,
        })
    }

    /// Checks that a container on this node may attach to the network.
    fn validate_network_attachable(&self, network: &ClusterNetwork) -> Result<()> {
        let name = &network.spec.name;
        if !network.spec.attachable || !is_overlay(network) {
            let text = format!("rpc error: code = PermissionDenied desc = network {name} not manually attachable");
            return Err(Error::forbidden(format!("Could not attach to network {name}: {text}")));
        }
        if is_network_encrypted(&network.spec)
            && !supports_encryption(&self.node)
            && link_address(&self.store, &self.node).is_none()
        {
            let node = &self.node.description.hostname;
            return Err(super::precondition_error(format!(
                "network {name} is encrypted, which the kernel of {node} does not support"
            )));
        }
        // A newly created network may not be allocated yet.
        if is_network_allocated(network) {
            Ok(())
        } else {
            Err(Error::unavailable(format!("network {name} has no subnet yet")))
        }
    }

    fn allocate_address(
        &self,
        network: &ClusterNetwork,
        family: IpFamily,
        request: &AttachmentRequest,
    ) -> Result<ipnet::IpNet> {
        let wanted = request.addresses.iter().find(|address| IpFamily::from_address(**address) == family);
        match wanted {
            Some(address) => validate_static_address(&self.store, network, *address).map_err(Error::forbidden),
            None => next_free_address(&self.store, network, family).map_err(Error::forbidden),
        }
    }

    fn insert_attachment(&mut self, id: skep_model::id::AttachmentId, attachment: ContainerNetworkAttachment) {
        let before = self.node.container_attachments.get(&id);
        if before.is_none_or(|before| before.addresses != attachment.addresses)
            && let Some(mut network) =
                self.store.network(attachment.network.as_str()).map(|network| (**network).clone())
        {
            attachment.addresses.iter().for_each(|net| record_last_allocated_address(&mut network, net.addr()));
            self.networks.insert(network.id.clone());
            self.store.put_in_working_copy(Object::Network(network.into()));
        }
        self.node.container_attachments.insert(id, attachment);
        self.store.put_in_working_copy(Object::Node(Arc::new(self.node.clone())));
    }

    /// Returns the resulting writes, or none if nothing changed.
    fn into_writes(self, present: &Node) -> Vec<Write> {
        if self.node == *present {
            return Vec::new();
        }
        let networks =
            self.networks.iter().filter_map(|id| self.store.get(&ObjectKey::new(ObjectKind::Network, id.as_str())));
        networks.chain([Object::Node(Arc::new(self.node))]).map(Write::put).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_assignments::derive_assignments;
    use crate::testing::TestCluster;
    use skep_model::network::{IpamConfig, NetworkSpec};

    fn request(network: &str, addresses: &[&str], name: &str) -> AttachmentRequest {
        let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
        AttachmentRequest { network: network.into(), addresses, names: vec![name.into()] }
    }

    fn requests<const N: usize>(requests: [(&str, AttachmentRequest); N]) -> AttachmentRequests {
        requests.into_iter().map(|(id, request)| (id.into(), request)).collect()
    }

    /// With the networks `open` (10.7.0.0/24) and `closed`.
    fn world() -> TestCluster {
        let mut world = TestCluster::with_nodes(2);
        for (name, attachable, subnet) in [("open", true, "10.7.0.0/24"), ("closed", false, "10.8.0.0/24")] {
            let subnet = subnet.parse().ok();
            let ipam = vec![IpamConfig {
                subnet,
                ip_range: None,
                gateway: None,
                aux_addresses: BTreeMap::new(),
                unknown: Default::default(),
            }];
            let spec = NetworkSpec { name: name.into(), attachable, ipam, ..NetworkSpec::default() };
            let (_, writes) = crate::edit::create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
            world.apply_writes(writes).unwrap();
        }
        world
    }

    fn request_attachments(world: &mut TestCluster, node: &str, requests: &AttachmentRequests) -> GrantedAttachments {
        let (attached, writes) = replace_node_attachments(&world.store, &node.into(), requests).unwrap();
        world.apply_writes(writes).unwrap();
        world.run_until_idle();
        let (again, writes) = replace_node_attachments(&world.store, &node.into(), requests).unwrap();
        assert_eq!((&again, writes), (&attached, Vec::new()), "the same request changes nothing");
        attached
    }

    fn address(attached: &GrantedAttachments, id: &str) -> String {
        attached.attachments[id].addresses[0].to_string()
    }

    fn refusal(world: &TestCluster, request: AttachmentRequest) -> String {
        let (attached, writes) =
            replace_node_attachments(&world.store, &"n2".into(), &requests([("x", request)])).unwrap();
        assert_eq!(writes, Vec::new());
        attached.refused["x"].message.clone()
    }

    #[test]
    fn containers_get_addresses_of_their_own_and_give_them_back() {
        let mut world = world();
        let early =
            replace_node_attachments(&world.store, &"n1".into(), &requests([("a", request("open", &[], "one"))]))
                .unwrap();
        assert_eq!(early.0.refused["a"], Error::unavailable("network open has no subnet yet"));
        world.run_until_idle();
        let both = requests([("a", request("open", &[], "one")), ("b", request("open", &["10.7.0.77"], "two"))]);
        let first = request_attachments(&mut world, "n1", &both);
        assert_eq!((address(&first, "a"), address(&first, "b")), ("10.7.0.2/24".into(), "10.7.0.77/24".into()));
        assert!(refusal(&world, request("open", &["10.7.0.77"], "x")).ends_with("Address already in use"));
        let other = request_attachments(&mut world, "n2", &requests([("c", request("open", &[], "three"))]));
        assert!(![address(&first, "a"), address(&first, "b")].contains(&address(&other, "c")));
        request_attachments(&mut world, "n1", &requests([("a", request("open", &[], "one"))]));
        request_attachments(&mut world, "n2", &requests([("c", request("open", &["10.7.0.77"], "three"))]));
    }

    #[test]
    fn only_what_is_open_to_containers_is_given_and_a_network_in_use_stays() {
        let mut world = world();
        world.run_until_idle();
        let text = "Could not attach to network closed: rpc error: code = PermissionDenied desc = network closed not \
                    manually attachable";
        assert_eq!(refusal(&world, request("closed", &[], "x")), text);
        assert_eq!(refusal(&world, request("nowhere", &[], "x")), "network nowhere not found");
        let text = "invalid config for network open: no configured subnet contains IP address 10.9.9.9";
        assert_eq!(refusal(&world, request("open", &["10.9.9.9"], "x")), text);
        assert_eq!(refusal(&world, request("open", &["10.7.0.1"], "x")), "Address already in use", "the gateway's");
        request_attachments(&mut world, "n1", &requests([("a", request("open", &[], "one"))]));
        let id = world.store.network_by_name("open").unwrap().id.clone();
        let error = crate::edit::remove_network(&world.store, &id).unwrap_err().message;
        assert!(error.ends_with(&format!("network {id} is in use by a container on node n1")), "{error}");
        request_attachments(&mut world, "n1", &AttachmentRequests::new());
        world.apply_writes(crate::edit::remove_network(&world.store, &id).unwrap()).unwrap();
    }

    #[test]
    fn only_nodes_on_the_network_find_the_container() {
        let mut world = world();
        world.run_until_idle();
        request_attachments(&mut world, "n1", &requests([("a", request("open", &[], "one"))]));
        assert_eq!(derive_assignments(&world.store, &"n2".into()).network.networks.len(), 1, "the mesh alone");
        request_attachments(&mut world, "n2", &requests([("b", request("open", &[], "two"))]));
        let state = derive_assignments(&world.store, &"n2".into()).network;
        let names: Vec<&str> = state.services.iter().map(|service| service.name.as_str()).collect();
        assert_eq!(names, ["one", "two"]);
        assert_eq!(state.services[1].id.as_str(), "b", "the agent recognises its attachment by this id");
        let network = &state.networks.iter().find(|network| network.name == "open").unwrap().id;
        // The other node's container and its balancer.
        assert_eq!(state.remotes[network].len(), 2);
        assert!(state.load_balancer_addresses.contains_key(network));
    }
}
