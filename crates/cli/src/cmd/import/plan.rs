//! An import's steps and omissions: the same form for a swarm and for one machine. Pure.

use crate::cmd::stack::difference::{Line, fields};
use serde_json::Value;

/// Fields that differ and are named; of an object that has nothing in common the first few will do.
const FIELDS_NAMED_MAX: usize = 4;

/// Something that is missing here.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Step {
    /// Docker's word: `network`, `service`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// A remark shown beforehand; may be empty.
    pub(super) note: String,
    /// The request body.
    pub(super) body: Value,
}

/// All that was found there, by what becomes of it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Plan {
    /// In the order in which they need each other.
    pub(super) steps: Vec<Step>,
    /// There and equal.
    pub(super) same: Vec<String>,
    /// There and not equal: left as they are here.
    pub(super) differing: Vec<String>,
    /// Objects that cannot be imported, each with advice.
    pub(super) left: Vec<String>,
}

impl Plan {
    pub(super) fn make(&mut self, kind: &'static str, name: &str, note: impl Into<String>, body: Value) {
        self.steps.push(Step { kind, name: name.to_owned(), note: note.into(), body });
    }

    /// Notes an object that is there on both sides, compared in one form.
    pub(super) fn compare(&mut self, kind: &str, name: &str, here: &Value, there: &Value) {
        let lines = fields(here, there);
        if lines.is_empty() {
            self.same.push(format!("{kind} {name}"));
            return;
        }
        // Values may be long, or private.
        let path = |line: &Line| {
            let (Line::Gone(text) | Line::Come(text)) = line;
            text.split(':').next().unwrap_or_default().to_owned()
        };
        let mut paths: Vec<String> = lines.iter().map(path).collect();
        paths.dedup();
        let more = paths.len().saturating_sub(FIELDS_NAMED_MAX);
        paths.truncate(FIELDS_NAMED_MAX);
        if more > 0 {
            paths.push(format!("{more} more"));
        }
        self.differing.push(format!("{kind} {name}: {}", paths.join(", ")));
    }

    /// For people, before anything is done.
    pub(super) fn page(&self) -> String {
        let mut page = String::new();
        let mut list = |title: &str, lines: Vec<String>| {
            if !lines.is_empty() {
                page.push_str(&format!("{title}\n"));
                lines.iter().for_each(|line| page.push_str(&format!("  {line}\n")));
            }
        };
        let step = |step: &Step| {
            let note = if step.note.is_empty() { String::new() } else { format!(" ({})", step.note) };
            format!("{} {}{note}", step.kind, step.name)
        };
        list("To be made here:", self.steps.iter().map(step).collect());
        list("Here already, and equal:", self.same.clone());
        list("Here already with other values, and left as they are:", self.differing.clone());
        list("Not taken:", self.left.clone());
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_differs_is_named_without_its_values() {
        let mut plan = Plan::default();
        plan.compare("service", "web", &json!({"A": {"Env": ["K=secret"]}}), &json!({"A": {"Env": ["K=other"]}}));
        plan.compare("config", "c", &json!({"A": 1}), &json!({"A": 1}));
        assert_eq!(plan.differing, ["service web: A.Env"]);
        assert_eq!(plan.same, ["config c"]);
        plan.make("network", "back", "", json!({}));
        assert!(plan.page().starts_with("To be made here:\n  network back\nHere already, and equal:\n  config c\n"));
    }
}
