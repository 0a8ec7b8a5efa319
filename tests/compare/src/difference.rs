//! Compares two recordings of a case.

use crate::description::Description;
use crate::normalise::{identify, normalise_result, phrases_in, summarise_events};
use crate::recording::Recording;
use crate::step::{Action, Case, Step};
use serde_json::Value;
use std::collections::BTreeSet;

/// Fields that hold a message for people.
const MESSAGES: [&str; 6] = ["message", "Message", "Error", "Err", "Warning", "Warnings"];

#[derive(Debug, Clone, Default)]
pub(crate) struct Difference {
    pub(crate) topic: String,
    pub(crate) step: String,
    /// The operation and the path in its result, such as `ContainerInspect body.State.Status`.
    pub(crate) place: String,
    /// Each engine's value as JSON, or `absent`.
    pub(crate) docker: String,
    pub(crate) skep: String,
    /// The engines' error messages, which explain a difference of the status.
    pub(crate) messages: String,
}

impl Difference {
    /// Differences of one kind are reported together.
    pub(crate) fn kind(&self) -> (&str, &str, &str) {
        (&self.place, &self.docker, &self.skep)
    }
}

pub(crate) fn compare(description: &Description, case: &Case, docker: Recording, skep: Recording) -> Vec<Difference> {
    let mut differences = Vec::new();
    // Docker accepts many mistakes, and reports them when the container or the task starts.
    let fails_to_start = |(step, result): (&Step, &Value)| {
        result["tasks"] == "fail" || (step.text.ends_with("/start") && !is_success(result))
    };
    let failed_start = case.steps.iter().zip(&docker.results).rposition(fails_to_start);
    for (index, (step, (docker, skep))) in
        case.steps.iter().zip(docker.results.into_iter().zip(skep.results)).enumerate()
    {
        let operation = operation_of(description, step);
        let messages =
            [&docker, &skep].map(|result| result["body"]["message"].as_str().unwrap_or_default()).join(" | ");
        let mut add = |path: &str, docker: String, skep: String| {
            let place = format!("{operation} {}", path.trim_start_matches('.'));
            let messages = messages.clone();
            differences.push(Difference {
                topic: step.topic.clone(),
                step: step.text.clone(),
                place,
                docker,
                skep,
                messages,
            });
        };
        if is_success(&docker) == is_success(&skep) {
            let [docker, skep] = [docker, skep].map(|result| normalise_result(operation, result));
            compare_values("", Some(&docker), Some(&skep), &mut add);
            continue;
        }
        let fails_later = is_success(&docker) && step.is_write() && failed_start > Some(index);
        let suffix = if fails_later { ", and the start fails" } else { "" };
        add("status", format!("{}{suffix}", outcome(&docker)), outcome(&skep));
        if step.is_write() {
            // The engines are in different states now, so everything that follows would differ.
            return differences;
        }
    }
    let [docker, skep] = [docker.events, skep.events].map(|events| summarise_events(&events));
    compare_values("", Some(&docker), Some(&skep), &mut |path, docker, skep| {
        let place = format!("events {}", path.trim_start_matches('.'));
        differences.push(Difference {
            topic: case.name.clone(),
            step: String::new(),
            place,
            docker,
            skep,
            messages: String::new(),
        });
    });
    differences
}

fn operation_of<'a>(description: &'a Description, step: &Step) -> &'a str {
    match &step.action {
        Action::Request(request) => {
            description.find(&request.method, &request.target).map_or("other", |found| &found.id)
        }
        Action::Exec { .. } => "exec",
        Action::Probe { .. } => "probe",
        Action::Tasks { .. } => "tasks",
        Action::Await { .. } => "await",
    }
}

fn is_success(result: &Value) -> bool {
    result.get("failure").is_none() && result["status"].as_u64().is_none_or(|status| status < 400)
}

fn outcome(result: &Value) -> String {
    result.get("status").or_else(|| result.get("failure")).map_or_else(|| "success".into(), Value::to_string)
}

