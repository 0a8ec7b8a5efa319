//! Converts the keys that give a container access to its host to the settings that nodes and identities must allow.

use super::set_label;
use crate::convert::local::host_config::{convert_device_requests, convert_devices};
use crate::error::Result;
use crate::refusals::Refusals;
use crate::yaml_tree::Node;
use skep_api_types::service::ServiceSpec;
use skep_settings::{DEVICES, GPUS, IPC, PID, PRIVILEGED, SECURITY_OPT};

pub(super) fn apply_host_access(node: &Node, spec: &mut ServiceSpec, refusals: &mut Refusals) {
    if refusals.keep(node.get_bool_or_false("privileged")) == Some(true) {
        set_label(spec, PRIVILEGED, "true".into());
    }
    if node.get_string_or_empty("pid") == "host" {
        set_label(spec, PID, "host".into());
    }
    if let mode @ ("host" | "none") = node.get_string_or_empty("ipc").as_str() {
        set_label(spec, IPC, mode.into());
    }
    let mut options = Vec::new();
    for item in node.items_at("security_opt") {
        options.extend(refusals.keep(convert_security_option(item)).flatten());
    }
    set_label(spec, SECURITY_OPT, options.join(","));
    refuse_other_device_keys(node, refusals);
    refusals.keep(apply_devices(node, spec));
}

/// Returns `None` for an option that changes nothing, so that no node has to allow it.
fn convert_security_option(item: &Node) -> Result<Option<String>> {
    let text = item.as_text().unwrap_or_default();
    match text.split_once(['=', ':']).unwrap_or((&text, "")) {
        ("no-new-privileges", "" | "true") => Ok(Some("no-new-privileges".into())),
        ("no-new-privileges", "false") | ("seccomp", "builtin") | ("label", _) => Ok(None),
        ("seccomp", "unconfined") => Ok(Some("seccomp=unconfined".into())),
        ("apparmor", profile) if !profile.is_empty() => Ok(Some(format!("apparmor={profile}"))),
        ("seccomp", _) => Err(item.error_at_node(
            "a service cannot have its own seccomp profile: set seccomp-profile on the nodes, or write seccomp=unconfined",
        )),
        _ => Err(item.error_at_node(&format!(
            "a service cannot have the security_opt {text}: write no-new-privileges, seccomp=unconfined or \
             apparmor=PROFILE, or set privileged: true"
        ))),
    }
}

/// The schema leaves these mappings open, because other stacks ignore them.
fn refuse_other_device_keys(node: &Node, refusals: &mut Refusals) {
    const OF_REQUEST: &[&str] = &["capabilities", "count", "device_ids", "driver"];
    let reserved = ["deploy", "resources", "reservations", "devices"].iter().try_fold(node, |node, key| node.get(key));
    for (list, known) in [
        (node.get("devices"), &["source", "target", "permissions"][..]),
        (node.get("gpus"), OF_REQUEST),
        (reserved, OF_REQUEST),
    ] {
        for (key, value) in list.into_iter().flat_map(Node::list_items).flat_map(Node::entries) {
            if !known.contains(&key.as_str()) && !key.starts_with("x-") {
                refusals.add(&value.at, format!("a device cannot have {key}"), format!("use {}", known.join(", ")));
            }
        }
    }
    if let Some(gpus) = node.get("gpus").filter(|gpus| gpus.as_text().is_some_and(|text| text != "all")) {
        refusals.add(&gpus.at, "this value of gpus is not known", "write all, or [{count: 1}]");
    }
}

fn apply_devices(node: &Node, spec: &mut ServiceSpec) -> Result<()> {
    let mut devices = Vec::new();
    for device in convert_devices(node) {
        devices.push(match device.path_on_host.starts_with('/') {
            true => format!("{}:{}:{}", device.path_on_host, device.path_in_container, device.cgroup_permissions),
            false => device.path_on_host,
        });
    }
    for request in convert_device_requests(node)? {
        let ids = request.device_ids.unwrap_or_default();
        let is_gpu =
            request.driver == "nvidia" || request.capabilities.iter().flatten().flatten().any(|it| it == "gpu");
        if request.driver == "cdi" {
            devices.extend(ids);
        } else if !is_gpu {
            return Err(node.error_at_node("only GPUs can be reserved: list other devices under the service's devices"));
        } else if ids.is_empty() {
            set_label(spec, GPUS, if request.count < 0 { "all".into() } else { request.count.to_string() });
        } else {
            let vendor = if request.driver.is_empty() { "nvidia" } else { &request.driver };
            devices.extend(ids.iter().map(|id| format!("{vendor}.com/gpu={id}")));
        }
    }
    set_label(spec, DEVICES, devices.join(","));
    Ok(())
}
