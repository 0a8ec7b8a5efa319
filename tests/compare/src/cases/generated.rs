//! Generates a case for each input of each operation: absent, zero, usual and invalid, at each version of the API.
//!
//! The description says which inputs exist. The files in `data/operations/` add what it cannot say: the objects that a
//! request needs, usual values, and where the effect is seen.

use super::Plan;
use crate::data;
use crate::description::{Description, Input, Kind, Operation, Place};
use crate::step::{Case, NEWEST, SwarmUse, merge};
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const INVALID: &str = "in valid!";

/// How to try one operation.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Recipe {
    swarm: SwarmUse,
    setup: Vec<String>,
    /// The objects that the path may name. The inputs are tried on the first.
    targets: Vec<String>,
    query: BTreeMap<String, Value>,
    /// JSON, or one of the archives that `crate::step` lists.
    body: Value,
    may_not_end: bool,
    /// The steps that read the result. They run at the version of the request.
    then: Vec<String>,
    /// Slow steps that show the effect. They run at the newest version only, because the effect follows from what the
    /// engine has stored, which `then` compares at every version.
    effect: Vec<String>,
    /// Values for each input, in addition to the choices that the description lists.
    usual: BTreeMap<String, Vec<Value>>,
    /// Values for each input, in addition to the one that follows from its type.
    invalid: BTreeMap<String, Vec<Value>>,
    /// What the inputs whose names begin with the key need, in order to mean something. The longest key applies.
    context: BTreeMap<String, InputContext>,
    /// The reasons why only the zero value is tried for the inputs whose names begin with the key. The key `all` skips
    /// the operation, and `NAME=VALUE` one choice.
    skip: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct InputContext {
    setup: Vec<String>,
    query: BTreeMap<String, Value>,
    body: Option<Value>,
}

/// One request to try.
struct Variant<'a> {
    label: String,
    target: &'a str,
    context: Option<&'a InputContext>,
    query: BTreeMap<String, Value>,
    body: Value,
}

pub(super) fn generate(description: &Description, versions: &[u32]) -> Result<Plan> {
    let files = data::read_directory::<BTreeMap<String, Recipe>>("operations")?;
    let mut plan = Plan::default();
    for (id, recipe) in files.into_iter().flatten() {
        let operation = description.operations.iter().find(|operation| operation.id == id);
        let operation = operation.with_context(|| format!("the description has no operation {id}"))?;
        if let Some(reason) = recipe.skip.get("all") {
            plan.skipped.insert(id, reason.clone());
            continue;
        }
        for name in recipe.usual.keys().chain(recipe.invalid.keys()) {
            ensure!(operation.inputs.iter().any(|input| input.name == *name), "{id} has no input {name}");
        }
        for input in &operation.inputs {
            let reason = longest_prefix(&recipe.skip, &input.name);
            plan.skipped.extend(reason.map(|reason| (format!("{id} {}", input.name), reason.clone())));
        }
        plan.cases.extend(recipe.cases(operation, versions)?);
    }
    Ok(plan)
}

fn longest_prefix<'a, T>(table: &'a BTreeMap<String, T>, name: &str) -> Option<&'a T> {
    table.iter().rev().find(|(prefix, _)| name.starts_with(prefix.as_str())).map(|(_, value)| value)
}

impl Recipe {
    fn cases(&self, operation: &Operation, versions: &[u32]) -> Result<Vec<Case>> {
        // Reads change nothing, so they share one case and its setup.
        let is_read = matches!(operation.method.as_str(), "GET" | "HEAD");
        let mut cases: Vec<Case> = Vec::new();
        for variant in self.variants(operation) {
            for version in versions {
                let topic = format!("{} {} at 1.{version}", operation.id, variant.label);
                if cases.is_empty() || !is_read {
                    let name = if is_read { &operation.id } else { &topic };
                    let mut case =
                        Case { name: name.clone(), swarm: self.swarm, is_generated: true, ..Case::default() };
                    case.push(name, variant.context.map_or(&[], |context| &context.setup))?;
                    case.push(name, &self.setup)?;
                    cases.push(case);
                }
                let case = cases.last_mut().expect("a case was just added");
                let request = self.request_line(operation, &variant);
                let lines = std::iter::once(&request).chain(&self.then);
                let at_version = |line: &String| format!("v{version} {}", line.replace("{target}", variant.target));
                case.push(&topic, &lines.map(at_version).collect::<Vec<_>>())?;
                if *version == NEWEST {
                    case.push(&topic, &self.effect)?;
                }
            }
        }
        Ok(cases)
    }

    fn variants(&self, operation: &Operation) -> Vec<Variant<'_>> {
        let mut variants = vec![self.variant("plain".into(), None)];
        let missing = operation.path.contains('{').then_some("nosuch");
        for target in self.targets.iter().skip(1).map(String::as_str).chain(missing) {
            variants.push(Variant { target, ..self.variant(format!("of {target}"), None) });
        }
        if operation.inputs.iter().any(|input| input.place == Place::Filter) {
            for (label, filters) in [("unknown", r#"{"nosuch":["x"]}"#), ("malformed", "label=x")] {
                let mut variant = self.variant(format!("filters {label}"), None);
                variant.query.insert("filters".into(), filters.into());
                variants.push(variant);
            }
        }
        for input in &operation.inputs {
            for (label, value) in self.values(input) {
                let context = longest_prefix(&self.context, &input.name);
                let mut variant = self.variant(format!("{} {label}", input.name), context);
                variant.set(input, value);
                let is_same = |other: &Variant| other.query == variant.query && other.body == variant.body;
                // Coverage counts the usual values, so those are kept even if they repeat a request.
                let is_repeated = variants.iter().any(|other| is_same(other) && other.target == variant.target);
                if !is_repeated || label.starts_with("usual") {
                    variants.push(variant);
                }
            }
        }
        variants
    }

