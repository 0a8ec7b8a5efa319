//! Derives a release from what a stack runs, in which only the stored variables differ.

use super::file_versions::{self, variables_in_secrets};
use super::{Candidate, names_of_one_shot_services, records};
use crate::cmd::stack::list_objects::{self, DeployedService};
use crate::cmd::stack::resolve_ids_and_digests::resolve_references;
use crate::cmd::stack::stored_variables::pins_of;
use crate::flags::stack::RolloutFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::paths::releases_path;
use skep_api_types::release::{FAILED, ROLLED_BACK, Release, ReleasedService, SUCCEEDED};
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{ContainerSpec, ServiceSpec};
use skep_api_types::variable::{EnvSources, Variables};
use skep_compose::TaskEnv;
use skep_rollout::requests::fetch_network_ids;
use skep_rollout::specs::comparison::{replace_network_names_with_ids, specs_are_equal};
use skep_rollout::specs::files::FileKind;
use skep_settings::variables::pinned_versions;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct RunningStack<'a> {
    name: &'a str,
    /// The running release, without the services that have been removed since.
    release: Release,
    history: Vec<Release>,
    deployed: BTreeMap<String, DeployedService>,
    /// The names of the services that differ from the release, for example because they were scaled.
    edited: BTreeSet<String>,
    secrets: Vec<SecretOrConfig>,
}

impl<'a> RunningStack<'a> {
    /// Returns `None` if the stack has no services, or has only ever failed.
    ///
    /// # Errors
    /// The stack may run parts of several releases.
    pub(super) async fn fetch(client: &Client, name: &'a str) -> CommandResult<Option<Self>> {
        let history = super::watch::fetch_settled_releases(client, name).await?;
        let deployed = list_objects::fetch_services_by_name(client, name).await?;
        let has_only_failed = !history.is_empty() && history.iter().all(|release| release.status == FAILED);
        let is_repaired = history.last().is_some_and(|last| runs_all_services_of(last, &deployed));
        if deployed.is_empty() || (has_only_failed && !is_repaired) {
            return Ok(None);
        }
        let mut release = match records::running_release(&history) {
            Some(running) => running.clone(),
            None if has_only_failed || history.iter().all(|release| release.status == ROLLED_BACK) => {
                describe_as_release(name, &deployed)
            }
            None => {
                return Err(anyhow!(
                    "no variable is changed, because the last release of stack {name} is unfinished or has failed: see \
                     skep stack history {name}. Roll back, or add --stage and deploy again"
                )
                .into());
            }
        };
        release.services.retain(|service| deployed.contains_key(service.name()));
        let networks = fetch_network_ids(client).await?;
        let mut edited = BTreeSet::new();
        for service in records::release_to_stack(&release)?.services {
            let present = &deployed[&service.name];
            // This fails if a secret of the release is gone. The present spec is right in any case.
            let released = resolve_references(client, &service, Some(present), &[]).await;
            if !released.is_ok_and(|spec| {
                specs_are_equal(present.spec_json(), &replace_network_names_with_ids(&spec, &networks))
            }) {
                edited.insert(service.name);
            }
        }
        let secrets = file_versions::list_files(client, name, FileKind::Secret).await?;
        Ok(Some(Self { name, release, history, deployed, edited, secrets }))
    }

    /// Whether `stack deploy` has made what runs, and no release describes it.
    pub(super) fn lacks_release(&self) -> bool {
        records::running_release(&self.history).is_none()
    }

    /// Stores what runs as a release. Only a rollback to that can bring back a previous value, which nobody can read.
    pub(super) async fn record_as_release(&self, client: &Client) -> CommandResult {
        let path = releases_path(self.name);
        let Release { number, .. } = client.post_decoded(&path, &self.release).await?;
        client.post(&format!("{path}/finish?number={number}&status={SUCCEEDED}"), serde_json::Value::Null).await?;
        println!("Recorded what stack {} runs as release {number}", self.name);
        Ok(())
    }

