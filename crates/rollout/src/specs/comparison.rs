//! Compares a stored spec with the spec that would be deployed. Does no I/O.
//!
//! The daemon omits empty fields and fills in defaults, so both specs are normalized first. In doubt they count as
//! different: a redundant update is harmless, but a skipped one loses a change. They are compared as JSON, so that
//! fields that this version does not know count too.

use serde_json::{Map, Value, json};
use skep_api_types::Lossless;
use skep_api_types::service::ServiceSpec;
use std::collections::BTreeMap;

/// Fields for which zero or `false` means something different from being absent.
const ZERO_IS_SIGNIFICANT: [&str; 8] =
    ["Replicas", "StopGracePeriod", "Delay", "MaxAttempts", "Parallelism", "Init", "TotalCompletions", "MaxConcurrent"];

/// Whether two service specs are equivalent.
pub fn specs_are_equal(stored: &Value, wanted: &Value) -> bool {
    normalize_spec(stored) == normalize_spec(wanted)
}

/// Returns the JSON of `spec` with the names of networks replaced by their ids, as the daemon stores it.
pub fn replace_network_names_with_ids(spec: &Lossless<ServiceSpec>, ids: &BTreeMap<String, String>) -> Value {
    let mut spec = spec.clone();
    spec.edit_entries(|spec| {
        for network in &mut spec.task_template.networks {
            if let Some(id) = ids.get(&network.target) {
                network.target.clone_from(id);
            }
        }
    });
    spec.to_json()
}

/// Recursively removes null, empty and zero fields from a JSON value.
pub fn without_empty_fields(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let keep = |(name, value): (&String, &Value)| {
                let value = without_empty_fields(value);
                let nothing = match &value {
                    Value::Null => true,
                    Value::Bool(flag) => !flag && !ZERO_IS_SIGNIFICANT.contains(&name.as_str()),
                    Value::Number(number) => {
                        number.as_f64() == Some(0.0) && !ZERO_IS_SIGNIFICANT.contains(&name.as_str())
                    }
                    Value::String(text) => text.is_empty() && !is_user_defined_key(name),
                    Value::Array(list) => list.is_empty(),
                    Value::Object(fields) => {
                        fields.is_empty() && !matches!(name.as_str(), "Global" | "GlobalJob" | "ReplicatedJob")
                    }
                };
                (!nothing).then(|| (name.clone(), value))
            };
            Value::Object(fields.iter().filter_map(keep).collect())
        }
        Value::Array(list) => list.iter().map(without_empty_fields).collect(),
        // The maximum failure ratio is stored as an `f32`.
        Value::Number(number) if number.is_f64() => json!(number.as_f64().unwrap_or_default() as f32),
        other => other.clone(),
    }
}

/// Whether a JSON key is a user-defined name, such as that of a label, option or sysctl, rather than an API field. An
/// empty value is significant for such keys. API fields always start with a capital letter, so any key that does not
/// counts as user-defined.
fn is_user_defined_key(name: &str) -> bool {
    !name.starts_with(|c: char| c.is_ascii_uppercase())
}

/// Normalizes a service spec for comparison by filling in the daemon's defaults.
pub fn normalize_spec(spec: &Value) -> Value {
    let mut spec = without_empty_fields(spec);
    let task = get_or_insert_object(&mut spec, "TaskTemplate");
    insert_default_if_missing(task, "Runtime", json!("container"));
    insert_default_if_missing(task, "ForceUpdate", json!(0));
    let restart = get_or_insert_object_in_map(task, "RestartPolicy");
    insert_default_if_missing(restart, "Condition", json!("any"));
    insert_default_if_missing(restart, "Delay", json!(5_000_000_000_i64));
    insert_default_if_missing(restart, "MaxAttempts", json!(0));
    let container = get_or_insert_object_in_map(task, "ContainerSpec");
    insert_default_if_missing(container, "Isolation", json!("default"));
    container.remove("Privileges");
    for name in ["UpdateConfig", "RollbackConfig"] {
        if spec.get(name).is_some() {
            let config = get_or_insert_object(&mut spec, name);
            insert_default_if_missing(config, "Parallelism", json!(0));
            insert_default_if_missing(config, "Delay", json!(0));
            insert_default_if_missing(config, "FailureAction", json!("pause"));
            insert_default_if_missing(config, "Monitor", json!(5_000_000_000_i64));
            insert_default_if_missing(config, "Order", json!("stop-first"));
        }
    }
    let mode = get_or_insert_object(&mut spec, "Mode");
    if mode.is_empty() || mode.contains_key("Replicated") {
        insert_default_if_missing(get_or_insert_object_in_map(mode, "Replicated"), "Replicas", json!(1));
    }
    if let Some(Value::Object(job)) = mode.get_mut("ReplicatedJob") {
        let concurrent = job.entry("MaxConcurrent").or_insert_with(|| json!(1)).clone();
        insert_default_if_missing(job, "TotalCompletions", concurrent);
    }
    let endpoint = get_or_insert_object(&mut spec, "EndpointSpec");
    insert_default_if_missing(endpoint, "Mode", json!("vip"));
    for port in endpoint.get_mut("Ports").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Value::Object(port) = port {
            insert_default_if_missing(port, "Protocol", json!("tcp"));
            insert_default_if_missing(port, "PublishMode", json!("ingress"));
        }
    }
    without_empty_fields(&spec)
}