    fn variant<'a>(&'a self, label: String, context: Option<&'a InputContext>) -> Variant<'a> {
        let target = self.targets.first().map_or("", String::as_str);
        let mut variant = Variant { label, target, context, query: self.query.clone(), body: self.body.clone() };
        if let Some(context) = context {
            variant.query.extend(context.query.clone());
            context.body.iter().for_each(|patch| merge(&mut variant.body, patch));
        }
        variant
    }

    /// Lists the values to try, with their labels. `None` leaves the input out.
    fn values(&self, input: &Input) -> Vec<(String, Option<Value>)> {
        let (zero, invalid) = match (input.kind, input.place) {
            (Kind::Boolean, _) => (json!(false), json!(INVALID)),
            (Kind::Number, Place::Body) => (json!(0), json!(-2)),
            (Kind::Number, _) => (json!(0), json!(INVALID)),
            (Kind::Text, _) => (json!(""), json!(INVALID)),
            (Kind::List, _) => (json!([]), json!([INVALID])),
            (Kind::Map, _) => (json!({}), json!({ INVALID: INVALID })),
        };
        let mut values = vec![("absent".into(), None), ("zero".into(), Some(zero))];
        if longest_prefix(&self.skip, &input.name).is_some() {
            return values;
        }
        let is_skipped = |choice: &Value| self.skip.contains_key(&format!("{}={}", input.name, plain_text(choice)));
        let choices = input.choices.iter().filter(|choice| !is_skipped(choice)).cloned();
        let listed = |table: &BTreeMap<String, Vec<Value>>| table.get(&input.name).cloned().unwrap_or_default();
        let usual = choices.chain(listed(&self.usual)).chain((input.kind == Kind::Boolean).then_some(json!(true)));
        values.extend(usual.map(|value| (format!("usual {value}"), Some(value))));
        let invalid = std::iter::once(invalid).chain(listed(&self.invalid));
        values.extend(invalid.map(|value| (format!("invalid {value}"), Some(value))));
        values
    }

    fn request_line(&self, operation: &Operation, variant: &Variant) -> String {
        let path = operation.path.replace("{id}", variant.target).replace("{name}", variant.target);
        let mut pairs = Vec::new();
        for (name, value) in &variant.query {
            for item in value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice) {
                pairs.push(format!("{name}={}", plain_text(item).replace(' ', "%20")));
            }
        }
        let query = if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) };
        let body = if variant.body.is_null() { String::new() } else { plain_text(&variant.body) };
        let prefix = if self.may_not_end { "stream " } else { "" };
        format!("{prefix}{} {path}{query} {body}", operation.method).trim_end().to_owned()
    }
}

impl Variant<'_> {
    fn set(&mut self, input: &Input, value: Option<Value>) {
        match (input.place, value) {
            (Place::Body, value) => set_field(&mut self.body, &input.name, value),
            (Place::Query, Some(value)) => drop(self.query.insert(input.name.clone(), value)),
            (Place::Query, None) => drop(self.query.remove(&input.name)),
            (Place::Filter, Some(value)) => {
                let values = if value.is_array() { value } else { json!([value]) };
                let filters = json!({ input.name.trim_start_matches("filters."): values });
                self.query.insert("filters".into(), filters.to_string().into());
            }
            (Place::Filter, None) => {}
        }
    }
}

/// Sets or removes a field. In a list or a map, it is the field of the first element.
fn set_field(object: &mut Value, path: &str, value: Option<Value>) {
    let Some((first, rest)) = path.split_once('.') else {
        match (value, object.as_object_mut()) {
            (Some(value), _) => object[path] = value,
            (None, Some(fields)) => drop(fields.remove(path)),
            (None, None) => {}
        }
        return;
    };
    let name = first.trim_end_matches(['[', ']', '{', '}']);
    if value.is_none() && object.get(name).is_none() {
        return;
    }
    let child = &mut object[name];
    if child.is_null() && first.ends_with("[]") {
        *child = json!([{}]);
    }
    let element = match child {
        Value::Array(items) => items.first_mut(),
        Value::Object(entries) if first.ends_with("{}") => entries.values_mut().next(),
        child => Some(child),
    };
    if let Some(element) = element {
        set_field(element, rest, value);
    }
}

fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_set_and_removed_inside_lists_and_maps() {
        let mut body = json!({ "Ends": { "n1": { "Mac": "x" } } });
        set_field(&mut body, "Host.Mounts[].Source", Some(json!("v1")));
        set_field(&mut body, "Ends{}.Mac", None);
        set_field(&mut body, "Other.Field", None);
        assert_eq!(body, json!({ "Ends": { "n1": {} }, "Host": { "Mounts": [{ "Source": "v1" }] } }));
    }
}
