//! Plans which containers to create, replace, restart and remove so that a project matches its files. Does no I/O.

use super::observed_containers::ProjectContainer;
use anyhow::{Result, anyhow};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Length of the ID prefix in the temporary name of a replacement container.
pub(super) const TEMPORARY_ID_LENGTH: usize = 12;

/// The policy for recreating containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecreatePolicy {
    /// Recreate a container if it differs from its definition.
    Changed,
    Always,
    Never,
}

/// The planned state of a network that containers should be connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NetworkPlan {
    /// The network exists, with this ID.
    Present(String),
    /// The network does not exist and must be created. An existing container can still list a network of this name, but
    /// that entry refers to a deleted network.
    Missing,
    /// The network will be removed and created again, and its containers will be reconnected.
    Renewed,
    /// The network was renamed in the compose files, so it is created and the containers move to it. Holds the old
    /// name.
    Renamed(String),
}

/// A service's desired state.
#[derive(Debug, Clone)]
pub(super) struct DesiredService {
    pub(super) project: String,
    pub(super) service: String,
    /// The separator between the parts of a container's name.
    pub(super) separator: char,
    pub(super) container_name: Option<String>,
    /// Two hashes of the service's definition: one in the current format, and one in the format of skep's first
    /// releases. A container labelled with either hash is up to date.
    pub(super) hashes: [String; 2],
    /// The ID of the service's image, or empty if unknown. If it is known, containers that have a different image are
    /// replaced.
    pub(super) image_id: String,
    pub(super) scale: u64,
    pub(super) recreate: RecreatePolicy,
    /// The service's networks by name.
    pub(super) networks: BTreeMap<String, NetworkPlan>,
    /// The name and target path of each volume.
    pub(super) volumes: Vec<(String, String)>,
    /// The volumes that are recreated, losing their data.
    pub(super) renewed_volumes: BTreeSet<String>,
    /// The other services whose namespaces or volumes this service's containers use.
    pub(super) shares: BTreeSet<String>,
    /// The services that this service links to or depends on with `restart: true`. When their containers are replaced,
    /// this service's containers are restarted.
    pub(super) follows: BTreeSet<String>,
}

/// Why a container is replaced or restarted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RecreateOrRestartReason {
    Asked,
    Definition,
    Image,
    Network(String),
    Volume(String),
    /// The container uses the namespaces or volumes of the named service, whose containers are being replaced.
    Shared(String),
    /// The container uses the namespaces or volumes of another container that no longer exists.
    Gone,
    /// The named service gets new containers, and this container's service links to it or depends on it with `restart:
    /// true`.
    Follows(String),
    /// The container uses the namespaces of the named service, which is being restarted.
    SharedRestart(String),
    /// The container is connected to the named network, which is being recreated.
    Connected(String),
}

impl fmt::Display for RecreateOrRestartReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked => f.write_str("that was asked for"),
            Self::Definition => f.write_str("its definition changed"),
            Self::Image => f.write_str("its image changed"),
            Self::Network(name) => write!(f, "it is not attached to network {name}"),
            Self::Volume(name) => write!(f, "volume {name} has changed"),
            Self::Shared(service) => write!(f, "it shares namespaces or volumes of {service}, which is replaced"),
            Self::Follows(service) => write!(f, "{service} is replaced"),
            Self::SharedRestart(service) => write!(f, "it shares namespaces of {service}, which is restarted"),
            Self::Connected(name) => write!(f, "network {name} is recreated"),
            Self::Gone => f.write_str("the container whose namespaces or volumes it shares is gone"),
        }
    }
}

/// A planned action on one container, such as creating or replacing it. A service's `Rename` steps must finish first;
/// its other steps may then run concurrently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PlannedContainerStep {
    Create {
        number: u64,
        name: String,
    },
    /// Replaces a container, keeping its anonymous volumes.
    Replace {
        number: u64,
        name: String,
        old: String,
        old_name: String,
        why: RecreateOrRestartReason,
    },
    /// Completes an interrupted replacement by giving the new container its final name.
    Rename {
        id: String,
        from: String,
        to: String,
    },
    /// Restarts a container in two stages: it is stopped before the network or service that it depends on is changed,
    /// and is started later together with the other containers.
    Restart {
        id: String,
        name: String,
        why: RecreateOrRestartReason,
    },
    Remove {
        id: String,
        name: String,
        runs: bool,
    },
}

