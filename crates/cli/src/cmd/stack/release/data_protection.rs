//! The settings with which a release protects its services' data. Does no I/O.

use crate::cmd::stack::bind_mount_ties::{is_tied, is_undecided, keep_ties_to_bind_mounts};
use crate::cmd::stack::list_objects::DeployedService;
use skep_api_types::service::ServiceSpec;
use skep_compose::StackService;
use skep_model::bind_mounts::{ANYWHERE, BIND_MOUNTS_LABEL, DataDirectories, STAY};
use skep_rollout::specs::data_protection::data_directories;
use std::collections::BTreeMap;

/// Makes the services that write to a directory of their node, and those that read such a directory, stay on that node.
/// A stack that already runs such a service without that tie is left as it is: its nodes may share the directory.
///
/// Returns the lines that tell the user.
pub(super) fn tie_services_to_bind_mounts(
    services: &mut [StackService],
    deployed: &BTreeMap<String, DeployedService>,
) -> Vec<String> {
    keep_ties_to_bind_mounts(services, deployed);
    let is_untied = |spec: &ServiceSpec| is_undecided(spec) && !data_directories(spec).written.is_empty();
    let predates_ties = deployed.values().any(|old| is_untied(&old.spec));
    let mut of_stack = DataDirectories::default();
    for spec in services.iter().map(|service| &service.spec).filter(|spec| is_undecided(spec) || is_tied(spec)) {
        of_stack.written.append(&mut data_directories(spec).written);
    }
    let mut lines = Vec::new();
    for service in services.iter_mut().filter(|service| is_undecided(&service.spec)) {
        let own = data_directories(&service.spec);
        let name = &service.name;
        let Some(directory) = own.shared_with(&of_stack).next() else { continue };
        if !predates_ties {
            service.spec.labels.insert(BIND_MOUNTS_LABEL.into(), STAY.into());
            lines.push(format!("Service {name} stays on the node on which it first mounts {directory}"));
        } else if service.spec.task_template.constraints().is_empty() {
            lines.push(format!(
                "WARNING: service {name} may start on another node, without the data in {directory}: set x-skep: \
                 {{bind-mounts: {STAY}}}, or {ANYWHERE} if all nodes share that directory"
            ));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode, decode_test_json};
    use serde_json::{Value, json};

    fn spec(name: &str, kind: &str, source: &str, is_read_only: bool) -> Value {
        let mounts = json!([{"Type": kind, "Source": source, "ReadOnly": is_read_only}]);
        json!({"Name": name, "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}})
    }

    /// Returns the names of the services that get the label, and the lines for the user.
    fn tied(specs: &[Value], deployed: &[Value]) -> (Vec<String>, Vec<String>) {
        let name = |spec: &Value| spec["Name"].as_str().unwrap().to_owned();
        let service = |spec: &Value| StackService {
            name: name(spec),
            spec: decode_test_json(spec.clone()),
            ..StackService::default()
        };
        let mut services: Vec<StackService> = specs.iter().map(service).collect();
        let deployed = deployed
            .iter()
            .map(|spec| (name(spec), decode::<DeployedService>(&json!({"Spec": spec})).unwrap()))
            .collect();
        let lines = tie_services_to_bind_mounts(&mut services, &deployed);
        services.retain(|service| service.spec.to_json()["Labels"][BIND_MOUNTS_LABEL] == STAY);
        (services.into_iter().map(|service| service.name).collect(), lines)
    }

    #[test]
    fn writers_of_a_new_stack_and_their_readers_are_tied_to_their_node() {
        let mut cache = spec("cache", "bind", "/srv/cache", false);
        cache["Labels"]["skep.volumes"] = "anywhere".into();
        let mut agent = spec("agent", "bind", "/srv/agent", false);
        agent["Mode"] = json!({"Global": {}});
        let mut files = spec("files", "volume", "files", false);
        files["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"] =
            json!({"DriverConfig": {"Options": {"type": "none", "o": "bind", "device": "/srv/files"}}});
        let specs = [
            spec("app", "bind", "/srv/media", false),
            spec("front", "bind", "/srv/media/public", true),
            spec("site", "bind", "/srv/site", true),
            spec("proxy", "bind", "/var/run/docker.sock", false),
            cache,
            agent,
            files,
        ];
        assert_eq!(tied(&specs, &[]).0, ["app", "front", "files"]);
    }

    #[test]
    fn a_deployed_stack_keeps_its_ties_or_gets_a_warning() {
        let specs = [spec("app", "bind", "/srv/media", false)];
        let (names, lines) = tied(&specs, &specs);
        assert!(names.is_empty() && lines[0].starts_with("WARNING: service app may start"), "{lines:?}");
        let mut old = specs[0].clone();
        old["Labels"][BIND_MOUNTS_LABEL] = STAY.into();
        assert_eq!(tied(&specs, &[old]), (vec!["app".to_owned()], Vec::new()));
    }
}