pub(crate) fn compare_values(
    path: &str,
    docker: Option<&Value>,
    skep: Option<&Value>,
    add: &mut dyn FnMut(&str, String, String),
) {
    if docker == skep {
        return;
    }
    match (docker, skep) {
        (Some(docker), Some(skep)) if is_message(path) && is_filled(docker) && is_filled(skep) => {
            let skep = skep.to_string();
            for phrase in phrases_in(&docker.to_string()).filter(|phrase| !skep.contains(phrase)) {
                add(path, format!("contains {phrase:?}"), "does not".into());
            }
        }
        (Some(Value::Number(docker)), Some(Value::Number(skep)))
            if skep.is_f64() && docker.as_f64() == skep.as_f64() => {}
        (Some(Value::Object(docker)), Some(Value::Object(skep))) => {
            for key in docker.keys().chain(skep.keys()).collect::<BTreeSet<_>>() {
                compare_values(&format!("{path}.{key}"), docker.get(key), skep.get(key), add);
            }
        }
        (Some(Value::Array(docker)), Some(Value::Array(skep))) => compare_lists(path, docker, skep, add),
        _ => {
            let show = |value: Option<&Value>| value.map_or_else(|| "absent".into(), Value::to_string);
            add(path, show(docker), show(skep));
        }
    }
}

/// Compares the elements of the same name, and reports those that only one list has.
fn compare_lists(path: &str, docker: &[Value], skep: &[Value], add: &mut dyn FnMut(&str, String, String)) {
    let path = format!("{path}[]");
    let is_named = |element: &Value| !element.is_object() || identify(element) != element;
    if docker.len() == skep.len() && !docker.iter().chain(skep).all(is_named) {
        return docker.iter().zip(skep).for_each(|(docker, skep)| compare_values(&path, Some(docker), Some(skep), add));
    }
    let mut only_skep: Vec<&Value> = skep.iter().collect();
    let mut only_docker = Vec::new();
    for element in docker {
        match only_skep.iter().position(|other| identify(other) == identify(element)) {
            Some(index) => compare_values(&path, Some(element), Some(only_skep.remove(index)), add),
            None => only_docker.push(element),
        }
    }
    let names = |list: &[Value]| list.iter().map(identify).cloned().collect::<Value>().to_string();
    if only_docker.is_empty() && only_skep.is_empty() && names(docker) != names(skep) {
        add(&path, names(docker), names(skep));
    }
    only_docker.into_iter().for_each(|element| add(&path, identify(element).to_string(), "absent".into()));
    only_skep.into_iter().for_each(|element| add(&path, "absent".into(), identify(element).to_string()));
}

fn is_message(path: &str) -> bool {
    MESSAGES.contains(&path.rsplit('.').next().unwrap_or_default())
}

fn is_filled(value: &Value) -> bool {
    value.as_str().is_some_and(|text| !text.is_empty()) || value.get(0).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn differences(docker: &Value, skep: &Value) -> Vec<String> {
        let mut found = Vec::new();
        compare_values("", Some(docker), Some(skep), &mut |path, docker, skep| {
            found.push(format!("{path} {docker} {skep}"))
        });
        found
    }

    #[test]
    fn elements_are_matched_by_name_and_their_order_counts() {
        let docker = json!([{ "Name": "a" }, { "Name": "b", "RW": true }]);
        assert_eq!(differences(&docker, &json!([{ "Name": "b" }])), ["[].RW true absent", r#"[] "a" absent"#]);
        assert_eq!(differences(&json!(["a", "b"]), &json!(["b", "a"])), [r#"[] ["a","b"] ["b","a"]"#]);
    }

    #[test]
    fn messages_may_differ_except_in_the_phrases_that_programs_match() {
        let docker = json!({ "message": "No such container: a" });
        assert!(differences(&docker, &json!({ "message": "No such container named a" })).is_empty());
        assert_eq!(differences(&docker, &json!({ "message": "a is gone" })).len(), 1);
        assert_eq!(differences(&docker, &json!({ "message": "" })).len(), 1);
    }
}
