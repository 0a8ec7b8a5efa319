//! Decides on which node `service restore` writes each volume of a backup. Does no I/O.

use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use skep_api_types::node::Node;
use skep_api_types::service::{RepositoryBackup, ServiceSpec};
use skep_api_types::volume::VolumeCopy;
use std::collections::BTreeSet;

/// Where one volume of a backup is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreTarget {
    pub(super) volume: String,
    pub(super) node_id: String,
    pub(super) hostname: String,
    pub(super) placement: Placement,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Placement {
    /// The replica uses this copy already.
    InPlace,
    /// The replica must switch to this copy. `replaces` is the ID of the node whose copy it has used, if there is one.
    NewCopy { replaces: Option<String> },
}

/// Returns a target for each volume of `backup`: on `node`, or else where the replica has that volume now.
///
/// # Errors
/// A volume cannot be written there, or it is not clear which copy is the replica's.
pub(super) fn choose_targets(
    service: &str,
    backup: &RepositoryBackup,
    copies: &[VolumeCopy],
    node: Option<&Node>,
) -> Result<Vec<RestoreTarget>> {
    let id = backup.short_id();
    let advice = format!("choose a node with skep service restore --node NODE {service} {id}");
    let choose = |volume: &String| {
        let used = find_used_copy(service, &backup.replica, volume, copies)?;
        match (node, used) {
            (Some(node), _) => target_on_node(node, volume, used, copies),
            (None, Some(copy)) if copy.state == "current" => {
                let is_reachable = copy.node_state.as_ref().is_some_and(|state| state != "down");
                if !is_reachable {
                    return Err(Error::new(format!(
                        "volume {volume} is on node {}, which is down: {advice}",
                        copy.node
                    )));
                }
                let (node_id, hostname) = (copy.node_id.clone(), copy.node.clone());
                Ok(RestoreTarget { volume: volume.clone(), node_id, hostname, placement: Placement::InPlace })
            }
            (None, _) => {
                Err(Error::new(format!("{} has no current copy of volume {volume}: {advice}", backup.replica)))
            }
        }
    };
    backup.volumes.iter().map(choose).collect()
}

/// Lists the volumes to which the backup's replica writes now, and which the backup lacks.
pub(super) fn volumes_not_in_backup<'a>(
    spec: &ServiceSpec,
    backup: &RepositoryBackup,
    copies: &'a [VolumeCopy],
) -> BTreeSet<&'a str> {
    let is_written = |copy: &&VolumeCopy| {
        let mut mounts = spec.task_template.mounts().iter().filter(|mount| !mount.read_only);
        // A template gives each replica its own volume.
        mounts.any(|it| it.source == copy.name || (it.source.contains("{{") && copy.last_user == backup.replica))
    };
    let used = copies.iter().filter(|copy| is_chosen(copy) && copy.services.contains(&spec.name)).filter(is_written);
    used.filter(|copy| !backup.volumes.contains(&copy.name)).map(|copy| copy.name.as_str()).collect()
}

/// Finds the copy of `volume` that `replica` uses or waits for.
fn find_used_copy<'a>(
    service: &str,
    replica: &str,
    volume: &str,
    copies: &'a [VolumeCopy],
) -> Result<Option<&'a VolumeCopy>> {
    let is_used =
        |copy: &&VolumeCopy| copy.name == volume && is_chosen(copy) && copy.services.iter().any(|user| user == service);
    let found: Vec<&VolumeCopy> = copies.iter().filter(is_used).collect();
    let own: Vec<&VolumeCopy> = found.iter().copied().filter(|copy| copy.last_user == replica).collect();
    match (&found[..], &own[..]) {
        ([], _) => Ok(None),
        ([copy], _) | (_, [copy]) => Ok(Some(copy)),
        _ => Err(Error::new(format!(
            "no copy of volume {volume} belongs to {replica} alone: restore it with skep volume restore --node NODE \
             --backup ID --replica {replica} {volume} {service}"
        ))),
    }
}

