//! A plugin's `config.json`: its interfaces, the host access it needs, and its user-settable options.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_model::{Error, Result};

pub(crate) const VOLUME_DRIVER: &str = "docker.volumedriver/1.0";

/// A plugin's parsed `config.json`. Field names follow Docker's format and are read case-insensitively.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginConfig {
    pub description: String,
    pub documentation: String,
    pub interface: PluginInterface,
    pub entrypoint: Vec<String>,
    #[serde(rename(serialize = "WorkDir", deserialize = "workdir"))]
    pub working_dir: String,
    #[serde(skip_serializing_if = "PluginUser::is_root")]
    pub user: PluginUser,
    pub network: PluginNetworkConfig,
    pub linux: PluginLinuxConfig,
    #[serde(rename(serialize = "PropagatedMount", deserialize = "propagatedmount"))]
    pub propagated_mount: String,
    #[serde(rename(serialize = "IpcHost", deserialize = "ipchost"))]
    pub ipc_host: bool,
    #[serde(rename(serialize = "PidHost", deserialize = "pidhost"))]
    pub pid_host: bool,
    pub mounts: Vec<PluginMount>,
    pub env: Vec<PluginEnvVar>,
    pub args: PluginArgs,
    #[serde(rename(serialize = "rootfs"))]
    pub rootfs: RootFs,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginInterface {
    /// The implemented interfaces, such as `docker.volumedriver/1.0`.
    pub types: Vec<String>,
    /// Name of the socket in `/run/docker/plugins`.
    pub socket: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "UPPERCASE"))]
pub struct PluginUser {
    pub uid: u32,
    pub gid: u32,
}

