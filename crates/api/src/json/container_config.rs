//! `Config`: the host-independent configuration of a container or image.

use super::{
    EmptyJsonObject, StringOrList, duration_from_nanos, duration_to_nanos, none_if_empty_list, none_if_empty_map,
    wrapper,
};
use super::{FromModel, IntoModel};
use skep_api_types::container::Healthcheck;
use skep_api_types::container_config as shared;
use skep_model::container::{ContainerConfig, HealthConfig};
use skep_model::network::PortAndProtocol;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// Minimum for non-zero health check durations.
const HEALTH_DURATION_MIN: Duration = Duration::from_millis(1);

wrapper!(Config(shared::Config));

impl Config {
    /// Converts to the model type.
    ///
    /// # Errors
    /// The ports, environment or health check are malformed.
    pub(crate) fn into_model(self) -> Result<ContainerConfig> {
        validate_env(self.0.env.as_deref().unwrap_or_default())?;
        let exposed_ports = self.0.exposed_ports.keys().map(|key| parse_port(key)).collect::<Result<BTreeSet<_>>>()?;
        if self.0.stop_timeout.is_some_and(|seconds| seconds < -1) {
            return Err(Error::invalid("StopTimeout cannot be smaller than -1"));
        }
        Ok(ContainerConfig {
            hostname: self.0.hostname,
            domainname: self.0.domainname,
            user: self.0.user,
            attach_stdin: self.0.attach_stdin,
            attach_stdout: self.0.attach_stdout,
            attach_stderr: self.0.attach_stderr,
            exposed_ports,
            tty: self.0.tty,
            open_stdin: self.0.open_stdin,
            stdin_once: self.0.stdin_once,
            env: self.0.env.unwrap_or_default(),
            cmd: self.0.cmd.map(|words| words.0),
            entrypoint: self.0.entrypoint.map(|words| words.0),
            image: self.0.image,
            volumes: self.0.volumes.unwrap_or_default().into_keys().collect(),
            working_dir: clean_path(&self.0.working_dir),
            labels: self.0.labels.unwrap_or_default(),
            stop_signal: self.0.stop_signal,
            stop_timeout_s: self.0.stop_timeout,
            healthcheck: self.0.healthcheck.map(Healthcheck::into_model).transpose()?,
            shell: self.0.shell.filter(|shell| !shell.is_empty()),
            on_build: self.0.on_build.unwrap_or_default(),
            network_disabled: self.0.network_disabled,
            mac_address: self.0.mac_address,
            unknown: UnknownFields::NONE,
        })
    }

    /// Converts a container's config to the API type. Empty labels are serialized as `{}`.
    pub(crate) fn from_container_config(config: &ContainerConfig) -> Self {
        Self(shared::Config { labels: Some(config.labels.clone()), ..Self::from_image_config(config).0 })
    }

    /// Converts an image's config to the API type. Empty labels are serialized as `null`.
    pub(crate) fn from_image_config(config: &ContainerConfig) -> Self {
        let set = |names: &BTreeSet<String>| names.iter().map(|name| (name.clone(), EmptyJsonObject)).collect();
        Self(shared::Config {
            hostname: config.hostname.clone(),
            domainname: config.domainname.clone(),
            user: config.user.clone(),
            attach_stdin: config.attach_stdin,
            attach_stdout: config.attach_stdout,
            attach_stderr: config.attach_stderr,
            exposed_ports: config.exposed_ports.iter().map(|port| (port.to_string(), EmptyJsonObject)).collect(),
            tty: config.tty,
            open_stdin: config.open_stdin,
            stdin_once: config.stdin_once,
            env: none_if_empty_list(config.env.clone()),
            cmd: config.cmd.clone().map(StringOrList),
            healthcheck: config.healthcheck.as_ref().map(Healthcheck::from_model),
            args_escaped: false,
            image: config.image.clone(),
            volumes: none_if_empty_map(set(&config.volumes)),
            working_dir: config.working_dir.clone(),
            entrypoint: config.entrypoint.clone().map(StringOrList),
            network_disabled: config.network_disabled,
            mac_address: config.mac_address.clone(),
            on_build: none_if_empty_list(config.on_build.clone()),
            labels: none_if_empty_map(config.labels.clone()),
            stop_signal: config.stop_signal.clone(),
            stop_timeout: config.stop_timeout_s,
            shell: config.shell.clone(),
        })
    }
}

impl IntoModel for Healthcheck {
    type Model = HealthConfig;

