//! The Engine API's own description: its operations, and the inputs that each one takes.

use crate::data;
use anyhow::{Context, Result};
use serde_json::Value;
use std::path::Path;

pub(crate) struct Description {
    pub(crate) operations: Vec<Operation>,
}

pub(crate) struct Operation {
    /// The description's `operationId`, such as `ContainerList`.
    pub(crate) id: String,
    pub(crate) method: String,
    /// The path, with `{id}` or `{name}` in the place of an object.
    pub(crate) path: String,
    pub(crate) inputs: Vec<Input>,
}

/// A query parameter, a filter or a field of the body.
pub(crate) struct Input {
    pub(crate) place: Place,
    /// `limit`, `filters.label`, or the path of a field, such as `HostConfig.Mounts[].Source`. In a path, `[]` stands
    /// for an element of a list and `{}` for a value of a map.
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The values of an enumeration.
    pub(crate) choices: Vec<Value>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Query,
    Filter,
    Body,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Boolean,
    Number,
    Text,
    List,
    Map,
}

impl Description {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let document: Value = data::read_yaml(path)?;
        let mut operations = Vec::new();
        for (path, methods) in document["paths"].as_object().context("the description has no paths")? {
            for (method, operation) in methods.as_object().into_iter().flatten() {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                operations.push(Operation {
                    id: operation["operationId"].as_str().context("an operation has no id")?.to_owned(),
                    method: method.to_uppercase(),
                    path: path.clone(),
                    inputs: parameters.flat_map(|parameter| inputs_of(&document, parameter)).collect(),
                });
            }
        }
        // `/images/json` must be found before `/images/{name}`.
        operations.sort_by_key(|operation| (operation.path.contains('{'), usize::MAX - operation.path.len()));
        Ok(Self { operations })
    }

    /// Finds the operation that serves a request. `target` may have a query.
    pub(crate) fn find(&self, method: &str, target: &str) -> Option<&Operation> {
        let path = target.split('?').next().unwrap_or_default();
        self.operations.iter().find(|operation| {
            let matches = match (operation.path.split_once('{'), operation.path.split_once('}')) {
                (Some((before, _)), Some((_, after))) => path.starts_with(before) && path.ends_with(after),
                _ => operation.path == path,
            };
            matches && operation.method == method
        })
    }
}

fn inputs_of(document: &Value, parameter: &Value) -> Vec<Input> {
    let name = parameter["name"].as_str().unwrap_or_default();
    match parameter["in"].as_str() {
        Some("query") if name == "filters" => filters_in(parameter["description"].as_str().unwrap_or_default()),
        Some("query") => vec![input(Place::Query, name, parameter)],
        Some("body") if resolve(document, &parameter["schema"])["type"] != "string" => {
            let mut fields = Vec::new();
            collect_fields(document, &parameter["schema"], "", &mut fields);
            fields
        }
        _ => Vec::new(),
    }
}

/// The description names filters only in prose, as list items that begin with code.
fn filters_in(prose: &str) -> Vec<Input> {
    let items = prose.lines().filter_map(|line| line.trim_start().strip_prefix("- `"));
    let names = items.filter_map(|item| item.split(['=', '`']).next());
    names.map(|name| input(Place::Filter, &format!("filters.{name}"), &Value::Null)).collect()
}

fn collect_fields(document: &Value, schema: &Value, path: &str, fields: &mut Vec<Input>) {
    let schema = resolve(document, schema);
    let has_fields = |schema: &Value| resolve(document, schema)["properties"].is_object();
    if let Some(parts) = schema["allOf"].as_array() {
        parts.iter().for_each(|part| collect_fields(document, part, path, fields));
    } else if let Some(properties) = schema["properties"].as_object() {
        for (name, property) in properties {
            collect_fields(document, property, format!("{path}.{name}").trim_start_matches('.'), fields);
        }
    } else if has_fields(&schema["items"]) {
        collect_fields(document, &schema["items"], &format!("{path}[]"), fields);
    } else if has_fields(&schema["additionalProperties"]) {
        collect_fields(document, &schema["additionalProperties"], &format!("{path}{{}}"), fields);
    } else if !path.is_empty() {
        fields.push(input(Place::Body, path, schema));
    }
}

fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    let target = schema["$ref"].as_str().and_then(|reference| document.pointer(reference.strip_prefix('#')?));
    target.unwrap_or(schema)
}

fn input(place: Place, name: &str, schema: &Value) -> Input {
    let kind = match schema["type"].as_str() {
        Some("boolean") => Kind::Boolean,
        Some("integer" | "number") => Kind::Number,
        Some("array") => Kind::List,
        Some("object") => Kind::Map,
        _ => Kind::Text,
    };
    Input { place, name: name.to_owned(), kind, choices: schema["enum"].as_array().cloned().unwrap_or_default() }
}
