//! Derives the job of `stack run` from a service. Does no I/O.

use crate::flags::stack::StackRunFlags;
use skep_api_types::Lossless;
use skep_api_types::container::Healthcheck;
use skep_api_types::mount::Mount;
use skep_api_types::service::{ContainerSpec, Mode, RestartPolicy, ServiceSpec};
use skep_compose::NAMESPACE_LABEL;
use skep_model::project_paths::{PathKind, path_label};
use skep_model::task::ONE_OFF_LABEL;

/// Returns the spec of a job `name` that runs once with the settings of `service`, and the targets of the mounts that
/// it does not get. `env` has additional variables as `KEY=value`.
pub(super) fn one_off_spec(
    service: &Lossless<ServiceSpec>,
    name: &str,
    flags: &StackRunFlags,
    env: &[String],
) -> (Lossless<ServiceSpec>, Vec<String>) {
    let mut spec = service.only_task_template();
    spec.name = name.to_owned();
    spec.labels = service.labels.clone();
    spec.labels.retain(|key, _| is_inherited_label(key));
    spec.mode = Mode::replicated_job(None, None);
    spec.task_template.restart_policy = Some(RestartPolicy::never());
    // With the service's aliases, the job would get the service's requests.
    spec.edit_entries(|spec| {
        for network in &mut spec.task_template.networks {
            network.aliases.clear();
        }
    });
    let container = spec.container_mut();
    container.labels.insert(ONE_OFF_LABEL.into(), "true".into());
    container.healthcheck = Some(Healthcheck::disabled());
    apply_run_flags(container, flags, env);
    let mut left_out: Vec<String> =
        container.mounts.extract_if(.., |mount| holds_service_data(mount)).map(|mount| mount.target).collect();
    // Without its volume, the job gets the release's files of such a mount from memory.
    left_out
        .retain(|target| container.labels.get(&path_label(target)).is_none_or(|kind| kind != PathKind::Merged.name()));
    (spec, left_out)
}

fn apply_run_flags(container: &mut ContainerSpec, flags: &StackRunFlags, env: &[String]) {
    container.tty = flags.options.tty;
    container.open_stdin = flags.options.interactive;
    if let Some(entrypoint) = &flags.options.entrypoint {
        container.command = vec![entrypoint.clone()];
    }
    if flags.options.entrypoint.is_some() || !flags.command.is_empty() {
        container.args = flags.command.clone();
    }
    if let Some(user) = &flags.options.user {
        container.user = user.clone();
    }
    if let Some(directory) = &flags.options.workdir {
        container.dir = directory.clone();
    }
    for given in env {
        container.env.retain(|pair| pair.split('=').next() != given.split('=').next());
    }
    container.env.extend_from_slice(env);
}

/// Whether the job gets a label of the service. Routes, schedules and backups belong to the service alone.
fn is_inherited_label(key: &str) -> bool {
    key == NAMESPACE_LABEL || skep_settings::find(key).is_some_and(|setting| setting.describes_container)
}

/// Whether a mount holds data of the service. On the service's node the job would be a second writer, and on any other
/// it would create an empty volume of the same name.
fn holds_service_data(mount: &Mount) -> bool {
    match mount.kind.as_str() {
        "volume" => !mount.source.is_empty(),
        "bind" => !mount.read_only,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    #[test]
    fn a_one_off_has_the_services_settings_but_not_its_traffic_or_data() {
        let read_only = json!({"Type": "bind", "Source": "/etc/ssl", "ReadOnly": true});
        let service = json!({
            "Labels": {NAMESPACE_LABEL: "shop", "skep.https": "a.test:80"},
            "EndpointSpec": {"Ports": [{"PublishedPort": 80}]},
            "TaskTemplate": {
                "Networks": [{"Target": "n", "Aliases": ["web"], "Future": 1}],
                "ContainerSpec": {
                    "Command": ["init"], "Args": ["serve"], "Env": ["A=1", "B=1"], "Secrets": [{"SecretName": "key"}],
                    "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}, read_only],
                },
            },
        });
        let flags = StackRunFlags { command: vec!["sh".into()], ..StackRunFlags::default() };
        let (spec, left_out) = one_off_spec(&decode_test_json(service), "job", &flags, &["B=2".into()]);
        let spec = spec.to_json();
        assert_eq!((&spec["Labels"], &spec["EndpointSpec"]), (&json!({NAMESPACE_LABEL: "shop"}), &Value::Null));
        assert_eq!(spec["TaskTemplate"]["Networks"], json!([{"Target": "n", "Future": 1}]));
        let field = |name: &str| spec["TaskTemplate"]["ContainerSpec"][name].clone();
        assert_eq!(
            json!(["Command", "Args", "Env", "Secrets", "Mounts"].map(field)),
            json!([["init"], ["sh"], ["A=1", "B=2"], [{"SecretName": "key"}], [read_only]])
        );
        assert_eq!(left_out, ["/data"]);
    }
}
