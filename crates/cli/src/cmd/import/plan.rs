//! The import plan, shared by swarm and host imports: what to create and what to skip. Does no I/O.

use crate::cmd::stack::json_diff::{DiffLine, diff_fields};
use serde_json::Value;

/// Maximum number of differing fields that are listed per object.
const LISTED_FIELDS_MAX: usize = 4;

/// An object to create on this daemon.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ImportStep {
    /// The object type as Docker names it, such as `network` or `service`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// A remark to show in the plan. May be empty.
    pub(super) note: String,
    /// The request body.
    pub(super) body: Value,
}

/// The objects found in Docker, grouped by what the import does with them.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ImportPlan {
    /// The objects to create, in dependency order.
    pub(super) steps: Vec<ImportStep>,
    /// Docker's objects that already exist in skep with the same settings.
    pub(super) same: Vec<String>,
    /// Docker's objects that already exist in skep with different settings. The import leaves them unchanged.
    pub(super) differing: Vec<String>,
    /// Objects that cannot be imported, each with advice on what the user can do instead.
    pub(super) left: Vec<String>,
}

impl ImportPlan {
    pub(super) fn add_create_step(&mut self, kind: &'static str, name: &str, note: impl Into<String>, body: Value) {
        self.steps.push(ImportStep { kind, name: name.to_owned(), note: note.into(), body });
    }

    /// Compares skep's version of an object (`here`) with Docker's (`there`), and records in the plan whether they are
    /// identical. Both must be in the same JSON format.
    pub(super) fn record_comparison_with_existing_object(
        &mut self,
        kind: &str,
        name: &str,
        here: &Value,
        there: &Value,
    ) {
        let lines = diff_fields(here, there);
        if lines.is_empty() {
            self.same.push(format!("{kind} {name}"));
            return;
        }
        // List only field names, because values may be long or secret.
        let path = |line: &DiffLine| {
            let (DiffLine::Removed(text) | DiffLine::Added(text)) = line;
            text.split(':').next().unwrap_or_default().to_owned()
        };
        let mut paths: Vec<String> = lines.iter().map(path).collect();
        paths.dedup();
        let more = paths.len().saturating_sub(LISTED_FIELDS_MAX);
        paths.truncate(LISTED_FIELDS_MAX);
        if more > 0 {
            paths.push(format!("{more} more"));
        }
        self.differing.push(format!("{kind} {name}: {}", paths.join(", ")));
    }

    /// Renders the plan for the user to review.
    pub(super) fn render(&self) -> String {
        let mut page = String::new();
        let mut list = |title: &str, lines: Vec<String>| {
            if !lines.is_empty() {
                page.push_str(&format!("{title}\n"));
                lines.iter().for_each(|line| page.push_str(&format!("  {line}\n")));
            }
        };
        let step = |step: &ImportStep| {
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
        let mut plan = ImportPlan::default();
        plan.record_comparison_with_existing_object(
            "service",
            "web",
            &json!({"A": {"Env": ["K=secret"]}}),
            &json!({"A": {"Env": ["K=other"]}}),
        );
        plan.record_comparison_with_existing_object("config", "c", &json!({"A": 1}), &json!({"A": 1}));
        assert_eq!(plan.differing, ["service web: A.Env"]);
        assert_eq!(plan.same, ["config c"]);
        plan.add_create_step("network", "back", "", json!({}));
        assert!(plan.render().starts_with("To be made here:\n  network back\nHere already, and equal:\n  config c\n"));
    }
}
