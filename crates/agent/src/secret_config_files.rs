//! Turns the secrets and configs of this node's tasks, which are held only in memory, into container files.

use crate::task_variables::TaskVariables;
use crate::template::{NodeTemplateFields, TemplateOrigin, TemplateValues, expand_file_template, expand_spec_template};
use skep_model::container::InjectedFile;
use skep_model::id::TaskId;
use skep_model::secret::{Config, Secret};
use skep_model::service::{ConfigReference, PullCredentials, SecretOrConfigTarget, SecretReference};
use skep_model::task::Task;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

const SECRETS_DIRECTORY: &str = "/run/secrets";
const FILE_MODE: u32 = 0o444;

/// Secrets, configs and registry credentials that the manager handed to this node, by id.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TaskSecretsAndConfigs {
    pub(crate) secrets: BTreeMap<String, Arc<Secret>>,
    pub(crate) configs: BTreeMap<String, Arc<Config>>,
    /// Registry credentials by task id. They are kept apart from the tasks because tasks are written to disk, and
    /// credentials must not be.
    pub(crate) pull_auth: BTreeMap<TaskId, PullCredentials>,
}

impl TaskSecretsAndConfigs {
    /// Builds the secret and config files for `task` on `node`, and the environment values that hold variables.
    ///
    /// # Errors
    /// `Unavailable` if a secret or config has not arrived yet; `InvalidArgument` for a malformed owner or template.
    pub(crate) fn build_task_files(&self, task: &Task, node: &NodeTemplateFields) -> Result<Vec<InjectedFile>> {
        let secrets = self.task_secrets(task)?;
        let configs = self.task_configs(task)?;
        let variables = TaskVariables::find(task, &self.secrets)?;
        let templates = secrets.iter().any(|(_, secret)| !secret.spec.template_driver.is_empty())
            || configs.iter().any(|(_, config)| !config.spec.template_driver.is_empty());
        let template_values =
            if templates { Some(collect_template_values(task, node, &variables, &secrets, &configs)?) } else { None };
        let content = |kind: &str, source, name: &str, driver: &str, data: &[u8]| match (driver, &template_values) {
            ("", _) | (_, None) => Ok(data.to_vec()),
            ("golang", Some(template_values)) => expand_file_template(data, source, task, node, template_values)
                .map_err(|error| error.context(format!("expanding {kind} {name} failed"))),
            (other, Some(_)) => Err(Error::invalid(format!("{kind} {name}: unknown template driver \"{other}\""))),
        };
        let mut files = variables.build_injected_env(task, node)?;
        for (reference, secret) in secrets {
            let name = &reference.secret_name;
            let data =
                content("secret", TemplateOrigin::Secret, name, &secret.spec.template_driver, &secret.spec.data)?;
            let data = variables.fill_secret(secret, data)?;
            files.push(build_injected_file(&reference.file, name, SECRETS_DIRECTORY, data)?);
        }
        for (reference, config) in configs {
            let name = &reference.config_name;
            let data =
                content("config", TemplateOrigin::Config, name, &config.spec.template_driver, &config.spec.data)?;
            files.push(build_injected_file(&reference.file, name, "", data)?);
        }
        Ok(files)
    }

    fn task_secrets<'a>(&'a self, task: &'a Task) -> Result<Vec<(&'a SecretReference, &'a Secret)>> {
        let find = |reference: &'a SecretReference| {
            let id = reference.secret_id.as_str();
            Ok((reference, &**self.secrets.get(id).ok_or_else(|| missing_dependency_error("secret", id))?))
        };
        task.spec.container.secrets.iter().map(find).collect()
    }

    fn task_configs<'a>(&'a self, task: &'a Task) -> Result<Vec<(&'a ConfigReference, &'a Config)>> {
        let find = |reference: &'a ConfigReference| {
            let id = reference.config_id.as_str();
            Ok((reference, &**self.configs.get(id).ok_or_else(|| missing_dependency_error("config", id))?))
        };
        task.spec.container.configs.iter().map(find).collect()
    }
}

/// Collects the values that a templated secret or config can look up: the container's environment variables, with their
/// own templates rendered, and the raw contents of its secrets and configs, by file name in the container.
fn collect_template_values(
    task: &Task,
    node: &NodeTemplateFields,
    variables: &TaskVariables,
    secrets: &[(&SecretReference, &Secret)],
    configs: &[(&ConfigReference, &Config)],
) -> Result<TemplateValues> {
    let mut env = BTreeMap::new();
    for pair in &task.spec.container.env {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = expand_spec_template(value, task, node).map_err(|e| e.context("expanding env failed"))?;
        env.insert(name.to_owned(), variables.fill_env_value(name, &value)?);
    }
    let mut contents = BTreeMap::new();
    for (reference, secret) in secrets {
        let name = target_file_name(&reference.file, &reference.secret_name);
        contents.insert(name.to_owned(), variables.fill_secret(secret, secret.spec.data.clone())?);
    }
    let configs = configs.iter().map(|(reference, config)| {
        (target_file_name(&reference.file, &reference.config_name).to_owned(), config.spec.data.clone())
    });
    Ok(TemplateValues { env, secrets: contents, configs: configs.collect() })
}

fn missing_dependency_error(kind: &str, id: &str) -> Error {
    Error::unavailable(format!("{kind} {id} has not reached this node yet"))
}

fn target_file_name<'a>(file: &'a SecretOrConfigTarget, name: &'a str) -> &'a str {
    if file.name.is_empty() { name } else { &file.name }
}

