//! Tests of the objects that an import creates, keeps or only reports.

use super::plan::ImportPlan;
use super::{docker_host_plan, swarm_plan};
use crate::response::decode_test_json;
use serde_json::{Value, json};

fn made(plan: &ImportPlan) -> Vec<String> {
    plan.steps.iter().map(|step| format!("{} {}", step.kind, step.name)).collect()
}

fn shop() -> swarm_plan::SwarmInventory {
    let service = json!({"Spec": {"Name": "shop_web", "Labels": {"com.docker.stack.namespace": "shop"},
        "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {"ForceUpdate": 3, "Networks": [{"Target": "n1", "Future": 1}],
            "ContainerSpec": {"Image": "web:1", "Secrets": [{"SecretID": "s1", "SecretName": "key"}],
                "Mounts": [{"Type": "bind", "Source": "/srv"}, {"Type": "volume", "Source": "data"}]}}}});
    swarm_plan::SwarmInventory {
        networks: decode_test_json(json!([
            {"Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay", "Options": {
                "com.docker.network.driver.overlay.vxlanid_list": "4097", "encrypted": ""},
             "IPAM": {"Config": [{"Subnet": "10.0.1.0/24"}]}},
            {"Id": "i", "Name": "ingress", "Scope": "swarm", "Driver": "overlay", "Ingress": true},
            {"Id": "b", "Name": "bridge", "Scope": "local", "Driver": "bridge"}])),
        configs: decode_test_json(json!([{"ID": "c1", "Spec": {"Name": "conf", "Data": "YQ=="}}])),
        secrets: decode_test_json(json!([
            {"ID": "s1", "Spec": {"Name": "key", "Labels": {"a": "b"}}},
            {"ID": "s2", "Spec": {"Name": "template", "Templating": {"Name": "golang"}}}])),
        services: decode_test_json(
            json!([service, {"Spec": {"Name": "migrate", "Mode": {"ReplicatedJob": {"TotalCompletions": 1}}}}]),
        ),
        nodes: decode_test_json(json!([
            {"ID": "d1", "Description": {"Hostname": "h1"}, "Spec": {"Labels": {"disk": "ssd"}}},
            {"ID": "d2", "Description": {"Hostname": "h2"}, "Spec": {"Labels": {"disk": "hdd"}}}])),
    }
}

fn empty_swarm() -> swarm_plan::SwarmInventory {
    let nodes = decode_test_json(json!([{"ID": "k1", "Description": {"Hostname": "h1"}, "Spec": {"Labels": null}}]));
    swarm_plan::SwarmInventory { nodes, ..swarm_plan::SwarmInventory::default() }
}

#[test]
fn a_whole_swarm_is_made_in_the_order_in_which_it_is_needed() {
    let plan = swarm_plan::plan_swarm_import(&shop(), &empty_swarm());
    assert_eq!(made(&plan), ["network back", "config conf", "secret key", "labels of node h1", "service shop_web"]);
    let network = &plan.steps[0].body;
    assert_eq!(network["Options"], json!({"encrypted": ""}), "Docker's own identifier stays there");
    assert_eq!(network["IPAM"]["Config"][0]["Subnet"], "10.0.1.0/24");
    let task = &plan.steps[4].body["TaskTemplate"];
    assert_eq!(task["Networks"], json!([{"Target": "back", "Future": 1}]));
    assert_eq!(task["ContainerSpec"]["Secrets"], json!([{"SecretName": "key"}]), "ids are of one swarm");
    let left = plan.left.join("\n");
    for text in ["template", "labels of node h2", "/srv has to be there", "its volume data", "migrate"] {
        assert!(left.contains(text), "{text}: {left}");
    }
}

#[test]
fn what_is_there_is_left_alone_and_named_where_it_differs() {
    let mut here = shop();
    here.networks[0].id = "other".into();
    let mut service = here.services[0].to_json();
    service["Spec"]["TaskTemplate"]["Networks"][0]["Target"] = "other".into();
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"] = "another".into();
    here.services[0] = decode_test_json(service.clone());
    let plan = swarm_plan::plan_swarm_import(&shop(), &here);
    assert_eq!((made(&plan), &plan.differing), (vec![], &vec![]), "other ids are no difference");
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "web:2".into();
    here.services[0] = decode_test_json(service);
    here.configs[0] = decode_test_json(json!({"Spec": {"Name": "conf", "Data": "Yg=="}}));
    let plan = swarm_plan::plan_swarm_import(&shop(), &here);
    assert_eq!(plan.differing, ["config conf: Data", "service shop_web: TaskTemplate.ContainerSpec.Image"]);
}

