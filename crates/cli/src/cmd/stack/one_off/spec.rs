//! Derives the job of `stack run` from a service. Does no I/O.

use crate::flags::stack::StackRunFlags;
use serde_json::{Value, json};
use skep_compose::NAMESPACE_LABEL;
use skep_model::task::ONE_OFF_LABEL;

/// Returns the spec of a job `name` that runs once with the settings of `service`, and the targets of the mounts that
/// it does not get. `env` has additional variables as `KEY=value`.
pub(super) fn one_off_spec(service: &Value, name: &str, flags: &StackRunFlags, env: &[String]) -> (Value, Vec<String>) {
    let mut task = service["TaskTemplate"].clone();
    task["RestartPolicy"] = json!({"Condition": "none"});
    // With the service's aliases, the job would get the service's requests.
    for network in task["Networks"].as_array_mut().into_iter().flatten() {
        network["Aliases"] = Value::Null;
    }
    let container = &mut task["ContainerSpec"];
    container["Labels"][ONE_OFF_LABEL] = "true".into();
    container["Healthcheck"] = json!({"Test": ["NONE"]});
    container["TTY"] = flags.tty.into();
    container["OpenStdin"] = flags.interactive.into();
    if let Some(entrypoint) = &flags.entrypoint {
        container["Command"] = json!([entrypoint]);
    }
    if flags.entrypoint.is_some() || !flags.command.is_empty() {
        container["Args"] = flags.command.clone().into();
    }
    for (field, value) in [("User", &flags.user), ("Dir", &flags.workdir)] {
        if let Some(value) = value {
            container[field] = value.as_str().into();
        }
    }
    let key = |pair: &str| pair.split('=').next().unwrap_or_default().to_owned();
    let inherited = container["Env"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let kept = inherited.filter(|pair| env.iter().all(|given| key(given) != key(pair)));
    container["Env"] = kept.chain(env.iter().map(String::as_str)).collect();
    let (left_out, mounts): (Vec<Value>, Vec<Value>) =
        container["Mounts"].as_array().into_iter().flatten().cloned().partition(holds_service_data);
    container["Mounts"] = mounts.into();
    let labels = service["Labels"].as_object().into_iter().flatten();
    let labels: Value =
        labels.filter(|(key, _)| is_inherited_label(key)).map(|(key, value)| (key.clone(), value.clone())).collect();
    let spec = json!({"Name": name, "Labels": labels, "TaskTemplate": task, "Mode": {"ReplicatedJob": {}}});
    (spec, left_out.iter().filter_map(|mount| mount["Target"].as_str()).map(str::to_owned).collect())
}

/// Whether the job gets a label of the service. Routes, schedules and backups belong to the service alone.
fn is_inherited_label(key: &str) -> bool {
    key == NAMESPACE_LABEL || skep_settings::find(key).is_some_and(|setting| setting.describes_container)
}

/// Whether a mount holds data of the service. On the service's node the job would be a second writer, and on any other
/// it would create an empty volume of the same name.
fn holds_service_data(mount: &Value) -> bool {
    match mount["Type"].as_str() {
        Some("volume") => mount["Source"].as_str().is_some_and(|source| !source.is_empty()),
        Some("bind") => mount["ReadOnly"] != true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_one_off_has_the_services_settings_but_not_its_traffic_or_data() {
        let read_only = json!({"Type": "bind", "Source": "/etc/ssl", "ReadOnly": true});
        let service = json!({
            "Labels": {NAMESPACE_LABEL: "shop", "skep.https": "a.test:80"},
            "EndpointSpec": {"Ports": [{"PublishedPort": 80}]},
            "TaskTemplate": {
                "Networks": [{"Target": "n", "Aliases": ["web"]}],
                "ContainerSpec": {
                    "Command": ["init"], "Args": ["serve"], "Env": ["A=1", "B=1"], "Secrets": [{"SecretName": "key"}],
                    "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}, read_only],
                },
            },
        });
        let flags = StackRunFlags { command: vec!["sh".into()], ..StackRunFlags::default() };
        let (spec, left_out) = one_off_spec(&service, "job", &flags, &["B=2".into()]);
        assert_eq!((&spec["Labels"], &spec["EndpointSpec"]), (&json!({NAMESPACE_LABEL: "shop"}), &Value::Null));
        assert_eq!(spec["TaskTemplate"]["Networks"], json!([{"Target": "n", "Aliases": null}]));
        let field = |name: &str| spec["TaskTemplate"]["ContainerSpec"][name].clone();
        assert_eq!(
            json!(["Command", "Args", "Env", "Secrets", "Mounts"].map(field)),
            json!([["init"], ["sh"], ["A=1", "B=2"], [{"SecretName": "key"}], [read_only]])
        );
        assert_eq!(left_out, ["/data"]);
    }
}
