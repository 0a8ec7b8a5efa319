//! Converts lifecycle hooks and `develop.watch` rules.

use super::build::mapping_to_key_value_args;
use crate::convert::list_to_strings;
use crate::error::Result;
use crate::project::Project;
use crate::yaml_tree::Node;
use std::path::PathBuf;

/// A command that Compose runs inside a service's container: a `post_start` or `pre_stop` hook, or the `exec` of a
/// `develop.watch` rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleHook {
    pub command: Vec<String>,
    pub user: String,
    pub privileged: bool,
    pub working_dir: String,
    /// Environment variables as `KEY=value`.
    pub environment: Vec<String>,
}

/// The action that a file change triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchAction {
    /// Copies the changed files into the containers.
    Sync,
    /// Copies the changed files, then restarts the containers.
    SyncRestart,
    /// Copies the changed files, then runs `WatchRule::exec` in the containers.
    SyncExec,
    Restart,
    /// Builds the image and replaces the containers.
    Rebuild,
}

/// One rule of `develop.watch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRule {
    /// The absolute path of the watched file or directory.
    pub path: PathBuf,
    pub action: WatchAction,
    /// The destination path in the containers. Empty for actions that copy nothing.
    pub target: String,
    /// Patterns to ignore, in .dockerignore syntax and relative to `path`.
    pub ignore: Vec<String>,
    /// If not empty, only files that match one of these patterns are watched.
    pub include: Vec<String>,
    pub exec: Option<LifecycleHook>,
    /// Whether to copy all of `path` when watching starts.
    pub initial_sync: bool,
}

/// Converts a service's lifecycle hooks, keeping their order. `key` is `post_start` or `pre_stop`.
///
/// # Errors
/// A hook has no command.
pub(super) fn convert_hooks(project: &Project, service: &Node, key: &str) -> Result<Vec<LifecycleHook>> {
    service.get(key).map_or(&[][..], Node::list_items).iter().map(|node| convert_hook(project, node)).collect()
}

fn convert_hook(project: &Project, node: &Node) -> Result<LifecycleHook> {
    let command = list_to_strings(node.get("command"));
    if command.is_empty() {
        return Err(node.error_at_node("a hook needs a command"));
    }
    Ok(LifecycleHook {
        command,
        user: node.get_string_or_empty("user"),
        privileged: node.get_bool_or_false("privileged")?,
        working_dir: node.get_string_or_empty("working_dir"),
        environment: mapping_to_key_value_args(project, node.get("environment")),
    })
}

/// Converts a service's `develop.watch` rules.
///
/// # Errors
/// A rule has no path, has an unknown action, or lacks a field that its action needs.
pub(super) fn convert_watch_rules(project: &Project, service: &Node) -> Result<Vec<WatchRule>> {
    let rules = service.get("develop").and_then(|develop| develop.get("watch"));
    rules.map_or(&[][..], Node::list_items).iter().map(|node| convert_watch_rule(project, node)).collect()
}

fn convert_watch_rule(project: &Project, node: &Node) -> Result<WatchRule> {
    let action = match node.get_string_or_empty("action").as_str() {
        "sync" => WatchAction::Sync,
        "sync+restart" => WatchAction::SyncRestart,
        "sync+exec" => WatchAction::SyncExec,
        "restart" => WatchAction::Restart,
        "rebuild" => WatchAction::Rebuild,
        other => {
            let known = "sync, sync+restart, sync+exec, restart or rebuild";
            return Err(node.error_at_node(&format!("develop.watch: action \"{other}\" is not known: {known}")));
        }
    };
    let path = node.get_string_or_empty("path");
    if path.is_empty() {
        return Err(node.error_at_node("develop.watch: a rule needs a path"));
    }
    let target = node.get_string_or_empty("target");
    if target.is_empty() && matches!(action, WatchAction::Sync | WatchAction::SyncRestart | WatchAction::SyncExec) {
        return Err(
            node.error_at_node("develop.watch: an action that copies files needs a target, a path in the containers")
        );
    }
    Ok(WatchRule {
        path: path.into(),
        action,
        target,
        ignore: list_to_strings(node.get("ignore")),
        include: list_to_strings(node.get("include")),
        exec: node.get("exec").map(|exec| convert_hook(project, exec)).transpose()?,
        initial_sync: node.get_bool_or_false("initial_sync")?,
    })
}