fn get_or_insert_object<'v>(value: &'v mut Value, name: &str) -> &'v mut Map<String, Value> {
    if !value.is_object() {
        *value = json!({});
    }
    get_or_insert_object_in_map(value.as_object_mut().expect("made one above"), name)
}

fn get_or_insert_object_in_map<'m>(map: &'m mut Map<String, Value>, name: &str) -> &'m mut Map<String, Value> {
    let entry = map.entry(name).or_insert_with(|| json!({}));
    if !entry.is_object() {
        *entry = json!({});
    }
    entry.as_object_mut().expect("made one above")
}

fn insert_default_if_missing(map: &mut Map<String, Value>, name: &str, value: Value) {
    map.entry(name).or_insert(value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;

    fn check(stored: Value, wanted: Value, expect: bool) {
        assert_eq!(specs_are_equal(&stored, &wanted), expect, "{stored} and {wanted}");
    }

    #[test]
    fn what_the_daemon_fills_in_is_no_difference() {
        check(
            json!({"Name": "s", "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": "x", "Isolation": "default"}, "ForceUpdate": 0,
                "Runtime": "container", "RestartPolicy": {"Condition": "any", "Delay": 5_000_000_000_i64, "MaxAttempts": 0}},
                "Mode": {"Replicated": {"Replicas": 1}}, "EndpointSpec": {"Mode": "vip"},
                "UpdateConfig": {"Parallelism": 1, "Monitor": 5_000_000_000_i64, "FailureAction": "pause", "MaxFailureRatio": 0, "Order": "stop-first"}}),
            json!({"Name": "s", "TaskTemplate": {"ContainerSpec": {"Image": "x", "Env": [], "TTY": false, "Dir": ""}, "Resources": {}},
                "Mode": {"Replicated": {"Replicas": null}}, "EndpointSpec": {"Mode": "", "Ports": []},
                "UpdateConfig": {"Parallelism": 1, "FailureAction": "", "MaxFailureRatio": 0.0, "Order": ""}}),
            true,
        );
        check(
            json!({"UpdateConfig": {"MaxFailureRatio": 0.3_f32}}),
            json!({"UpdateConfig": {"MaxFailureRatio": 0.3}}),
            true,
        );
    }

    #[test]
    fn what_means_something_is_a_difference() {
        let replicas = |count: u64| json!({"Mode": {"Replicated": {"Replicas": count}}});
        check(replicas(0), replicas(1), false);
        check(replicas(0), json!({}), false);
        check(replicas(1), json!({"Mode": {"Global": {}}}), false);
        check(json!({"Labels": {"a": ""}}), json!({}), false);
        let init = |flag: Value| json!({"TaskTemplate": {"ContainerSpec": {"Init": flag}}});
        check(init(json!(false)), init(Value::Null), false);
        check(init(json!(false)), init(json!(false)), true);
        check(json!({"UpdateConfig": {"Parallelism": 0}}), json!({"UpdateConfig": {"Parallelism": 1}}), false);
        check(json!({"UpdateConfig": {"Parallelism": 1}}), json!({}), false);
    }

    #[test]
    fn a_job_without_counts_is_a_job_that_runs_once() {
        let job =
            |count: Value| json!({"Mode": {"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}}});
        check(job(json!(1)), job(Value::Null), true);
        check(job(json!(2)), job(Value::Null), false);
        check(json!({}), job(Value::Null), false);
    }

    #[test]
    fn networks_are_compared_by_id() {
        let ids = BTreeMap::from([("n".to_owned(), "i1".to_owned())]);
        let spec = json!({"TaskTemplate": {"Networks": [{"Target": "n"}, {"Target": "i2"}]}});
        let found = replace_network_names_with_ids(&decode_test_json(spec), &ids);
        assert_eq!(found["TaskTemplate"]["Networks"], json!([{"Target": "i1"}, {"Target": "i2"}]));
    }
}
