//! Completes the loading of a stack that is read as Compose does. What a stack can say in other words is rewritten to
//! those words here, and `convert::as_compose` adds the rest to the specs.

use crate::dependency_order::services_in_start_order;
use crate::file_reader::FileReader;
use crate::key_fates;
use crate::long_syntax::{mapping_value_mut, refuse_malformed_values, set_mapping_value};
use crate::project::Project;
use crate::refusals::Refusals;
use crate::service_env::{EnvironmentMode, merge_label_files, resolve_environment};
use crate::yaml_tree::{Node, Value};
use std::collections::BTreeSet;
use std::path::Path;

/// The mode of a secret or config whose file is a program.
const EXECUTABLE_MODE: i64 = 0o555;

pub(super) fn resolve_project(project: &mut Project, files: &dyn FileReader, refusals: &mut Refusals) {
    let outside = project.environment().clone();
    let stored = project.stored.variables.clone();
    for (key, entry) in project.section_mut("services").into_iter().flatten() {
        let service = &mut entry.node;
        refuse_malformed_values(service, refusals);
        refusals.keep(merge_label_files(service, files, EnvironmentMode::ComposeStack));
        refusals.keep(resolve_environment(service, files, &outside, &stored, EnvironmentMode::ComposeStack));
        drop_values_without_effect(service);
        if service.get_string_or_empty("image").is_empty() {
            refusals.add(&entry.key_at, format!("service {key} has no image"), "add image or build");
        }
    }
    drop_unused_networks(project);
    for section in ["secrets", "configs"] {
        drop_unused_files(project, section);
        keep_files_executable(project, section, files);
    }
    key_fates::refuse_keys(project.root_yaml_node(), refusals);
    for key in refusals.keep(services_in_start_order(project)).unwrap_or_default() {
        for dependency in project.parse_dependencies(&key) {
            refusals.keep(dependency);
        }
        copy_volumes_from(project, &key, refusals);
    }
}

/// Removes what Compose accepts and ignores, and a stack would refuse.
fn drop_values_without_effect(service: &mut Node) {
    if let Some(check) = mapping_value_mut(service, "healthcheck")
        && check.get_bool_or_false("disable").unwrap_or(false)
    {
        check.remove("test");
    }
    if service.get_string_or_empty("mem_limit") == "-1" {
        service.remove("mem_limit");
    }
    if matches!(service.get_string_or_empty("network_mode").as_str(), "host" | "none")
        && let Some(Node { value: Value::List(ports), .. }) = mapping_value_mut(service, "ports")
    {
        ports.retain(|port| port.get_string_or_empty("protocol") == "https");
    }
}

fn drop_unused_networks(project: &mut Project) {
    let attached = project.section_entries("services").filter_map(|(_, service)| service.get("networks"));
    let used: BTreeSet<String> = attached.flat_map(Node::entries).map(|(key, _)| key.clone()).collect();
    if let Some(networks) = project.section_mut("networks") {
        networks.retain(|key, _| key == "default" || used.contains(key));
    }
}

/// Removes the secrets or configs that nothing names. Their files need not exist, such as those of another profile.
fn drop_unused_files(project: &mut Project, section: &str) {
    let mut used = BTreeSet::new();
    let mut settings = String::new();
    for (_, service) in project.section_entries("services") {
        for user in service.get("build").into_iter().chain([service]) {
            used.extend(user.items_at(section).iter().map(|item| item.get_string_or_empty("source")));
        }
        let labels = service.get("deploy").and_then(|plan| plan.get("labels"));
        settings.extend(service.get("x-skep").into_iter().chain(labels).map(|node| node.to_json().to_string()));
    }
    let Some(defined) = project.section_mut(section) else { return };
    defined.retain(|key, entry| {
        let name = entry.node.get("name").and_then(Node::as_text);
        used.contains(key) || settings.contains(key) || name.is_some_and(|name| settings.contains(&name))
    });
}

/// Compose mounts the file of a secret or config itself, so a script can be run.
fn keep_files_executable(project: &mut Project, section: &str, files: &dyn FileReader) {
    let mut programs = BTreeSet::new();
    for (key, node) in project.section_entries(section) {
        if files.is_executable(Path::new(&node.get_string_or_empty("file"))) {
            programs.insert(key.clone());
        }
    }
    for (_, service) in project.section_mut("services").into_iter().flatten() {
        let Some(Node { value: Value::List(items), .. }) = mapping_value_mut(&mut service.node, section) else {
            continue;
        };
        for item in items {
            if item.get("mode").is_none() && programs.contains(&item.get_string_or_empty("source")) {
                set_mapping_value(item, "mode", Value::Int(EXECUTABLE_MODE));
            }
        }
    }
}

/// Gives the service `key` the `volumes` entries of those in its `volumes_from`, which must have got theirs already.
fn copy_volumes_from(project: &mut Project, key: &str, refusals: &mut Refusals) {
    const ADVICE: &str = "list a named volume under the volumes of both services";
    let Some(service) = project.find_definition("services", key).filter(|it| it.get("volumes_from").is_some()) else {
        return;
    };
    let mut mounts = service.items_at("volumes").to_vec();
    // At one target, the service's own mount counts, and otherwise the last one.
    for item in service.items_at("volumes_from").iter().rev() {
        let text = item.as_text().unwrap_or_default();
        let (name, mode) = text.split_once(':').unwrap_or((&text, ""));
        let theirs = project.find_definition("services", name).map_or(&[][..], |other| other.items_at("volumes"));
        if theirs.is_empty() {
            refusals.add(&item.at, format!("volumes_from: the files list no volumes for {text}"), ADVICE);
        }
        for mount in theirs.iter().filter(|mount| mount.get_string_or_empty("type") != "tmpfs") {
            let target = mount.get_string_or_empty("target");
            if mounts.iter().any(|own| own.get_string_or_empty("target") == target) {
                continue;
            }
            if mount.get_string_or_empty("source").is_empty() {
                refusals.add(&item.at, format!("volumes_from: the volume {target} of {name} has no name"), ADVICE);
            }
            let mut copy = mount.clone();
            if mode == "ro" {
                set_mapping_value(&mut copy, "read_only", Value::Bool(true));
            }
            mounts.push(copy);
        }
    }
    if let Some(entry) = project.section_mut("services").and_then(|services| services.get_mut(key)) {
        set_mapping_value(&mut entry.node, "volumes", Value::List(mounts));
    }
}
