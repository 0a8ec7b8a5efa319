use super::*;
use skep_model::ErrorKind;
use skep_model::network::NetworkContainer;
use skep_model::service::{NetworkAttachmentConfig, VirtualIp};
use skep_model::task::TaskNetworkAttachment;

fn create(value: Value) -> Result<(NetworkSpec, NetworkScope)> {
    serde_json::from_value::<CreateBody>(value).unwrap().into_model()
}

#[test]
fn overlays_go_to_the_swarm() {
    assert_eq!(create(json!({"Name": "n1", "Driver": "overlay"})).unwrap().1, NetworkScope::Swarm);
    let (spec, scope) = create(json!({
        "Name": "n1", "CheckDuplicate": true, "Driver": "", "EnableIPv6": null, "Options": null, "Labels": null,
        "IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": "10.1.0.0/24", "Gateway": "10.1.0.9",
            "IPRange": "10.1.0.128/25", "AuxiliaryAddresses": {"a": "10.1.0.5"}}]}
    }))
    .unwrap();
    assert_eq!((scope, spec.driver.as_str()), (NetworkScope::Local, "bridge"));
    assert_eq!(spec.ipam[0].gateway, Some("10.1.0.9".parse().unwrap()));
}

#[test]
fn what_cannot_be_is_refused() {
    let check = |value: Value, kind: ErrorKind| assert_eq!(create(value.clone()).unwrap_err().kind, kind, "{value}");
    check(json!({"Name": ""}), ErrorKind::InvalidArgument);
    check(json!({"Name": "é".repeat(10_000)}), ErrorKind::InvalidArgument);
    check(json!({"Name": "host"}), ErrorKind::Forbidden);
    check(json!({"Name": "n1", "Driver": "weave"}), ErrorKind::NotFound);
    check(json!({"Name": "n1", "Driver": "host"}), ErrorKind::Forbidden);
    check(json!({"Name": "default"}), ErrorKind::Forbidden);
    check(json!({"Name": "n1", "Driver": "overlay", "ConfigOnly": true}), ErrorKind::NotImplemented);
    check(json!({"Name": "n1", "EnableIPv4": false}), ErrorKind::InvalidArgument);
    let overlay = json!({"Name": "n1", "Driver": "overlay", "EnableIPv4": false, "EnableIPv6": true});
    check(overlay, ErrorKind::InvalidArgument);
    check(json!({"Name": "n1", "Driver": "overlay", "Scope": "local"}), ErrorKind::InvalidArgument);
    check(json!({"Name": "n1", "Scope": "swarm"}), ErrorKind::NotImplemented);
    check(json!({"Name": "n1", "IPAM": {"Config": [{"Subnet": "10.1.0.0"}]}}), ErrorKind::InvalidArgument);
    let outside = json!({"Name": "n1", "IPAM": {"Config": [{"Subnet": "10.1.0.0/24", "Gateway": "10.2.0.1"}]}});
    check(outside, ErrorKind::InvalidArgument);
}

fn bridge() -> NetworkInfo {
    let mut info = NetworkInfo { id: "a82b".into(), ..NetworkInfo::default() };
    info.spec = create(json!({"Name": "mine", "IPAM": {"Config": [{"Subnet": "172.17.0.0/16"}]}})).unwrap().0;
    info.containers.insert(
        "c1".into(),
        NetworkContainer { name: "web".into(), ipv4: Some("172.17.0.2/16".parse().unwrap()), ..Default::default() },
    );
    info
}

#[test]
fn a_network_may_do_without_ipv4() {
    let (spec, _) = create(json!({"Name": "n1", "EnableIPv4": false, "EnableIPv6": true})).unwrap();
    assert!(spec.disable_ipv4 && spec.enable_ipv6);
    let wire =
        serde_json::to_value(NetworkResponse::from_local_network(&NetworkInfo { spec, ..NetworkInfo::default() }))
            .unwrap();
    assert_eq!((&wire["EnableIPv4"], &wire["EnableIPv6"]), (&json!(false), &json!(true)));
}

#[test]
fn a_bridge_prints_like_dockers() {
    let wire = serde_json::to_value(NetworkResponse::from_local_network(&bridge())).unwrap();
    assert_eq!(wire["IPAM"], json!({"Driver": "default", "Options": null, "Config": [{"Subnet": "172.17.0.0/16"}]}));
    assert_eq!(wire["Containers"]["c1"]["IPv4Address"], "172.17.0.2/16");
    assert_eq!((&wire["Scope"], &wire["ConfigFrom"]), (&json!("local"), &json!({"Network": ""})));
    let listed = serde_json::to_value(NetworkResponse::from_local_network(&bridge()).without_containers()).unwrap();
    assert_eq!(listed["Containers"], json!({}));
}