/// Whether the swarm has chosen this copy for its services, even if the copy is gone.
pub(super) fn is_chosen(copy: &VolumeCopy) -> bool {
    matches!(copy.state.as_str(), "current" | "missing")
}

fn target_on_node(
    node: &Node,
    volume: &str,
    used: Option<&VolumeCopy>,
    copies: &[VolumeCopy],
) -> Result<RestoreTarget> {
    let hostname = node.description.hostname.clone();
    if node.status.state == "down" {
        return Err(Error::new(format!("node {hostname} is down: choose another one")));
    }
    let placement = match used {
        Some(copy) if copy.node_id == node.id && copy.state == "current" => Placement::InPlace,
        used => Placement::NewCopy { replaces: used.map(|copy| copy.node_id.clone()) },
    };
    let is_anothers = |copy: &&VolumeCopy| {
        let is_here = copy.name == volume && copy.node_id == node.id;
        is_here && is_chosen(copy) && !copy.services.is_empty() && used.is_none_or(|used| used.node_id != node.id)
    };
    if let Some(other) = copies.iter().find(is_anothers) {
        return Err(Error::new(format!(
            "volume {volume} on node {hostname} belongs to {}: choose another node",
            other.last_user
        )));
    }
    Ok(RestoreTarget { volume: volume.to_owned(), node_id: node.id.clone(), hostname, placement })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The volumes of three replicas: on a node that is down, on one that is up, and on one that has lost it.
    fn choose(replica: &str, node: Option<&str>) -> std::result::Result<(String, Placement), String> {
        let copy = |node: &str, user: &str, node_state: &str, state: &str| VolumeCopy {
            name: "data".into(),
            state: state.into(),
            services: vec!["db".into()],
            node: node.into(),
            node_id: node.into(),
            node_state: Some(node_state.into()),
            last_user: user.into(),
            ..VolumeCopy::default()
        };
        let copies = [
            copy("one", "db.1", "down", "current"),
            copy("two", "db.2", "ready", "current"),
            copy("three", "db.3", "ready", "missing"),
        ];
        let backup = RepositoryBackup {
            id: "0a1b2c3d".into(),
            replica: replica.into(),
            volumes: vec!["data".into()],
            ..RepositoryBackup::default()
        };
        let node = node.map(|name| {
            let mut node = Node { id: name.into(), ..Node::default() };
            node.description.hostname = name.into();
            node.status.state = if name == "one" { "down" } else { "ready" }.into();
            node
        });
        let mut targets = choose_targets("db", &backup, &copies, node.as_ref()).map_err(|error| error.to_string())?;
        let target = targets.pop().unwrap();
        Ok((target.hostname, target.placement))
    }

    #[test]
    fn a_replica_gets_its_own_copy_on_a_node_that_is_up() {
        assert_eq!(choose("db.2", None), Ok(("two".into(), Placement::InPlace)));
        assert_eq!(choose("db.2", Some("two")), Ok(("two".into(), Placement::InPlace)));
        for lost in ["db.1", "db.3"] {
            assert!(choose(lost, None).unwrap_err().ends_with("skep service restore --node NODE db 0a1b2c3d"));
        }
        assert!(choose("db.4", None).unwrap_err().contains("belongs to db.4 alone"));
    }

    #[test]
    fn a_chosen_node_replaces_the_copy_of_that_replica_and_no_other() {
        let replacing = |node: &str| Placement::NewCopy { replaces: Some(node.into()) };
        assert_eq!(choose("db.1", Some("four")), Ok(("four".into(), replacing("one"))));
        assert_eq!(choose("db.3", Some("three")), Ok(("three".into(), replacing("three"))));
        assert!(choose("db.1", Some("two")).unwrap_err().contains("belongs to db.2"));
        assert!(choose("db.1", Some("one")).unwrap_err().contains("is down"));
    }
}