impl PlannedContainerStep {
    /// Whether the step acts on the existing container with this ID.
    pub(super) fn affects_container(&self, container: &str) -> bool {
        match self {
            Self::Create { .. } => false,
            Self::Replace { old: id, .. }
            | Self::Rename { id, .. }
            | Self::Restart { id, .. }
            | Self::Remove { id, .. } => id == container,
        }
    }
}

/// The planned actions on one service's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceContainerPlan {
    pub(super) service: String,
    pub(super) steps: Vec<PlannedContainerStep>,
}

/// The changes planned so far that can force dependent services to be replaced or restarted too.
#[derive(Debug, Default)]
struct ChangesAffectingDependents {
    /// The IDs of containers that will be removed, mapped to their services.
    gone: BTreeMap<String, String>,
    /// Services that get new containers.
    renewed: BTreeSet<String>,
    /// Services whose containers are stopped and started again.
    restarted: BTreeSet<String>,
}

impl DesiredService {
    /// Returns the name of the service's container with this number.
    pub(super) fn container_name(&self, number: u64) -> String {
        match (&self.container_name, self.separator) {
            (Some(name), _) => name.clone(),
            (None, between) => format!("{}{between}{}{between}{number}", self.project, self.service),
        }
    }

    fn recreate_reason(
        &self,
        one: &ProjectContainer,
        fallout: &ChangesAffectingDependents,
    ) -> Option<RecreateOrRestartReason> {
        // A volume can only be recreated once its containers are removed.
        if let Some((name, _)) = one.volumes.iter().find(|(name, _)| self.renewed_volumes.contains(name)) {
            return Some(RecreateOrRestartReason::Volume(name.clone()));
        }
        match self.recreate {
            RecreatePolicy::Always => return Some(RecreateOrRestartReason::Asked),
            RecreatePolicy::Never => return None,
            RecreatePolicy::Changed => {}
        }
        if !self.hashes.contains(&one.hash) {
            return Some(RecreateOrRestartReason::Definition);
        }
        if !self.image_id.is_empty() && !one.image_id.is_empty() && one.image_id != self.image_id {
            return Some(RecreateOrRestartReason::Image);
        }
        let shared = one.shares.iter().find_map(|id| fallout.gone.get(id));
        if let Some(service) = shared.or_else(|| self.shares.intersection(&fallout.renewed).next()) {
            return Some(RecreateOrRestartReason::Shared(service.clone()));
        }
        if one.shares_missing_container {
            return Some(RecreateOrRestartReason::Gone);
        }
        let lacks = |(name, wanted): &(&String, &NetworkPlan)| match (one.networks.get(*name), wanted) {
            (None, NetworkPlan::Renamed(previous)) => !one.networks.contains_key(previous),
            (None, _) | (Some(_), NetworkPlan::Missing | NetworkPlan::Renamed(_)) => true,
            (Some(id), NetworkPlan::Present(wanted)) => !id.is_empty() && id != wanted,
            (Some(_), NetworkPlan::Renewed) => false,
        };
        if let Some((name, _)) = self.networks.iter().find(lacks) {
            return Some(RecreateOrRestartReason::Network(name.clone()));
        }
        let other = self.volumes.iter().find(|wanted| !one.volumes.contains(wanted));
        other.map(|(name, _)| RecreateOrRestartReason::Volume(name.clone()))
    }

    /// Returns the reason why the existing container `one` must be restarted, or `None` if it needs no restart.
    /// `fallout` holds the changes already planned for other services.
    fn restart_reason(
        &self,
        one: &ProjectContainer,
        fallout: &ChangesAffectingDependents,
    ) -> Option<RecreateOrRestartReason> {
        let recreated =
            self.networks.iter().find(|(_, net)| matches!(net, NetworkPlan::Renewed | NetworkPlan::Renamed(_)));
        if let Some((name, _)) = recreated {
            return Some(RecreateOrRestartReason::Connected(name.clone()));
        }
        if !one.is_running() {
            return None;
        }
        if let Some(service) = self.follows.intersection(&fallout.renewed).next() {
            return Some(RecreateOrRestartReason::Follows(service.clone()));
        }
        self.shares
            .intersection(&fallout.restarted)
            .next()
            .map(|service| RecreateOrRestartReason::SharedRestart(service.clone()))
    }
}

