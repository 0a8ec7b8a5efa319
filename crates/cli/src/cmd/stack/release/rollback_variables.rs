//! Says which variables and secrets a rollback changes, or keeps their present values.

use super::file_versions::{self, variables_in_secrets};
use super::{join_names, names_of_one_shot_services, records};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::stored_variables::{fetch_variables, pins_of};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::release::{ROLLED_BACK, Release};
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{ContainerSpec, SecretReference, ServiceSpec};
use skep_api_types::variable::{EnvSources, Variables};
use skep_compose::TaskEnv;
use skep_model::project_paths::target_of_piece;
use skep_rollout::specs::files::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// Prints how `target` differs from the `deployed` services. With `keeps`, gives it their values.
pub(super) async fn compare_with_present(
    client: &Client,
    stack: &str,
    target: &mut Release,
    history: &[Release],
    deployed: &BTreeMap<String, DeployedService>,
    keeps: bool,
) -> CommandResult {
    let number = target.number;
    let stored = fetch_variables(client, stack).await?;
    // An earlier release of a fork may have production's keys.
    let keeps = keeps || stored.values().any(|variable| variable.overrides);
    let differences = list_differences(target, deployed)?;
    if keeps {
        let secrets = file_versions::list_files(client, stack, FileKind::Secret).await?;
        let last = history.iter().rfind(|release| release.status != ROLLED_BACK).unwrap_or(target).clone();
        keep_present_values(target, &last, deployed, &stored, &secrets)?;
    }
    let restored = list_differences(target, deployed)?;
    if restored != differences {
        println!("Keeping the present values of: {}", join_names(differences.difference(&restored)));
    }
    if restored.is_empty() {
        return Ok(());
    }
    let names = join_names(&restored);
    if keeps {
        println!("These go back with the compose file of release {number}: {names}");
        return Ok(());
    }
    eprintln!(
        "WARNING: these differ in release {number}, and go back too: {names}. To keep the present values, such as a \
         rotated password, roll back with --keep-variables"
    );
    if stored.keys().any(|name| restored.contains(&format!("variable {name}"))) {
        eprintln!("The next skep deploy uses the latest stored values again: see skep env ls {stack}");
    }
    Ok(())
}

/// Lists the variables and secrets that a rollback to `target` changes, adds or removes in the `deployed` services.
fn list_differences(target: &Release, deployed: &BTreeMap<String, DeployedService>) -> CommandResult<BTreeSet<String>> {
    let services = records::release_to_stack(target)?.services;
    let one_shot = names_of_one_shot_services(&services);
    let mut names = BTreeSet::new();
    for service in services.iter().filter(|service| !one_shot.contains(&service.name)) {
        let Some(present) = deployed.get(&service.name) else { continue };
        names.extend((&named_values(&service.spec) ^ &named_values(&present.spec)).into_iter().map(|(name, _)| name));
    }
    Ok(names)
}

/// Lists a service's variables and secrets as messages name them, each with a text that identifies its value.
fn named_values(spec: &ServiceSpec) -> BTreeSet<(String, String)> {
    let container = container_of(spec);
    let mut values = BTreeSet::new();
    for entry in container.env {
        values.insert((format!("variable {}", entry.split('=').next().unwrap_or_default()), entry));
    }
    for (name, version) in pins_of(spec) {
        values.insert((format!("variable {name}"), version.to_string()));
    }
    for secret in container.secrets.iter().filter(|secret| target_of_piece(file_name(secret)).is_none()) {
        values.insert((format!("secret {}", file_name(secret)), secret.secret_name.clone()));
    }
    for (key, value) in spec.labels.iter().filter(|(key, _)| names_restored_secret(key)) {
        values.insert((format!("the secret of {key}"), value.clone()));
    }
    values
}