fn overlay() -> ClusterNetwork {
    let mut network = ClusterNetwork { id: "lsgk".into(), vni: 4097, ..ClusterNetwork::default() };
    network.spec.name = "gnet".into();
    network.spec.driver = "overlay".into();
    network.spec.attachable = true;
    network
}

#[test]
fn an_overlay_shows_its_identifier_and_local_containers() {
    let wire = serde_json::to_value(NetworkResponse::from_swarm_network(&overlay()).without_containers()).unwrap();
    assert_eq!(wire["Options"], json!({"com.docker.network.driver.overlay.vxlanid_list": "4097"}));
    assert_eq!((&wire["Scope"], &wire["Containers"]), (&json!("swarm"), &json!(null)));
    let both = serde_json::to_value(NetworkResponse::from_swarm_and_local_state(&overlay(), &bridge())).unwrap();
    assert_eq!((&both["Name"], &both["Containers"]["c1"]["Name"]), (&json!("gnet"), &json!("web")));
    let in_task = serde_json::to_value(TaskNetwork::from_model(&overlay())).unwrap();
    assert_eq!(in_task["DriverState"]["Name"], "overlay");
    assert_eq!(in_task["Spec"]["Attachable"], true);
}

#[test]
fn verbose_lists_the_services_and_where_their_tasks_are() {
    let address = |text: &str| text.parse().unwrap();
    let mut web = Service { id: "s1".into(), ..Service::default() };
    web.spec.name = "web".into();
    web.spec.task.networks.push(NetworkAttachmentConfig { target: "lsgk".into(), ..Default::default() });
    web.endpoint.virtual_ips.push(VirtualIp {
        network: "lsgk".into(),
        address: address("10.0.1.2/24"),
        unknown: Default::default(),
    });
    let attachments = vec![TaskNetworkAttachment {
        network: "lsgk".into(),
        addresses: vec![address("10.0.1.3/24")],
        ..Default::default()
    }];
    let mut running =
        Task { id: "t1".into(), service_id: "s1".into(), service_name: "web".into(), slot: 1, ..Task::default() };
    running.attachments = attachments;
    running.node_id = "n1".into();
    let ended = Task { id: "t0".into(), ..running.clone() };
    running.status.state = TaskState::Running;
    let mut node = Node { id: "n1".into(), ..Node::default() };
    node.status.address = "192.0.2.7".into();
    let other = Service { id: "s2".into(), ..Service::default() };
    let mut network = NetworkResponse::from_swarm_network(&overlay());
    network.add_verbose_service_info(&[web.into(), other.into()], &[ended.into(), running.into()], &[node.into()]);
    let task =
        json!({"Name": "web.1.t1", "EndpointID": "", "EndpointIP": "10.0.1.3", "Info": {"Host IP": "192.0.2.7"}});
    assert_eq!(
        serde_json::to_value(network).unwrap()["Services"],
        json!({"web": {"VIP": "10.0.1.2", "Ports": [], "LocalLBIndex": 0, "Tasks": [task]}})
    );
}

#[test]
fn all_but_what_always_exists_may_be_pruned() {
    let prunes = |network: NetworkResponse| network.is_prune_candidate(&Filters::default(), None);
    assert!(
        prunes(NetworkResponse::from_local_network(&bridge()))
            && prunes(NetworkResponse::from_swarm_network(&overlay()))
    );
    let mut mesh = overlay();
    let mut host = overlay();
    mesh.spec.ingress = true;
    host.spec.name = "host".into();
    assert!(!prunes(NetworkResponse::from_swarm_network(&mesh)) && !prunes(NetworkResponse::from_swarm_network(&host)));
}

#[test]
fn filters_choose() {
    let check = |text: &str| {
        NetworkResponse::from_local_network(&bridge()).matches_filters(&Filters::parse(text).unwrap(), true).unwrap()
    };
    assert!(check(r#"{"name":["min"],"driver":["bridge"],"type":["custom"],"scope":["local"]}"#));
    assert!(check(r#"{"name":["^mine$"]}"#) && !check(r#"{"name":["^min$"]}"#));
    assert!(!check(r#"{"type":["builtin"]}"#) && !check(r#"{"dangling":["true"]}"#));
    assert!(
        NetworkResponse::from_local_network(&bridge())
            .matches_filters(&Filters::parse(r#"{"type":["x"]}"#).unwrap(), true)
            .is_err()
    );
}
