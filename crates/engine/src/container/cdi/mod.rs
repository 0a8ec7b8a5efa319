//! Container Device Interface (CDI) support. Vendor tools write specification files that describe what a container
//! needs to use a device, and users name devices as `vendor.com/class=name`. `--gpus` selects devices of the class
//! `gpu`.

mod yaml;

use serde::Deserialize;
use serde_json::{Value, json};
use skep_model::container::{DeviceRequest, HostConfig};
use skep_model::{Error, Result};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The default CDI specification directories. Later ones take precedence.
const DEFAULT_SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
const FILE_BYTES_MAX: u64 = 4 << 20;
const DRIVER: &str = "cdi";
/// The conventional device name for all devices of a kind.
const ALL: &str = "all";

/// One CDI specification file, which describes one kind of device.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CdiSpec {
    /// The kind's name, as `vendor.com/class`.
    kind: String,
    devices: Vec<CdiDevice>,
    /// The changes to a container's OCI spec that apply whenever it uses any device from this CDI file.
    container_edits: ContainerEdits,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CdiDevice {
    name: String,
    container_edits: ContainerEdits,
}

/// The environment variables, device nodes, mounts and hooks that CDI adds to a container's OCI spec.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<CdiMount>,
    hooks: Vec<CdiHook>,
    additional_gids: Vec<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceNode {
    path: String,
    host_path: String,
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CdiMount {
    host_path: String,
    container_path: String,
    #[serde(rename = "type")]
    kind: String,
    options: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CdiHook {
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

/// Whether a `--device` value is a CDI device name rather than a path.
pub(crate) fn is_cdi_device_name(text: &str) -> bool {
    let Some((kind, name)) = text.split_once('=') else { return false };
    let Some((vendor, class)) = kind.split_once('/') else { return false };
    !text.starts_with('/') && !vendor.is_empty() && !class.is_empty() && !class.contains('/') && !name.is_empty()
}

/// Collects the OCI spec changes for all CDI devices that a container requests. The CDI files are read from
/// `search_paths`, or from the default directories if that is empty.
///
/// # Errors
/// No specification describes a requested device.
pub(crate) fn collect_container_edits(host: &HostConfig, search_paths: &[PathBuf]) -> Result<ContainerEdits> {
    let named = host.devices.iter().map(|device| device.path_on_host.clone()).filter(|path| is_cdi_device_name(path));
    let named: Vec<String> = named.collect();
    if host.device_requests.is_empty() && named.is_empty() {
        return Ok(ContainerEdits::default());
    }
    let search_paths = cdi_spec_directories(search_paths);
    edits_for_requested_devices(&load_specs(&search_paths), &host.device_requests, named).map_err(|error| {
        let looked: Vec<_> = search_paths.iter().map(|directory| directory.to_string_lossy()).collect();
        Error::invalid(format!("{} (looked in {})", error.message, looked.join(" and ")))
    })
}

/// Returns the `configured` directories of CDI files, or the default ones if there are none.
pub fn cdi_spec_directories(configured: &[PathBuf]) -> Vec<PathBuf> {
    if configured.is_empty() { DEFAULT_SPEC_DIRS.map(PathBuf::from).into() } else { configured.to_vec() }
}

/// Reads the CDI files in `directories` and returns two lists of qualified device names: all devices, and just the
/// GPUs, with each GPU listed once.
pub fn list_cdi_devices(directories: &[PathBuf]) -> (Vec<String>, Vec<String>) {
    let kinds = load_specs(directories);
    let all = kinds.iter().flat_map(|kind| kind.devices.iter().map(|device| format!("{}={}", kind.kind, device.name)));
    let first = |count| DeviceRequest { count, capabilities: vec![vec!["gpu".into()]], ..DeviceRequest::default() };
    let gpus = (1..).map_while(|count| resolve_device_names(&kinds, &first(count)).ok()).last();
    (all.collect(), gpus.unwrap_or_default())
}

fn edits_for_requested_devices(
    kinds: &[CdiSpec],
    requests: &[DeviceRequest],
    mut named: Vec<String>,
) -> Result<ContainerEdits> {
    for request in requests {
        named.extend(resolve_device_names(kinds, request)?);
    }
    let mut out = ContainerEdits::default();
    let mut used: Vec<&str> = Vec::new();
    for name in &named {
        let unresolvable = || Error::invalid(format!("CDI device injection failed: unresolvable CDI devices {name}"));
        let (kind, device) = name.split_once('=').ok_or_else(unresolvable)?;
        let found = kinds.iter().rev().filter(|known| known.kind == kind);
        let found = found.flat_map(|known| known.devices.iter().map(move |one| (known, one)));
        let (kind, device) = found.into_iter().find(|(_, one)| one.name == device).ok_or_else(unresolvable)?;
        if !used.contains(&kind.kind.as_str()) {
            out.merge(&kind.container_edits);
            used.push(&kind.kind);
        }
        out.merge(&device.container_edits);
    }
    Ok(out)
}

/// Resolves a device request to qualified CDI device names.
fn resolve_device_names(kinds: &[CdiSpec], request: &DeviceRequest) -> Result<Vec<String>> {
    if request.driver == DRIVER {
        return Ok(request.device_ids.clone());
    }
    let wants_gpu = request.capabilities.iter().flatten().any(|word| word == "gpu");
    let none = || {
        let wanted: Vec<String> = request.capabilities.iter().map(|words| format!("[{}]", words.join(" "))).collect();
        Error::invalid(format!(
            "could not select device driver \"{}\" with capabilities: [{}]",
            request.driver,
            wanted.join(" ")
        ))
    };
    let of_driver = |kind: &&CdiSpec| {
        let vendor = kind.kind.split(['.', '/']).next().unwrap_or_default();
        kind.kind.ends_with("/gpu") && (request.driver.is_empty() || request.driver == vendor)
    };
    let kind = kinds.iter().rev().filter(|_| wants_gpu).find(of_driver).ok_or_else(none)?;
    let full = |name: &str| format!("{}={name}", kind.kind);
    if !request.device_ids.is_empty() {
        return Ok(request.device_ids.iter().map(|id| full(id)).collect());
    }
    if request.count < 0 && kind.devices.iter().any(|device| device.name == ALL) {
        return Ok(vec![full(ALL)]);
    }
    let each = kind.devices.iter().filter(|device| device.name != ALL);
    // A device may have several names. Prefer the numeric ones, of which each device has one.
    let numbered: Vec<&CdiDevice> = each.clone().filter(|device| device.name.parse::<u32>().is_ok()).collect();
    let each: Vec<&CdiDevice> = if numbered.is_empty() { each.collect() } else { numbered };
    let count = usize::try_from(request.count).unwrap_or(each.len());
    if count > each.len() {
        return Err(Error::invalid(format!(
            "{count} devices of {} are requested, {} are available",
            kind.kind,
            each.len()
        )));
    }
    Ok(each.iter().take(count).map(|device| full(&device.name)).collect())
}

/// Reads all CDI specifications. Malformed files are skipped with a warning.
fn load_specs(search_paths: &[PathBuf]) -> Vec<CdiSpec> {
    let mut kinds = Vec::new();
    for directory in search_paths {
        let mut files: Vec<_> =
            std::fs::read_dir(directory).into_iter().flatten().flatten().map(|e| e.path()).collect();
        files.sort();
        for path in files {
            let is_json = path.extension().is_some_and(|ending| ending == "json");
            if !is_json && !path.extension().is_some_and(|ending| ending == "yaml" || ending == "yml") {
                continue;
            }
            match read_spec(&path, is_json) {
                Ok(kind) => kinds.push(kind),
                Err(error) => tracing::warn!(path = %path.display(), %error, "skipping a CDI file"),
            }
        }
    }
    kinds
}

fn read_spec(path: &Path, is_json: bool) -> Result<CdiSpec> {
    let file = std::io::Read::take(std::fs::File::open(path)?, FILE_BYTES_MAX);
    let text = std::io::read_to_string(file)?;
    let bad = |error: serde_json::Error| Error::invalid(error.to_string());
    let value = if is_json { serde_json::from_str(&text).map_err(bad)? } else { yaml::yaml_to_json(&text)? };
    serde_json::from_value(value).map_err(bad)
}

impl ContainerEdits {
    fn merge(&mut self, more: &Self) {
        self.env.extend(more.env.iter().cloned());
        self.device_nodes.extend(more.device_nodes.iter().cloned());
        self.mounts.extend(more.mounts.iter().cloned());
        self.hooks.extend(more.hooks.iter().cloned());
        self.additional_gids.extend(&more.additional_gids);
    }

    /// Applies the edits to a finished OCI spec. A variable, device or mount replaces an earlier one with the same name
    /// or path.
    ///
    /// # Errors
    /// A device node does not exist on the host.
    pub(crate) fn apply_to_oci_spec(&self, spec: &mut Value) -> Result<()> {
        let name = |line: &Value| line.as_str().and_then(|line| line.split('=').next()).into();
        upsert_into_json_array(spec, "/process/env", self.env.iter().map(|line| line.clone().into()), name);
        upsert_into_json_array(
            spec,
            "/process/user/additionalGids",
            self.additional_gids.iter().map(|&gid| gid.into()),
            Value::clone,
        );
        for node in &self.device_nodes {
            let (node, rule) = node.to_oci()?;
            upsert_into_json_array(spec, "/linux/devices", [node], |node| node["path"].clone());
            upsert_into_json_array(spec, "/linux/resources/devices", [rule], Value::clone);
        }
        upsert_into_json_array(spec, "/mounts", self.mounts.iter().map(CdiMount::to_oci), |mount| {
            mount["destination"].clone()
        });
        for hook in &self.hooks {
            let place = spec["hooks"][hook.hook_name.as_str()].take();
            let mut list = place.as_array().cloned().unwrap_or_default();
            list.push(hook.to_oci());
            spec["hooks"][hook.hook_name.as_str()] = list.into();
        }
        Ok(())
    }
}

/// Appends `values` to the JSON array at the path `at` in the OCI spec. Each value replaces any existing entries with
/// the same key, as computed by `key`.
fn upsert_into_json_array(
    spec: &mut Value,
    at: &str,
    values: impl IntoIterator<Item = Value>,
    key: impl Fn(&Value) -> Value,
) {
    let Some(list) = spec.pointer_mut(at).and_then(Value::as_array_mut) else { return };
    for value in values {
        let own = key(&value);
        list.retain(|earlier| key(earlier) != own);
        list.push(value);
    }
}

impl DeviceNode {
    /// Returns the OCI device entry and the cgroup rule that allows its use.
    fn to_oci(&self) -> Result<(Value, Value)> {
        let path = if self.host_path.is_empty() { &self.path } else { &self.host_path };
        let metadata =
            std::fs::metadata(path).map_err(|error| Error::invalid(format!("CDI device {path}: {error}")))?;
        let kind = if metadata.file_type().is_block_device() { "b" } else { "c" };
        let major = rustix::fs::major(metadata.rdev());
        let minor = rustix::fs::minor(metadata.rdev());
        let access = if self.permissions.is_empty() { "rwm" } else { &self.permissions };
        let node = json!({
            "path": self.path, "type": kind, "major": major, "minor": minor, "fileMode": metadata.mode() & 0o777,
            "uid": self.uid.unwrap_or_else(|| metadata.uid()), "gid": self.gid.unwrap_or_else(|| metadata.gid()),
        });
        Ok((node, json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access})))
    }
}

impl CdiMount {
    fn to_oci(&self) -> Value {
        let kind = if self.kind.is_empty() { "bind" } else { &self.kind };
        let mut options = self.options.clone();
        if kind == "bind" && !options.iter().any(|option| option == "bind" || option == "rbind") {
            options.push("rbind".into());
        }
        json!({"source": self.host_path, "destination": self.container_path, "type": kind, "options": options})
    }
}

impl CdiHook {
    fn to_oci(&self) -> Value {
        let mut hook = json!({"path": self.path, "args": self.args, "env": self.env});
        if let Some(timeout) = self.timeout {
            hook["timeout"] = timeout.into();
        }
        hook
    }
}

/// Fuzz target that parses a CDI specification and applies all its devices.
#[cfg(fuzzing)]
pub(crate) fn fuzz_cdi_spec(text: &str) {
    let Some(kind) = yaml::yaml_to_json(text).ok().and_then(|value| serde_json::from_value::<CdiSpec>(value).ok())
    else {
        return;
    };
    let all = DeviceRequest { count: -1, capabilities: vec![vec!["gpu".into()]], ..DeviceRequest::default() };
    let named = kind.devices.iter().map(|device| format!("{}={}", kind.kind, device.name)).collect();
    if let Ok(edits) = edits_for_requested_devices(&[kind], &[all], named) {
        let _ = edits.apply_to_oci_spec(&mut json!({"process": {"env": []}, "mounts": [], "linux": {"devices": []}}));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VENDOR: &str = r"
cdiVersion: '0.5.0'
kind: nvidia.com/gpu
devices:
- name: '0'
  containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
      hostPath: /dev/null
- name: GPU-8932f937
  containerEdits: {}
- name: all
  containerEdits:
    deviceNodes:
    - {path: /dev/nvidia0, hostPath: /dev/null}
containerEdits:
  env:
  - NVIDIA_VISIBLE_DEVICES=void
  mounts:
  - hostPath: /usr/lib/x.so
    containerPath: /usr/lib/x.so
    options: [ro, nosuid]
  hooks:
  - hookName: createContainer
    path: /usr/bin/nvidia-cdi-hook
    args: [nvidia-cdi-hook, update-ldcache]
";

    fn kinds() -> Vec<CdiSpec> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("nvidia.yaml"), VENDOR).unwrap();
        std::fs::write(directory.path().join("broken.json"), "{").unwrap();
        std::fs::write(directory.path().join("other.json"), r#"{"kind":"acme.com/net","devices":[{"name":"x"}]}"#)
            .unwrap();
        load_specs(&[directory.path().into()])
    }

    fn gpus(count: i64, device_ids: &[&str]) -> DeviceRequest {
        let device_ids = device_ids.iter().map(|&id| id.to_owned()).collect();
        DeviceRequest { count, device_ids, capabilities: vec![vec!["gpu".into()]], ..DeviceRequest::default() }
    }

    #[test]
    fn gpus_are_the_devices_of_that_class() {
        let kinds = kinds();
        assert_eq!(kinds.len(), 2);
        let check = |request: DeviceRequest, expect: &[&str]| {
            assert_eq!(resolve_device_names(&kinds, &request).unwrap(), expect)
        };
        check(gpus(-1, &[]), &["nvidia.com/gpu=all"]);
        check(gpus(1, &[]), &["nvidia.com/gpu=0"]);
        check(gpus(0, &["GPU-8932f937"]), &["nvidia.com/gpu=GPU-8932f937"]);
        assert!(resolve_device_names(&kinds, &gpus(2, &[])).is_err());
        let error = resolve_device_names(&[], &gpus(-1, &[])).unwrap_err();
        assert_eq!(error.message, "could not select device driver \"\" with capabilities: [[gpu]]");
    }

    #[test]
    fn a_device_brings_what_its_kind_needs_once() {
        let named = vec!["nvidia.com/gpu=0".to_owned(), "acme.com/net=x".to_owned(), "nvidia.com/gpu=all".to_owned()];
        let edits = edits_for_requested_devices(&kinds(), &[], named).unwrap();
        let mut spec = json!({"process": {"env": ["NVIDIA_VISIBLE_DEVICES=all", "A=b"], "user": {"additionalGids": []}},
            "mounts": [{"destination": "/usr/lib/x.so"}],
            "linux": {"devices": [], "resources": {"devices": []}}});
        edits.apply_to_oci_spec(&mut spec).unwrap();
        assert_eq!(spec["process"]["env"], json!(["A=b", "NVIDIA_VISIBLE_DEVICES=void"]));
        assert_eq!(spec["linux"]["devices"].as_array().unwrap().len(), 1);
        assert_eq!(spec["mounts"][0]["options"], json!(["ro", "nosuid", "rbind"]));
        assert_eq!(
            (&spec["linux"]["devices"][0]["major"], &spec["linux"]["devices"][0]["minor"]),
            (&json!(1), &json!(3))
        );
        assert_eq!(spec["hooks"]["createContainer"][0]["path"], "/usr/bin/nvidia-cdi-hook");
        let error = edits_for_requested_devices(&kinds(), &[], vec!["acme.com/net=y".into()]).unwrap_err().message;
        assert!(error.contains("unresolvable CDI devices acme.com/net=y"), "{error}");
    }

    #[test]
    fn names_are_distinguished_from_paths() {
        assert!(is_cdi_device_name("vendor.com/class=name") && !is_cdi_device_name("/dev/fuse"));
        assert!(!is_cdi_device_name("/dev/a=b") && !is_cdi_device_name("a=b") && !is_cdi_device_name("a/b="));
    }
}