/// `last` is the release that the `deployed` services come from.
fn keep_present_values(
    target: &mut Release,
    last: &Release,
    deployed: &BTreeMap<String, DeployedService>,
    stored: &Variables,
    secrets: &[SecretOrConfig],
) -> CommandResult {
    let mut sources = target.variables.clone().unwrap_or_default();
    let mut last_sources = last.variables.clone().unwrap_or_default();
    let last_services = records::release_to_stack(last)?.services;
    for (mut service, recorded) in records::release_to_stack(target)?.services.into_iter().zip(&mut target.services) {
        let present = deployed.get(&service.name).map(|present| &present.spec);
        // Later entries win: what runs counts for more than what is staged.
        let mut pins = pins_of(&service.spec);
        pins.extend(stored.iter().map(|(name, variable)| (name.clone(), variable.version)));
        pins.extend(deployed.values().map(|other| &other.spec).chain(present).flat_map(pins_of));
        let mut versions = stored.clone();
        for (name, version) in pins {
            versions.entry(name).or_default().version = version;
        }
        let mut env = TaskEnv::read(service.spec.container_mut());
        let own_sources = sources.services.entry(service.key.clone()).or_default();
        if let Some(present) = present {
            let present_env = TaskEnv::read(&container_of(present));
            let mut present_sources = last_sources.services.remove(&service.key).unwrap_or_default();
            if let Some(released) = last_services.iter().find(|released| released.key == service.key) {
                present_env.forget_changed_sources(&TaskEnv::read(&container_of(&released.spec)), &mut present_sources);
            }
            keep_env(&mut env, own_sources, &present_env, &present_sources);
            service.spec.edit_entries(|spec| keep_secrets(spec, present));
        }
        // A variable may decide a value without being part of it, as in `${NAME:+text}`.
        let pinned = pins_of(&service.spec).into_keys();
        env.other_variables
            .extend(pinned.filter(|name| present.is_none_or(|present| pins_of(present).contains_key(name))));
        let container = service.spec.container_mut();
        env.other_variables.extend(variables_in_secrets(container, secrets));
        env.write(container, &versions).map_err(|reason| anyhow!("service {}: {reason}", service.name))?;
        recorded.spec = service.spec.to_json();
    }
    sources.env_files = last_sources.env_files;
    target.variables = last.variables.is_some().then_some(sources);
    Ok(())
}

/// A value that both compose files write out is a setting, and goes back. So does the text around stored variables.
fn keep_env(env: &mut TaskEnv, sources: &mut EnvSources, present: &TaskEnv, present_sources: &EnvSources) {
    for key in present.keys() {
        let (Some(_), Some(value)) = (env.get(key), present.get(key)) else { continue };
        let template = present_sources.env_templates.get(key);
        let has_only_stored =
            template.is_some_and(|template| template.local.is_empty()) && !present.references(key).is_empty();
        let is_literal = present_sources.literals.contains(key) && sources.literals.contains(key);
        if is_literal || (has_only_stored && env.references(key) == present.references(key)) {
            continue;
        }
        env.replace(key, value);
        sources.literals.remove(key);
        sources.env_templates.remove(key);
        sources.env_templates.extend(template.map(|template| (key.clone(), template.clone())));
    }
}

fn keep_secrets(spec: &mut ServiceSpec, present: &ServiceSpec) {
    let mounted = container_of(present).secrets;
    for secret in spec.container_mut().secrets.iter_mut().filter(|secret| target_of_piece(file_name(secret)).is_none())
    {
        if let Some(same_file) = mounted.iter().find(|other| file_name(other) == file_name(secret)) {
            secret.secret_name.clone_from(&same_file.secret_name);
        }
    }
    for (key, value) in spec.labels.iter_mut().filter(|(key, _)| names_restored_secret(key)) {
        if let Some(name) = present.labels.get(key) {
            value.clone_from(name);
        }
    }
}

/// No rollback changes the settings of backups.
fn names_restored_secret(label: &str) -> bool {
    FileKind::Secret.is_named_in_label(label) && !label.starts_with(skep_settings::BACKUP)
}

fn file_name(secret: &SecretReference) -> &str {
    secret.file.as_ref().map_or(&secret.secret_name, |file| &file.name)
}

fn container_of(spec: &ServiceSpec) -> ContainerSpec {
    spec.task_template.container_spec.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    fn spec(code: u64, password: u64) -> Value {
        let env = [format!("LOCAL={password}"), format!("MODE={code}"), format!("URL=${{KEY}}@db{code}")];
        let secret = json!({"SecretName": format!("shop_key.v{password}"), "File": {"Name": "key"}});
        let container = json!({"Env": env, "Secrets": [secret], "Labels": {"skep.variable.KEY": password.to_string()}});
        json!({"Name": "shop_web", "TaskTemplate": {"ContainerSpec": container}})
    }

    fn release(number: u64) -> Release {
        let sources = json!({"Services": {"web": {"Literals": ["MODE"], "EnvTemplates": {"URL": {}}}}});
        decode_test_json(json!({"Services": [{"Key": "web", "Spec": spec(number, number)}], "Variables": sources}))
    }

    #[test]
    fn a_rotated_password_is_kept_wherever_it_came_from_and_settings_go_back() {
        let deployed = decode_test_json(json!({"shop_web": {"Spec": spec(2, 2)}}));
        let mut target = release(1);
        let differences = join_names(&list_differences(&target, &deployed).unwrap());
        assert_eq!(differences, "secret key, variable KEY, variable LOCAL, variable MODE, variable URL");
        let staged = decode_test_json(json!({"KEY": {"Version": 3}}));
        keep_present_values(&mut target, &release(2), &deployed, &staged, &[]).unwrap();
        assert_eq!(target.services[0].spec, spec(1, 2));
    }
}