fn build_injected_file(
    target: &SecretOrConfigTarget,
    name: &str,
    directory: &str,
    data: Vec<u8>,
) -> Result<InjectedFile> {
    let name = self::target_file_name(target, name);
    let target_path = if name.starts_with('/') { name.to_owned() } else { format!("{directory}/{name}") };
    Ok(InjectedFile {
        target: target_path,
        uid: parse_uid_or_gid(&target.uid)?,
        gid: parse_uid_or_gid(&target.gid)?,
        mode: if target.mode == 0 { FILE_MODE } else { target.mode },
        data,
        variable: None,
        archive_kind: None,
    })
}

fn parse_uid_or_gid(text: &str) -> Result<u32> {
    if text.is_empty() {
        return Ok(0);
    }
    text.parse().map_err(|_| Error::invalid(format!("invalid owner \"{text}\" of a secret or config: not a number")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::ErrorKind;
    use skep_model::secret::{ConfigSpec, SecretSpec};

    fn dependencies() -> TaskSecretsAndConfigs {
        let secret = Secret {
            id: "s1".into(),
            spec: SecretSpec { data: b"hush".to_vec(), ..SecretSpec::default() },
            ..Secret::default()
        };
        let config = Config {
            id: "c1".into(),
            spec: ConfigSpec { data: b"text".to_vec(), ..ConfigSpec::default() },
            ..Config::default()
        };
        TaskSecretsAndConfigs {
            secrets: [("s1".to_owned(), Arc::new(secret))].into(),
            configs: [("c1".to_owned(), Arc::new(config))].into(),
            ..TaskSecretsAndConfigs::default()
        }
    }

    fn task(secret: SecretOrConfigTarget, config: SecretOrConfigTarget) -> Task {
        let mut task = Task::default();
        Arc::make_mut(&mut task.spec).container.secrets = vec![SecretReference {
            secret_id: "s1".into(),
            secret_name: "pw".into(),
            file: secret,
            unknown: Default::default(),
        }];
        Arc::make_mut(&mut task.spec).container.configs = vec![ConfigReference {
            config_id: "c1".into(),
            config_name: "app.conf".into(),
            file: config,
            unknown: Default::default(),
        }];
        task
    }

    #[test]
    fn relative_names_get_the_usual_directory() {
        let files = dependencies()
            .build_task_files(
                &task(SecretOrConfigTarget::default(), SecretOrConfigTarget::default()),
                &NodeTemplateFields::default(),
            )
            .unwrap();
        assert_eq!(files[0].target, "/run/secrets/pw");
        assert_eq!((files[0].mode, files[0].data.as_slice()), (0o444, b"hush".as_slice()));
        assert_eq!(files[1].target, "/app.conf");
    }

    #[test]
    fn targets_and_owners_are_kept() {
        let target = SecretOrConfigTarget {
            name: "/etc/x".into(),
            uid: "33".into(),
            gid: "34".into(),
            mode: 0o400,
            unknown: Default::default(),
        };
        let files = dependencies()
            .build_task_files(&task(target, SecretOrConfigTarget::default()), &NodeTemplateFields::default())
            .unwrap();
        assert_eq!((files[0].target.as_str(), files[0].uid, files[0].gid, files[0].mode), ("/etc/x", 33, 34, 0o400));
        let bad = SecretOrConfigTarget { uid: "bob".into(), ..SecretOrConfigTarget::default() };
        assert!(
            dependencies()
                .build_task_files(&task(bad, SecretOrConfigTarget::default()), &NodeTemplateFields::default())
                .is_err()
        );
    }

    #[test]
    fn what_has_not_arrived_may_come_later() {
        let error = TaskSecretsAndConfigs::default()
            .build_task_files(
                &task(SecretOrConfigTarget::default(), SecretOrConfigTarget::default()),
                &NodeTemplateFields::default(),
            )
            .unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unavailable);
    }

    #[test]
    fn templates_are_filled_in_where_the_task_runs() {
        let mut dependencies = dependencies();
        let mut config = Config::clone(&dependencies.configs["c1"]);
        config.spec.template_driver = "golang".into();
        config.spec.data = b"{{.Node.Hostname}} {{.Task.Slot}} {{env \"WHO\"}} {{secret \"pw\"}}".to_vec();
        dependencies.configs.insert("c1".into(), Arc::new(config.clone()));
        let mut task = task(SecretOrConfigTarget::default(), SecretOrConfigTarget::default());
        task.slot = 2;
        Arc::make_mut(&mut task.spec).container.env = vec!["WHO={{.Service.Name}}".into()];
        task.service_name = "web".into();
        let node = NodeTemplateFields { hostname: "host1".into(), ..NodeTemplateFields::default() };
        let files = dependencies.build_task_files(&task, &node).unwrap();
        assert_eq!(String::from_utf8(files[1].data.clone()).unwrap(), "host1 2 web hush");
        assert_eq!(files[0].data, b"hush", "only templates are filled in");
        config.spec.data = b"{{secret \"other\"}}".to_vec();
        dependencies.configs.insert("c1".into(), Arc::new(config));
        let error = dependencies.build_task_files(&task, &node).unwrap_err();
        assert_eq!(error.kind, ErrorKind::InvalidArgument);
        assert!(error.message.starts_with("expanding config app.conf failed: "), "{error}");
        assert!(error.message.contains("secret target other not found"), "{error}");
    }
}