impl PluginUser {
    fn is_root(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PluginNetworkConfig {
    /// The network type: `host`, `bridge` or `none`.
    #[serde(rename(serialize = "Type", deserialize = "type"))]
    pub kind: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginLinuxConfig {
    pub capabilities: Vec<String>,
    #[serde(rename(serialize = "AllowAllDevices", deserialize = "allowalldevices"))]
    pub allow_all_devices: bool,
    pub devices: Vec<PluginDevice>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginDevice {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub path: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginMount {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub source: Option<String>,
    pub destination: String,
    #[serde(rename(serialize = "Type", deserialize = "type"))]
    pub kind: String,
    pub options: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginEnvVar {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub value: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginArgs {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub value: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootFs {
    #[serde(rename = "type")]
    pub kind: String,
    pub diff_ids: Vec<String>,
}

/// The effective settings: the config's values, changed by `plugin set`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
pub struct PluginSettings {
    pub mounts: Vec<PluginMount>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    pub args: Vec<String>,
    pub devices: Vec<PluginDevice>,
}

/// A host privilege that a plugin requires and the user must grant.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Privilege {
    pub name: String,
    pub description: String,
    pub value: Vec<String>,
}

/// Parses JSON with case-insensitive field names, treating null as missing.
///
/// # Errors
/// The JSON is malformed or a value has the wrong type.
pub(crate) fn parse_json_case_insensitive<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let bad = |error: serde_json::Error| Error::invalid(format!("invalid plugin config: {error}"));
    serde_json::from_value(normalize_json_keys(serde_json::from_slice(bytes).map_err(bad)?)).map_err(bad)
}

fn normalize_json_keys(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            Value::Object(fields.map(|(name, value)| (name.to_lowercase(), normalize_json_keys(value))).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(normalize_json_keys).collect()),
        other => other,
    }
}

impl PluginConfig {
    /// Validates the config.
    ///
    /// # Errors
    /// A required field is missing or invalid, or the socket name escapes its directory.
    pub(crate) fn validate(&self) -> Result<()> {
        let bad = |why: &str| Err(Error::invalid(format!("invalid plugin config: {why}")));
        if self.entrypoint.is_empty() {
            return bad("Entrypoint is empty");
        }
        if self.interface.socket.is_empty()
            || self.interface.socket.contains('/')
            || self.interface.socket.starts_with('.')
        {
            return bad("Interface.Socket must be the name of a socket");
        }
        if !self.propagated_mount.is_empty() && !self.propagated_mount.starts_with('/') {
            return bad("PropagatedMount must be an absolute path");
        }
        if !matches!(self.network.kind.as_str(), "" | "host" | "bridge" | "none" | "null") {
            return bad("Network.Type must be host, bridge or none");
        }
        match self.interface.types.iter().find(|kind| *kind != VOLUME_DRIVER) {
            Some(kind) => Err(Error::not_implemented(format!(
                "plugins of the type {kind} are not supported, only {VOLUME_DRIVER}"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn default_settings(&self) -> PluginSettings {
        let value = |env: &PluginEnvVar| env.value.as_ref().map(|value| format!("{}={value}", env.name));
        PluginSettings {
            mounts: self.mounts.clone(),
            env: self.env.iter().filter_map(value).collect(),
            args: self.args.value.clone(),
            devices: self.linux.devices.clone(),
        }
    }

    /// Returns the settings for a plugin that is being upgraded to this config. `other` holds the settings before the
    /// upgrade. The result has this config's defaults, except that each environment variable that is still settable
    /// keeps its value from `other`.
    pub(crate) fn settings_after_upgrade(&self, other: &PluginSettings) -> PluginSettings {
        let known = |settings: PluginSettings, line: &String| {
            self.apply_setting_changes(&settings, std::slice::from_ref(line)).unwrap_or(settings)
        };
        other.env.iter().fold(self.default_settings(), known)
    }

    /// Returns the privileges that the user must grant to the plugin. Their wording matches Docker's, because clients
    /// grant them by sending the same texts back.
    #[must_use]
    pub fn required_privileges(&self) -> Vec<Privilege> {
        let mut out = Vec::new();
        let mut add = |name: &str, description: &str, value: Vec<String>| {
            out.push(Privilege { name: name.into(), description: description.into(), value });
        };
        if !matches!(self.network.kind.as_str(), "" | "null" | "none" | "bridge") {
            add("network", "permissions to access a network", vec![self.network.kind.clone()]);
        }
        if self.ipc_host {
            add("host ipc namespace", "allow access to host ipc namespace", vec!["true".into()]);
        }
        if self.pid_host {
            add("host pid namespace", "allow access to host pid namespace", vec!["true".into()]);
        }
        for source in self.mounts.iter().filter_map(|mount| mount.source.clone()) {
            add("mount", "host path to mount", vec![source]);
        }
        for path in self.linux.devices.iter().filter_map(|device| device.path.clone()) {
            add("device", "host device to access", vec![path]);
        }
        if self.linux.allow_all_devices {
            add("allow-all-devices", "capability to access any device", vec!["true".into()]);
        }
        if !self.linux.capabilities.is_empty() {
            let needed = self.linux.capabilities.clone();
            add("capabilities", "list of additional capabilities required", needed);
        }
        out
    }

    /// Checks that exactly the required privileges were granted.
    ///
    /// # Errors
    /// The two lists differ.
    pub(crate) fn check_privileges_granted(&self, granted: &[Privilege]) -> Result<()> {
        let sorted = |list: &[Privilege]| {
            let mut list: Vec<_> = list.iter().map(|one| (one.name.clone(), one.value.clone())).collect();
            list.iter_mut().for_each(|(_, value)| value.sort());
            list.sort();
            list
        };
        if sorted(&self.required_privileges()) == sorted(granted) {
            return Ok(());
        }
        Err(Error::invalid("incorrect privileges: the granted privileges differ from those that the plugin requires"))
    }

    /// Returns `settings` with changes of the form `NAME=value`, `NAME.source=`, `NAME.path=` and `args=` applied.
    ///
    /// # Errors
    /// A setting is unknown or not settable.
    pub(crate) fn apply_setting_changes(
        &self,
        settings: &PluginSettings,
        assignments: &[String],
    ) -> Result<PluginSettings> {
        let mut next = settings.clone();
        for assignment in assignments {
            let (key, value) = assignment.split_once('=').unwrap_or((assignment, ""));
            self.apply_setting_change(&mut next, key, value)?;
        }
        Ok(next)
    }

    fn apply_setting_change(&self, settings: &mut PluginSettings, key: &str, value: &str) -> Result<()> {
        let allow = |settable: &[String], field: &str| match settable.iter().any(|one| one == field) {
            true => Ok(()),
            false => Err(Error::invalid(format!("{key:?} is not settable"))),
        };
        let (name, field) = key.split_once('.').unwrap_or((key, ""));
        if let Some(env) = self.env.iter().find(|env| env.name == name && matches!(field, "" | "value")) {
            allow(&env.settable, "value")?;
            settings.env.retain(|line| line.split_once('=').is_none_or(|(known, _)| known != name));
            settings.env.push(format!("{name}={value}"));
            return Ok(());
        }
        if let Some(mount) = settings.mounts.iter_mut().find(|mount| mount.name == name && field == "source") {
            allow(&mount.settable, "source")?;
            mount.source = Some(value.to_owned());
            return Ok(());
        }
        if let Some(device) = settings.devices.iter_mut().find(|device| device.name == name && field == "path") {
            allow(&device.settable, "path")?;
            device.path = Some(value.to_owned());
            return Ok(());
        }
        if !self.args.name.is_empty() && self.args.name == name && matches!(field, "" | "value") {
            allow(&self.args.settable, "value")?;
            settings.args = value.split_whitespace().map(str::to_owned).collect();
            return Ok(());
        }
        Err(Error::invalid(format!("setting {key:?} not found in the plugin configuration")))
    }
}

#[cfg(fuzzing)]
pub(crate) fn fuzz_plugin_config(bytes: &[u8]) {
    if let Ok(config) = parse_json_case_insensitive::<PluginConfig>(bytes) {
        let _ = config.validate();
        let _ = config.check_privileges_granted(&config.required_privileges());
        let _ = config.apply_setting_changes(&config.default_settings(), &["A=b".into(), "a.source=/".into()]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hand-written config with lowercase keys, like that of `vieux/sshfs`.
    const SSHFS: &[u8] = br#"{
        "description": "sshFS plugin for Docker", "entrypoint": ["/docker-volume-sshfs"],
        "env": [{"name": "DEBUG", "settable": ["value"], "value": "0"}],
        "interface": {"socket": "sshfs.sock", "types": ["docker.volumedriver/1.0"]},
        "linux": {"capabilities": ["CAP_SYS_ADMIN"], "devices": [{"path": "/dev/fuse"}]},
        "mounts": [
            {"destination": "/mnt/state", "options": ["rbind"], "source": "/var/lib/docker/plugins/", "type": "bind"},
            {"destination": "/root/.ssh", "name": "sshkeys", "options": ["rbind"], "settable": ["source"], "source": "", "type": "bind"}],
        "network": {"type": "host"}, "propagatedmount": "/mnt/volumes", "args": null}"#;

    #[test]
    fn it_is_read_in_any_case_and_written_in_dockers() {
        let config: PluginConfig = parse_json_case_insensitive(SSHFS).unwrap();
        config.validate().unwrap();
        assert_eq!((config.propagated_mount.as_str(), config.network.kind.as_str()), ("/mnt/volumes", "host"));
        let written = serde_json::to_vec(&config).unwrap();
        assert!(String::from_utf8_lossy(&written).contains(r#""PropagatedMount":"/mnt/volumes""#));
        assert_eq!(parse_json_case_insensitive::<PluginConfig>(&written).unwrap(), config);
    }

    #[test]
    fn exactly_what_it_wants_must_be_granted() {
        let config: PluginConfig = parse_json_case_insensitive(SSHFS).unwrap();
        let mut wanted = config.required_privileges();
        let names: Vec<&str> = wanted.iter().map(|one| one.name.as_str()).collect();
        assert_eq!(names, ["network", "mount", "mount", "device", "capabilities"]);
        wanted.reverse();
        config.check_privileges_granted(&wanted).unwrap();
        wanted.pop();
        assert!(config.check_privileges_granted(&wanted).is_err());
    }

    #[test]
    fn only_what_is_settable_can_be_set() {
        let config: PluginConfig = parse_json_case_insensitive(SSHFS).unwrap();
        let set = |assignment: &str| config.apply_setting_changes(&config.default_settings(), &[assignment.to_owned()]);
        assert_eq!(set("DEBUG=1").unwrap().env, ["DEBUG=1"]);
        assert_eq!(set("sshkeys.source=/root/.ssh/").unwrap().mounts[1].source.as_deref(), Some("/root/.ssh/"));
        assert!(set("NOSUCH=1").is_err() && set("args=x").is_err());
    }

    #[test]
    fn other_kinds_and_odd_configs_are_refused() {
        for text in [
            r#"{"entrypoint":["/x"],"interface":{"socket":"../x.sock"}}"#,
            r#"{"interface":{"socket":"x.sock"}}"#,
            r#"{"entrypoint":["/x"],"interface":{"socket":"x.sock","types":["docker.networkdriver/1.0"]}}"#,
            r#"{"entrypoint":["/x"],"interface":{"socket":"x.sock"},"network":{"type":"other"}}"#,
        ] {
            assert!(
                parse_json_case_insensitive::<PluginConfig>(text.as_bytes()).unwrap().validate().is_err(),
                "{text}"
            );
        }
        assert!(parse_json_case_insensitive::<PluginConfig>(br#"{"entrypoint": 3}"#).is_err());
    }
}