/// Plans the steps for each service. `desired_services` must be in start order, and `seen` holds the project's existing
/// containers.
pub(super) fn plan_project(
    desired_services: &[DesiredService],
    seen: &[ProjectContainer],
) -> Vec<ServiceContainerPlan> {
    let mut fallout = ChangesAffectingDependents::default();
    let mut all = Vec::new();
    for desired in desired_services {
        let steps = plan_service_steps(desired, seen, &fallout);
        for step in &steps {
            if let PlannedContainerStep::Replace { old: id, .. } | PlannedContainerStep::Remove { id, .. } = step {
                fallout.gone.insert(id.clone(), desired.service.clone());
            }
        }
        if steps.iter().any(|step| matches!(step, PlannedContainerStep::Restart { .. })) {
            fallout.restarted.insert(desired.service.clone());
        }
        let is_renewed = steps.iter().any(|step| matches!(step, PlannedContainerStep::Replace { .. }));
        let had_any = seen.iter().any(|one| one.service == desired.service && !one.one_off);
        if is_renewed || !had_any && !steps.is_empty() {
            fallout.renewed.insert(desired.service.clone());
        }
        all.push(ServiceContainerPlan { service: desired.service.clone(), steps });
    }
    all
}

/// Plans which of a service's containers to create, replace, restart or remove. `seen` holds the existing containers,
/// and `fallout` the changes already planned for other services.
fn plan_service_steps(
    desired: &DesiredService,
    seen: &[ProjectContainer],
    fallout: &ChangesAffectingDependents,
) -> Vec<PlannedContainerStep> {
    let ours = seen.iter().filter(|one| one.service == desired.service && !one.one_off);
    let (temporary, mut present): (Vec<ProjectContainer>, Vec<ProjectContainer>) =
        ours.cloned().partition(|one| is_temporary_name(&one.name));
    let mut steps = Vec::new();
    for mut one in temporary {
        let to = desired.container_name(one.number);
        if present.iter().any(|other| other.number == one.number || other.name == to) {
            steps.push(PlannedContainerStep::Remove { runs: one.is_running(), id: one.id, name: one.name });
        } else {
            steps.push(PlannedContainerStep::Rename { id: one.id.clone(), from: one.name, to: to.clone() });
            one.name = to;
            present.push(one);
        }
    }
    // When scaling down, prefer to keep up-to-date containers and low numbers.
    present.sort_by_key(|one| (desired.recreate_reason(one, fallout).is_some(), one.number));
    let keep = usize::try_from(desired.scale).unwrap_or(usize::MAX).min(present.len());
    let last = present.iter().map(|one| one.number).max().unwrap_or(0);
    for one in present.drain(keep..) {
        steps.push(PlannedContainerStep::Remove { runs: one.is_running(), id: one.id, name: one.name });
    }
    for one in &present {
        let id = one.id.clone();
        let old_name = one.name.clone();
        if let Some(why) = desired.recreate_reason(one, fallout) {
            let number = one.number.max(1);
            steps.push(PlannedContainerStep::Replace {
                number,
                name: desired.container_name(number),
                old: id,
                old_name,
                why,
            });
        } else if let Some(why) = desired.restart_reason(one, fallout) {
            steps.push(PlannedContainerStep::Restart { id, name: old_name, why });
        }
    }
    let missing = desired.scale - u64::try_from(keep).unwrap_or(desired.scale);
    for number in last + 1..=last + missing {
        steps.push(PlannedContainerStep::Create { number, name: desired.container_name(number) });
    }
    steps
}

/// Whether `name` is the temporary name of a replacement, such as `0123456789ab_shop-web-1`.
fn is_temporary_name(name: &str) -> bool {
    let id = name.split_once('_').map(|(id, _)| id).unwrap_or_default();
    id.len() == TEMPORARY_ID_LENGTH && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the orphans: containers whose service is not defined in the compose files. Containers of a service that is
/// only disabled by a profile are not orphans.
pub(super) fn find_orphan_containers(known: &[String], seen: &[ProjectContainer]) -> Vec<ProjectContainer> {
    seen.iter().filter(|one| !one.one_off && !known.contains(&one.service)).cloned().collect()
}

/// Parses scale flags such as `web=3`.
///
/// # Errors
/// A flag is not of the form `SERVICE=NUMBER`.
pub(super) fn parse_scale_flags(given: &[String]) -> Result<BTreeMap<String, u64>> {
    let one = |text: &String| {
        let (service, number) = text.split_once('=').ok_or_else(|| anyhow!("invalid scale specifier: {text}"))?;
        let number = number.parse().map_err(|_| anyhow!("invalid scale specifier: {text}: not a number"))?;
        Ok((service.to_owned(), number))
    };
    given.iter().map(one).collect()
}

#[cfg(test)]
#[path = "container_plan_tests.rs"]
mod tests;