#[test]
fn a_subnet_that_is_taken_here_is_not_asked_for() {
    let mut here = empty_swarm();
    here.networks = decode_test_json(json!([{"Name": "x", "IPAM": {"Config": [{"Subnet": "10.0.0.0/16"}]}}]));
    let plan = swarm_plan::plan_swarm_import(&shop(), &here);
    assert!(plan.steps[0].body["IPAM"].is_null() && plan.steps[0].note.contains("another subnet"), "{plan:?}");
}

fn machine() -> docker_host_plan::HostInventory {
    let id = "0123456789abcdef";
    let container = |name: &str, more: Value| {
        let mut container = json!({"Id": id, "Name": format!("/{name}"), "Image": "sha256:1", "State": {"Running": true},
            "Config": {"Hostname": "0123456789ab", "Image": "web:1", "Labels": {"com.docker.compose.project": "shop"}},
            "HostConfig": {"NetworkMode": "shop_default", "Future": 1},
            "Mounts": [{"Type": "volume", "Name": "data", "Destination": "/data"}],
            "NetworkSettings": {"Networks": {"shop_default": {"Aliases": ["web", "0123456789ab"]}}}});
        for (key, value) in more.as_object().unwrap() {
            container[key] = value.clone();
        }
        decode_test_json(container)
    };
    docker_host_plan::HostInventory {
        images: decode_test_json(
            json!([{"Id": "sha256:1", "RepoTags": ["web:1", "web:latest"], "Size": 1}, {"Id": "sha256:2"}]),
        ),
        volumes: decode_test_json(json!([{"Name": "data", "Driver": "local"}, {"Name": "far", "Driver": "rexray"},
            {"Name": "0".repeat(64), "Driver": "local"}])),
        networks: decode_test_json(json!([{"Name": "shop_default", "Scope": "local", "Driver": "bridge"},
            {"Name": "bridge", "Scope": "local", "Driver": "bridge"}])),
        containers: vec![
            container("shares", json!({"Id": "2", "HostConfig": {"NetworkMode": format!("container:{id}")}})),
            container("web", json!({})),
            container("task", json!({"Id": "3", "Config": {"Labels": {"com.docker.swarm.task.id": "t"}}})),
        ],
    }
}

#[test]
fn a_machine_is_made_again_without_what_is_dockers_alone() {
    let plan = docker_host_plan::plan_host_import(&machine(), &docker_host_plan::HostInventory::default());
    let expect = ["image web:1", "network shop_default", "volume data", "container web", "container shares"];
    assert_eq!(made(&plan), expect);
    let web = &plan.steps[3].body;
    assert!(web["Hostname"].is_null(), "it was the old id: {web}");
    assert_eq!(web["HostConfig"]["Mounts"], json!([{"Type": "volume", "Source": "data", "Target": "/data"}]));
    assert_eq!(web["NetworkingConfig"]["EndpointsConfig"]["shop_default"]["Aliases"], json!(["web"]));
    assert_eq!(web["HostConfig"]["Future"], 1);
    let shares = &plan.steps[4].body;
    assert_eq!((&shares["HostConfig"]["NetworkMode"], &shares["Hostname"]), (&json!("container:web"), &Value::Null));
    assert!(plan.left[0].contains("volume far"), "{:?}", plan.left);
    assert_eq!(made(&docker_host_plan::plan_host_import(&machine(), &machine())), [""; 0]);
}

#[test]
fn a_volume_that_a_service_made_here_still_gets_its_data() {
    let sized = |bytes: u64| {
        let mut machine = machine();
        machine.volumes[0].usage_data = decode_test_json(json!({ "Size": bytes }));
        machine
    };
    assert_eq!(made(&docker_host_plan::plan_host_import(&sized(7), &sized(0))), ["data of volume data"]);
    let plan = docker_host_plan::plan_host_import(&sized(7), &sized(5));
    assert_eq!((made(&plan), plan.differing), (vec![], vec!["volume data: 5B here, 7B there".to_owned()]));
}
