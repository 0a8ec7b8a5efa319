//! The docker compose labels, which both tools use to identify a project's objects.

use sha2::{Digest, Sha256};
use skep_compose::{DependsOnCondition, LocalService};
use std::collections::BTreeMap;

pub(super) const PROJECT: &str = "com.docker.compose.project";
pub(super) const SERVICE: &str = "com.docker.compose.service";
pub(super) const NUMBER: &str = "com.docker.compose.container-number";
pub(super) const ONE_OFF: &str = "com.docker.compose.oneoff";
pub(super) const SLUG: &str = "com.docker.compose.slug";
pub(super) const HASH: &str = "com.docker.compose.config-hash";
pub(super) const NETWORK: &str = "com.docker.compose.network";
pub(super) const VOLUME: &str = "com.docker.compose.volume";
pub(super) const VERSION: &str = "com.docker.compose.version";
pub(super) const CONFIG_FILES: &str = "com.docker.compose.project.config_files";
pub(super) const WORKING_DIR: &str = "com.docker.compose.project.working_dir";
pub(super) const VARIABLES: &str = "com.docker.compose.project.environment_file";
pub(super) const DEPENDS_ON: &str = "com.docker.compose.depends_on";
pub(super) const IMAGE: &str = "com.docker.compose.image";

/// Hashes a service's definition and the files that are copied into its containers.
pub(super) fn config_hash(service: &LocalService) -> String {
    hash_service_config_and_files(&service.definition, service)
}

/// Computes a service's config hash in the format of skep's first releases, so that containers created by those
/// releases still count as up to date.
pub(super) fn legacy_config_hash(service: &LocalService) -> String {
    hash_service_config_and_files(&service.written_definition, service)
}

fn hash_service_config_and_files(definition: &str, service: &LocalService) -> String {
    let mut hasher = Sha256::new();
    hasher.update(definition.as_bytes());
    for file in &service.files {
        hasher.update(format!("\0{} {} {} {:o}\0", file.path, file.user, file.group, file.mode).as_bytes());
        hasher.update(&file.content);
    }
    hex::encode(hasher.finalize())
}

/// Formats the value of compose's depends_on label, such as `db:service_healthy:false,cache:service_started:true`.
pub(super) fn format_depends_on(service: &LocalService) -> String {
    let word = |condition| match condition {
        DependsOnCondition::Started => "service_started",
        DependsOnCondition::Healthy => "service_healthy",
        DependsOnCondition::Completed => "service_completed_successfully",
    };
    let one = |dependency: &skep_compose::Dependency| {
        format!("{}:{}:{}", dependency.service, word(dependency.condition), dependency.restart)
    };
    service.depends_on.iter().map(one).collect::<Vec<_>>().join(",")
}

/// Parses the value of compose's depends_on label, written by skep or docker compose, into service names.
pub(super) fn parse_depends_on(label: &str) -> Vec<String> {
    let key = |part: &str| part.split(':').next().unwrap_or_default().to_owned();
    label.split(',').map(key).filter(|key| !key.is_empty()).collect()
}

/// Adds `added` to the `labels` of a create request.
pub(super) fn add_labels(labels: &mut BTreeMap<String, String>, added: &[(&str, String)]) {
    for (name, value) in added {
        labels.insert((*name).to_owned(), value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::local_files::LocalFileReader;
    use skep_compose::{ComposeFileInput, LoadRequest, SingleHostLoadOptions};

    #[test]
    fn containers_of_the_first_releases_are_known() {
        let text = r#"
services:
  web:
    image: nginx
    ports: ["8080:80", "127.0.0.1:53:53/udp"]
    volumes: ["data:/data"]
    mem_limit: 64m
    stop_grace_period: 90s
    environment: {SIZE: 5, DEBUG: "on"}
    healthcheck: {test: "true", interval: 1m}
    deploy: {resources: {limits: {cpus: "0.5"}}}
volumes: {data: {}}
"#;
        let request = LoadRequest {
            inputs: vec![ComposeFileInput { path: "/x/compose.yaml".into(), text: Some(text.into()) }],
            directory: "/x".into(),
            environment: BTreeMap::new(),
            profiles: Vec::new(),
            interpolate: true,
            local: Some(SingleHostLoadOptions::default()),
        };
        let local = skep_compose::load(&request, &LocalFileReader).unwrap().to_single_host(&LocalFileReader).unwrap();
        // The hash that `config --hash web` printed in those releases.
        let released = "98f92fa69b917f9db1c28496e59c99da59494d74c2c55f8da3733974837cad2b";
        assert_eq!(legacy_config_hash(&local.services[0]), released);
    }

    #[test]
    fn needs_are_read_back() {
        assert_eq!(parse_depends_on("db:service_healthy:false,cache:service_started:true"), ["db", "cache"]);
        assert_eq!(parse_depends_on(""), [""; 0]);
    }
}