    fn into_model(self) -> Result<HealthConfig> {
        let checked = |what: &str, nanos: i64| {
            let value = duration_from_nanos(what, nanos)?;
            if !value.is_zero() && value < HEALTH_DURATION_MIN {
                return Err(Error::invalid(format!("{what} in Healthcheck cannot be less than 1ms")));
            }
            Ok(value)
        };
        let Ok(retries) = u32::try_from(self.retries) else {
            return Err(Error::invalid("Retries in Healthcheck cannot be negative"));
        };
        match self.test.first().map(String::as_str) {
            None | Some("" | "NONE" | "CMD" | "CMD-SHELL") => {}
            Some(other) => {
                return Err(Error::invalid(format!("Unknown type '{other}' in Healthcheck test")));
            }
        }
        Ok(HealthConfig {
            test: self.test,
            interval: checked("Interval", self.interval)?,
            timeout: checked("Timeout", self.timeout)?,
            start_period: checked("StartPeriod", self.start_period)?,
            start_interval: checked("StartInterval", self.start_interval)?,
            retries,
            unknown: UnknownFields::NONE,
        })
    }
}

impl FromModel for Healthcheck {
    type Model = HealthConfig;

    fn from_model(health: &HealthConfig) -> Self {
        Self {
            test: health.test.clone(),
            interval: duration_to_nanos(health.interval),
            timeout: duration_to_nanos(health.timeout),
            start_period: duration_to_nanos(health.start_period),
            start_interval: duration_to_nanos(health.start_interval),
            retries: health.retries.into(),
        }
    }
}

/// Removes redundant slashes and dots without looking at any file.
fn clean_path(path: &str) -> String {
    let mut cleaned = PathBuf::new();
    for component in Path::new(path).components() {
        match component {
            Component::ParentDir if cleaned.has_root() => drop(cleaned.pop()),
            other => cleaned.push(other),
        }
    }
    cleaned.to_string_lossy().into_owned()
}

/// Parses a single non-zero container port, such as `80/tcp`.
pub(crate) fn parse_port(text: &str) -> Result<PortAndProtocol> {
    let key: PortAndProtocol = text.parse()?;
    if key.port == 0 {
        return Err(Error::invalid(format!("invalid port specification: \"{text}\"")));
    }
    Ok(key)
}

/// Checks that each environment variable has a name and contains no NUL byte.
pub(crate) fn validate_env(env: &[String]) -> Result<()> {
    for line in env {
        if line.is_empty() || line.starts_with('=') {
            return Err(Error::invalid(format!("invalid environment variable: {line}")));
        }
        if line.contains('\0') {
            return Err(Error::invalid("invalid environment variable: it contains nul byte"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(value: serde_json::Value) -> Result<ContainerConfig> {
        serde_json::from_value::<Config>(value).unwrap().into_model()
    }

    #[test]
    fn it_round_trips() {
        let wire = json!({
            "Hostname": "h", "Domainname": "d", "User": "1:2", "AttachStdin": true, "AttachStdout": true,
            "AttachStderr": true, "ExposedPorts": {"80/tcp": {}}, "Tty": true, "OpenStdin": true, "StdinOnce": true,
            "Env": ["A=1", "B"], "Cmd": ["a"], "Healthcheck": {"Test": ["CMD", "x"], "Interval": 1_000_000, "Retries": 3},
            "Image": "i", "Volumes": {"/v": {}}, "WorkingDir": "/w", "Entrypoint": ["e"], "OnBuild": null,
            "Labels": {"a": "b"}, "StopSignal": "SIGINT", "StopTimeout": 3, "Shell": ["sh"]
        });
        let model = read(wire.clone()).unwrap();
        assert_eq!(serde_json::to_value(Config::from_container_config(&model)).unwrap(), wire);
    }

    #[test]
    fn nothing_set_prints_like_docker() {
        let config = Config::from_container_config(&ContainerConfig::default());
        assert_eq!(
            serde_json::to_string(&config).unwrap(),
            r#"{"Hostname":"","Domainname":"","User":"","AttachStdin":false,"AttachStdout":false,"AttachStderr":false,"Tty":false,"OpenStdin":false,"StdinOnce":false,"Env":null,"Cmd":null,"Image":"","Volumes":null,"WorkingDir":"","Entrypoint":null,"OnBuild":null,"Labels":{}}"#
        );
    }

    #[test]
    fn an_empty_entrypoint_differs_from_none() {
        assert_eq!(read(json!({"Entrypoint": []})).unwrap().entrypoint, Some(vec![]));
        assert_eq!(read(json!({"Entrypoint": null})).unwrap().entrypoint, None);
        assert_eq!(read(json!({"Cmd": "sh"})).unwrap().cmd, Some(vec!["sh".to_owned()]));
    }

    #[test]
    fn malformed_values_are_refused() {
        for bad in [
            json!({"ExposedPorts": {"x": {}}}),
            json!({"ExposedPorts": {"0/tcp": {}}}),
            json!({"ExposedPorts": {"80/icmp": {}}}),
            json!({"Env": ["=x"]}),
            json!({"Env": [""]}),
            json!({"Healthcheck": {"Interval": -1}}),
            json!({"Healthcheck": {"Timeout": 1000}}),
            json!({"Healthcheck": {"Retries": -1}}),
            json!({"Healthcheck": {"Test": ["WHAT"]}}),
            json!({"StopTimeout": -5}),
        ] {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
    }
}
