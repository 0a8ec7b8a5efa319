use super::Stored;
use crate::container::{ContainerInfo, MountKind};
use crate::network_state::ClusterNetState;
use crate::service::{RestartConfig, ServiceSpec, TaskSpec};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Round-trips a value through MessagePack.
fn sent<T: DeserializeOwned>(value: &impl Serialize) -> T {
    super::decode_msgpack(&rmp_serde::to_vec_named(value).unwrap()).unwrap()
}

#[test]
fn a_missing_field_has_the_default_of_its_struct() {
    let read: RestartConfig = sent(&json!({"max_attempts": 3}));
    assert_eq!((read.max_attempts, read.delay.as_secs()), (3, 5));
}

#[test]
fn an_unknown_field_survives_a_change_and_is_never_printed() {
    let added = json!({"token": "hunter2", "list": [1, -2, 0.5, null, true]});
    let mut spec: TaskSpec = sent(&json!({"container": {"mounts": [{"added": added, "target": "/a"}]}}));
    spec.container.mounts[0].target.push('b');
    let mount = &sent::<Value>(&spec)["container"]["mounts"][0];
    assert_eq!((&mount["added"], &mount["target"]), (&added, &json!("/ab")));
    assert_eq!(spec.unknown_variant(), None);
    assert!(!format!("{spec:?}").contains("hunter2"));
    spec.forget_unknown();
    assert!(!sent::<Value>(&spec).to_string().contains("added"));
}

#[test]
fn an_unknown_variant_is_passed_on_until_its_field_is_set() {
    let mut spec: TaskSpec = sent(&json!({"container": {"mounts": [{"kind": "tape", "reach": {"far": 2}}]}}));
    assert_eq!(spec.unknown_variant(), Some("kind"));
    assert_eq!(sent::<Value>(&spec)["container"]["mounts"][0]["kind"], "tape");
    spec.container.mounts[0].kind = MountKind::Tmpfs;
    let mount = &sent::<Value>(&spec)["container"]["mounts"][0];
    assert_eq!((&mount["kind"], &mount["reach"]), (&json!("tmpfs"), &json!({"far": 2})));
}

#[test]
fn a_variant_with_another_field_counts_as_unknown() {
    let mode = json!({"replicated": {"replicas": 4, "at_most": 9}});
    let spec: ServiceSpec = sent(&json!({"mode": mode}));
    assert_eq!((spec.unknown_variant(), &sent::<Value>(&spec)["mode"]), (Some("mode"), &mode));
}

#[test]
fn json_keeps_fields_and_refuses_variants() {
    let info: ContainerInfo = serde_json::from_str(r#"{"host": {"added": {"a": [1]}}}"#).unwrap();
    assert_eq!(json!(info)["host"]["added"], json!({"a": [1]}));
    assert!(serde_json::from_str::<ContainerInfo>(r#"{"mounts": [{"kind": "tape"}]}"#).is_err());
}

#[test]
fn a_network_state_loses_only_the_items_of_unknown_kinds() {
    let backends = json!([{"pigeon": {}}, {"local": {"task": "t", "container": "c"}}]);
    let port = |protocol| json!({"service": "s", "published_port": 80, "target_port": 80, "protocol": protocol, "backends": backends});
    let state: ClusterNetState = sent(&json!({"ingress": [port("quic"), port("tcp")]}));
    assert_eq!(state.ingress.iter().map(|port| port.backends.len()).collect::<Vec<_>>(), [1]);
}
