//! The result of a deploy, as `--format json` prints it.

use crate::cmd::stack::diff;
use crate::cmd::stack::json_diff::DiffLine;
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Report {
    pub(crate) stack: String,
    pub(crate) status: Status,
    /// The release that was made, or the running one if nothing has changed.
    pub(super) release: Option<u64>,
    pub(super) changes: Vec<ReportedChange>,
    #[serde(rename = "URLs")]
    pub(crate) urls: Vec<String>,
    /// `USER:PASSWORD` for the routes of a fork that this command has created.
    #[serde(skip_serializing_if = "skep_api_types::is_default")]
    pub(crate) login: skep_api_types::RedactedString,
    /// After a rehearsal, how long each migration ran, by its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) migration_seconds: Option<std::collections::BTreeMap<String, f64>>,
    pub(crate) warnings: Vec<String>,
    /// Why the release has failed, in one line.
    pub(crate) cause: String,
    /// Empty exactly if the command exits with 0.
    pub(crate) error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    /// No service was changed.
    #[default]
    Refused,
    Planned,
    Unchanged,
    /// The command has ended without knowing the outcome.
    Unfinished,
    Succeeded,
    /// The release is deployed, but a service is down or out of reach.
    Degraded,
    #[serde(rename = "rolled back")]
    RolledBack,
    Failed,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ReportedChange {
    action: Action,
    kind: &'static str,
    name: String,
    removed: Vec<String>,
    added: Vec<String>,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create,
    Update,
    Rerun,
    Remove,
}

impl Report {
    /// Names the services whose tasks the changes so far replace.
    pub(super) fn services_with_new_tasks(&self) -> Vec<&str> {
        let replaces_tasks = |change: &&ReportedChange| {
            change
                .added
                .iter()
                .chain(&change.removed)
                .any(|line| line.starts_with("TaskTemplate.") || line.starts_with("ImageID"))
        };
        self.changes.iter().filter(replaces_tasks).map(|change| change.name.as_str()).collect()
    }

    /// Prints a planned change, and adds it to the report.
    pub(super) fn announce(&mut self, action: Action, kind: &'static str, name: &str, lines: Vec<DiffLine>) {
        match action {
            Action::Create => println!("Create {kind} {name}"),
            Action::Update => println!("Update {kind} {name}"),
            Action::Rerun => println!("Run {kind} {name} again, because its last run failed"),
            Action::Remove => println!("Remove {kind} {name}"),
        }
        diff::print_diff_lines(&lines);
        let mut change = ReportedChange { action, kind, name: name.to_owned(), removed: Vec::new(), added: Vec::new() };
        for line in lines {
            match line {
                DiffLine::Removed(text) => change.removed.push(text),
                DiffLine::Added(text) => change.added.push(text),
            }
        }
        self.changes.push(change);
    }
}
