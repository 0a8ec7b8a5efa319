//! The predefined node-local networks. They exist in the swarm by name so that services can refer to them, and need no
//! allocation.

use crate::plan::draft_plan::DraftPlan;
use skep_model::network::NetworkSpec;
use skep_model::service::ClusterNetwork;

pub(crate) const PREDEFINED: [&str; 2] = ["bridge", "host"];
/// Label that marks predefined networks for clients, as in Docker Swarm.
const LABEL: &str = "com.docker.swarm.predefined";

/// Creates missing predefined networks, which swarms from older versions lack.
pub(crate) fn create_predefined_networks(draft: &mut DraftPlan<'_>) {
    for name in PREDEFINED {
        if draft.store.network_by_name(name).is_none() {
            let id = draft.generate_id();
            draft.add_network(build_predefined_network(name, id));
        }
    }
}

pub(crate) fn build_predefined_network(name: &str, id: String) -> ClusterNetwork {
    let spec = NetworkSpec {
        name: name.into(),
        // Both networks are named after their driver.
        driver: name.into(),
        ipam_driver: "default".into(),
        labels: [(LABEL.to_owned(), "true".to_owned())].into(),
        ..NetworkSpec::default()
    };
    ClusterNetwork { id: id.into(), spec, node_local: true, ..ClusterNetwork::default() }
}

#[cfg(test)]
mod tests {
    use crate::edit::update_service;
    use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
    use crate::testing::{TestCluster, replicated_spec};
    use skep_model::Timestamp;
    use skep_model::service::{NetworkAttachmentConfig, PortConfig};

    #[test]
    fn a_service_on_the_hosts_network_runs_without_addresses() {
        let mut world = TestCluster::with_nodes(1);
        let mut web = replicated_spec("web", 1);
        web.task.networks.push(NetworkAttachmentConfig { target: "host".into(), ..Default::default() });
        let web = world.create_service(web);
        world.run_until_idle();
        assert!(world.store.service(web.as_str()).unwrap().endpoint.virtual_ips.is_empty());
        let tasks = world.running_tasks(&web);
        assert_eq!((tasks.len(), tasks[0].attachments.len()), (1, 1));
        let attachment = &tasks[0].attachments[0];
        assert_eq!((attachment.network_name.as_str(), attachment.addresses.len()), ("host", 0));
    }

    #[test]
    fn a_mesh_port_on_the_hosts_network_is_refused_unless_it_is_stored_already() {
        let mut world = TestCluster::with_nodes(1);
        let mut web = replicated_spec("web", 1);
        web.task.networks.push(NetworkAttachmentConfig { target: "host".into(), ..Default::default() });
        let id = world.create_service(web);
        let mut service = (**world.store.service(id.as_str()).unwrap()).clone();
        service.spec.endpoint.ports.push(PortConfig { target_port: 80, published_port: 8075, ..Default::default() });
        let update = |world: &TestCluster| {
            let version = world.store.service(id.as_str()).unwrap().meta.version;
            update_service(&world.store, &id, version, service.spec.clone(), false, Timestamp(1))
        };
        let refusal = update(&world).unwrap_err().message;
        assert!(refusal.contains("service web cannot publish port 80 through the routing mesh"), "{refusal}");
        world.apply_writes(vec![Write::put(Object::Service(service.clone().into()))]).unwrap();
        update(&world).unwrap();
    }

    #[test]
    fn a_swarm_that_began_without_them_gets_them() {
        let mut world = TestCluster::with_nodes(1);
        let host = world.store.network_by_name("host").unwrap().clone();
        let key = ObjectKey::new(ObjectKind::Network, host.id.as_str());
        world.apply_writes(vec![Write::Remove { key, expected: host.meta.version }]).unwrap();
        world.plan_until_idle();
        assert!(world.store.network_by_name("host").is_some_and(|network| network.node_local));
    }
}
