//! Converts lifecycle hooks and `develop.watch` rules.

use super::build::key_value_args;
use crate::convert::string_list;
use crate::error::Result;
use crate::project::Project;
use crate::tree::Node;
use std::path::PathBuf;

/// A command that is run in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hook {
    pub command: Vec<String>,
    pub user: String,
    pub privileged: bool,
    pub working_dir: String,
    /// Environment variables as `KEY=value`.
    pub environment: Vec<String>,
}

/// The action that a file change triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Copies the changed files into the containers.
    Sync,
    /// Copies the changed files, then restarts the containers.
    SyncRestart,
    /// Copies the changed files, then runs `Watch::exec` in the containers.
    SyncExec,
    Restart,
    /// Builds the image and replaces the containers.
    Rebuild,
}

/// One rule of `develop.watch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watch {
    /// The absolute path of the watched file or directory.
    pub path: PathBuf,
    pub action: Action,
    /// The destination path in the containers. Empty for actions that copy nothing.
    pub target: String,
    /// Patterns to ignore, in .dockerignore syntax and relative to `path`.
    pub ignore: Vec<String>,
    /// If not empty, only files that match one of these patterns are watched.
    pub include: Vec<String>,
    pub exec: Option<Hook>,
    /// Whether to copy all of `path` when watching starts.
    pub initial_sync: bool,
}

/// Converts a service's lifecycle hooks, keeping their order. `key` is `post_start` or `pre_stop`.
///
/// # Errors
/// A hook has no command.
pub(super) fn convert_hooks(project: &Project, service: &Node, key: &str) -> Result<Vec<Hook>> {
    service.get(key).map_or(&[][..], Node::items).iter().map(|node| convert_hook(project, node)).collect()
}

fn convert_hook(project: &Project, node: &Node) -> Result<Hook> {
    let command = string_list(node.get("command"));
    if command.is_empty() {
        return Err(node.error_here("a hook needs a command"));
    }
    Ok(Hook {
        command,
        user: node.text_of("user"),
        privileged: node.flag("privileged")?,
        working_dir: node.text_of("working_dir"),
        environment: key_value_args(project, node.get("environment")),
    })
}

/// Converts a service's `develop.watch` rules.
///
/// # Errors
/// A rule has no path, has an unknown action, or lacks a field that its action needs.
pub(super) fn convert_watch_rules(project: &Project, service: &Node) -> Result<Vec<Watch>> {
    let rules = service.get("develop").and_then(|develop| develop.get("watch"));
    rules.map_or(&[][..], Node::items).iter().map(|node| convert_watch_rule(project, node)).collect()
}

fn convert_watch_rule(project: &Project, node: &Node) -> Result<Watch> {
    let action = match node.text_of("action").as_str() {
        "sync" => Action::Sync,
        "sync+restart" => Action::SyncRestart,
        "sync+exec" => Action::SyncExec,
        "restart" => Action::Restart,
        "rebuild" => Action::Rebuild,
        other => {
            let known = "sync, sync+restart, sync+exec, restart or rebuild";
            return Err(node.error_here(&format!("develop.watch: action \"{other}\" is not known: {known}")));
        }
    };
    let path = node.text_of("path");
    if path.is_empty() {
        return Err(node.error_here("develop.watch: a rule needs a path"));
    }
    let target = node.text_of("target");
    if target.is_empty() && matches!(action, Action::Sync | Action::SyncRestart | Action::SyncExec) {
        return Err(
            node.error_here("develop.watch: an action that copies files needs a target, a path in the containers")
        );
    }
    Ok(Watch {
        path: path.into(),
        action,
        target,
        ignore: string_list(node.get("ignore")),
        include: string_list(node.get("include")),
        exec: node.get("exec").map(|exec| convert_hook(project, exec)).transpose()?,
        initial_sync: node.flag("initial_sync")?,
    })
}
