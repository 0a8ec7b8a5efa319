//! Maps changed files to actions according to the `develop.watch` rules. Does no I/O.

use anyhow::{Result, anyhow};
use skep_compose::{LifecycleHook, LocalService, WatchAction, WatchRule};
use skep_model::dockerignore::DockerignoreRules;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Ignore patterns for editor temporary files and version control directories.
const DEFAULT_IGNORES: &str =
    ".git\n**/.git\n**/.idea\n**/*~\n**/.#*\n**/#*#\n**/*.swp\n**/*.swx\n**/.*.sw?\n**/4913\n**/.DS_Store";

/// A watch rule with its patterns parsed.
#[derive(Debug)]
pub(super) struct ParsedWatchRule {
    pub(super) service: String,
    pub(super) watch: WatchRule,
    ignore: DockerignoreRules,
    /// The `include` patterns. Empty means that all files are included.
    include: DockerignoreRules,
    /// The service's build context directory and its `.dockerignore` patterns.
    context: (PathBuf, DockerignoreRules),
}

/// The actions that `compose watch` must take for one service after files have changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ActionsForChangedFiles {
    /// Maps the local path of each changed or deleted file to the container path at which it must be updated or
    /// removed.
    pub(super) sync: BTreeMap<PathBuf, String>,
    pub(super) exec: Vec<LifecycleHook>,
    pub(super) restart: bool,
    /// Whether to rebuild and replace the containers, which supersedes the other actions.
    pub(super) rebuild: bool,
}

/// Parses a service's watch rules. `ignored` is the content of its build's `.dockerignore`.
///
/// # Errors
/// A pattern is malformed.
pub(super) fn parse_rules(service: &LocalService, ignored: &str) -> Result<Vec<ParsedWatchRule>> {
    let context = service.build.as_ref().filter(|build| !build.is_remote).map(|build| build.context.as_str());
    let read = |text: &str| DockerignoreRules::parse(text).map_err(|text| anyhow!("service {}: {text}", service.key));
    let rule = |watch: &WatchRule| {
        Ok(ParsedWatchRule {
            service: service.key.clone(),
            watch: watch.clone(),
            ignore: read(&format!("{DEFAULT_IGNORES}\n{}", watch.ignore.join("\n")))?,
            include: read(&watch.include.join("\n"))?,
            context: (PathBuf::from(context.unwrap_or_default()), read(ignored)?),
        })
    };
    service.watch.iter().map(rule).collect()
}

impl ParsedWatchRule {
    /// Returns a changed file's path relative to the watched path, or `None` if the rule does not cover the file.
    fn relative_path_if_watched(&self, path: &Path) -> Option<String> {
        let relative = path.strip_prefix(&self.watch.path).ok()?.to_string_lossy().into_owned();
        if relative.is_empty() {
            return Some(relative);
        }
        let (directory, ignored) = &self.context;
        let unseen = match path.strip_prefix(directory) {
            Ok(place) if !directory.as_os_str().is_empty() => ignored.excludes(&place.to_string_lossy()),
            _ => false,
        };
        let is_left_out = !self.include.is_empty() && !self.include.excludes(&relative);
        (!unseen && !is_left_out && !self.ignore.excludes(&relative)).then_some(relative)
    }
}

/// Returns the actions that the watch `rules` trigger for the `changed` files, keyed by service name.
pub(super) fn actions_for_changes(
    rules: &[ParsedWatchRule],
    changed: &BTreeSet<PathBuf>,
) -> BTreeMap<String, ActionsForChangedFiles> {
    let mut all: BTreeMap<String, ActionsForChangedFiles> = BTreeMap::new();
    for rule in rules {
        let mut is_concerned = false;
        for path in changed {
            let Some(relative) = rule.relative_path_if_watched(path) else { continue };
            is_concerned = true;
            if matches!(rule.watch.action, WatchAction::Sync | WatchAction::SyncRestart | WatchAction::SyncExec) {
                let target = rule.watch.target.trim_end_matches('/');
                let place = if relative.is_empty() { target.to_owned() } else { format!("{target}/{relative}") };
                all.entry(rule.service.clone()).or_default().sync.insert(path.clone(), place);
            }
        }
        if !is_concerned {
            continue;
        }
        let work = all.entry(rule.service.clone()).or_default();
        match rule.watch.action {
            WatchAction::Sync => {}
            WatchAction::Restart | WatchAction::SyncRestart => work.restart = true,
            WatchAction::SyncExec => work.exec.extend(rule.watch.exec.clone()),
            WatchAction::Rebuild => work.rebuild = true,
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_compose::BuildSpec;

    fn watch(path: &str, action: WatchAction, target: &str) -> WatchRule {
        WatchRule {
            path: path.into(),
            action,
            target: target.into(),
            ignore: vec!["node_modules".into()],
            include: Vec::new(),
            exec: None,
            initial_sync: false,
        }
    }

    fn service(watch: Vec<WatchRule>) -> LocalService {
        let build = Some(BuildSpec { context: "/src".into(), ..BuildSpec::default() });
        LocalService { key: "web".into(), build, watch, ..LocalService::default() }
    }

    /// Checks the target paths of synced files and the other actions.
    fn check(watch: Vec<WatchRule>, changed: &[&str], expect: &str) {
        let rules = parse_rules(&service(watch), "secret").unwrap();
        let found = actions_for_changes(&rules, &changed.iter().map(PathBuf::from).collect());
        let mut words = Vec::new();
        for work in found.values() {
            words.extend(work.sync.values().cloned());
            words.extend(work.exec.iter().map(|hook| hook.command.join(" ")));
            words.extend(work.restart.then(|| "restart".to_owned()));
            words.extend(work.rebuild.then(|| "rebuild".to_owned()));
        }
        assert_eq!(words.join(" "), expect, "{changed:?}");
    }

    #[test]
    fn a_change_concerns_the_rules_above_it() {
        let both = || vec![watch("/src/app", WatchAction::Sync, "/app/"), watch("/src/lock", WatchAction::Rebuild, "")];
        check(both(), &["/src/app/a/b.js"], "/app/a/b.js");
        check(both(), &["/src/lock"], "rebuild");
        check(both(), &["/src/application", "/other"], "");
        check(vec![watch("/src/conf", WatchAction::SyncRestart, "/etc/conf")], &["/src/conf"], "/etc/conf restart");
        check(vec![watch("/src", WatchAction::Restart, "")], &["/src/x"], "restart");
    }

    #[test]
    fn unintended_differences_do_not_count() {
        let all = || vec![watch("/src", WatchAction::Sync, "/app")];
        check(all(), &["/src/node_modules/x/y.js", "/src/.git/index", "/src/a.js~", "/src/sub/.a.js.swp"], "");
        // Files excluded from the build context are not synced.
        check(all(), &["/src/secret", "/src/open"], "/app/open");
        let only = WatchRule { include: vec!["**/*.js".into()], ..watch("/src", WatchAction::Sync, "/app") };
        check(vec![only], &["/src/a/b.js", "/src/a/b.css"], "/app/a/b.js");
    }

    #[test]
    fn a_command_runs_once_for_many_files() {
        let exec = Some(LifecycleHook { command: vec!["reload".into()], ..LifecycleHook::default() });
        let rule = WatchRule { exec, ..watch("/src", WatchAction::SyncExec, "/app") };
        check(vec![rule], &["/src/a", "/src/b"], "/app/a /app/b reload");
    }
}
