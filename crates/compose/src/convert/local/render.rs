//! Renders a project for `compose config`, as a compose file that skep and other tools read back as the same project.

use super::{mounts, network_or_volume_name, networks};
use crate::project::{DependsOnCondition, Project};
use crate::schema_keys::ROOT;
use crate::yaml_tree::{Map, MappingEntry, Node, Value};
use crate::{type_coercion, yaml_writer};
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

/// The top-level sections of objects that services refer to.
const OBJECTS: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

impl Project {
    /// Renders the merged project as a compose file, with its name and all defaults made explicit.
    #[must_use]
    pub fn to_compose_config_yaml(&self) -> String {
        yaml_writer::serialize_yaml(&self.with_explicit_defaults())
    }

    /// Renders the merged project as JSON, with its name and all defaults made explicit.
    #[must_use]
    pub fn to_compose_config_json(&self) -> Json {
        self.with_explicit_defaults().to_json()
    }

    fn with_explicit_defaults(&self) -> Node {
        let mut root = self.root_yaml_node().clone();
        let at = root.at.clone();
        let entry = |value: Value| MappingEntry { key_at: at.clone(), node: Node::new(&at, value) };
        let Some(map) = root.as_map_mut() else { return root };
        map.remove("version");
        map.insert("name".into(), entry(Value::Text(self.name().to_owned())));
        let mut used: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for (key, service) in map.get_mut("services").and_then(|entry| entry.node.as_map_mut()).into_iter().flatten() {
            self.fill_service_defaults(key, &mut service.node);
            collect_top_level_references(&service.node, &mut used);
        }
        for section in OBJECTS {
            let names = used.remove(section).unwrap_or_default();
            let objects = map.entry(section.into()).or_insert_with(|| entry(Value::Map(Map::new())));
            if objects.node.is_null() {
                objects.node.value = Value::Map(Map::new());
            }
            let Some(objects) = objects.node.as_map_mut() else { continue };
            // Without interpolation it is unknown which objects are used, so keep them all.
            objects.retain(|key, _| names.contains(key) || !self.is_interpolated());
            if names.contains(networks::DEFAULT) && section == "networks" {
                objects.entry(networks::DEFAULT.into()).or_insert_with(|| entry(Value::Map(Map::new())));
            }
            for (key, object) in objects.iter_mut() {
                let name = network_or_volume_name(self, Some(&object.node), key);
                if let Some(object) = object.node.as_map_mut() {
                    object.insert("name".into(), entry(Value::Text(name)));
                }
            }
        }
        map.retain(|_, entry| entry.node.as_map().is_none_or(|map| !map.is_empty()));
        type_coercion::coerce_to_schema(&mut root, &ROOT);
        if self.is_interpolated() {
            escape_dollars(&mut root);
        }
        root
    }

    /// Makes a service's defaults explicit, such as the default network and implicit dependencies.
    fn fill_service_defaults(&self, key: &str, service: &mut Node) {
        let at = service.at.clone();
        let entry = |value: Value| MappingEntry { key_at: at.clone(), node: Node::new(&at, value) };
        let alone = service.get("networks").is_none() && service.get("network_mode").is_none();
        let Some(map) = service.as_map_mut() else { return };
        if alone && !map.contains_key("provider") {
            let default = Map::from([(networks::DEFAULT.to_owned(), entry(Value::Null))]);
            map.insert("networks".into(), entry(Value::Map(default)));
        }
        let build = map.get_mut("build").and_then(|build| build.node.as_map_mut());
        if let Some(build) = build {
            let directory = self.directory().to_string_lossy().into_owned();
            build.entry("context".into()).or_insert_with(|| entry(Value::Text(directory)));
            if !build.contains_key("dockerfile_inline") {
                build.entry("dockerfile".into()).or_insert_with(|| entry(Value::Text("Dockerfile".into())));
            }
        }
        if let Some(Value::List(ports)) = map.get_mut("ports").map(|ports| &mut ports.node.value) {
            for port in ports.iter_mut().filter_map(Node::as_map_mut) {
                port.entry("mode".into()).or_insert_with(|| entry(Value::Text("ingress".into())));
                port.entry("protocol".into()).or_insert_with(|| entry(Value::Text("tcp".into())));
            }
        }
        let mut dependencies = map.get("depends_on").and_then(|given| given.node.as_map().cloned()).unwrap_or_default();
        for dependency in self.valid_service_dependencies(key) {
            let condition = match dependency.condition {
                DependsOnCondition::Started => "service_started",
                DependsOnCondition::Healthy => "service_healthy",
                DependsOnCondition::Completed => "service_completed_successfully",
            };
            let mut fields = Map::from([
                ("condition".to_owned(), entry(Value::Text(condition.to_owned()))),
                ("required".to_owned(), entry(Value::Bool(dependency.required))),
            ]);
            if dependency.restart {
                fields.insert("restart".into(), entry(Value::Bool(true)));
            }
            dependencies.insert(dependency.service, entry(Value::Map(fields)));
        }
        if !dependencies.is_empty() {
            map.insert("depends_on".into(), entry(Value::Map(dependencies)));
        }
    }
}

fn collect_top_level_references(service: &Node, used: &mut BTreeMap<&str, BTreeSet<String>>) {
    let mut note = |section, names: Vec<String>| used.entry(section).or_default().extend(names);
    note("networks", networks::service_network_keys(service));
    note("volumes", mounts::used_volume_keys(service).collect());
    for user in [Some(service), service.get("build")].into_iter().flatten() {
        for section in ["secrets", "configs"] {
            let references = user.get(section).map_or(&[][..], Node::list_items);
            note(section, references.iter().map(|reference| reference.get_string_or_empty("source")).collect());
        }
    }
}

/// Escapes each `$` as `$$`, so that it is not interpolated again when the output is loaded as a compose file.
fn escape_dollars(node: &mut Node) {
    match &mut node.value {
        Value::Text(text) if text.contains('$') => *text = text.replace('$', "$$"),
        Value::List(items) => items.iter_mut().for_each(escape_dollars),
        Value::Map(map) => map.values_mut().for_each(|entry| escape_dollars(&mut entry.node)),
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_) => {}
    }
}
