//! The form in which a release stores a spec. Clients and managers of 0.4 compare the JSON with their own, in which some
//! empty fields are written out. If it differs, a client records a needless release, and a manager refuses a limited
//! identity's deploy beside an administrator's service.
//!
//! A typed spec does not show an optional number that the file sets to zero, or the long syntax of a tmpfs mount. The
//! JSON of those differs.

use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::service::{ServiceSpec, UpdateConfig};

/// Returns the JSON of `spec` for a release.
pub(super) fn recorded_json(spec: &Lossless<ServiceSpec>) -> Value {
    let mut json = spec.to_json();
    // Any other spec comes from an earlier release.
    let Some(in_file) = spec.as_first_built() else { return json };
    fill(&mut json, "/EndpointSpec", json!({"Mode": "", "Ports": []}));
    for port in entries(&mut json, "/EndpointSpec/Ports") {
        fill(port, "", json!({"PublishMode": ""}));
    }
    fill(&mut json, "/Mode/Replicated", json!({"Replicas": null}));
    fill(&mut json, "/Mode/ReplicatedJob", json!({"MaxConcurrent": null, "TotalCompletions": null}));
    if spec.mode.is_job() && !in_file.mode.is_job() {
        fill(&mut json, "", json!({"UpdateConfig": null, "RollbackConfig": null}));
    }
    complete_update_config(json.get_mut("UpdateConfig"), in_file.update_config.as_ref());
    complete_update_config(json.get_mut("RollbackConfig"), in_file.rollback_config.as_ref());
    complete_task(&mut json["TaskTemplate"], in_file);
    json
}

fn complete_update_config(json: Option<&mut Value>, in_file: Option<&UpdateConfig>) {
    let Some(Value::Object(fields)) = json else { return };
    let Some(in_file) = in_file else {
        fields.remove("MaxFailureRatio");
        return;
    };
    for name in ["FailureAction", "Order"] {
        fields.entry(name).or_insert_with(|| "".into());
    }
    // Widening the number itself would turn 0.3 into 0.30000001192092896.
    if let Ok(ratio) = in_file.max_failure_ratio.to_string().parse::<f64>() {
        fields.insert("MaxFailureRatio".into(), ratio.into());
    }
}

fn complete_task(task: &mut Value, in_file: &ServiceSpec) {
    if let Some(fields) = task.as_object_mut() {
        fields.retain(|name, value| name != "ForceUpdate" || *value != 0);
    }
    fill(task, "", json!({"Networks": []}));
    for network in entries(task, "/Networks") {
        fill(network, "", json!({"Aliases": []}));
    }
    fill(task, "/LogDriver", json!({"Name": "", "Options": {}}));
    fill(task, "/RestartPolicy", json!({"Condition": ""}));
    if in_file.task_template.placement.as_ref().is_some_and(|placement| *placement != Default::default()) {
        fill(task, "/Placement", json!({"Constraints": [], "Preferences": [], "MaxReplicas": 0}));
    }
    let empty_container = json!({
        "Args": [], "CapabilityAdd": [], "CapabilityDrop": [], "Command": [], "Configs": [], "Dir": "", "Env": [],
        "Groups": [], "Hostname": "", "Hosts": [], "Isolation": "", "Mounts": [], "OpenStdin": false, "ReadOnly": false,
        "Secrets": [], "StopSignal": "", "Sysctls": {}, "TTY": false, "Ulimits": [], "User": "",
    });
    fill(task, "/ContainerSpec", empty_container);
    if in_file.task_template.container_spec.as_ref().is_some_and(|container| container.healthcheck.is_some()) {
        fill(task, "/ContainerSpec/Healthcheck", json!({"Test": []}));
    }
    for mount in entries(task, "/ContainerSpec/Mounts").filter(|mount| mount["Type"] != "tmpfs") {
        fill(mount, "", json!({"Consistency": "", "ReadOnly": false, "Source": ""}));
        fill(mount, "/BindOptions", json!({"Propagation": ""}));
        fill(mount, "/ImageOptions", json!({"Subpath": ""}));
        fill(mount, "/VolumeOptions/DriverConfig", json!({"Name": "", "Options": {}}));
        if mount.pointer("/VolumeOptions/Subpath").is_some() {
            fill(mount, "/VolumeOptions", json!({"NoCopy": false}));
        }
    }
}

/// Adds the fields of `empty` that the object at `pointer` lacks, if there is one.
fn fill(json: &mut Value, pointer: &str, empty: Value) {
    let (Some(Value::Object(fields)), Value::Object(empty)) = (json.pointer_mut(pointer), empty) else { return };
    for (name, value) in empty {
        fields.entry(name).or_insert(value);
    }
}

fn entries<'a>(json: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    json.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}