    /// Returns the release that has the `named` ones of the `stored` variables and the staged values, or `None` if it
    /// would change no service.
    ///
    /// # Errors
    /// A service needs a variable that has no value.
    pub(super) fn with_variables(
        &self,
        stored: &Variables,
        named: &BTreeSet<String>,
        flags: &'a RolloutFlags,
    ) -> CommandResult<Option<Candidate<'a>>> {
        let mut stack = records::release_to_stack(&self.release)?;
        let mut sources = self.release.variables.clone().unwrap_or_default();
        let mut due = self.staged_variables(stored)?;
        due.extend(named.iter().cloned());
        let one_shot = names_of_one_shot_services(&stack.services);
        let mut left_alone = BTreeSet::new();
        for service in &mut stack.services {
            let present = &self.deployed[&service.name];
            let is_edited = self.edited.contains(&service.name);
            // Neither a failure nor a rollback restores a migration, so this may be that of a withdrawn release.
            let is_withdrawn = is_edited && one_shot.contains(&service.name);
            let mut spec = if is_edited && !is_withdrawn { present.editable_spec() } else { service.spec.clone() };
            let mut own_sources = sources.services.get(&service.key).cloned().unwrap_or_default();
            let before = spec.container_mut().clone();
            TaskEnv::read(&before)
                .forget_changed_sources(&TaskEnv::read(service.spec.container_mut()), &mut own_sources);
            let versions = self.choose_versions(&spec, stored, &due);
            self.rebuild_env(spec.container_mut(), &own_sources, &versions).map_err(|reason| {
                anyhow!(
                    "service {} cannot run with this change: {reason}. First deploy a compose file that does not need it",
                    service.name
                )
            })?;
            skep_compose::escape_literal_braces(&mut spec);
            if *spec.container_mut() == before {
                left_alone.insert(service.name.clone());
                continue;
            }
            if is_withdrawn {
                left_alone.insert(service.name.clone());
            }
            service.spec = spec;
            sources.services.entry(service.key.clone()).and_modify(|recorded| *recorded = own_sources);
        }
        if left_alone.len() == stack.services.len() {
            return Ok(None);
        }
        Ok(Some(Candidate {
            name: self.name,
            stack,
            new_files: Vec::new(),
            build_origins: self
                .release
                .services
                .iter()
                .map(|service| (service.key.clone(), service.built.clone()))
                .collect(),
            commit: self.release.commit.clone(),
            compose_files: self.release.compose_files.clone(),
            rollback_to: None,
            recorded_services: None,
            variables: self.release.variables.is_some().then_some(sources),
            left_alone,
            variable_reverts: BTreeMap::new(),
            to_remove: BTreeSet::new(),
            deployed: self.deployed.clone(),
            history: self.history.clone(),
            flags,
        }))
    }

    /// Lists the variables that have not been deployed since they were set. One that a rollback or a failure has
    /// withdrawn must not come back with the change of another.
    fn staged_variables(&self, stored: &Variables) -> CommandResult<BTreeSet<String>> {
        let time = |text: &str| chrono::DateTime::parse_from_rfc3339(text).ok();
        let mut staged = stored.clone();
        for release in self.history.iter().filter(|release| [SUCCEEDED, ROLLED_BACK].contains(&release.status.as_str()))
        {
            for service in records::release_to_stack(release)?.services {
                let pins = pins_of(&service.spec);
                staged.retain(|name, variable| {
                    pins.get(name) != Some(&variable.version) || time(&variable.updated_at) > time(&release.created_at)
                });
            }
        }
        Ok(staged.into_keys().collect())
    }

    /// Returns the stored versions of the variables that are `due`, and the running versions of the others.
    fn choose_versions(&self, spec: &ServiceSpec, stored: &Variables, due: &BTreeSet<String>) -> Variables {
        let mut versions = stored.clone();
        versions.retain(|name, _| due.contains(name));
        let running =
            self.deployed.values().filter(|other| !other.spec.mode.is_job()).map(|other| &other.spec).chain([spec]);
        for (name, version) in running.flat_map(pins_of).filter(|(name, _)| !due.contains(name)) {
            let variable = stored.get(&name).cloned().unwrap_or_default();
            versions.entry(name).or_insert(variable).version = version;
        }
        versions
    }

    fn rebuild_env(
        &self,
        container: &mut ContainerSpec,
        sources: &EnvSources,
        versions: &Variables,
    ) -> Result<(), String> {
        let mut env = TaskEnv::read(container);
        env.other_variables = variables_in_secrets(container, &self.secrets);
        // Dropping a pin that is no longer needed would replace tasks that the change does not concern.
        for (name, version) in pinned_versions(&container.labels) {
            if versions.get(&name).is_some_and(|variable| variable.version == version) {
                env.other_variables.insert(name);
            }
        }
        if let Some(name) = env.apply_templates(&sources.env_templates, versions)?.first() {
            return Err(format!("required variable {name} is missing a value"));
        }
        env.write(container, versions)
    }
}

/// Whether a stack runs after its first release has failed, as when `stack deploy` has repaired it.
fn runs_all_services_of(release: &Release, deployed: &BTreeMap<String, DeployedService>) -> bool {
    let runs = |present: &DeployedService| present.job_status.is_some() || super::summary::runs_steadily(present);
    // A crash loop can seem to run, so something must have been changed.
    deployed.values().any(|present| present.update_state() == "completed")
        && release.services.iter().all(|service| deployed.get(service.name()).is_some_and(runs))
}

/// Describes a stack that `stack deploy` has made.
fn describe_as_release(stack: &str, deployed: &BTreeMap<String, DeployedService>) -> Release {
    let mut release = Release { author: "stack deploy".into(), ..Release::default() };
    for (name, service) in deployed {
        let key = name.strip_prefix(&format!("{stack}_")).unwrap_or(name).to_owned();
        release.services.push(ReleasedService { key, spec: service.spec_json().clone(), ..ReleasedService::default() });
    }
    release
}
