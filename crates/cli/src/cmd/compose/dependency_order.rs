//! Selects services and orders them by their dependencies. Does no I/O.

use super::ProjectContext;
use super::observed_containers::ProjectContainer;
use anyhow::{Result, anyhow};
use skep_compose::LocalService;
use std::collections::{BTreeMap, BTreeSet};

/// Maps each service's name to the names of the services that it depends on.
pub(super) type DependencyGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns the keys of the named services, or of all services if none is named. With `with_needs`, their transitive
/// dependencies are included.
///
/// # Errors
/// A service is not defined in the files.
pub(super) fn select_services(
    services: &[LocalService],
    named: &[String],
    with_needs: bool,
) -> Result<BTreeSet<String>> {
    if named.is_empty() {
        return Ok(services.iter().map(|service| service.key.clone()).collect());
    }
    let mut chosen = BTreeSet::new();
    let mut waiting: Vec<String> = named.to_vec();
    while let Some(key) = waiting.pop() {
        let Some(service) = services.iter().find(|service| service.key == key) else {
            return Err(anyhow!("no such service: {key}"));
        };
        if chosen.insert(key) && with_needs {
            waiting.extend(service.depends_on.iter().map(|dependency| dependency.service.clone()));
        }
    }
    Ok(chosen)
}

/// Returns the dependencies between services as the compose files declare them.
pub(super) fn service_dependencies(services: &[LocalService]) -> DependencyGraph {
    let needs =
        |service: &LocalService| service.depends_on.iter().map(|dependency| dependency.service.clone()).collect();
    services.iter().map(|service| (service.key.clone(), needs(service))).collect()
}

/// Returns the dependencies between services as recorded in the labels of the existing containers.
pub(super) fn container_dependencies(seen: &[ProjectContainer]) -> DependencyGraph {
    let mut all = DependencyGraph::new();
    for one in seen {
        all.entry(one.service.clone()).or_default().extend(one.needs.iter().cloned());
    }
    all
}

/// Sorts services into groups, so that each service depends only on services in earlier groups. Services in a
/// dependency cycle go into one final group. Compose files with cycles are rejected, so a cycle can only come from
/// container labels that other tools set.
pub(super) fn group_by_dependency_depth(needs: &DependencyGraph) -> Vec<Vec<String>> {
    let mut left: BTreeMap<&String, BTreeSet<&String>> = needs
        .iter()
        .map(|(key, needed)| (key, needed.iter().filter(|other| *other != key && needs.contains_key(*other)).collect()))
        .collect();
    let mut waves = Vec::new();
    while !left.is_empty() {
        let mut ready: Vec<&String> =
            left.iter().filter(|(_, needed)| needed.is_empty()).map(|(key, _)| *key).collect();
        if ready.is_empty() {
            ready = left.keys().copied().collect();
        }
        for key in &ready {
            left.remove(key);
        }
        for needed in left.values_mut() {
            needed.retain(|key| !ready.contains(key));
        }
        waves.push(ready.into_iter().cloned().collect());
    }
    waves
}

/// Groups containers into batches to stop one after another, so that each container stops before those it depends on.
pub(super) fn group_in_stop_order<'s>(
    needs: &DependencyGraph,
    seen: &'s [ProjectContainer],
) -> Vec<Vec<&'s ProjectContainer>> {
    let mut order = group_by_dependency_depth(needs);
    order.reverse();
    let of_wave = |wave: &Vec<String>| seen.iter().filter(|one| wave.contains(&one.service)).collect::<Vec<_>>();
    let mut all: Vec<Vec<&ProjectContainer>> = order.iter().map(of_wave).collect();
    // Containers of unknown services have no known dependencies.
    all.insert(0, seen.iter().filter(|one| !needs.contains_key(&one.service)).collect());
    all.retain(|wave| !wave.is_empty());
    all
}

/// Checks that none of `services` was marked as invalid or unsupported when the compose files were loaded.
///
/// # Errors
/// Returns the reason recorded for the first such service.
pub(super) fn check_services_supported(services: &[&LocalService]) -> Result<()> {
    match services.iter().find_map(|service| service.refused.as_ref()) {
        Some(why) => Err(anyhow!("{why}")),
        None => Ok(()),
    }
}

/// Returns the dependencies between the containers' services. They come from the containers' labels, and also from the
/// compose files if those are loaded.
pub(super) fn build_dependency_graph(context: &ProjectContext<'_>, seen: &[ProjectContainer]) -> DependencyGraph {
    let mut needs = container_dependencies(seen);
    for (key, needed) in service_dependencies(context.services()) {
        needs.entry(key).or_default().extend(needed);
    }
    needs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(of: &[(&str, &[&str])]) -> DependencyGraph {
        of.iter().map(|(key, list)| ((*key).to_owned(), list.iter().map(|n| (*n).to_owned()).collect())).collect()
    }

    fn check(of: &[(&str, &[&str])], expect: &[&[&str]]) {
        let found = group_by_dependency_depth(&needs(of));
        assert_eq!(
            found.iter().map(|wave| wave.iter().map(String::as_str).collect::<Vec<_>>()).collect::<Vec<_>>(),
            expect
        );
    }

    #[test]
    fn what_is_needed_comes_in_an_earlier_wave() {
        check(
            &[("web", &["db", "cache"]), ("db", &[]), ("cache", &["db"]), ("log", &[])],
            &[&["db", "log"], &["cache"], &["web"]],
        );
        check(&[("a", &["gone"])], &[&["a"]]);
        check(&[("a", &["b"]), ("b", &["a"]), ("c", &[])], &[&["c"], &["a", "b"]]);
    }

    #[test]
    fn containers_of_dependents_go_first() {
        let one = |service: &str| ProjectContainer { service: service.into(), ..ProjectContainer::default() };
        let seen = [one("db"), one("old"), one("web")];
        let order = group_in_stop_order(&needs(&[("web", &["db"]), ("db", &[])]), &seen);
        let names: Vec<Vec<&str>> = order.iter().map(|w| w.iter().map(|s| s.service.as_str()).collect()).collect();
        assert_eq!(names, [["old"], ["web"], ["db"]]);
    }
}
