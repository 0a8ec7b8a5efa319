//! Reads what the source of a fork runs. The specs are those of its services, because a release lacks what `service
//! update` has changed. Only the dependencies come from the release.

use super::seal::{is_plain_volume, label};
use crate::requests::{fetch_network_ids, list_of_stack};
use crate::{Error, Result, Session};
use skep_api_types::Lossless;
use skep_api_types::network::{Network, NetworkCreateRequest};
use skep_api_types::paths::releases_path;
use skep_api_types::release::{Release, ReleasedDependency, SUCCEEDED};
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service, ServiceSpec};
use skep_model::fork::{Replacements, parse_allowed_destinations};
use skep_model::task::ONE_OFF_LABEL;
use skep_settings::{BACKUP, FORK_ALLOW, FORK_REPLACE, FORK_SCRUB};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Source {
    /// In dependency order.
    pub(super) services: Vec<SourceService>,
    pub(super) networks: Vec<(String, Lossless<NetworkCreateRequest>)>,
    /// The labels of secrets and configs, by ID.
    pub(super) file_labels: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Clone, Default)]
pub(super) struct SourceService {
    pub(super) key: String,
    /// Its networks are given by name. Fields that this version does not know are gone, since they may lead out.
    pub(super) spec: ServiceSpec,
    pub(super) depends_on: Vec<ReleasedDependency>,
}

impl Source {
    pub fn has_scrub(&self) -> bool {
        self.services.iter().any(|service| !label(&service.spec, FORK_SCRUB).is_empty())
    }

    /// Drops the entries of `fork-replace` for volumes that are backed up, because a drill answers for every backup.
    pub fn keep_backed_up_volumes(&mut self) {
        for SourceService { spec, .. } in self.services.iter_mut().filter(|it| !label(&it.spec, BACKUP).is_empty()) {
            let volumes =
                || spec.task_template.mounts().iter().filter(|it| is_plain_volume(it) && !it.source.is_empty());
            let replaces_volume = |entry: &str| {
                Replacements::parse(entry).is_ok_and(|parsed| volumes().any(|it| parsed.of_mount(&it.target).is_some()))
            };
            let kept: Vec<&str> =
                label(spec, FORK_REPLACE).split(',').filter(|entry| !replaces_volume(entry)).collect();
            let kept = kept.join(",");
            spec.labels.entry(FORK_REPLACE.into()).and_modify(|entries| *entries = kept);
        }
    }

    pub fn allowed_destinations(&self) -> Result<Vec<String>> {
        let lists: Vec<&str> = self.services.iter().map(|service| label(&service.spec, FORK_ALLOW)).collect();
        parse_allowed_destinations(&lists.join(",")).map_err(Error::new)
    }
}

pub async fn fetch_source(session: &dyn Session, stack: &str) -> Result<Source> {
    let releases: Vec<Release> = session.get(&releases_path(stack)).await?;
    let released = releases.into_iter().rfind(|release| release.status == SUCCEEDED).unwrap_or_default().services;
    let network_names: BTreeMap<String, String> =
        fetch_network_ids(session).await?.into_iter().map(|(name, id)| (id, name)).collect();
    let mut services: Vec<Service> = list_of_stack(session, "services", stack).await?;
    services.sort_by_key(|it| (released.iter().position(|one| one.name() == it.spec.name), it.spec.name.clone()));
    let mut source = Source::default();
    for mut spec in services.iter().map(|service| service.spec_in_force().clone()) {
        if spec.container_mut().labels.contains_key(ONE_OFF_LABEL) {
            continue;
        }
        for network in &mut spec.task_template.networks {
            network.target = network_names.get(&network.target).unwrap_or(&network.target).clone();
        }
        let mut service = SourceService::default();
        match released.iter().find(|one| one.name() == spec.name) {
            Some(released) => {
                service.key.clone_from(&released.key);
                service.depends_on.clone_from(&released.depends_on);
            }
            None => service.key = spec.name.strip_prefix(&format!("{stack}_")).unwrap_or(&spec.name).to_owned(),
        }
        source.services.push(SourceService { spec, ..service });
    }
    for network in session.get::<Vec<Network>>("/networks").await? {
        let request = NetworkCreateRequest {
            enable_ipv6: Some(network.enable_ipv6),
            options: network.options.unwrap_or_default(),
            ..NetworkCreateRequest::default()
        };
        source.networks.push((network.name, request.into()));
    }
    for path in ["/secrets", "/configs"] {
        let files: Vec<SecretOrConfig> = session.get(path).await?;
        source.file_labels.extend(files.into_iter().map(|file| (file.id, file.spec.labels)));
    }
    Ok(source)
}
